//! Builds a member's view of its cluster, either from its metadata files or from the running server. Running members
//! publish status reports even without `--initial-cluster-state=auto`, so that a cluster can switch to that mode one
//! member at a time.

use std::sync::Arc;
use std::time::Duration;

use super::report::{ClusterView, Leadership, ListedMember, MemberReport};
use super::status::StartStatus;
use crate::base::ids::MemberId;
use crate::config::InitialMember;
use crate::pipeline::consensus::Handle;
use crate::state::members::{Members, Membership};
use crate::state::mvcc::Reader;
use crate::storage::datadir::{KnownMembers, MemberIdentity};
use crate::wire::etcdserverpb::Member;

/// How long building a status report waits for a majority to confirm the leader.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) struct Reporter {
    pub identity: MemberIdentity,
    pub known: Arc<KnownMembers>,
    pub consensus: Handle,
    pub members: Members,
    pub reader: Reader,
    pub max_learners: usize,
    pub status: StartStatus,
}

impl Reporter {
    /// Returns this running member's status report, for a peer's HTTP request with the query string `query`.
    pub async fn report(&self, query: Option<&str>) -> MemberReport {
        let view = self.local_view().await;
        self.status.report(query).running(view)
    }

    pub async fn local_view(&self) -> ClusterView {
        let leader = self.consensus.status().leader;
        let own = self.identity.member;
        let is_confirmed = leader != MemberId(0)
            && self.members.get(own).is_some()
            && matches!(
                tokio::time::timeout(CONFIRM_TIMEOUT, self.consensus.read_barrier()).await,
                Ok(Ok(_))
            );
        let members = self.members.now();
        let stored = stored_view(&self.identity, &self.known);
        if !members.contains(own) && !members.is_removed(own) {
            return stored;
        }
        ClusterView {
            leader: if is_confirmed { Leadership::Confirmed(leader.0) } else { Leadership::Absent },
            accepts_learner: members.learners().len() < members.learner_limit(self.max_learners),
            last_entry: self.consensus.progress().last_entry(),
            votes: self.consensus.progress().witnessed_votes(),
            revision: self.reader.revision().0,
            keys: Some(self.reader.client_keys()),
            written_at: self.status.record_revision(self.reader.revision().0),
            data_bytes: self.reader.sizes().in_use,
            ..stored.with_members(&members)
        }
    }

    /// Returns why this member is not ready. Returns `None` for a serving voter or standby (permanent learner).
    /// Without `--initial-cluster-state=auto`, returns only a reason that the startup decision has given.
    pub fn why_not_ready(&self) -> Option<String> {
        if !self.status.is_auto() {
            return self.status.reason().filter(|_| self.status.is_waiting());
        }
        self.status.reason().or_else(|| match self.members.get(self.identity.member) {
            Some(own) if own.is_learner && !own.is_standby() => {
                let text = "this member is a learner, and will be promoted once it is in sync, unless \
                    --promote-when-ready=false";
                Some(text.to_owned())
            }
            Some(_) => None,
            None => Some("this member was removed".to_owned()),
        })
    }

    pub fn has_leader(&self) -> bool {
        self.consensus.status().leader != MemberId(0)
    }

    /// Returns the number of members if this member has its data, has a leader and is connected to every peer.
    pub fn settled(&self) -> Option<usize> {
        let members = self.members.now();
        let own = self.identity.member;
        let is_connected =
            |id| MemberId(id) == own || self.consensus.progress().connections.since(MemberId(id)).is_some();
        let ids = [members.voters(), members.learners()].concat();
        let is_settled = self.has_leader() && members.contains(own) && ids.iter().copied().all(is_connected);
        is_settled.then_some(ids.len())
    }
}

/// Returns the view of the cluster according to a data directory's metadata files, `decklog.json` and `members.json`.
pub(crate) fn stored_view(identity: &MemberIdentity, known: &KnownMembers) -> ClusterView {
    let members = known.members().unwrap_or_else(|| identity.members.clone());
    let peer_incarnations = known.incarnations();
    ClusterView {
        cluster: identity.cluster.0,
        member_id: identity.member.0,
        members: members.into_iter().map(ListedMember::from).collect(),
        incarnation: identity.incarnation.0,
        started_peers: peer_incarnations.iter().map(|(id, _)| *id).collect(),
        peer_incarnations,
        ..ClusterView::default()
    }
}

impl ClusterView {
    pub fn with_members(self, members: &Membership) -> Self {
        Self {
            members: members.list().into_iter().map(ListedMember::from).collect(),
            removed: members.removed().map(|id| id.0).collect(),
            target_size: members.wanted_size(),
            incarnation: if members.mixed().is_some() { 0 } else { self.incarnation },
            ..self
        }
    }
}

impl From<Member> for ListedMember {
    fn from(member: Member) -> Self {
        let is_standby = member.is_standby();
        let Member { id, name, peer_ur_ls: mut urls, is_learner, .. } = member;
        urls.sort_unstable();
        Self { id, name, urls, is_learner, is_standby }
    }
}

impl From<InitialMember> for ListedMember {
    fn from(InitialMember { id, name, peer_urls }: InitialMember) -> Self {
        Self { id: id.0, name, urls: peer_urls, ..Self::default() }
    }
}
