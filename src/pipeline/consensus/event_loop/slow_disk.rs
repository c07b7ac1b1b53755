//! Transfers leadership away from a leader whose disk is much slower than a follower's, because every write waits for
//! the leader's disk.
//!
//! All members write the same data, so their latencies are comparable. They are compared once per *period*, which lasts
//! one election timeout.
//!
//! | disk | measured on the leader | measured on the follower |
//! | --- | --- | --- |
//! | WAL | mean fsync duration | mean fsync duration |
//! | store | how long `apply` waits for the store | how long the store is busy |
//!
//! A backlog in `apply` does not prove a slow disk: a saturated leader has one too, and throttles writes until its
//! followers have none. In that case, the followers' stores are about as busy as the leader's, so it remains leader.

use std::time::{Duration, Instant};

use super::super::disk_fault::DiskFault;
use super::super::extensions::DiskLatencies;
use super::super::health::DiskHealth;
use super::Loop;

/// The leader's disk counts as slow if its latency is at least this multiple of the fastest follower's, and also higher
/// by at least `MIN_DIFFERENCE`.
const SLOWDOWN_FACTOR: u32 = 4;
const MIN_DIFFERENCE: Duration = Duration::from_millis(20);
/// The store writes in bursts, so its busy and wait times per second are moving averages over about this many ticks.
const AVERAGED_TICKS: u32 = 50;
/// A leader's store counts as slow only if `apply` waits for it at least this long per second.
const MIN_STORE_WAIT: Duration = Duration::from_millis(500);
/// The leader transfers leadership once its disk has been slow for this many consecutive periods of one election
/// timeout. Periods without an fsync are ignored.
const SLOW_PERIODS: u32 = 10;
/// The number of election timeouts before a member may again transfer leadership because of a slow disk. Without this
/// cooldown, a load that slows any leader would cause endless transfers.
const COOLDOWN_PERIODS: u32 = 600;
/// The number of election timeouts before a failed leadership transfer is retried. Each attempt blocks writes.
const RETRY_PERIODS: u32 = 30;

#[derive(Default)]
pub(super) struct DiskComparison {
    /// The start of the current disk comparison period, with the total number and seconds of WAL fsyncs up to that
    /// time.
    period: Option<(Instant, u64, f64)>,
    /// This member's disk latencies. The fsync latency is the mean over the last comparison period that had an fsync.
    pub local: DiskLatencies,
    store_wait: Duration,
    /// The slow disk that caused this member's last leadership transfer, and the successor's latency for that disk.
    successor: Option<(DiskFault, Duration)>,
    policy: TransferPolicy,
}

/// Decides when a slow leader transfers leadership. Updated once per comparison period.
#[derive(Default)]
struct TransferPolicy {
    slow_periods: u32,
    cooldown_periods: u32,
    has_tried: bool,
}

impl DiskLatencies {
    fn of(self, fault: DiskFault) -> Duration {
        if fault == DiskFault::StoreSlow { self.store_busy } else { self.flush }
    }
}

impl DiskComparison {
    /// Returns the fault that made this member transfer leadership, while the cooldown lasts and the disk is still
    /// slow.
    pub(super) fn fault(&self) -> Option<DiskFault> {
        self.successor.filter(|_| self.policy.cooldown_periods > 0).map(|(fault, _)| fault)
    }

    /// Updates the store's moving averages on each tick. `apply_waits` means that `apply` has entries but has been
    /// blocked since the previous tick.
    pub(super) fn sample_store(&mut self, store_is_busy: bool, apply_waits: bool) {
        let average = |before: Duration, is_active: bool| {
            (before * (AVERAGED_TICKS - 1) + Duration::from_secs(is_active.into())) / AVERAGED_TICKS
        };
        self.local.store_busy = average(self.local.store_busy, store_is_busy);
        self.store_wait = average(self.store_wait, store_is_busy && apply_waits);
    }
}

impl TransferPolicy {
    fn period_as_follower(&mut self) {
        let cooldown =
            if self.has_tried { COOLDOWN_PERIODS } else { self.cooldown_periods.saturating_sub(1) };
        *self = Self { cooldown_periods: cooldown, ..Self::default() };
    }

    /// Records one disk comparison, which a leader makes once per election timeout, and returns whether to transfer
    /// leadership now. `times` holds the latencies of the leader and the fastest follower, if both are known.
    fn period_as_leader(&mut self, times: Option<(Duration, Duration)>) -> bool {
        self.cooldown_periods = self.cooldown_periods.saturating_sub(1);
        self.has_tried &= self.cooldown_periods > 0;
        let Some((local, fastest)) = times else { return false };
        let is_slow = is_much_slower(local, fastest);
        self.slow_periods = if is_slow { self.slow_periods.saturating_add(1) } else { 0 };
        if self.slow_periods < SLOW_PERIODS || self.cooldown_periods > 0 {
            return false;
        }
        *self = Self { slow_periods: 0, cooldown_periods: RETRY_PERIODS, has_tried: true };
        true
    }
}

impl Loop {
    /// Compares this leader's disk latencies with its followers', and transfers leadership if it is persistently
    /// slower. Called on each tick, but acts only once per election timeout.
    pub(super) fn compare_disks(&mut self, now: Instant) {
        if self.disks.period.is_some_and(|(started, ..)| now < started + self.options.election_timeout) {
            return;
        }
        let (count, seconds) = self.node.log().flushes();
        let (_, count_before, seconds_before) = self.disks.period.unwrap_or((now, count, seconds));
        self.disks.period = Some((now, count, seconds));
        // In a period without an fsync, the division gives NaN, so `mean` is `None`.
        let mean =
            Duration::try_from_secs_f64((seconds - seconds_before) / (count - count_before) as f64).ok();
        let disks = &mut self.disks;
        disks.local.flush = mean.unwrap_or(disks.local.flush);
        disks.successor.take_if(|(fault, time)| !is_much_slower(disks.local.of(*fault), *time));
        if !self.node.is_leader() {
            return disks.policy.period_as_follower();
        }
        let mut candidates = self.node.ready_successors(DiskHealth::Good);
        // A member with `--avoid-leading` may be far away, so its fast disk counts only if there is no other candidate.
        if candidates.iter().any(|(id, _)| !self.node.peer_avoids_leading(*id)) {
            candidates.retain(|(id, _)| !self.node.peer_avoids_leading(*id));
        }
        let compare = |fault, local: Duration| {
            let times = candidates.iter().map(|(id, times)| (times.of(fault), *id));
            times.filter(|(time, _)| !time.is_zero()).min().map(|(time, to)| (local, time, to, fault))
        };
        let compared = compare(DiskFault::StoreSlow, disks.store_wait)
            .filter(|(local, time, ..)| *local >= MIN_STORE_WAIT && is_much_slower(*local, *time))
            .or_else(|| compare(DiskFault::WalSlow, mean?));
        if disks.policy.period_as_leader(compared.map(|(local, time, ..)| (local, time)))
            && let Some((local, time, to, fault)) = compared
            && self.try_transfer(to, now)
        {
            tracing::warn!(
                disk = fault.labels()[0],
                milliseconds = local.as_millis(),
                follower_milliseconds = time.as_millis(),
                to = format!("{:x}", to.0),
                "this leader's disk is much slower than a follower's: transferring leadership"
            );
            self.disks.successor = Some((fault, time));
        }
    }
}

fn is_much_slower(local: Duration, other: Duration) -> bool {
    local / SLOWDOWN_FACTOR >= other && local.saturating_sub(other) >= MIN_DIFFERENCE
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the number of periods until the leader transfers leadership, given its own and the fastest follower's
    /// latency in milliseconds.
    fn periods(policy: &mut TransferPolicy, local: u64, fastest: u64) -> Option<u32> {
        let times = (Duration::from_millis(local), Duration::from_millis(fastest));
        (1..1000).find(|_| policy.period_as_leader(Some(times)))
    }

    #[test]
    fn only_a_large_lasting_difference_counts() {
        let policy = &mut TransferPolicy::default();
        assert_eq!(periods(policy, 15, 1), None);
        assert_eq!(periods(policy, 300, 100), None);
        let sometimes = |period| Duration::from_millis(if period % SLOW_PERIODS == 0 { 1 } else { 900 });
        assert!(
            !(1..=100)
                .any(|period| policy.period_as_leader(Some((sometimes(period), Duration::from_millis(1)))))
        );
        assert_eq!(periods(policy, 40, 2), Some(SLOW_PERIODS));
    }

    #[test]
    fn transfers_are_followed_by_a_cooldown() {
        let policy = &mut TransferPolicy::default();
        assert_eq!(periods(policy, 40, 2), Some(SLOW_PERIODS));
        assert_eq!(periods(policy, 40, 2), Some(RETRY_PERIODS));
        policy.period_as_follower();
        assert_eq!(periods(policy, 40, 2), Some(COOLDOWN_PERIODS));
    }
}
