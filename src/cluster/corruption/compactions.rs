//! The corruption check after compactions. A compaction hashes the data that it scans anyway, so the leader only has to
//! collect these hashes. In a mixed etcd/Decklog cluster, every Decklog member does so.
//!
//! If the hashes differ, a comparison of the current data decides. They can differ without any corruption, if the
//! compaction left no keys and a member has not applied it yet.

use std::collections::BTreeSet;
use std::future::pending;

use futures_util::future::join_all;
use tokio::time::sleep;

use super::route::HashCallError;
use super::tables::TableCheck;
use super::{CheckTrigger, CorruptionChecks, DataDiffers};
use crate::state::mvcc::HashKv;

/// The state of the corruption check for one compaction.
struct CompactionCheck {
    local_hash: HashKv,
    /// IDs of the members that need no further hash request for this compaction. A member that has not kept the
    /// compaction's hash reads all its data for each request.
    done: BTreeSet<u64>,
}

impl CorruptionChecks {
    pub(super) async fn check_compactions(&self) -> DataDiffers {
        if !self.config.after_compactions {
            return pending().await;
        }
        let mut newest: Option<CompactionCheck> = None;
        loop {
            sleep(self.config.compaction_interval).await;
            let Some(local_hash) = self.hash_to_compare().await else { continue };
            newest.take_if(|check| check.local_hash != local_hash);
            let check = newest.get_or_insert(CompactionCheck { local_hash, done: BTreeSet::new() });
            if let Err(differs) = self.check_compaction(check).await {
                return differs;
            }
        }
    }

    async fn hash_to_compare(&self) -> Option<HashKv> {
        let newest = self.reader.newest_compaction_hash().filter(|_| self.runs_checks())?;
        if !self.is_mixed() {
            return Some(newest);
        }
        // In a mixed etcd/Decklog cluster, compare the hashes of the previous compaction. If etcd has not kept the hash
        // of its newest compaction, it reads all its data and applies no writes meanwhile. For an earlier compaction,
        // it returns the kept hash or an error.
        let (reader, previous) = (self.reader.clone(), newest.compacted.0);
        if previous <= 0 {
            return None;
        }
        tokio::task::spawn_blocking(move || reader.hash_kv(previous)).await.ok()?.ok()
    }

    async fn check_compaction(&self, check: &mut CompactionCheck) -> Result<(), DataDiffers> {
        let (local_hash, time, mut peers) =
            (check.local_hash, self.consensus.request_timeout(), self.peers_to_compare());
        peers.retain(|member| !check.done.contains(&member.id));
        if peers.is_empty() {
            return Ok(());
        }
        // If leases, users or roles differ, no member is marked as checked, so the next check raises the CORRUPT alarm
        // again if it was disarmed.
        if self.check_tables(CheckTrigger::Compaction).await? == TableCheck::Handled {
            return Ok(());
        }
        let responses =
            join_all(peers.iter().map(|member| self.request_hash(member, local_hash.revision, time))).await;
        let (mut different, mut skipped) = (Vec::new(), Vec::new());
        for (member, response) in peers.iter().zip(responses) {
            let (is_done, skip_reason) = match response.map(|response| response.hash) {
                Ok(hash) if hash == local_hash => (true, None),
                Ok(hash) if hash.compacted == local_hash.compacted => {
                    different.push(member.id);
                    continue;
                }
                Ok(_) => (true, Some("it has not kept the hash of this compaction".to_owned())),
                Err(error) => (matches!(error, HashCallError::Unsupported), Some(error.to_string())),
            };
            check.done.extend(is_done.then_some(member.id));
            skipped.extend(skip_reason.map(|reason| format!("member {:x}: {reason}", member.id)));
        }
        let (name, revision) = (CheckTrigger::Compaction.name(), local_hash.revision.0);
        if !different.is_empty() {
            let members: Vec<_> = different.iter().map(|member| format!("{member:x}")).collect();
            let members = members.join(",");
            if self.is_standby() && 2 * different.len() <= self.peers_to_compare().len() {
                // A standby (a permanent learner) counts as corrupt only if a majority of the voters differs from it.
                // Fewer differ here, so comparing their current data could not change anything.
                tracing::warn!(
                    revision,
                    members,
                    "some voters have a different compaction hash; compare them with etcdctl endpoint hashkv \
                     --cluster"
                );
                return Ok(());
            }
            tracing::warn!(revision, members, "compaction hashes differ: comparing the current data");
            // Members that still differ are not marked as checked, so the next check raises the CORRUPT alarm again if
            // it was disarmed. A standby (a permanent learner) raises no alarm, so it makes the voters hash all their
            // data at most once per compaction.
            if self.check(CheckTrigger::Compaction, || ()).await? || self.is_standby() {
                check.done.extend(different);
            }
        } else if skipped.is_empty() {
            self.count_check(CheckTrigger::Compaction, "equal");
            tracing::info!(check = name, revision, "no member has a different compaction hash");
        } else {
            self.count_check(CheckTrigger::Compaction, "incomplete");
            let skipped = skipped.join("; ");
            tracing::info!(check = name, revision, skipped, "the data of some members could not be compared");
        }
        Ok(())
    }
}
