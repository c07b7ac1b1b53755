//! Warns before the store reaches its quota, and if there is too little memory to index a store of that size. If so
//! configured, it also disarms the NOSPACE alarm once there is free space again.

use std::time::Duration;

use crate::base::ids::MemberId;
use crate::base::prefix::{self, KeySpan};
use crate::base::{long_work, memory, ticks};
use crate::pipeline::consensus::Handle;
use crate::state::alarm::Alarms;
use crate::state::command::Kind;
use crate::state::members::Members;
use crate::state::mvcc::Reader;
use crate::wire::etcdserverpb as pb;
use crate::wire::etcdserverpb::alarm_request::AlarmAction;
use crate::wire::usage::Share;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Store sizes at which a warning is logged, in percent of the quota.
const WARNING_LEVELS: [u64; 2] = [80, 90];
/// NOSPACE is disarmed automatically only below this percentage of the quota.
const DISARM_BELOW: u64 = 90;
/// A warning about the store's size is repeated only after the store has shrunk more than this many percentage points
/// below the warning's level.
const MARGIN: u64 = 5;
const LOGGED_PREFIXES: usize = 5;
/// Estimated memory of one entry of the in-memory key index, excluding the bytes of the key.
const INDEX_BYTES_PER_KEY: u64 = 100;
/// The estimate of the key index's memory counts at most this many bytes of a stored key-value pair as its key. This
/// limit fits a Kubernetes event, whose key is also held by its lease.
const MAX_KEY_BYTES: u64 = 150;
/// Store bytes per key in a large Kubernetes cluster. The estimate of the key index's memory uses this until the store
/// has enough data of its own.
const TYPICAL_BYTES_PER_KEY: u64 = 3300;
/// Once the store's size reaches the quota divided by this number, the key index's memory at the full quota is
/// extrapolated from the store's own data.
const SAMPLE_DIVISOR: u64 = 10;
/// etcd's default quota. Only a higher quota can cause the warning about too little memory for the key index while the
/// store is still empty.
const DEFAULT_QUOTA_BYTES: u64 = 2 << 30;

pub(crate) struct QuotaMonitor {
    pub reader: Reader,
    pub consensus: Handle,
    pub alarms: Alarms,
    pub members: Members,
    pub member: MemberId,
    pub quota_bytes: u64,
    pub auto_disarm: bool,
}

impl QuotaMonitor {
    /// Checks the store's size every second until the future is dropped.
    pub async fn run(self) {
        let mut ticks = ticks::every(CHECK_INTERVAL);
        let (mut warned_level, mut warned_of_memory) = (0, false);
        loop {
            ticks.tick().await;
            warned_of_memory = warned_of_memory || self.warn_of_memory();
            let percent = self.reader.sizes().in_use.saturating_mul(100) / self.quota_bytes.max(1);
            warned_level = level(percent + MARGIN).min(warned_level);
            if level(percent) > warned_level {
                warned_level = level(percent);
                self.warn(percent).await;
            }
            if self.auto_disarm && percent < DISARM_BELOW {
                self.disarm(percent).await;
            }
        }
    }

    /// Warns if the key index of a full store would take more than half of the memory. Returns whether it did.
    fn warn_of_memory(&self) -> bool {
        let memory_bytes = memory::limit().map_or(u64::MAX, |bytes| bytes as u64);
        let index_bytes =
            full_index_bytes(self.quota_bytes, self.reader.sizes().in_use, self.reader.live_keys());
        let is_too_large = index_bytes > memory_bytes / 2;
        if is_too_large {
            tracing::warn!(
                quota_bytes = self.quota_bytes,
                index_bytes,
                memory_bytes,
                "not enough memory for the index of a full store: add memory, or lower --quota-backend-bytes"
            );
        }
        is_too_large
    }

    async fn warn(&self, percent: u64) {
        let reader = self.reader.clone();
        let scan = move || reader.snapshot().space_overview(&[], &[KeySpan::default()], LOGGED_PREFIXES);
        let Ok(space) = long_work::read(scan).await else { return };
        let describe = |share: &Share| {
            format!("{} ({} bytes)", prefix::printable(&share.prefix), share.live_bytes + share.history_bytes)
        };
        tracing::warn!(
            percent,
            quota_bytes = self.quota_bytes,
            largest_prefixes = space.children.iter().map(describe).collect::<Vec<_>>().join(", "),
            compaction_frees_bytes = space.total.unwrap_or_default().history_bytes,
            "the store is approaching its quota: compact, delete keys, or raise --quota-backend-bytes"
        );
    }

    /// Disarms one NOSPACE alarm: this member's, or that of a member that has left the cluster. Alarms of other members
    /// stay, because they may have a smaller quota.
    async fn disarm(&self, percent: u64) {
        let kind = pb::AlarmType::Nospace;
        let may_disarm = |id: &u64| *id == self.member.0 || !self.members.now().contains(MemberId(*id));
        let Some(member_id) = self.alarms.list(kind).iter().map(|alarm| alarm.member_id).find(may_disarm)
        else {
            return;
        };
        let request =
            pb::AlarmRequest { action: AlarmAction::Deactivate.into(), member_id, alarm: kind.into() };
        match self.consensus.propose(Kind::Alarm(request).into()).await {
            Ok(_) => tracing::info!(percent, "disarmed NOSPACE, because the store has free space again"),
            Err(error) => tracing::debug!(%error, "cannot disarm NOSPACE"),
        }
    }
}

/// Estimates the memory that the key index will need when the store reaches its quota. If the store has too little data
/// to extrapolate from and the quota is at most the default, returns the estimate for the current keys.
fn full_index_bytes(quota_bytes: u64, bytes_in_use: u64, keys: u64) -> u64 {
    let stored_bytes = bytes_in_use.checked_div(keys).unwrap_or(TYPICAL_BYTES_PER_KEY).max(1);
    let index_of =
        |keys: u64, bytes: u64| keys.saturating_mul(INDEX_BYTES_PER_KEY + bytes.min(MAX_KEY_BYTES));
    let expected = |bytes| index_of(quota_bytes / bytes, bytes);
    if bytes_in_use >= quota_bytes / SAMPLE_DIVISOR {
        return expected(stored_bytes);
    }
    let typical = if quota_bytes > DEFAULT_QUOTA_BYTES { expected(TYPICAL_BYTES_PER_KEY) } else { 0 };
    typical.max(index_of(keys, stored_bytes))
}

/// Returns the highest warning level that `percent` has reached, or 0.
fn level(percent: u64) -> u64 {
    WARNING_LEVELS.into_iter().rfind(|level| percent >= *level).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_estimate_follows_the_stored_keys() {
        const GIB: u64 = 1 << 30;
        assert_eq!(full_index_bytes(2 * GIB, 0, 0), 0);
        assert_eq!(full_index_bytes(2 * GIB, 20_000_000, 400_000), 60_000_000, "the keys of today");
        assert_eq!(
            full_index_bytes(48 * GIB, 1000, 10) / GIB,
            3,
            "too little data, so the usual size counts"
        );
        assert_eq!(full_index_bytes(2 * GIB, GIB / 4, GIB / 400), 2 * GIB / 100 * 200, "pairs of 100 bytes");
        assert_eq!(full_index_bytes(48 * GIB, 8 * GIB, 8 << 10), (48 << 10) * 250, "pairs of 1 MiB");
    }
}
