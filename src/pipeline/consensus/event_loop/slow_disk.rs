//! A leader whose disk is much slower than a follower's hands over, because every write and read waits for its flushes.
//!
//! Each member measures its mean flush time over periods of one election timeout. Followers report it in responses to
//! heartbeats, in the field `reject_hint`, which raft does not use there. etcd and earlier releases ignore that field and
//! send 0, so they are never chosen.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use raft::eraftpb::Message;

use super::super::node::Fitness;
use super::Loop;
use crate::base::ids::MemberId;

/// The leader's flushes must take this many times as long as the follower's, and `MIN_DIFFERENCE` more.
const FACTOR: u32 = 4;
const MIN_DIFFERENCE: Duration = Duration::from_millis(20);
/// The leader must be slow in this many periods in a row. Periods without a flush do not count.
const SLOW_PERIODS: u32 = 10;
/// Periods until a member may hand over again. Without this pause, a load that slows any leader would cause endless
/// changes.
const PAUSE_PERIODS: u32 = 600;
/// The same after a transfer that has failed. Writes wait during each attempt.
const RETRY_PERIODS: u32 = 30;

/// See the module.
#[derive(Default)]
pub(super) struct FlushComparison {
    /// When the period began, with the number of flushes and their seconds until then.
    period: Option<(Instant, u64, f64)>,
    /// The microseconds that this member reports. 0 while they are unknown.
    pub micros: u64,
    /// The mean of the last period with a flush.
    own: Duration,
    /// The reports of this period.
    followers: BTreeMap<MemberId, Duration>,
    /// The time of the follower to which this member has handed over.
    successor: Option<Duration>,
    patience: Patience,
}

/// Decides when a slow leader hands over. It is called once per period.
#[derive(Default)]
struct Patience {
    slow_periods: u32,
    paused_periods: u32,
    has_tried: bool,
}

impl FlushComparison {
    /// Whether this member has handed over because of its flushes, and they are still as slow.
    pub(super) fn is_slow(&self) -> bool {
        self.patience.paused_periods > 0 && self.successor.is_some()
    }

    /// Takes the report from a response to a heartbeat.
    pub(super) fn note(&mut self, response: &Message) {
        if response.reject_hint > 0 {
            self.followers.insert(MemberId(response.from), Duration::from_micros(response.reject_hint));
        }
    }
}

impl Patience {
    fn follow(&mut self) {
        let pause = if self.has_tried { PAUSE_PERIODS } else { self.paused_periods.saturating_sub(1) };
        *self = Self { paused_periods: pause, ..Self::default() };
    }

    /// Whether to hand over now. `times` are those of the leader and of the fastest follower, if the period has both.
    fn lead(&mut self, times: Option<(Duration, Duration)>) -> bool {
        self.paused_periods = self.paused_periods.saturating_sub(1);
        self.has_tried &= self.paused_periods > 0;
        let Some((own, fastest)) = times else { return false };
        let is_slow = is_much_slower(own, fastest);
        self.slow_periods = if is_slow { self.slow_periods.saturating_add(1) } else { 0 };
        if self.slow_periods < SLOW_PERIODS || self.paused_periods > 0 {
            return false;
        }
        *self = Self { slow_periods: 0, paused_periods: RETRY_PERIODS, has_tried: true };
        true
    }
}

impl Loop {
    /// Called at each tick.
    pub(super) fn compare_flushes(&mut self, now: Instant) {
        if self.flushes.period.is_some_and(|(began, ..)| now < began + self.options.election_timeout) {
            return;
        }
        let (count, seconds) = self.node.log().flushes();
        let (_, count_before, seconds_before) = self.flushes.period.unwrap_or((now, count, seconds));
        self.flushes.period = Some((now, count, seconds));
        // Without a flush, this is no number.
        let mean =
            Duration::try_from_secs_f64((seconds - seconds_before) / (count - count_before) as f64).ok();
        self.flushes.own = mean.unwrap_or(self.flushes.own);
        self.flushes.micros = u64::try_from(self.flushes.own.as_nanos().div_ceil(1000)).unwrap_or(0);
        self.flushes.successor.take_if(|time| !is_much_slower(self.flushes.own, *time));
        let fastest = self.fastest_follower();
        self.flushes.followers.clear();
        if !self.node.is_leader() {
            return self.flushes.patience.follow();
        }
        if self.flushes.patience.lead(mean.zip(fastest.map(|(time, _)| time)))
            && let Some((time, to)) = fastest
        {
            tracing::warn!(
                milliseconds = self.flushes.own.as_millis(),
                follower_milliseconds = time.as_millis(),
                to = format!("{:x}", to.0),
                "this leader's disk is much slower than a follower's: transferring leadership"
            );
            self.flushes.successor = Some(time);
            self.node.transfer_leadership(to);
        }
    }

    /// The voter with the shortest flushes, among those that could lead.
    fn fastest_follower(&self) -> Option<(Duration, MemberId)> {
        let fit = self.node.ready_successors(Fitness::Fit).into_iter();
        fit.filter_map(|id| Some((*self.flushes.followers.get(&id)?, id))).min()
    }
}

fn is_much_slower(own: Duration, other: Duration) -> bool {
    own / FACTOR >= other && own.saturating_sub(other) >= MIN_DIFFERENCE
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The number of periods with these milliseconds until the leader hands over.
    fn periods(patience: &mut Patience, own: u64, fastest: u64) -> Option<u32> {
        let times = (Duration::from_millis(own), Duration::from_millis(fastest));
        (1..1000).find(|_| patience.lead(Some(times)))
    }

    #[test]
    fn only_a_large_lasting_difference_counts() {
        let patience = &mut Patience::default();
        assert_eq!(periods(patience, 15, 1), None);
        assert_eq!(periods(patience, 300, 100), None);
        let sometimes = |period| Duration::from_millis(if period % SLOW_PERIODS == 0 { 1 } else { 900 });
        assert!(!(1..=100).any(|period| patience.lead(Some((sometimes(period), Duration::from_millis(1))))));
        assert_eq!(periods(patience, 40, 2), Some(SLOW_PERIODS));
    }

    #[test]
    fn a_member_hands_over_seldom() {
        let patience = &mut Patience::default();
        assert_eq!(periods(patience, 40, 2), Some(SLOW_PERIODS));
        assert_eq!(periods(patience, 40, 2), Some(RETRY_PERIODS));
        patience.follow();
        assert_eq!(periods(patience, 40, 2), Some(PAUSE_PERIODS));
    }
}
