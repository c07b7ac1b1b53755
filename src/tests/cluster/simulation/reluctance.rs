//! Runs in which some members are reluctant: they have `--avoid-leading`. All checks of `simulation` apply here, too.

use std::collections::BTreeMap;

use rand::Rng;

use super::super::{run_seeds, sized_by};
use super::troubles::Trouble;
use super::{ELECTION_UNITS, QUIET_UNITS, SECOND, Simulation, index_of};
use crate::pipeline::consensus::MessageType;
use crate::tests::seeds::{cases, seed, seeds};

/// The pause after an attempt, on the fastest and on the slowest clock.
const MIN_PAUSE: u64 = 540 * ELECTION_UNITS;
const MAX_PAUSE: u64 = 660 * ELECTION_UNITS;
const CLUSTERS: u64 = 8;
/// From this number on, some runs end with a choice of leaders and some without.
const MANY_CLUSTERS: u64 = 160;

impl Simulation {
    /// Three voters with a leader, a good network and no load.
    fn calm(seed: u64) -> Self {
        let mut cluster = Self { has_good_network: true, is_quiet: true, ..Self::new(seed, 3, 0) };
        cluster.run_until("no leader is elected", QUIET_UNITS, |cluster| cluster.is_in_sync());
        cluster.write_for(3 * SECOND);
        cluster
    }

    fn make_reluctant(&mut self, ids: &[u64]) {
        for id in ids {
            self.reluctant.insert(*id);
            self.running_process(index_of(*id)).expect("the member runs").node().avoid_leading();
        }
    }

    fn last_leader(&self) -> u64 {
        self.leaders.last_key_value().expect("a member has led").1.0
    }

    /// The three members, with the leader first.
    fn roles(&self) -> [u64; 3] {
        [2, 0, 1].map(|offset| (self.last_leader() + offset) % 3 + 1)
    }

    fn highest_term(&self) -> Option<u64> {
        let processes = self.machines.iter().filter_map(|machine| machine.process.as_ref());
        processes.map(|process| process.handle.status().term.0).max()
    }

    /// Often enough for each comparison of disks to have a flush.
    fn write_when_due(&mut self) {
        if self.now.is_multiple_of(SECOND / 2) {
            self.send_single_write();
        }
    }

    fn write_for(&mut self, units: u64) {
        for _ in 0..units {
            self.write_when_due();
            self.step();
        }
    }

    /// Slows these disks for good. Returns the time until the next leader, if one comes within half a minute.
    fn slow_down(&mut self, ids: &[u64]) -> Option<u64> {
        let terms = self.leaders.len();
        ids.iter().for_each(|id| self.begin_trouble(index_of(*id), Trouble::LogSlow(5..10), 10 * MAX_PAUSE));
        (1..30 * SECOND).find(|_| {
            self.write_for(1);
            self.leaders.len() > terms
        })
    }

    /// After the faults, a voter without the flag leads if there is one, and the term stops rising.
    fn check_leadership_settles(&mut self) {
        self.has_good_network = true;
        // Delayed messages arrive, and a crash that still waits for its call happens.
        self.write_for(8 * SECOND);
        self.run_until("the members do not become equal", QUIET_UNITS, |cluster| cluster.is_in_sync());
        let has_choice = self.committed.voters().iter().any(|id| !self.reluctant.contains(id));
        let began = self.now;
        self.run_until("a reluctant member keeps leading", MAX_PAUSE + QUIET_UNITS, |cluster| {
            cluster.write_when_due();
            !has_choice || !cluster.reluctant.contains(&cluster.last_leader())
        });
        self.coverage.count(match self.now - began {
            0 if has_choice => "preferred leader",
            0 => "all reluctant",
            1..QUIET_UNITS => "handover",
            _ => "handover after the pause",
        });
        let term = self.highest_term();
        self.write_for(25 * SECOND);
        assert_eq!(self.highest_term(), term, "seed {}: the term rises: {}", self.seed, self.description());
    }
}

#[test]
fn after_random_faults_a_member_without_the_flag_leads() {
    let clusters = cases(CLUSTERS);
    let coverage = run_seeds(clusters, |seed| {
        let mut cluster = sized_by(seed);
        cluster.reluctant = all_ids().filter(|_| cluster.random.random()).collect();
        let trace = cluster.run();
        cluster.check_leadership_settles();
        (trace, cluster.coverage)
    });
    if clusters >= MANY_CLUSTERS {
        coverage.require(&["preferred leader", "all reluctant"]);
    }
}

#[test]
fn nothing_changes_if_all_members_have_the_flag() {
    for seed in seeds(2) {
        let [with, without] = [all_ids().collect(), [].into()].map(|reluctant| {
            let mut cluster = Simulation { reluctant, ..sized_by(seed) };
            // The traces differ, because they include the field that reports the flag.
            cluster.run();
            (cluster.now, cluster.sent, cluster.leaders, cluster.revisions)
        });
        assert_eq!(with, without);
    }
}

#[test]
fn a_preferred_member_that_keeps_crashing_causes_few_handovers() {
    let mut cluster = Simulation::calm(seed());
    cluster.make_reluctant(&[2, 3]);
    // The times at which each member began an attempt.
    let mut attempts: BTreeMap<u64, Vec<u64>> = BTreeMap::new();
    for unit in 0..3600 * SECOND {
        if unit.is_multiple_of(20 * SECOND) {
            cluster.crash(0);
            cluster.machines[0].restart_at = cluster.now + 3 * SECOND;
            cluster.send_single_write();
        }
        cluster.step();
        for request in cluster.messages.values().filter(|it| it.get_msg_type() == MessageType::MsgTimeoutNow)
        {
            let times = attempts.entry(request.from).or_default();
            // The request is repeated during an attempt.
            if times.last().is_none_or(|last| cluster.now > last + 3 * ELECTION_UNITS / 2) {
                times.push(cluster.now);
            }
        }
    }
    println!("attempts: {attempts:?}");
    assert!(attempts.values().flatten().count() >= 5, "the pause does not end");
    for times in attempts.values() {
        assert!(times.is_sorted_by(|one, next| next - one > MIN_PAUSE - SECOND), "the pause is too short");
    }
    cluster.settle();
}

#[test]
fn the_only_preferred_member_hands_over_if_its_disk_is_slow() {
    let [mut with, mut without] = [seed(); 2].map(Simulation::calm);
    let [slow, others @ ..] = with.roles();
    with.make_reluctant(&others);
    let usual = without.slow_down(&[slow]).expect("a slow leader hands over");
    assert_eq!(with.slow_down(&[slow]), Some(usual));
    let terms = with.leaders.len();
    with.write_for(MIN_PAUSE);
    assert_eq!(with.leaders.len(), terms, "leadership moves during the pause");
    with.write_for(MAX_PAUSE / 2);
    assert_eq!(with.leaders.len(), terms + 2, "the slow member leads once more, and hands over again");
    assert_ne!(with.last_leader(), slow);
}

#[test]
fn a_reluctant_member_does_not_win_by_its_fast_disk() {
    let [mut with, mut without] = [seed(); 2].map(Simulation::calm);
    let [near @ .., far] = with.roles();
    with.make_reluctant(&[far]);
    assert!(without.slow_down(&near).is_some() && without.last_leader() == far);
    assert_eq!(with.slow_down(&near), None);
}

/// Also those of members that join later.
fn all_ids() -> impl Iterator<Item = u64> {
    1..=super::operator::MAX_IDS as u64
}
