//! The rules for a member's health, as one pure function from facts to a verdict. `monitor` holds the facts and
//! publishes the verdict. The rules distinguish three conditions:
//!
//! - A *slow* member can lead, but is the second choice.
//! - A *degraded* member has a full, failing or stalled disk, so it should not lead.
//! - An *unhealthy* member appears down to clients, so that they fail over. It still takes part in raft.
//!
//! A member becomes unhealthy only on evidence that a leader is making progress without it. A sole member, a working
//! leader and a member without a leader are therefore never unhealthy, nor is any member when all disks stall.

mod avoid_leading;
mod monitor;

use std::time::Duration;

use super::DiskFault;
use crate::storage::wal::Shortage;

pub(super) use avoid_leading::AvoidLeading;
pub(crate) use monitor::{Health, RemoteLeader};

/// A disk counts as stalled once it has blocked one operation for this many election timeouts, and for at least
/// `MIN_STALL_TIME`.
const STALL_TIMEOUTS: u32 = 5;
const MIN_STALL_TIME: Duration = Duration::from_secs(5);
/// A member still counts as slow for this many election timeouts after a disk fault or delay, because the problem may
/// recur.
const RECOVERY_TIMEOUTS: u32 = 10;
/// A member with a full, failing or stalled disk campaigns only after this many election timeouts without a leader. It
/// must campaign eventually, because it may be the only member with all entries.
const CAMPAIGN_DELAY_TIMEOUTS: u32 = 2;
/// A member that rejects clients as unhealthy serves them again only once it lags the leader by less than this. With
/// one threshold for both directions, a member that is too slow for the load would repeatedly drop and readmit its
/// clients.
const RECOVERED_LAG: Duration = Duration::from_secs(1);

/// How suitable a member's disks make it for leadership, ordered from best to worst.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum DiskHealth {
    #[default]
    Good,
    /// The member runs etcd or an earlier release, which do not report disk health.
    Unknown,
    Slow,
    Degraded,
    /// The member should not lead, because its store's disk is full. Further entries use up the space that it has
    /// reserved for deletions.
    DegradedAndFull,
}

/// The inputs to the health rules. `now` and `had_leader_at` are readings of the health monitor's clock.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Facts {
    pub now: Duration,
    pub election_timeout: Duration,
    pub request_timeout: Duration,
    pub is_learner: bool,
    pub disks: DiskFacts,
    /// Committed but unapplied entries exceed their memory limit.
    pub apply_is_behind: bool,
    pub had_leader_at: Duration,
    /// How long ago a leader reported having applied an entry that this member has still not applied. `None` unless
    /// another member is the leader and is making progress.
    pub lag: Option<Duration>,
    /// The leader has recently confirmed that the other voters form a majority that can write.
    pub peers_have_quorum: bool,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct DiskFacts {
    pub store_is_full: bool,
    pub wal_shortage: Option<Shortage>,
    /// How long the store's disk has blocked its current operation.
    pub store_wait: Duration,
    /// How long the WAL's disk has blocked the current loop iteration.
    pub wal_wait: Duration,
    /// A loop iteration has just taken longer than an election timeout.
    pub loop_stalled: bool,
    /// The disk that was much slower than a follower's while this member led. See `event_loop/slow_disk`.
    pub slow_disk: Option<DiskFault>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Verdict {
    pub fault: Option<DiskFault>,
    pub disk_health: DiskHealth,
    /// If this member leads, it should transfer leadership to one whose disks are neither slow nor faulty. The
    /// successor is always strictly better, so leadership does not rotate when all disks are faulty.
    pub should_transfer: bool,
    /// The store has been blocked for less than an election timeout. Only then does a leader report its applied index,
    /// against which followers measure their lag.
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

/// Applies the health rules to `facts`. `previous` is the last verdict, from which timers and hysteresis carry over.
pub(super) fn evaluate(facts: &Facts, previous: &Verdict) -> Verdict {
    let Facts { now, election_timeout, disks, .. } = *facts;
    let recovery = RECOVERY_TIMEOUTS * election_timeout;
    let fault = disks.fault(MIN_STALL_TIME.max(STALL_TIMEOUTS * election_timeout));
    // A member reports itself as slow after waiting one election timeout for its store, long before the disk counts as
    // stalled. If a shared disk stalls, the followers are therefore slow before the leader seeks a successor, and no
    // pointless transfer occurs.
    let is_progressing = disks.store_wait < election_timeout;
    let is_delayed = fault.is_some() || disks.loop_stalled || !is_progressing;
    let slow_until = if is_delayed { now + recovery } else { previous.slow_until };
    let disk_health = match fault {
        Some(DiskFault::StoreFull) => DiskHealth::DegradedAndFull,
        Some(fault) if fault.stops_writes() => DiskHealth::Degraded,
        _ if now < slow_until || facts.apply_is_behind => DiskHealth::Slow,
        _ => DiskHealth::Good,
    };
    // After a stalled loop iteration, the next fsync may take as long, so try to transfer leadership for one election
    // timeout. The followers need that time to report whether they also stalled.
    let transfer_until = if disks.loop_stalled { now + election_timeout } else { previous.transfer_until };
    let should_transfer = disk_health.is_degraded() || now < transfer_until;
    let defers_campaign =
        disk_health.is_degraded() && now < facts.had_leader_at + CAMPAIGN_DELAY_TIMEOUTS * election_timeout;

    // Tolerate lag up to the request timeout. Beyond it, writes and linearizable reads time out anyway, so clients lose
    // little by being rejected.
    let max_lag = if previous.is_unhealthy { RECOVERED_LAG } else { facts.request_timeout };
    let is_behind = facts.lag.is_some_and(|lag| lag >= max_lag);
    // A member with a full disk may reject clients even without lagging: an etcd member would have crashed, and its
    // clients would have failed over immediately.
    let is_full = disks.store_is_full || disks.wal_shortage.is_some();
    // A learner never rejects clients as unhealthy, because they chose it deliberately.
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
