//! Asks all members of a cluster for their state, and names what is in the way of a move.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{Instant, sleep};
use tonic::Code;

use super::CHECK_INTERVAL;
use crate::base::version::{etcd_cannot_mix, etcd_cluster_version};
use crate::net::client::{Error, EtcdClient};
use crate::wire::etcdserverpb as pb;
use crate::wire::moving::{MoveStatusRequest, MoveStatusResponse};

/// How long a member may need for the entries that another one has applied.
const CATCH_UP_LIMIT: Duration = Duration::from_secs(5);
/// A hash reads all data.
const HASH_LIMIT: Duration = Duration::from_secs(300);
/// A compaction between the hashes of two members spoils an attempt.
const HASH_ATTEMPTS: usize = 3;

pub(super) struct Survey {
    pub members: Vec<SurveyedMember>,
    pub has_authentication: bool,
}

pub(super) struct SurveyedMember {
    pub id: u64,
    /// For a terminal.
    pub name: String,
    pub is_learner: bool,
    /// The error says why the member cannot be asked.
    pub state: Result<MemberState, String>,
}

pub(super) struct MemberState {
    pub client: EtcdClient,
    pub status: pb::StatusResponse,
    /// `None` for etcd.
    pub decklog: Option<MoveStatusResponse>,
    is_in_sync: bool,
    /// At the same revision and compaction for all members.
    pub hash: Option<u32>,
}

impl Survey {
    pub async fn of(client: &EtcdClient) -> Result<Self, Error> {
        let listed = client.call(pb::MemberListRequest::default()).await?.members;
        let has_authentication = match client.call(pb::AuthStatusRequest {}).await {
            Ok(status) => status.enabled,
            // etcd 3.4, which cannot mix anyway.
            Err(Error::Refused(status)) if status.code() == Code::Unimplemented => false,
            Err(error) => return Err(error),
        };
        let members = join_all(listed.iter().map(async |member| SurveyedMember {
            id: member.id,
            name: if member.name.is_empty() {
                format!("{:x}", member.id)
            } else {
                member.name.escape_debug().to_string()
            },
            is_learner: member.is_learner,
            state: MemberState::of(client, member).await,
        }));
        let mut survey = Self { members: members.await, has_authentication };
        survey.members.sort_by(|one, other| one.name.cmp(&other.name));
        survey.compare().await?;
        Ok(survey)
    }

    pub fn states(&self) -> impl Iterator<Item = &MemberState> {
        self.members.iter().filter_map(|member| member.state.as_ref().ok())
    }

    pub fn voters(&self) -> usize {
        self.members.iter().filter(|member| !member.is_learner).count()
    }

    /// Waits for members that lag, and hashes the voters at one revision.
    async fn compare(&mut self) -> Result<(), Error> {
        let last = self.states().map(|state| state.status.raft_applied_index).max().unwrap_or(0);
        let deadline = Instant::now() + CATCH_UP_LIMIT;
        let mut states: Vec<_> =
            self.members.iter_mut().filter_map(|member| member.state.as_mut().ok()).collect();
        for state in &mut states {
            state.is_in_sync = applies(&state.client, last, deadline).await?;
        }
        states.retain(|state| state.is_in_sync && !state.status.is_learner);
        for attempt in 0..HASH_ATTEMPTS {
            let mut revisions = BTreeSet::new();
            for state in &states {
                revisions.extend(
                    state.client.call(pb::StatusRequest {}).await?.header.map(|header| header.revision),
                );
            }
            // Without writes, the revision may be the compacted one. etcd hashes that only as the newest.
            let revision = revisions.first().copied().filter(|_| attempt + 1 < HASH_ATTEMPTS).unwrap_or(0);
            let hashes = join_all(states.iter().map(|state| hash(&state.client, revision))).await;
            let at: BTreeSet<_> = hashes.iter().map(|hash| hash.map(|(at, _)| at)).collect();
            if at.len() == 1 && !at.contains(&None) {
                for (state, hash) in states.iter_mut().zip(hashes) {
                    state.hash = hash.map(|(_, hash)| hash);
                }
                break;
            }
        }
        Ok(())
    }

    /// The reasons why no member should stop now.
    pub fn faults(&self) -> Vec<String> {
        let mut faults = Vec::new();
        for SurveyedMember { name, state, is_learner, .. } in &self.members {
            let fault = match state {
                Err(why) => format!("does not answer: {why}"),
                Ok(state) if !state.status.errors.is_empty() => {
                    format!("reports {:?}", state.status.errors.join(", "))
                }
                Ok(state) if !state.is_in_sync => "lags behind the others".to_owned(),
                Ok(state) if state.hash.is_none() && !is_learner => {
                    "could not be compared with the others".to_owned()
                }
                Ok(_) => continue,
            };
            faults.push(format!("member {name} {fault}"));
        }
        if self.states().filter_map(|state| state.hash).collect::<BTreeSet<_>>().len() > 1 {
            faults.push("the members have different data: replace the one whose hash differs".to_owned());
        }
        faults
    }

    /// The reasons why etcd and Decklog cannot be members together.
    pub fn limits(&self) -> Vec<String> {
        let versions: BTreeSet<_> = self.states().map(|state| state.status.version.as_str()).collect();
        let minors: BTreeSet<_> = versions.iter().map(|version| etcd_cluster_version(version)).collect();
        let is_downgrading =
            self.states().any(|state| state.status.downgrade_info.as_ref().is_some_and(|info| info.enabled));
        let limits = [
            (self.voters() < 3, "it has fewer than three voters, so it pauses while one is down"),
            (self.members.len() > self.voters(), "it has a learner: promote or remove it"),
            (self.has_authentication, "authentication is on, and etcd's versions check rights differently"),
            (minors.len() > 1, "its members run different minor versions: finish that upgrade"),
            (is_downgrading, "a downgrade is enabled: finish or cancel it"),
        ];
        let limits = limits.into_iter().filter(|(applies, _)| *applies).map(|(_, text)| text.to_owned());
        let untested = versions.iter().filter_map(|version| {
            Some(format!("it runs etcd {version}, but {}", etcd_cannot_mix(version, None)?))
        });
        limits.chain(untested).collect()
    }
}

impl MemberState {
    async fn of(cluster: &EtcdClient, member: &pb::Member) -> Result<Self, String> {
        let mut why = "it has never started".to_owned();
        for url in &member.client_ur_ls {
            match Self::at(cluster, url).await {
                Ok(state) if state.status.header.is_some_and(|header| header.member_id == member.id) => {
                    return Ok(state);
                }
                Ok(_) => why = format!("another member answers at {url:?}"),
                Err(error) => why = error.to_string(),
            }
        }
        Err(why)
    }

    async fn at(cluster: &EtcdClient, url: &str) -> Result<Self, Error> {
        let client = cluster.only(url)?;
        let status = client.call(pb::StatusRequest {}).await?;
        let decklog = match client.call(MoveStatusRequest {}).await {
            Err(Error::Refused(status)) if status.code() == Code::Unimplemented => None,
            answer => Some(answer?),
        };
        Ok(Self { client, status, decklog, is_in_sync: false, hash: None })
    }
}

/// The hash, after its revision and its compacted revision.
async fn hash(member: &EtcdClient, revision: i64) -> Option<((i64, i64), u32)> {
    let answer = member.with_limit(Some(HASH_LIMIT)).call(pb::HashKvRequest { revision }).await.ok()?;
    let revision = if revision == 0 { answer.header?.revision } else { revision };
    Some(((revision, answer.compact_revision), answer.hash))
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
