//! Simulation runs in which some members have `--avoid-leading`. All checks listed in `simulation` also apply to these
//! runs.

use std::collections::BTreeMap;

use rand::RngExt;

use super::super::{cluster_for_seed, run_seeds};
use super::local_faults::LocalFault;
use super::{ELECTION_UNITS, QUIET_UNITS, SECOND, Simulation, index_of};
use crate::pipeline::consensus::MessageType;
use crate::tests::seeds::{cases, seed, seeds};

/// The cooldown after a leadership transfer attempt (600 election timeouts), as it lasts on the fastest clock.
const MIN_COOLDOWN: u64 = 540 * ELECTION_UNITS;
/// The cooldown after a leadership transfer attempt, as it lasts on the slowest clock.
const MAX_COOLDOWN: u64 = 660 * ELECTION_UNITS;
const CLUSTERS: u64 = 8;
/// With at least this many runs, some end with a voter that lacks `--avoid-leading`, and some end with the flag on
/// every voter.
const MANY_CLUSTERS: u64 = 160;

impl Simulation {
    /// Returns a cluster of three voters that has a leader, a good network and no client load.
    fn idle_cluster(seed: u64) -> Self {
        let mut cluster = Self { has_good_network: true, is_quiet: true, ..Self::new(seed, 3, 0) };
        cluster.run_until("no leader is elected", QUIET_UNITS, |cluster| cluster.is_in_sync());
        cluster.write_for(3 * SECOND);
        cluster
    }

    fn set_avoid_leading(&mut self, ids: &[u64]) {
        for id in ids {
            self.avoids_leading.insert(*id);
            self.running_process(index_of(*id)).expect("the member runs").node().avoid_leading();
        }
    }

    fn last_leader(&self) -> u64 {
        self.leaders.last_key_value().expect("a member has led").1.0
    }

    /// Returns the IDs of the three members, with the leader first.
    fn ids_leader_first(&self) -> [u64; 3] {
        [2, 0, 1].map(|offset| (self.last_leader() + offset) % 3 + 1)
    }

    fn highest_term(&self) -> Option<u64> {
        let processes = self.machines.iter().filter_map(|machine| machine.process.as_ref());
        processes.map(|process| process.handle.status().term.0).max()
    }

    /// Sends a write every half second, so that each comparison of disk latencies has an fsync to measure.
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

    /// Makes the WAL disks of the members `ids` slow for the rest of the test. Returns the time until a new leader is
    /// elected, or `None` if none is elected within 30 s.
    fn slow_down(&mut self, ids: &[u64]) -> Option<u64> {
        let terms = self.leaders.len();
        ids.iter().for_each(|id| {
            self.start_local_fault(index_of(*id), LocalFault::WalSlow(5..10), 10 * MAX_COOLDOWN)
        });
        (1..30 * SECOND).find(|_| {
            self.write_for(1);
            self.leaders.len() > terms
        })
    }

    /// Checks that, after the faults, leadership settles on a voter without `--avoid-leading` if there is one, and that
    /// the term then stops rising.
    fn check_leadership_settles(&mut self) {
        self.has_good_network = true;
        // Write for a while, so that delayed messages arrive and any crash that is scheduled for a later disk call
        // happens.
        self.write_for(8 * SECOND);
        self.run_until("the members do not become equal", QUIET_UNITS, |cluster| cluster.is_in_sync());
        let has_choice = self.committed.voters().iter().any(|id| !self.avoids_leading.contains(id));
        let started_at = self.now;
        self.run_until("a reluctant member keeps leading", MAX_COOLDOWN + QUIET_UNITS, |cluster| {
            cluster.write_when_due();
            !has_choice || !cluster.avoids_leading.contains(&cluster.last_leader())
        });
        self.coverage.count(match self.now - started_at {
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
        let mut cluster = cluster_for_seed(seed);
        cluster.avoids_leading = all_ids().filter(|_| cluster.random.random()).collect();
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
        let [with, without] = [all_ids().collect(), [].into()].map(|avoids_leading| {
            let mut cluster = Simulation { avoids_leading, ..cluster_for_seed(seed) };
            // Ignore the event hash. It differs between the runs with and without `--avoid-leading`, because it
            // includes the message field that reports that flag.
            cluster.run();
            (cluster.now, cluster.sent, cluster.leaders, cluster.revisions)
        });
        assert_eq!(with, without);
    }
}

#[test]
fn a_preferred_member_that_keeps_crashing_causes_few_transfers() {
    let mut cluster = Simulation::idle_cluster(seed());
    cluster.set_avoid_leading(&[2, 3]);
    // The times at which each member started a leadership transfer.
    let mut attempts: BTreeMap<u64, Vec<u64>> = BTreeMap::new();
    for unit in 0..3600 * SECOND {
        if unit.is_multiple_of(20 * SECOND) {
            cluster.crash(0);
            cluster.machines[0].restart_at = cluster.now + 3 * SECOND;
            cluster.send_single_write();
        }
        cluster.step();
        for request in
            cluster.messages.values().filter(|message| message.get_msg_type() == MessageType::MsgTimeoutNow)
        {
            let times = attempts.entry(request.from).or_default();
            // The leader resends `MsgTimeoutNow` during one transfer, so count it as a new attempt only after a gap.
            if times.last().is_none_or(|last| cluster.now > last + 3 * ELECTION_UNITS / 2) {
                times.push(cluster.now);
            }
        }
    }
    println!("attempts: {attempts:?}");
    assert!(attempts.values().flatten().count() >= 5, "the pause does not end");
    for times in attempts.values() {
        assert!(times.is_sorted_by(|one, next| next - one > MIN_COOLDOWN - SECOND), "the pause is too short");
    }
    cluster.settle();
}

#[test]
fn the_only_preferred_member_transfers_leadership_if_its_disk_is_slow() {
    let [mut with, mut without] = [seed(); 2].map(Simulation::idle_cluster);
    let [slow, others @ ..] = with.ids_leader_first();
    with.set_avoid_leading(&others);
    let usual = without.slow_down(&[slow]).expect("a slow leader hands over");
    assert_eq!(with.slow_down(&[slow]), Some(usual));
    let terms = with.leaders.len();
    with.write_for(MIN_COOLDOWN);
    assert_eq!(with.leaders.len(), terms, "leadership moves during the pause");
    with.write_for(MAX_COOLDOWN / 2);
    assert_eq!(with.leaders.len(), terms + 2, "the slow member leads once more, and hands over again");
    assert_ne!(with.last_leader(), slow);
}

#[test]
fn a_fast_disk_does_not_attract_leadership_to_a_member_with_the_flag() {
    let [mut with, mut without] = [seed(); 2].map(Simulation::idle_cluster);
    let [slow @ .., fast] = with.ids_leader_first();
    with.set_avoid_leading(&[fast]);
    assert!(without.slow_down(&slow).is_some() && without.last_leader() == fast);
    assert_eq!(with.slow_down(&slow), None);
}

/// Returns every member ID that a run can use, including those of members that join later.
fn all_ids() -> impl Iterator<Item = u64> {
    1..=super::operator::MAX_IDS as u64
}
