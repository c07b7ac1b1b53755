//! Hashes the data of several members. Equal data has equal hashes only at the same revision and the same compaction.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;

use super::{Error, EtcdClient};
use crate::wire::etcdserverpb as pb;

/// For a call that reads all data.
pub(crate) const READ_ALL_LIMIT: Duration = Duration::from_secs(300);
/// A compaction between the hashes of two members spoils an attempt.
const ATTEMPTS: usize = 3;

/// One hash for each member, or `None` if no attempt gave hashes that can be compared.
pub(crate) async fn comparable_hashes(members: &[&EtcdClient]) -> Result<Option<Vec<u32>>, Error> {
    for attempt in 0..ATTEMPTS {
        let mut revisions = BTreeSet::new();
        for member in members {
            let status = member.call(pb::StatusRequest {}).await?;
            revisions.extend(status.header.map(|header| header.revision));
        }
        // Without writes, the revision may be the compacted one. etcd hashes that only as the newest.
        let revision = revisions.first().copied().filter(|_| attempt + 1 < ATTEMPTS).unwrap_or(0);
        let hashes = join_all(members.iter().map(|member| hash(member, revision))).await;
        let at: BTreeSet<_> = hashes.iter().map(|hash| hash.map(|(at, _)| at)).collect();
        if at.len() == 1 && !at.contains(&None) {
            return Ok(Some(hashes.into_iter().flatten().map(|(_, hash)| hash).collect()));
        }
    }
    Ok(None)
}

/// The hash, after its revision and its compacted revision.
async fn hash(member: &EtcdClient, revision: i64) -> Option<((i64, i64), u32)> {
    let answer = member.with_limit(Some(READ_ALL_LIMIT)).call(pb::HashKvRequest { revision }).await.ok()?;
    let revision = if revision == 0 { answer.header?.revision } else { revision };
    Some(((revision, answer.compact_revision), answer.hash))
}
