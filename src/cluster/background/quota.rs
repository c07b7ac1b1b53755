//! Warns before the store reaches its quota, and may disarm NOSPACE when there is room again.

use std::time::Duration;

use crate::base::ids::MemberId;
use crate::base::long_work;
use crate::base::prefix::{self, KeySpan};
use crate::base::ticks;
use crate::pipeline::consensus::Handle;
use crate::state::alarm::Alarms;
use crate::state::command::Kind;
use crate::state::mvcc::Reader;
use crate::wire::etcdserverpb as pb;
use crate::wire::etcdserverpb::alarm_request::AlarmAction;
use crate::wire::usage::Share;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// In percent of the quota.
const WARNING_LEVELS: [u64; 2] = [80, 90];
const DISARM_BELOW: u64 = 90;
/// A warning is repeated only after the store was this far below its level.
const MARGIN: u64 = 5;
const NAMED_PREFIXES: usize = 5;

pub(crate) struct QuotaMonitor {
    pub reader: Reader,
    pub consensus: Handle,
    pub alarms: Alarms,
    pub member: MemberId,
    pub quota_bytes: u64,
    pub disarms: bool,
}

impl QuotaMonitor {
    /// Runs until it is dropped.
    pub async fn run(self) {
        let mut ticks = ticks::every(CHECK_INTERVAL);
        let mut warned_at = 0;
        loop {
            ticks.tick().await;
            let percent = self.reader.sizes().in_use.saturating_mul(100) / self.quota_bytes.max(1);
            warned_at = level(percent + MARGIN).min(warned_at);
            if level(percent) > warned_at {
                warned_at = level(percent);
                self.warn(percent).await;
            }
            if self.disarms && percent < DISARM_BELOW {
                self.disarm(percent).await;
            }
        }
    }

    async fn warn(&self, percent: u64) {
        let reader = self.reader.clone();
        let scan = move || reader.snapshot().space_overview(&[], &[KeySpan::default()], NAMED_PREFIXES);
        let Ok(space) = long_work::read(scan).await else { return };
        let describe = |share: &Share| {
            format!("{} ({} bytes)", prefix::text(&share.prefix), share.live_bytes + share.history_bytes)
        };
        tracing::warn!(
            percent,
            quota_bytes = self.quota_bytes,
            largest_prefixes = space.children.iter().map(describe).collect::<Vec<_>>().join(", "),
            compaction_frees_bytes = space.total.unwrap_or_default().history_bytes,
            "the store nears its quota: compact, delete keys, or raise --quota-backend-bytes"
        );
    }

    /// Only this member's alarm. Another member may have a smaller quota.
    async fn disarm(&self, percent: u64) {
        let (kind, member_id) = (pb::AlarmType::Nospace, self.member.0);
        if !self.alarms.list(kind).iter().any(|alarm| alarm.member_id == member_id) {
            return;
        }
        let request =
            pb::AlarmRequest { action: AlarmAction::Deactivate.into(), member_id, alarm: kind.into() };
        match self.consensus.propose(Kind::Alarm(request).into()).await {
            Ok(_) => tracing::info!(percent, "disarmed NOSPACE, because the store has room again"),
            Err(error) => tracing::debug!(%error, "cannot disarm NOSPACE"),
        }
    }
}

/// The highest warning level that is reached, or 0.
fn level(percent: u64) -> u64 {
    WARNING_LEVELS.into_iter().rfind(|level| percent >= *level).unwrap_or(0)
}
