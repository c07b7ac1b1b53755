//! A leader whose disk is much slower than a follower's hands over, because every write waits for it.
//!
//! All members write the same data, so their times can be compared. They do that over periods of one election timeout.
//!
//! | disk | the leader's time | the follower's time |
//! | --- | --- | --- |
//! | log | a mean flush | the same |
//! | store | how long `apply` waits for the store | how long the store works |
//!
//! That `apply` is behind proves nothing: a saturated leader is behind, and slows the writes until its followers are
//! not. But their stores then work about as long as its own, so it keeps leading.

use std::time::{Duration, Instant};

use super::super::disk_fault::DiskFault;
use super::super::extensions::DiskLatencies;
use super::super::health::DiskHealth;
use super::Loop;

/// The leader's time must be this many times the follower's, and `MIN_DIFFERENCE` more.
const SLOWDOWN_FACTOR: u32 = 4;
const MIN_DIFFERENCE: Duration = Duration::from_millis(20);
/// A store works in bursts, so its times are moving averages for one second, over about this many ticks.
const AVERAGED_TICKS: u32 = 50;
/// A leader's store is slow only if `apply` waits for this much of each second.
const MIN_STORE_WAIT: Duration = Duration::from_millis(500);
/// The leader must be slow in this many periods in a row. Periods without a flush do not count.
const SLOW_PERIODS: u32 = 10;
/// Periods until a member may hand over again. Without this pause, a load that slows any leader would cause endless
/// changes.
const COOLDOWN_PERIODS: u32 = 600;
/// The same after a transfer that has failed. Writes wait during each attempt.
const RETRY_PERIODS: u32 = 30;

#[derive(Default)]
pub(super) struct DiskComparison {
    /// When the period began, with the number of flushes and their seconds until then.
    period: Option<(Instant, u64, f64)>,
    /// The flush is that of the last period with one.
    pub local: DiskLatencies,
    store_wait: Duration,
    /// Why this member has handed over, and the time of its successor.
    successor: Option<(DiskFault, Duration)>,
    policy: TransferPolicy,
}

/// Decides when a slow leader hands over. It is called once per period.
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
    /// The fault for which this member has handed over, if that disk is still as slow.
    pub(super) fn fault(&self) -> Option<DiskFault> {
        self.successor.filter(|_| self.policy.cooldown_periods > 0).map(|(fault, _)| fault)
    }

    /// Called at each tick. `apply_waits` if it has entries, but has slept since the previous tick.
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

    /// Whether to hand over now. `times` are those of the leader and of the fastest follower, if the period has both.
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
    /// Called at each tick.
    pub(super) fn compare_disks(&mut self, now: Instant) {
        if self.disks.period.is_some_and(|(started, ..)| now < started + self.options.election_timeout) {
            return;
        }
        let (count, seconds) = self.node.log().flushes();
        let (_, count_before, seconds_before) = self.disks.period.unwrap_or((now, count, seconds));
        self.disks.period = Some((now, count, seconds));
        // Without a flush, this is no number.
        let mean =
            Duration::try_from_secs_f64((seconds - seconds_before) / (count - count_before) as f64).ok();
        let disks = &mut self.disks;
        disks.local.flush = mean.unwrap_or(disks.local.flush);
        disks.successor.take_if(|(fault, time)| !is_much_slower(disks.local.of(*fault), *time));
        if !self.node.is_leader() {
            return disks.policy.period_as_follower();
        }
        let mut candidates = self.node.ready_successors(DiskHealth::Good);
        // A reluctant member may be distant, so its fast disk counts only if there is no other choice.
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

    /// The number of periods with these milliseconds until the leader hands over.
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
