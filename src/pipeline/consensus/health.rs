//! The rules of health, as one pure function from facts to a verdict. `monitor` keeps the facts and publishes the
//! verdict. There are three words:
//!
//! - A *slow* member can lead, but it is the second choice.
//! - An *unfit* member has a disk that stops its writes, so it should not lead.
//! - A *sick* member looks dead to clients, so that they use another member. Raft is not affected.
//!
//! Sickness needs proof that a leader goes on without this member. So a single member, a working leader and a member
//! without a leader are never sick, and neither is anybody when all disks hang.

mod avoid_leading;
mod monitor;

use std::time::Duration;

use super::DiskFault;
use crate::storage::wal::Shortage;

pub(super) use avoid_leading::AvoidLeading;
pub(crate) use monitor::{Health, RemoteLeader};

/// A disk hangs if it holds up one piece of work for this many election timeouts, and for `MIN_HANG_TIME`.
const STALL_TIMEOUTS: u32 = 5;
const MIN_STALL_TIME: Duration = Duration::from_secs(5);
/// A fault may return, so a member stays slow for this many election timeouts.
const RECOVERY_TIMEOUTS: u32 = 10;
/// An unfit member campaigns after this many election timeouts without a leader. It may be the only one with all entries.
const CAMPAIGN_DELAY_TIMEOUTS: u32 = 2;
/// A sick member returns only below this lag. With one threshold for both directions, a member that is too slow for the
/// load would drop its clients and take them back again and again.
const RECOVERED_LAG: Duration = Duration::from_secs(1);

/// How well a member could lead. The best comes first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum DiskHealth {
    #[default]
    Good,
    /// The member runs etcd or an earlier release.
    Unknown,
    Slow,
    Degraded,
    /// Further entries also use up the reserve of its store.
    DegradedAndFull,
}

/// What a member knows about itself. Each `_at` is a reading of the monitor's clock.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Facts {
    pub now: Duration,
    pub election_timeout: Duration,
    pub request_timeout: Duration,
    pub is_learner: bool,
    pub disks: DiskFacts,
    /// Committed entries that are not applied take too much memory.
    pub apply_is_behind: bool,
    pub had_leader_at: Duration,
    /// How long ago a leader had applied an entry that this member still lacks. `None` unless another member leads and
    /// goes on.
    pub lag: Option<Duration>,
    /// That leader confirms that the other voters are a majority that can write.
    pub peers_have_quorum: bool,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct DiskFacts {
    pub store_is_full: bool,
    pub wal_shortage: Option<Shortage>,
    /// How long each disk has held up its present piece of work.
    pub store_wait: Duration,
    pub wal_wait: Duration,
    /// The loop has just spent over an election timeout in one turn.
    pub loop_stalled: bool,
    /// The disk that was much slower than a follower's, see `slow_disk`.
    pub slow_disk: Option<DiskFault>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Verdict {
    pub fault: Option<DiskFault>,
    pub disk_health: DiskHealth,
    /// As the leader, this member hands over to one that is neither slow nor unfit. That one is better than itself, so
    /// leadership does not circle when all disks have a fault.
    pub should_transfer: bool,
    /// As the leader, its progress is proof against its followers.
    pub is_progressing: bool,
    pub defers_campaign: bool,
    pub is_unhealthy: bool,
    slow_until: Duration,
    transfer_until: Duration,
}

impl DiskHealth {
    pub fn is_degraded(self) -> bool {
        self >= Self::Degraded
    }
}

/// `before` is the previous verdict.
pub(super) fn evaluate(facts: &Facts, previous: &Verdict) -> Verdict {
    let Facts { now, election_timeout, disks, .. } = *facts;
    let recovery = RECOVERY_TIMEOUTS * election_timeout;
    let fault = disks.fault(MIN_STALL_TIME.max(STALL_TIMEOUTS * election_timeout));
    // This threshold is far below that of a hang. If a shared disk hangs, the followers are therefore slow before the
    // leader is unfit, and it keeps leading.
    let is_progressing = disks.store_wait < election_timeout;
    let is_delayed = fault.is_some() || disks.loop_stalled || !is_progressing;
    let slow_until = if is_delayed { now + recovery } else { previous.slow_until };
    let disk_health = match fault {
        Some(DiskFault::StoreFull) => DiskHealth::DegradedAndFull,
        Some(fault) if fault.stops_writes() => DiskHealth::Degraded,
        _ if now < slow_until || facts.apply_is_behind => DiskHealth::Slow,
        _ => DiskHealth::Good,
    };
    // After a long wait, the next flush may take as long. The followers need some time to report whether they have
    // waited, too.
    let transfer_until = if disks.loop_stalled { now + election_timeout } else { previous.transfer_until };
    let should_transfer = disk_health.is_degraded() || now < transfer_until;
    let defers_campaign =
        disk_health.is_degraded() && now < facts.had_leader_at + CAMPAIGN_DELAY_TIMEOUTS * election_timeout;

    // Beyond the request timeout, writes and linearizable reads would time out anyway, so the clients lose little.
    let max_lag = if previous.is_unhealthy { RECOVERED_LAG } else { facts.request_timeout };
    let is_behind = facts.lag.is_some_and(|lag| lag >= max_lag);
    // Here etcd's member would have crashed, so its clients would have left at once.
    let is_full = disks.store_is_full || disks.wal_shortage.is_some();
    // The clients of a learner have chosen it.
    let is_unhealthy = !facts.is_learner && (is_behind || is_full && facts.peers_have_quorum);
    Verdict {
        fault,
        disk_health,
        should_transfer,
        is_progressing,
        defers_campaign,
        is_unhealthy,
        slow_until,
        transfer_until,
    }
}

impl DiskFacts {
    fn fault(&self, stall_time: Duration) -> Option<DiskFault> {
        match self.wal_shortage {
            _ if self.store_is_full => Some(DiskFault::StoreFull),
            Some(Shortage::Full) => Some(DiskFault::WalFull),
            Some(Shortage::Failing) => Some(DiskFault::WalFailing),
            None if self.wal_wait >= stall_time => Some(DiskFault::WalStalled),
            None if self.store_wait >= stall_time => Some(DiskFault::StoreStalled),
            None => self.slow_disk,
        }
    }
}

#[cfg(test)]
mod tests;
