//! Logs which members cannot be reached while there is no leader. The pause between two lines grows.

use std::time::{Duration, Instant};

use super::super::open::membership_of;
use super::Stages;
use crate::base::ids::MemberId;
use crate::base::ticks;
use crate::config::InitialMember;
use crate::pipeline::consensus::Handle;
use crate::state::members::Members;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The pause before the first line. It doubles after each line.
const FIRST_PAUSE: Duration = Duration::from_secs(5);
const MAX_PAUSE: Duration = Duration::from_secs(60);

/// The members to check, and the connections to them.
pub struct MissingMembers {
    local_id: MemberId,
    consensus: Handle,
    members: Members,
    /// The members that the data directory lists. It has names that they have not announced yet.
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

    /// Runs until it is dropped.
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

    /// Name, id and peer URLs of each member that cannot be reached.
    fn list(&self) -> String {
        let connections = &self.consensus.progress().connections;
        let members = match self.members.list() {
            // A member that joins only knows those that it found.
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
