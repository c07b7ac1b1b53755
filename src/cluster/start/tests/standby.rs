//! Runs the startup simulation with a standby (a permanent learner) named `dr-3` on an extra host: first with ordinary
//! faults, and then with the loss of all voters.

use rand::RngExt;

use super::replica::{LoggedCommand, MemberEntry};
use super::{RUNS, SECOND, SPARE, Scenario, TICK, TIME_WITH_FAULTS, Volume, World};
use crate::tests::seeds::{cases, seed};

#[test]
fn standby_stays_a_standby_and_blocks_no_voter() {
    let (first, runs) = (seed(), cases(RUNS / 4));
    for seed in (0..runs).map(|run| first.wrapping_add(run)) {
        let run = std::panic::catch_unwind(|| {
            let mut world =
                World { scenario: Scenario::Ordinary, backup: None, prints: runs == 1, ..World::new(seed) };
            world.has_service |= world.lists_one_member;
            world.run_with_standby();
        });
        run.unwrap_or_else(|_printed| panic!("DECKLOG_SEED={seed} DECKLOG_SCALE=0"));
    }
}

impl World {
    fn run_with_standby(&mut self) {
        self.has_standby = true;
        self.run_until("the standby does not join", |world| world.is_complete_with_standby());
        self.run_faults_with_standby();
        if !self.majority_survives(None) {
            return;
        }
        self.target = 3;
        self.run_until("promise 10: no recovery", |world| world.is_complete_with_standby());

        let leader = self.leader_of(0).expect("the cluster is complete");
        self.propose(leader, LoggedCommand::Resize(3));
        self.mount(SPARE, Volume::default());
        self.run_until("the emptied standby does not return", |world| world.is_complete_with_standby());
        let id = self.data(SPARE).id;

        self.partition_or_heal(SPARE, SPARE);
        self.replace_a_voter();
        self.partitions.clear();
        self.run_until("the standby does not catch up", |world| world.is_complete_with_standby());
        assert!(self.data(SPARE).id == id, "the standby was removed {}", self.describe());

        self.run_for(5 * SECOND);
        self.scenario = Scenario::Disasters;
        if self.random.random() { self.bootstrap_again() } else { self.fail_over() }
    }

    fn is_complete_with_standby(&self) -> bool {
        let entry = self.running(SPARE).and_then(|own| own.member(own.id));
        self.is_complete()
            && entry.is_some_and(MemberEntry::is_standby)
            && self.confirmed_leader(SPARE).is_some()
    }

    fn run_faults_with_standby(&mut self) {
        let id = self.data(SPARE).id;
        for _ in 0..TIME_WITH_FAULTS / TICK {
            match self.random.random_range(0..200) {
                0 => self.take_down(SPARE, 60),
                1 => self.partition_or_heal(SPARE, SPARE),
                2..10 => self.inject_fault(),
                _ => {}
            }
            self.tick();
            let mut all = self.hosts.iter().filter_map(|host| host.volume.data.as_ref());
            let is_kept = all.all(|data| !data.removed.contains(&id) && data.voters().all(|it| it != id));
            assert!(is_kept, "the standby was removed or promoted {}", self.describe());
        }
        self.end_faults();
    }

    fn replace_a_voter(&mut self) {
        self.run_for(5 * SECOND);
        let host = self.random.random_range(0..self.replicas);
        self.mount(host, Volume::default());
        self.run_until("promise 10: the standby keeps an emptied voter out", |world| world.is_complete());
    }

    fn bootstrap_again(&mut self) {
        self.partition_or_heal(SPARE, SPARE);
        let log = self.data(SPARE).log.clone();
        (0..SPARE).for_each(|host| drop(self.mount(host, Volume::default())));
        self.run_until("the emptied voters do not found", |world| world.is_complete());
        self.partitions.clear();
        self.run_for(15 * SECOND);
        self.stop(SPARE);
        self.replace_a_voter();
        let is_kept = self.hosts[SPARE].volume.data.as_ref().is_some_and(|own| own.log == log);
        assert!(is_kept, "promise 3: the standby gives its data up {}", self.describe());
    }

    fn fail_over(&mut self) {
        for host in &mut self.hosts[..SPARE] {
            (host.process, host.down_until) = (None, u64::MAX);
        }
        let writes = self.acknowledged_writes(SPARE);
        self.run_for(30 * SECOND);
        assert!(!self.data(SPARE).is_voter(), "the standby fails over unasked");
        let advice = self.process(SPARE).reason.clone().unwrap_or_default();
        let (_, code) =
            advice.split_once("dr-3 without --standby and with --continue-alone=").expect(&advice);
        self.code = code.split(';').next().map(str::to_owned);
        self.stop(SPARE);
        self.run_until("promise 9: the advice does not help", |world| world.leader_of(SPARE).is_some());
        self.end_faults();
        self.run_for(30 * SECOND);
        let serves_old_data = |host| self.leader_of(host).is_some_and(|it| Some(it) != self.leader_of(SPARE));
        assert!(!(0..SPARE).any(serves_old_data), "the old site serves {}", self.describe());
        assert!(self.acknowledged_writes(SPARE).starts_with(&writes), "writes are lost {}", self.describe());
    }
}
