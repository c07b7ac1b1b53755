//! Polls all members of a cluster for their state, and lists the problems that block a migration.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use tonic::Code;

use super::CHECK_INTERVAL;
use crate::base::version::{etcd_cannot_mix, etcd_cluster_version};
use crate::net::client::{DataHash, Error, EtcdClient, MemberClients, MemberResponse, TrustPolicy};
use crate::wire::etcdserverpb as pb;
use crate::wire::moving::MoveStatusResponse;

/// How long a member may take to reach the highest applied index among the members, before it counts as lagging.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct MigrationState {
    /// The members other than standbys (permanent learners), which do not affect whether a voter may stop.
    pub members: Vec<PolledMember>,
    has_standby: bool,
    pub has_authentication: bool,
}

pub(super) struct PolledMember {
    pub id: u64,
    /// The member's name, escaped for printing, or its ID if it has no name.
    pub name: String,
    pub is_learner: bool,
    pub peer_urls: Vec<String>,
    /// The member's state, or the reason why it could not be queried.
    pub state: Result<MemberState, String>,
}

pub(super) struct MemberState {
    pub client: EtcdClient,
    pub status: pb::StatusResponse,
    /// The member's Decklog version and migration status, or `None` if it runs etcd.
    pub decklog: Option<MoveStatusResponse>,
    is_in_sync: bool,
    /// Whether this member reports different members, roles or peer URLs than the endpoint that was queried first.
    has_other_members: bool,
    /// The data hash, set by `compare_data`. All members hash at the same revision and compaction revision.
    pub hash: Option<DataHash>,
}

impl MigrationState {
    pub async fn poll(client: &EtcdClient, trusted: TrustPolicy) -> Result<Self, Error> {
        let mut list = client.call(pb::MemberListRequest::default()).await?;
        let all_members = list.members.clone();
        list.members.retain(|member| !member.is_standby());
        let has_authentication = match client.call(pb::AuthStatusRequest {}).await {
            Ok(status) => status.enabled,
            // etcd 3.4 lacks `AuthStatus`. The result does not matter there, because that version cannot share a
            // cluster with Decklog members.
            Err(Error::Refused(status)) if status.code() == Code::Unimplemented => false,
            Err(error) => return Err(error),
        };
        let responses = MemberClients::new(client.clone(), trusted).query_all(&list).await;
        let members = list.members.iter().zip(responses).map(|(member, response)| PolledMember {
            id: member.id,
            name: if member.name.is_empty() {
                format!("{:x}", member.id)
            } else {
                member.name.escape_debug().to_string()
            },
            is_learner: member.is_learner,
            peer_urls: member.peer_ur_ls.clone(),
            state: response.map(MemberState::new),
        });
        let has_standby = all_members.len() > list.members.len();
        let mut migration = Self { members: members.collect(), has_standby, has_authentication };
        migration.members.sort_by(|one, other| one.name.cmp(&other.name));
        migration.check_consistency(&all_members).await?;
        Ok(migration)
    }

    pub fn states(&self) -> impl Iterator<Item = &MemberState> {
        self.members.iter().filter_map(|member| member.state.as_ref().ok())
    }

    pub fn responding(&self) -> impl Iterator<Item = (&PolledMember, &MemberState)> {
        self.members.iter().filter_map(|member| Some((member, member.state.as_ref().ok()?)))
    }

    pub fn voters(&self) -> usize {
        self.members.iter().filter(|member| !member.is_learner).count()
    }

    /// Returns the etcd cluster version that each Decklog member uses while the cluster allows etcd members. The
    /// version is empty once the migration is finalized.
    pub fn mixed_versions(&self) -> impl Iterator<Item = &str> {
        self.states().filter_map(|state| Some(state.decklog.as_ref()?.mixed.as_str()))
    }

    pub fn is_finalized(&self) -> bool {
        self.mixed_versions().any(str::is_empty)
    }

    /// Waits briefly for lagging members. Records for each member whether it has caught up, and whether its member list
    /// differs from `listed`.
    async fn check_consistency(&mut self, listed: &[pb::Member]) -> Result<(), Error> {
        let last = self.states().map(|state| state.status.raft_applied_index).max().unwrap_or(0);
        let deadline = Instant::now() + CATCH_UP_TIMEOUT;
        for member in &mut self.members {
            let Ok(state) = &mut member.state else { continue };
            state.is_in_sync = wait_for_applied(&state.client, last, deadline).await?;
            // A learner refuses to return the member list, so only its own role is compared.
            state.has_other_members = state.status.is_learner != member.is_learner
                || !member.is_learner
                    && raft_membership(&state.client.call(pb::MemberListRequest::default()).await?.members)
                        != raft_membership(listed);
        }
        Ok(())
    }

    /// Returns the reasons why no member should be stopped now. Data hashes are not compared here.
    pub fn problems(&self) -> Vec<String> {
        let problem = |PolledMember { name, state, .. }: &PolledMember| {
            let problem = match state {
                Err(why) => format!("does not respond: {why}"),
                Ok(state) if !state.status.errors.is_empty() => {
                    format!("reports {:?}", state.status.errors.join(", "))
                }
                Ok(state) if !state.is_in_sync => "lags behind the others".to_owned(),
                Ok(state) if state.has_other_members => {
                    "reports a different member list: run etcdctl member list against each member, and \
                     replace the one that differs from the majority; if a learner was updated through etcd, \
                     remove that learner instead"
                        .to_owned()
                }
                Ok(_) => return None,
            };
            Some(format!("member {name} {problem}"))
        };
        self.members.iter().filter_map(problem).collect()
    }

    /// Returns the reasons why this cluster cannot run etcd and Decklog members at the same time.
    pub fn mixing_blockers(&self) -> Vec<String> {
        let versions: BTreeSet<_> = self.states().map(|state| state.status.version.as_str()).collect();
        let minors: BTreeSet<_> = versions.iter().map(|version| etcd_cluster_version(version)).collect();
        let mixing_blockers = [
            (self.voters() < 3, "it has fewer than three voters, so it loses quorum while one is down"),
            (self.members.len() > self.voters(), "it has a learner: promote or remove it"),
            (self.has_standby, "it has a standby, which cannot run beside etcd: remove it"),
            (
                self.has_authentication,
                "authentication is enabled, and permission checks differ between etcd versions",
            ),
            (minors.len() > 1, "its members run different minor versions: finish that upgrade"),
        ];
        let mixing_blockers =
            mixing_blockers.into_iter().filter(|(applies, _)| *applies).map(|(_, text)| text.to_owned());
        let untested = versions.iter().filter_map(|version| {
            Some(format!("it runs etcd {version}, but {}", etcd_cannot_mix(version, None)?))
        });
        mixing_blockers.chain(untested).collect()
    }
}

impl PolledMember {
    pub fn role(&self) -> &'static str {
        match &self.state {
            _ if self.is_learner => "learner",
            Ok(state) if state.status.leader == self.id => "leader",
            _ => "follower",
        }
    }
}

impl MemberState {
    fn new(MemberResponse { client, status, decklog }: MemberResponse) -> Self {
        Self { client, status, decklog, is_in_sync: false, has_other_members: false, hash: None }
    }

    /// Returns "Decklog" or "etcd", and the version that the member runs.
    pub fn name_and_version(&self) -> (&'static str, &str) {
        match &self.decklog {
            Some(decklog) => ("Decklog", &decklog.decklog_version),
            None => ("etcd", &self.status.version),
        }
    }
}

/// Returns the parts of a member list that raft depends on: each member's ID, learner flag and peer URLs.
fn raft_membership(members: &[pb::Member]) -> BTreeSet<(u64, bool, BTreeSet<&String>)> {
    members.iter().map(|member| (member.id, member.is_learner, member.peer_ur_ls.iter().collect())).collect()
}

/// Waits until the member has applied the raft entry at `index`. Returns `false` if the deadline passes first.
pub(super) async fn wait_for_applied(
    member: &EtcdClient,
    index: u64,
    deadline: Instant,
) -> Result<bool, Error> {
    while member.call(pb::StatusRequest {}).await?.raft_applied_index < index {
        if Instant::now() > deadline {
            return Ok(false);
        }
        sleep(CHECK_INTERVAL).await;
    }
    Ok(true)
}
