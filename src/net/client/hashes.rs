//! Fetches comparable data hashes from several members. Equal data has equal hashes only at the same revision and the
//! same compaction revision.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{sleep, timeout};

use super::{Error, EtcdClient};
use crate::wire::etcdserverpb as pb;

/// The timeout for a call that reads all of a member's data.
pub(crate) const FULL_SCAN_TIMEOUT: Duration = Duration::from_secs(300);
/// The maximum number of attempts to get comparable data hashes from all members. An attempt fails if a compaction
/// happens between the hashes of two members.
const ATTEMPTS: usize = 3;
/// How long to wait for a standby (a permanent learner) to reach the revision that the voters have hashed.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Clone, Copy, PartialEq)]
pub(crate) struct DataHash {
    pub(crate) value: u32,
    pub(crate) revision: i64,
    compacted: i64,
}

impl DataHash {
    fn revisions(self) -> (i64, i64) {
        (self.revision, self.compacted)
    }
}

/// Returns one hash for each member, all for the same revision and compaction revision. Returns `None` if no attempt
/// produced such hashes.
pub(crate) async fn comparable_hashes(members: &[&EtcdClient]) -> Result<Option<Vec<DataHash>>, Error> {
    for attempt in 0..ATTEMPTS {
        let mut revisions = BTreeSet::new();
        for member in members {
            let status = member.call(pb::StatusRequest {}).await?;
            revisions.extend(status.header.map(|header| header.revision));
        }
        // The last attempt requests revision 0, the latest. Without writes, the current revision may equal the
        // compaction revision, which etcd hashes only when it is requested as the latest.
        let revision = revisions.first().copied().filter(|_| attempt + 1 < ATTEMPTS).unwrap_or(0);
        let hashes = join_all(members.iter().map(|member| hash(member, revision))).await;
        let hashed_at: BTreeSet<_> = hashes.iter().map(|hash| hash.map(DataHash::revisions)).collect();
        if hashed_at.len() == 1 && !hashed_at.contains(&None) {
            return Ok(Some(hashes.into_iter().flatten().collect()));
        }
    }
    Ok(None)
}

/// Returns the hash of a standby (a permanent learner) that is comparable with the `voter` hash, or its latest hash if
/// `voter` is `None`. Standbys are queried after the voters, so that their lag can neither spoil the voters' comparison
/// nor make them hash their data again.
pub(crate) async fn standby_hash(standby: &EtcdClient, voter: Option<DataHash>) -> Option<DataHash> {
    let Some(voter) = voter else { return hash(standby, 0).await };
    let catch_up = async {
        while standby.call(pb::StatusRequest {}).await.ok()?.header?.revision < voter.revision {
            sleep(CHECK_INTERVAL).await;
        }
        Some(())
    };
    timeout(CATCH_UP_TIMEOUT, catch_up).await.ok()??;
    let revision = if voter.revision == voter.compacted { 0 } else { voter.revision };
    hash(standby, revision).await.filter(|found| found.revisions() == voter.revisions())
}

async fn hash(member: &EtcdClient, revision: i64) -> Option<DataHash> {
    let response =
        member.with_timeout(Some(FULL_SCAN_TIMEOUT)).call(pb::HashKvRequest { revision }).await.ok()?;
    let revision = if revision == 0 { response.header?.revision } else { revision };
    Some(DataHash { value: response.hash, revision, compacted: response.compact_revision })
}
