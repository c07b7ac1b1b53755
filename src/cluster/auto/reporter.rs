//! A running member's report to the others, and its watch over a cluster without a leader. Every member reports, also
//! without `auto`, so that a cluster can change to it member by member.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use super::majority::{MajorityVerdict, without_leader};
use super::report::{ClusterView, FoundingPlan, Holding, Leadership, ListedMember, MemberReport, PeerAnswer};
use super::status::{AutoStatus, WaitLog};
use super::survey::survey;
use crate::base::ids::{ClusterId, MemberId};
use crate::base::ticks;
use crate::cluster::peers::Peers;
use crate::config::Url;
use crate::net::Tls;
use crate::pipeline::consensus::Handle;
use crate::state::members::Members;
use crate::storage::datadir::KnownMembers;

/// How long a report waits for the confirmation of the leader.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// An election takes less than this many checks.
const QUIET_CHECKS: u32 = 3;
const NO_LEADER: &str = "enough members answer, but this one has no leader yet";

/// See the module.
pub(crate) struct Reporter {
    pub name: String,
    pub service: Option<Url>,
    pub cluster: ClusterId,
    pub own: MemberId,
    pub consensus: Handle,
    pub members: Members,
    pub known: Arc<KnownMembers>,
    /// The members that the data directory listed at the start.
    pub remembered: Vec<ListedMember>,
    pub max_learners: usize,
    pub founded: Option<FoundingPlan>,
    /// `None` without `auto`.
    pub status: Option<AutoStatus>,
}

impl Reporter {
    pub async fn report(&self) -> MemberReport {
        let leader = self.consensus.status().leader;
        let is_confirmed = leader != MemberId(0)
            && self.members.get(self.own).is_some()
            && matches!(
                tokio::time::timeout(CONFIRM_TIMEOUT, self.consensus.read_barrier()).await,
                Ok(Ok(_))
            );
        let members = self.members.now();
        let view = ClusterView {
            cluster: self.cluster.0,
            own: self.own.0,
            members: members.list().into_iter().map(ListedMember::from).collect(),
            removed: members.removed().map(|id| id.0).collect(),
            begun: self.known.begun().into_iter().map(|id| id.0).collect(),
            leader: if is_confirmed { Leadership::Confirmed(leader.0) } else { Leadership::Absent },
            size: members.wanted_size(),
            takes_learner: members.learners().len() < self.max_learners,
            last_entry: self.consensus.progress().last_entry(),
            founded: self.founded.clone(),
        };
        let own = view.members.iter().chain(&self.remembered).find(|member| member.id == self.own.0);
        let urls = own.map(|own| own.urls.clone()).unwrap_or_default();
        let holds = match view.member(view.own) {
            Some(_) => Holding::Member(view),
            None if members.is_removed(self.own) => Holding::Removed,
            None => Holding::Unopened,
        };
        MemberReport {
            name: self.name.clone(),
            urls,
            service: self.service.as_ref().map(Url::to_string),
            holds,
        }
    }

    /// With `auto`: why this member is not a voter that serves clients.
    pub fn why_not_ready(&self) -> Option<String> {
        let reason = self.status.as_ref()?.reason();
        reason.or_else(|| match self.members.get(self.own) {
            Some(own) if own.is_learner => {
                Some("this member is a learner, and will vote when it is in sync".to_owned())
            }
            Some(_) => None,
            None => Some("this member was removed".to_owned()),
        })
    }

    /// With `auto`: explains a missing leader, until it is dropped. Also finds a removal that no link can report,
    /// because all members that this one knows have been replaced.
    pub async fn watch(self, peers: Peers, tls: Tls) {
        let Some(status) = &self.status else { return };
        let mut ticks = ticks::every(CHECK_INTERVAL);
        let (mut checks, mut log) = (0, WaitLog::default());
        loop {
            ticks.tick().await;
            checks += 1;
            if checks > QUIET_CHECKS && !self.has_leader() {
                tokio::select! {
                    verdict = self.judge(&tls) => {
                        let reason = match verdict {
                            MajorityVerdict::Led(view) if view.has_dropped(self.own.0) => {
                                return peers.note_removal();
                            }
                            MajorityVerdict::Missing(why) => why,
                            MajorityVerdict::Led(_) | MajorityVerdict::Present => NO_LEADER.to_owned(),
                        };
                        log.note(&reason);
                        status.wait_because(&reason);
                    }
                    () = async { while !self.has_leader() { ticks.tick().await; } } => {}
                }
            }
            if self.has_leader() {
                (checks, log) = (0, WaitLog::default());
                status.end_wait();
            }
        }
    }

    fn has_leader(&self) -> bool {
        self.consensus.status().leader != MemberId(0)
    }

    async fn judge(&self, tls: &Tls) -> MajorityVerdict {
        let listed: Vec<_> = self.members.list().into_iter().map(ListedMember::from).collect();
        let others = listed.iter().chain(&self.remembered).filter(|member| member.id != self.own.0);
        let urls: BTreeSet<String> = others.flat_map(|member| member.urls.clone()).collect();
        let mut answers = survey(&urls, self.service.as_ref(), tls).await;
        answers.push(PeerAnswer {
            place: String::new(),
            is_of_service: false,
            report: Ok(self.report().await),
        });
        without_leader(self.cluster.0, &answers)
    }
}
