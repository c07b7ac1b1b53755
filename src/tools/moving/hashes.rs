//! Compares the data of the members. etcd applies no write while it hashes, so callers do this last, and only once.

use std::collections::BTreeSet;

use futures_util::future::join_all;

use super::survey::{READ_ALL_LIMIT, Survey};
use crate::net::client::{Error, EtcdClient};
use crate::wire::etcdserverpb as pb;

/// A compaction between the hashes of two members spoils an attempt.
const ATTEMPTS: usize = 3;
/// etcd hashes this much data in less than a heartbeat interval.
const CHEAP_BYTES: i64 = 16 << 20;

impl Survey {
    /// Whether clients of etcd would notice a comparison.
    pub fn hashing_pauses_writes(&self) -> bool {
        self.states().any(|state| state.decklog.is_none() && state.status.db_size_in_use > CHEAP_BYTES)
    }

    /// Hashes the voters at one revision. Returns the fault, if there is one.
    pub async fn compare_data(&mut self) -> Result<Option<String>, Error> {
        let states = self.members.iter_mut().filter_map(|member| member.state.as_mut().ok());
        let mut voters: Vec<_> = states.filter(|state| !state.status.is_learner).collect();
        for attempt in 0..ATTEMPTS {
            let mut revisions = BTreeSet::new();
            for voter in &voters {
                let status = voter.client.call(pb::StatusRequest {}).await?;
                revisions.extend(status.header.map(|header| header.revision));
            }
            // Without writes, the revision may be the compacted one. etcd hashes that only as the newest.
            let revision = revisions.first().copied().filter(|_| attempt + 1 < ATTEMPTS).unwrap_or(0);
            let hashes = join_all(voters.iter().map(|voter| hash(&voter.client, revision))).await;
            let at: BTreeSet<_> = hashes.iter().map(|hash| hash.map(|(at, _)| at)).collect();
            if at.len() != 1 || at.contains(&None) {
                continue;
            }
            for (voter, hash) in voters.iter_mut().zip(&hashes) {
                voter.hash = hash.map(|(_, hash)| hash);
            }
            let fault = "the members have different data: replace the one whose hash differs";
            return Ok(hashes.iter().any(|hash| *hash != hashes[0]).then(|| fault.to_owned()));
        }
        Ok(Some("the data of the members could not be compared: try again".to_owned()))
    }
}

/// The hash, after its revision and its compacted revision.
async fn hash(member: &EtcdClient, revision: i64) -> Option<((i64, i64), u32)> {
    let answer = member.with_limit(Some(READ_ALL_LIMIT)).call(pb::HashKvRequest { revision }).await.ok()?;
    let revision = if revision == 0 { answer.header?.revision } else { revision };
    Some(((revision, answer.compact_revision), answer.hash))
}
