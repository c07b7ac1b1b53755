//! Tests the health rules on one member, using traces with one character per second.

use std::time::Instant;

use super::monitor::Record;
use super::*;
use crate::base::ids::LogIndex;

const SECOND: Duration = Duration::from_secs(1);

struct Member {
    health: Health,
    now: Instant,
}

impl Member {
    fn new() -> Self {
        let health = Health::default();
        health.set_timeouts(SECOND, 7 * SECOND);
        Self { health, now: Instant::now() }
    }

    fn second(&mut self, applied: u64, observe: impl FnOnce(&mut Record)) -> Verdict {
        self.now += SECOND;
        self.health.update(self.now, LogIndex(applied), observe)
    }

    /// Returns one character per simulated second: `S` if the member is unhealthy, and `.` if not. `at` gives, for each
    /// second, the applied indexes of this member and of a working leader.
    fn trace(&mut self, seconds: u64, at: impl Fn(u64) -> (u64, Option<u64>)) -> String {
        let second = |(local, leader): (u64, Option<u64>)| {
            let report = |record: &mut Record| {
                leader.into_iter().for_each(|index| record.record_leader_report(LogIndex(index), true));
            };
            if self.second(local, report).is_unhealthy { 'S' } else { '.' }
        };
        (0..seconds).map(at).map(second).collect()
    }
}

#[test]
fn lag_below_the_request_timeout_is_not_unhealthy() {
    assert!(!Member::new().trace(100, |second| (second, Some(second + 7))).contains('S'));
}

#[test]
fn lag_beyond_the_request_timeout_is_unhealthy_until_nearly_caught_up() {
    let local = |second: u64| if second < 9 { 0 } else { (4 * (second - 8)).min(second) };
    assert_eq!(Member::new().trace(13, |second| (local(second), Some(second + 1))), ".......SSSS..");
}

#[test]
fn one_missing_entry_is_enough_because_a_watch_may_wait_for_it() {
    assert_eq!(Member::new().trace(9, |_| (4, Some(5))), ".......SS");
}

#[test]
fn time_without_a_progressing_leader_does_not_count_as_lag() {
    let leader = |second| (!(2..30).contains(&second)).then_some(5);
    assert_eq!(Member::new().trace(38, |second| (4, leader(second))), format!("{}S", ".".repeat(37)));
}

#[test]
fn a_member_stays_unhealthy_through_an_election_but_not_quorum_loss() {
    let leader = |second| (second < 8 || second == 10).then_some(5);
    assert_eq!(Member::new().trace(16, |second| (4, leader(second))), ".......SSSSSSS..");
}

#[test]
fn a_paused_process_does_not_resume_as_unhealthy() {
    let mut member = Member::new();
    member.trace(1, |_| (4, Some(5)));
    member.now += 600 * SECOND;
    assert_eq!(member.trace(2, |_| (4, Some(900))), "..");
}

#[test]
fn a_learner_is_never_unhealthy() {
    let mut member = Member::new();
    member.second(0, |record| (record.facts.is_learner, record.facts.disks.store_is_full) = (true, true));
    assert!(!member.trace(30, |_| (4, Some(5))).contains('S'));
}

#[test]
fn only_a_full_or_failing_disk_makes_a_member_unhealthy_immediately() {
    let (none, long) = (DiskFacts::default(), 60 * SECOND);
    for (disks, is_unhealthy) in [
        (DiskFacts { store_is_full: true, ..none }, true),
        (DiskFacts { wal_shortage: Some(Shortage::Full), ..none }, true),
        (DiskFacts { wal_shortage: Some(Shortage::Failing), ..none }, true),
        (DiskFacts { store_wait: long, ..none }, false),
        (DiskFacts { wal_wait: long, ..none }, false),
    ] {
        for peers_have_quorum in [false, true] {
            let verdict = Member::new().second(5, |record| {
                record.facts.disks = disks;
                record.record_leader_report(LogIndex(5), peers_have_quorum);
            });
            assert!(verdict.disk_health.is_degraded());
            assert_eq!(verdict.is_unhealthy, is_unhealthy && peers_have_quorum, "{disks:?}");
        }
    }
}

#[test]
fn a_leader_that_should_transfer_never_has_good_disk_health() {
    let mut member = Member::new();
    let mut second = |disks| {
        let verdict = member.second(0, |record| record.facts.disks = disks);
        (verdict.disk_health, verdict.should_transfer)
    };
    let none = DiskFacts::default();
    assert_eq!(second(DiskFacts { loop_stalled: true, ..none }), (DiskHealth::Slow, true));
    (0..9).for_each(|_| assert_eq!(second(none), (DiskHealth::Slow, false)));
    assert_eq!(second(none), (DiskHealth::Good, false));
    let mut stall = |seconds: u32| second(DiskFacts { store_wait: seconds * SECOND, ..none });
    (1..5).for_each(|seconds| assert_eq!(stall(seconds), (DiskHealth::Slow, false)));
    (5..15).for_each(|seconds| assert_eq!(stall(seconds), (DiskHealth::Degraded, true)));
}

/// Regression test: a member with a slow store reported good disk health between two flushes, and was chosen as the
/// next leader.
#[test]
fn a_member_stays_slow_after_a_wait_for_its_store() {
    let mut member = Member::new();
    let mut second =
        |store_wait| member.second(0, |record| record.facts.disks.store_wait = store_wait).disk_health;
    assert_eq!(second(SECOND / 2), DiskHealth::Good);
    assert_eq!(second(SECOND), DiskHealth::Slow);
    (0..9).for_each(|_| assert_eq!(second(Duration::ZERO), DiskHealth::Slow));
    assert_eq!(second(Duration::ZERO), DiskHealth::Good);
}
