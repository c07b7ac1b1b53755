//! The scenario in which the production cluster always has a healthy majority, while another cluster or a copy responds
//! at addresses that production knows. These are either retired addresses that its outdated `--initial-cluster` still
//! lists, or those of a minority of its members. Production must never fence itself, and must serve all its writes at
//! the end, without help from the operator.

use rand::RngExt;
use rand::seq::IndexedRandom;

use super::replica::{LoggedCommand, MemberEntry, Replica};
use super::{FixedFlags, HOSTS, SECOND, SPARE, TICK, Volume, World};

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum AddressConflict {
    /// Old copies of the production cluster's volumes start at addresses that it has moved away from.
    OldCopies,
    /// An old copy of a member, at an address that the cluster no longer uses, went through a forced recovery with a
    /// release that kept no record of it.
    UnrecordedForce,
    /// An old copy of a member, at an address that the cluster no longer uses, is recovered with `--continue-alone`.
    RemovedSurvivor,
    /// An unrelated cluster was bootstrapped at addresses that the production cluster has moved away from.
    Unrelated,
    /// A snapshot was restored on a minority of the production cluster's hosts, and on one host outside that cluster.
    Restored,
    /// A member that is merely partitioned is given its `--continue-alone` code, while its peers keep writing the
    /// shared backup.
    PartitionedSurvivor,
    /// After a power failure, one host has the data directory of an earlier trial instead of its own volume.
    WrongVolume,
    /// After a power failure, a member with an old `--continue-alone` code in its flags has a damaged WAL.
    OldCode,
}

impl World {
    pub fn run_address_conflict(&mut self) {
        use AddressConflict::*;
        let all = [
            OldCopies,
            UnrecordedForce,
            RemovedSurvivor,
            Unrelated,
            Restored,
            PartitionedSurvivor,
            WrongVolume,
            OldCode,
        ];
        let possible = match self.replicas {
            1 => &all[..4],
            3 => &all[..],
            _ => &all[4..],
        };
        let conflict = *possible.choose(&mut self.random).expect("the list is not empty");
        self.conflict = Some(conflict);
        self.count("intruders", 0);
        if self.replicas > 1 && self.random.random() {
            self.mount(self.replicas - 1, Volume::default());
            assert!(self.becomes_complete(120 * SECOND), "promise 10: no return {}", self.describe());
        }
        self.run_for(5 * SECOND);
        if all[..4].contains(&conflict) {
            self.reuse_retired_addresses(conflict);
        } else {
            self.take_a_minority(conflict);
        }
        let history = self.data(self.production[0]).truth.history;
        let writes = self.acknowledged_writes(self.production[0]);
        for _ in 0..4 {
            let [host, other] = [(); 2].map(|()| self.random.random_range(0..HOSTS));
            match self.random.random_range(0..4) {
                0 => self.cut_power(),
                1 => self.stop(host),
                // Add no partition if a partitioned member already has `--continue-alone`: a majority that cannot write
                // its backup looks lost, and the flag then correctly takes effect.
                2 if conflict != PartitionedSurvivor => self.partition_or_heal(host, other),
                _ => {}
            }
            let time = self.random.random_range(0..15 * SECOND);
            self.run_for(time);
        }
        self.partitions.clear();
        self.run_for(15 * SECOND);
        self.run_until("promise 1: production does not serve", Self::production_serves);
        for host in self.production.clone() {
            let own = self.data(host);
            let has_all =
                own.truth.history == history && writes.iter().all(|it| own.writes().any(|own| own == *it));
            assert!(has_all, "promise 1: {host} serves other data {}", self.describe());
        }
    }

    /// Deletes `auto.json`, and with it the record of the cluster's token and forced recoveries, on all hosts. The
    /// cluster then looks as if it was bootstrapped without `--initial-cluster-state=auto` or by an earlier release.
    pub fn drop_lineages(&mut self) {
        self.count("clusters without a lineage", 0);
        self.cut_power();
        self.hosts.iter_mut().for_each(|host| host.volume.persisted = None);
    }

    fn reuse_retired_addresses(&mut self, conflict: AddressConflict) {
        let retired: Vec<_> = (0..self.replicas).collect();
        let mut copies: Vec<_> = retired.iter().map(|host| self.hosts[*host].volume.clone()).collect();
        self.move_production(&retired);
        let history = self.new_id();
        for data in copies.iter_mut().filter_map(|copy| copy.data.as_mut()) {
            (data.truth.epoch, data.truth.history) = (history, history);
        }
        match conflict {
            AddressConflict::Unrelated => return self.restore_other_cluster(&retired, &[]),
            AddressConflict::OldCopies => {}
            _ => copies.truncate(1),
        }
        for (host, copy) in copies.into_iter().enumerate() {
            self.mount(host, copy);
            self.hosts[host].down_until = 0;
        }
        match conflict {
            AddressConflict::UnrecordedForce => self.data(0).recover(history, 0, 0),
            AddressConflict::RemovedSurvivor => self.recover_partitioned_member(),
            _ => {}
        }
    }

    /// Replaces each member with one on another host, without updating `--initial-cluster`.
    fn move_production(&mut self, retired: &[usize]) {
        self.production = retired.iter().map(|host| host + HOSTS / 2).collect();
        for host in self.production.clone() {
            self.hosts[host].fixed_flags =
                Some(FixedFlags { initial_hosts: retired.to_vec(), token: "production" });
        }
        self.run_until("promise 10: new members do not join", Self::production_serves);
        for host in retired.iter().copied() {
            let id = self.data(host).id;
            self.hosts[host].down_until = u64::MAX;
            self.run_until("an old member is not removed", |world| {
                match world.leader_of(world.production[0]) {
                    Some(leader) if leader == host => world.campaign(world.production[0]),
                    Some(leader) => world.propose(leader, LoggedCommand::Remove(id)),
                    None => {}
                }
                world.production.clone().into_iter().all(|it| world.data(it).removed.contains(&id))
            });
            self.mount(host, Volume::default());
        }
        self.run_for(5 * SECOND);
    }

    fn take_a_minority(&mut self, conflict: AddressConflict) {
        let minority = if conflict == AddressConflict::Restored { self.replicas / 2 } else { 1 };
        self.production = (minority..self.replicas).collect();
        match conflict {
            AddressConflict::Restored => {
                let writes: Vec<_> = self.data(0).writes().map(LoggedCommand::Write).collect();
                self.restore_other_cluster(&(0..minority).chain([SPARE]).collect::<Vec<_>>(), &writes);
            }
            AddressConflict::PartitionedSurvivor => {
                self.backup = Some(Default::default());
                self.recover_partitioned_member();
            }
            AddressConflict::WrongVolume => {
                let trial = self.single_member(0, 0, &[]);
                self.mount(0, trial);
                self.cut_power();
            }
            _ => {
                self.code = Some("m-0:0123abcd".to_owned());
                self.damage_wal(0);
                self.cut_power();
            }
        }
    }

    fn recover_partitioned_member(&mut self) {
        self.partitions.extend((1..HOSTS).map(|other| (0, other)));
        self.run_for(20 * SECOND);
        self.use_the_code_of(0, "--continue-alone=");
        self.run_for(15 * SECOND);
        self.partitions.clear();
    }

    /// Creates another cluster on these hosts, as `snapshot restore` would. At random, it has production's token.
    fn restore_other_cluster(&mut self, hosts: &[usize], writes: &[LoggedCommand]) {
        let entry = |host: &usize| MemberEntry {
            id: self.new_id(),
            address: *host,
            name: Some(*host),
            is_learner: false,
        };
        let entries: Vec<_> = hosts.iter().map(entry).collect();
        let token = if self.random.random() { "production" } else { "test" };
        for (host, volume) in hosts.iter().zip(self.restored_volumes(&entries, writes)) {
            self.mount(*host, volume);
            self.hosts[*host].fixed_flags = Some(FixedFlags { initial_hosts: hosts.to_vec(), token });
            self.hosts[*host].down_until = 0;
        }
    }

    fn production_serves(&mut self) -> bool {
        let serves = |host: &usize| {
            self.running(*host).is_some_and(Replica::is_voter) && self.confirmed_leader(*host).is_some()
        };
        self.production.iter().all(serves)
    }

    fn cut_power(&mut self) {
        (0..HOSTS).for_each(|host| self.stop(host));
    }

    pub fn run_for(&mut self, time: u64) {
        (0..time / TICK).for_each(|_| self.tick());
    }

    pub fn run_until(&mut self, failure: &str, holds: impl Fn(&mut Self) -> bool) {
        let deadline = self.now + 120 * SECOND;
        while !holds(self) {
            assert!(self.now < deadline, "{failure} {}", self.describe());
            self.tick();
        }
    }
}
