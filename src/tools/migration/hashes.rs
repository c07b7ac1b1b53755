//! Compares the members' data hashes. etcd applies no writes while it hashes, so callers run the comparison last, and
//! only once.

use super::state::MigrationState;
use crate::net::client::{Error, comparable_hashes};

/// The data size that etcd can hash in less than a heartbeat interval.
const CHEAP_BYTES: i64 = 16 << 20;

impl MigrationState {
    /// Checks whether any etcd member has so much data that its clients would notice the write pause during hashing.
    pub fn hashing_pauses_writes(&self) -> bool {
        self.states().any(|state| state.decklog.is_none() && state.status.db_size_in_use > CHEAP_BYTES)
    }

    /// Hashes the data of the voters at one revision, and stores the hashes. Returns a problem if they differ or cannot
    /// be compared.
    pub async fn compare_data(&mut self) -> Result<Option<String>, Error> {
        let states = self.members.iter_mut().filter_map(|member| member.state.as_mut().ok());
        let mut voters: Vec<_> = states.filter(|state| !state.status.is_learner).collect();
        let clients: Vec<_> = voters.iter().map(|voter| &voter.client).collect();
        let Some(hashes) = comparable_hashes(&clients).await? else {
            return Ok(Some("the members' data could not be compared: try again".to_owned()));
        };
        for (voter, hash) in voters.iter_mut().zip(&hashes) {
            voter.hash = Some(*hash);
        }
        let problem = "the members have different data: replace the one whose hash differs";
        Ok(hashes.iter().any(|hash| *hash != hashes[0]).then(|| problem.to_owned()))
    }
}
