//! Stories of one member, with one character for each second.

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

    /// `at` gives for each second what this member has applied, and what a working leader has. `S` means sick.
    fn story(&mut self, seconds: u64, at: impl Fn(u64) -> (u64, Option<u64>)) -> String {
        let second = |(own, leader): (u64, Option<u64>)| {
            let hear = |record: &mut Record| {
                leader.into_iter().for_each(|index| record.hear_leader(LogIndex(index), true));
            };
            if self.second(own, hear).is_sick { 'S' } else { '.' }
        };
        (0..seconds).map(at).map(second).collect()
    }
}

#[test]
fn a_member_that_trails_by_less_than_the_request_timeout_is_not_sick() {
    assert!(!Member::new().story(100, |second| (second, Some(second + 7))).contains('S'));
}

#[test]
fn a_member_is_sick_beyond_the_request_timeout_and_returns_when_it_has_come_close() {
    let own = |second: u64| if second < 9 { 0 } else { (4 * (second - 8)).min(second) };
    assert_eq!(Member::new().story(13, |second| (own(second), Some(second + 1))), ".......SSSS..");
}

#[test]
fn one_missing_entry_is_enough_because_a_watch_may_wait_for_it() {
    assert_eq!(Member::new().story(9, |_| (4, Some(5))), ".......SS");
}

#[test]
fn the_time_in_which_no_leader_goes_on_does_not_count() {
    let leader = |second| (!(2..30).contains(&second)).then_some(5);
    assert_eq!(Member::new().story(38, |second| (4, leader(second))), format!("{}S", ".".repeat(37)));
}

#[test]
fn sickness_outlasts_an_election_but_not_the_loss_of_the_majority() {
    let leader = |second| (second < 8 || second == 10).then_some(5);
    assert_eq!(Member::new().story(16, |second| (4, leader(second))), ".......SSSSSSS..");
}

#[test]
fn a_paused_process_does_not_wake_up_sick() {
    let mut member = Member::new();
    member.story(1, |_| (4, Some(5)));
    member.now += 600 * SECOND;
    assert_eq!(member.story(2, |_| (4, Some(900))), "..");
}

#[test]
fn a_learner_is_never_sick() {
    let mut member = Member::new();
    member.second(0, |record| (record.facts.is_learner, record.facts.disks.store_is_full) = (true, true));
    assert!(!member.story(30, |_| (4, Some(5))).contains('S'));
}

#[test]
fn of_all_faults_only_a_disk_that_takes_no_data_makes_a_member_sick_at_once() {
    let (none, long) = (DiskFacts::default(), 60 * SECOND);
    for (disks, is_sick) in [
        (DiskFacts { store_is_full: true, ..none }, true),
        (DiskFacts { log_shortage: Some(Shortage::Full), ..none }, true),
        (DiskFacts { log_shortage: Some(Shortage::Failing), ..none }, true),
        (DiskFacts { store_wait: long, ..none }, false),
        (DiskFacts { log_wait: long, ..none }, false),
    ] {
        for others_suffice in [false, true] {
            let verdict = Member::new().second(5, |record| {
                record.facts.disks = disks;
                record.hear_leader(LogIndex(5), others_suffice);
            });
            assert!(verdict.fitness.is_unfit());
            assert_eq!(verdict.is_sick, is_sick && others_suffice, "{disks:?}");
        }
    }
}

#[test]
fn a_leader_that_hands_over_is_not_fit_itself() {
    let mut member = Member::new();
    let mut second = |disks| {
        let verdict = member.second(0, |record| record.facts.disks = disks);
        (verdict.fitness, verdict.hands_over)
    };
    let none = DiskFacts::default();
    assert_eq!(second(DiskFacts { has_waited: true, ..none }), (Fitness::Slow, true));
    (0..9).for_each(|_| assert_eq!(second(none), (Fitness::Slow, false)));
    assert_eq!(second(none), (Fitness::Fit, false));
    let mut hang = |seconds: u32| second(DiskFacts { store_wait: seconds * SECOND, ..none });
    (1..5).for_each(|seconds| assert_eq!(hang(seconds), (Fitness::Slow, false)));
    (5..15).for_each(|seconds| assert_eq!(hang(seconds), (Fitness::Unfit, true)));
}

/// Prevents this bug: a member with a slow store counted as fit between two flushes, and was chosen as the next leader.
#[test]
fn a_member_stays_slow_after_a_wait_for_its_store() {
    let mut member = Member::new();
    let mut second =
        |store_wait| member.second(0, |record| record.facts.disks.store_wait = store_wait).fitness;
    assert_eq!(second(SECOND / 2), Fitness::Fit);
    assert_eq!(second(SECOND), Fitness::Slow);
    (0..9).for_each(|_| assert_eq!(second(Duration::ZERO), Fitness::Slow));
    assert_eq!(second(Duration::ZERO), Fitness::Fit);
}
