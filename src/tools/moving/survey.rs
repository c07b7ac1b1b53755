//! Asks all members of a cluster for their state, and names what is in the way of a move.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use tonic::Code;

use super::CHECK_INTERVAL;
use crate::base::version::{etcd_cannot_mix, etcd_cluster_version};
use crate::client_error::ClientError;
use crate::net::client::{DataHash, Error, EtcdClient, MemberAnswer, MemberClients, Trusted, standby_hash};
use crate::tools::standby::{DIVERGED_REMEDY, StandbyHealth};
use crate::wire::etcdserverpb as pb;
use crate::wire::moving::MoveStatusResponse;

/// How long a member may need for the entries that another one has applied.
const CATCH_UP_LIMIT: Duration = Duration::from_secs(5);

pub(super) struct Survey {
    /// Without the standbys. Empty if the only endpoint is a standby.
    pub members: Vec<SurveyedMember>,
    /// They are shown, but a move never waits for them.
    pub standbys: Vec<SurveyedMember>,
    pub has_authentication: bool,
}

pub(super) struct SurveyedMember {
    pub id: u64,
    /// For a terminal.
    pub name: String,
    pub is_learner: bool,
    pub is_standby: bool,
    pub peer_urls: Vec<String>,
    /// The error says why the member cannot be asked.
    pub state: Result<MemberState, String>,
}

pub(super) struct MemberState {
    pub client: EtcdClient,
    pub status: pb::StatusResponse,
    /// `None` for etcd.
    pub decklog: Option<MoveStatusResponse>,
    is_in_sync: bool,
    /// It has other members, roles or peer URLs than the member that was asked first.
    lists_others: bool,
    /// After `compare_data`. At the same revision and compaction for all members.
    pub hash: Option<DataHash>,
    pub standby_health: Option<StandbyHealth>,
}

impl Survey {
    pub async fn of(client: &EtcdClient, trusted: Trusted) -> Result<Self, Error> {
        let list = match client.call(pb::MemberListRequest::default()).await {
            Err(error) if error.to_string() == ClientError::NotSupportedForLearner.text() => {
                return Self::of_standby(client).await.ok_or(error);
            }
            list => list?,
        };
        let has_authentication = match client.call(pb::AuthStatusRequest {}).await {
            Ok(status) => status.enabled,
            // etcd 3.4, which cannot mix anyway.
            Err(Error::Refused(status)) if status.code() == Code::Unimplemented => false,
            Err(error) => return Err(error),
        };
        let answers = MemberClients::new(client.clone(), trusted).ask_all(&list).await;
        let members = list.members.iter().zip(answers).map(|(member, answer)| SurveyedMember {
            id: member.id,
            name: if member.name.is_empty() {
                format!("{:x}", member.id)
            } else {
                member.name.escape_debug().to_string()
            },
            is_learner: member.is_learner,
            is_standby: member.is_standby(),
            peer_urls: member.peer_ur_ls.clone(),
            state: answer.map(MemberState::new),
        });
        let (standbys, members) = members.partition(|member| member.is_standby);
        let mut survey = Self { members, standbys, has_authentication };
        for standby in survey.standbys.iter_mut().filter_map(|member| member.state.as_mut().ok()) {
            standby.standby_health = StandbyHealth::ask(&standby.client).await;
        }
        survey.members.sort_by(|one, other| one.name.cmp(&other.name));
        survey.compare_with(&list.members).await?;
        Ok(survey)
    }

    /// A standby does not list the members, so this has only what it says about itself.
    async fn of_standby(client: &EtcdClient) -> Option<Self> {
        let mut state = MemberState::new(MemberAnswer::of(client.clone()).await.ok()?);
        state.standby_health = Some(StandbyHealth::ask(client).await?);
        state.hash = standby_hash(client, None).await;
        let standby = SurveyedMember {
            id: state.status.header?.member_id,
            name: client.current_endpoint()?,
            is_learner: true,
            is_standby: true,
            peer_urls: Vec::new(),
            state: Ok(state),
        };
        Some(Self { members: Vec::new(), standbys: vec![standby], has_authentication: false })
    }

    pub fn with_standbys(&self) -> impl Iterator<Item = &SurveyedMember> {
        self.members.iter().chain(&self.standbys)
    }

    /// Whether a standby says so, or has a hash that no voter has. `None` if neither is known.
    pub fn has_diverged(&self, standby: &MemberState) -> Option<bool> {
        let voters: Vec<_> = self.states().filter_map(|state| state.hash).collect();
        let differs = standby.hash.filter(|_| !voters.is_empty()).map(|hash| !voters.contains(&hash));
        differs.max(standby.standby_health.map(|health| health.has_diverged))
    }

    /// One line for each standby.
    pub fn standby_notes(&self) -> String {
        let note = |SurveyedMember { name, state, .. }: &SurveyedMember| match state {
            Err(_) => {
                format!("The standby {name} is unreachable. If it is running, add its URL to --endpoints.\n")
            }
            Ok(state) if self.has_diverged(state) == Some(true) => {
                format!("The data of the standby {name} differs from the voters'. {DIVERGED_REMEDY}\n")
            }
            Ok(state) => match state.standby_health {
                Some(health) => format!("The standby {name} has a lag of {:.3} s.\n", health.lag_seconds),
                None => {
                    format!(
                        "The lag of the standby {name} is unknown, because that URL does not serve metrics.\n"
                    )
                }
            },
        };
        self.standbys.iter().map(note).collect()
    }

    pub fn states(&self) -> impl Iterator<Item = &MemberState> {
        self.members.iter().filter_map(|member| member.state.as_ref().ok())
    }

    pub fn answered(&self) -> impl Iterator<Item = (&SurveyedMember, &MemberState)> {
        self.members.iter().filter_map(|member| Some((member, member.state.as_ref().ok()?)))
    }

    pub fn voters(&self) -> usize {
        self.members.iter().filter(|member| !member.is_learner).count()
    }

    /// For each member of Decklog, etcd's cluster version. It is empty if the move is finished.
    pub fn modes(&self) -> impl Iterator<Item = &str> {
        self.states().filter_map(|state| Some(state.decklog.as_ref()?.mixed.as_str()))
    }

    pub fn is_finished(&self) -> bool {
        self.modes().any(str::is_empty)
    }

    /// Waits for members that lag, and compares their lists of members.
    async fn compare_with(&mut self, listed: &[pb::Member]) -> Result<(), Error> {
        let last = self.states().map(|state| state.status.raft_applied_index).max().unwrap_or(0);
        let deadline = Instant::now() + CATCH_UP_LIMIT;
        for member in &mut self.members {
            let Ok(state) = &mut member.state else { continue };
            state.is_in_sync = applies(&state.client, last, deadline).await?;
            // A learner refuses to list the members.
            state.lists_others = state.status.is_learner != member.is_learner
                || !member.is_learner
                    && roles(&state.client.call(pb::MemberListRequest::default()).await?.members)
                        != roles(listed);
        }
        Ok(())
    }

    /// The reasons why no member should stop now, apart from different data.
    pub fn faults(&self) -> Vec<String> {
        let fault = |SurveyedMember { name, state, .. }: &SurveyedMember| {
            let fault = match state {
                Err(why) => format!("does not respond: {why}"),
                Ok(state) if !state.status.errors.is_empty() => {
                    format!("reports {:?}", state.status.errors.join(", "))
                }
                Ok(state) if !state.is_in_sync => "lags behind the others".to_owned(),
                Ok(state) if state.lists_others => {
                    "reports a different member list: run etcdctl member list against each member, and \
                     replace the one that differs from the majority; if a learner was updated through etcd, \
                     remove that learner instead"
                        .to_owned()
                }
                Ok(_) => return None,
            };
            Some(format!("member {name} {fault}"))
        };
        self.members.iter().filter_map(fault).collect()
    }

    /// The reasons why etcd and Decklog cannot be members together.
    pub fn limits(&self) -> Vec<String> {
        let versions: BTreeSet<_> = self.states().map(|state| state.status.version.as_str()).collect();
        let minors: BTreeSet<_> = versions.iter().map(|version| etcd_cluster_version(version)).collect();
        let limits = [
            (self.voters() < 3, "it has fewer than three voters, so it loses quorum while one is down"),
            (self.members.len() > self.voters(), "it has a learner: promote or remove it"),
            (
                self.has_authentication,
                "authentication is enabled, and permission checks differ between etcd versions",
            ),
            (minors.len() > 1, "its members run different minor versions: finish that upgrade"),
        ];
        let limits = limits.into_iter().filter(|(applies, _)| *applies).map(|(_, text)| text.to_owned());
        let untested = versions.iter().filter_map(|version| {
            Some(format!("it runs etcd {version}, but {}", etcd_cannot_mix(version, None)?))
        });
        limits.chain(untested).collect()
    }
}

impl SurveyedMember {
    pub fn role(&self) -> &'static str {
        match &self.state {
            _ if self.is_standby => "standby",
            _ if self.is_learner => "learner",
            Ok(state) if state.status.leader == self.id => "leader",
            _ => "follower",
        }
    }
}

impl MemberState {
    fn new(MemberAnswer { client, status, decklog }: MemberAnswer) -> Self {
        Self {
            client,
            status,
            decklog,
            is_in_sync: false,
            lists_others: false,
            hash: None,
            standby_health: None,
        }
    }

    /// Its name and its version.
    pub fn program(&self) -> (&'static str, &str) {
        match &self.decklog {
            Some(decklog) => ("Decklog", &decklog.decklog_version),
            None => ("etcd", &self.status.version),
        }
    }
}

/// The parts of a member list that raft depends on.
fn roles(members: &[pb::Member]) -> BTreeSet<(u64, bool, BTreeSet<&String>)> {
    members.iter().map(|member| (member.id, member.is_learner, member.peer_ur_ls.iter().collect())).collect()
}

/// Whether a member applies this entry before the deadline.
pub(super) async fn applies(member: &EtcdClient, index: u64, deadline: Instant) -> Result<bool, Error> {
    while member.call(pb::StatusRequest {}).await?.raft_applied_index < index {
        if Instant::now() > deadline {
            return Ok(false);
        }
        sleep(CHECK_INTERVAL).await;
    }
    Ok(true)
}
