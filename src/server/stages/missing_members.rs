//! Logs which members are unreachable while there is no leader, at increasing intervals.

use std::time::{Duration, Instant};

use super::super::open::membership_of;
use super::Stages;
use crate::base::ids::MemberId;
use crate::base::ticks;
use crate::config::InitialMember;
use crate::pipeline::consensus::Handle;
use crate::state::members::Members;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long the cluster must be leaderless before the first warning. The pause doubles after each warning.
const FIRST_PAUSE: Duration = Duration::from_secs(5);
const MAX_PAUSE: Duration = Duration::from_secs(60);

/// The background job that logs unreachable members while there is no leader.
pub struct MissingMembers {
    local_id: MemberId,
    consensus: Handle,
    members: Members,
    /// The member list saved in the data directory. It also has the names of members that have not published theirs
    /// yet.
    remembered: Vec<InitialMember>,
}

impl MissingMembers {
    pub fn of(stages: &Stages) -> Self {
        Self {
            local_id: stages.data_dir.member(),
            consensus: stages.consensus.clone(),
            members: stages.tables.members.clone(),
            remembered: stages.data_dir.remembered(),
        }
    }

    /// Checks for a leader every second, until the future is dropped.
    pub async fn run(self) {
        let mut ticks = ticks::every(CHECK_INTERVAL);
        let (mut since, mut pause) = (Instant::now(), FIRST_PAUSE);
        loop {
            ticks.tick().await;
            if self.consensus.status().leader != MemberId(0) {
                (since, pause) = (Instant::now(), FIRST_PAUSE);
            } else if since.elapsed() >= pause {
                (since, pause) = (Instant::now(), (pause * 2).min(MAX_PAUSE));
                match self.list() {
                    none if none.is_empty() => {
                        tracing::warn!("waiting for a leader: all other members are reachable");
                    }
                    missing => tracing::warn!(missing, "waiting for enough of the other members"),
                }
            }
        }
    }

    /// Formats the name, ID and peer URLs of each unreachable member.
    fn list(&self) -> String {
        let connections = &self.consensus.progress().connections;
        let members = match self.members.list() {
            // A joining member has no replicated membership yet, so use the list that it fetched when it joined.
            none if none.is_empty() => membership_of(&self.remembered).list(),
            members => members,
        };
        let is_missing = |id| id != self.local_id && connections.since(id).is_none();
        let missing = members.iter().filter(|member| is_missing(MemberId(member.id))).map(|member| {
            let remembered = self.remembered.iter().find(|known| known.id.0 == member.id);
            let name = remembered.map_or(member.name.as_str(), |known| known.name.as_str());
            let name = if name.is_empty() { "a new member" } else { name };
            format!("{name} ({:x}) at {}", member.id, member.peer_ur_ls.join(" "))
        });
        missing.collect::<Vec<_>>().join(", ")
    }
}
