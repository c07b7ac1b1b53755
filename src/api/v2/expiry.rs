//! Expiry of v2 directories that have a TTL. A lease deletes only the keys that are attached to it, not a whole
//! subtree. Each such directory therefore has two extra keys: a *timer*, which is attached to the lease, and an
//! *entry*, which is not. Every member periodically deletes the directories that still have an entry but no timer.

use std::collections::HashSet;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{TryStreamExt, stream};
use tokio::time::MissedTickBehavior;

use super::V2Api;
use super::error::{V2Error, V2Fault};
use super::node::{KEYS, NodePath};
use super::txn::{delete, delete_all, is_absent, modified_at, put, range};
use crate::wire::etcdserverpb as pb;

const TIMERS: &str = "/v2/timers";
const ENTRIES: &str = "/v2/expiring";
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
const MAX_DELETIONS_IN_FLIGHT: usize = 64;

/// Returns the operations that make a directory expire with `lease`. If `lease` is 0, they remove the directory's TTL.
pub(super) fn set_timer(path: &NodePath, lease: i64) -> [pb::RequestOp; 2] {
    let (timer, entry) = (path.subtree(TIMERS).0, path.subtree(ENTRIES).0);
    if lease == 0 {
        [delete(timer), delete(entry)]
    } else {
        [put(timer, Bytes::new(), lease), put(entry, Bytes::new(), 0)]
    }
}

pub(super) fn delete_directory(path: &NodePath) -> Vec<pb::RequestOp> {
    [KEYS, TIMERS, ENTRIES].map(|prefix| delete_all(path.subtree(prefix))).into()
}

impl V2Api {
    /// Periodically deletes expired directories, until the future is dropped.
    pub async fn expire_directories(self) {
        let mut ticks = tokio::time::interval(CHECK_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            if let Err(error) = self.expire_due().await {
                tracing::debug!(?error, "cannot delete an expired v2 directory");
            }
        }
    }

    async fn expire_due(&self) -> Result<(), V2Error> {
        let ranges = [TIMERS, ENTRIES].map(|prefix| range(NodePath::default().subtree(prefix)));
        if self.have_equal_counts(ranges.clone())? {
            return Ok(());
        }
        let pairs = self.read(&self.internal_user(), ranges).await?.pairs;
        let timers: HashSet<_> =
            pairs.iter().filter_map(|pair| pair.key.strip_prefix(TIMERS.as_bytes())).collect();
        let mut due = Vec::new();
        for pair in &pairs {
            if let Some((path, true)) = NodePath::of_key(ENTRIES, &pair.key)
                && !timers.contains(&pair.key[ENTRIES.len()..])
            {
                due.push(Ok((path, pair.mod_revision)));
            }
        }
        stream::iter(due)
            .try_for_each_concurrent(MAX_DELETIONS_IN_FLIGHT, |(path, revision)| self.expire(path, revision))
            .await
    }

    /// Returns whether two ranges hold the same number of keys. Reads the index directly, because the KV service would
    /// count each check as client load.
    fn have_equal_counts(&self, ranges: [pb::RangeRequest; 2]) -> Result<bool, V2Error> {
        let snapshot = self.kv.reader.snapshot();
        let [first, second] = ranges.map(|range| {
            let counted = snapshot.range(&pb::RangeRequest { count_only: true, ..range });
            counted.map(|counted| counted.count).map_err(|error| V2Fault::Internal.of(error))
        });
        Ok(first? == second?)
    }

    /// Deletes an expired v2 directory. `revision` is when its key and its *entry*, the extra key that marks it as
    /// having a TTL, were written. The transaction's comparisons protect a directory that has been refreshed since.
    async fn expire(&self, path: NodePath, revision: i64) -> Result<(), V2Error> {
        let (user, entry) = (self.internal_user(), path.subtree(ENTRIES).0);
        let compares = vec![is_absent(path.subtree(TIMERS).0), modified_at(path.dir_key(), revision)];
        if !self.txn(&user, compares, delete_directory(&path)).await?.succeeded {
            // If a v3 client has modified the directory key, the directory stays, but the stale key that marks it as
            // having a TTL must still be deleted.
            self.txn(&user, vec![modified_at(entry.clone(), revision)], vec![delete(entry)]).await?;
        }
        Ok(())
    }
}
