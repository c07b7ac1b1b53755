//! The simulated world: clusters that share one backup target, the true time, and the injected faults.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tempfile::TempDir;

use super::cluster::SimCluster;
use super::member::SimMember;
use super::target::{SimBucket, SimLink};
use crate::backup::{Archive, SegmentAuthor};
use crate::base::ids::ClusterId;

pub(super) const SECOND: i64 = 1_000_000;
pub(super) const BOOT_TIME: i64 = 1_800_000_000 * SECOND;
pub(super) const RETENTION: Duration = Duration::from_secs(600);
const DAY: i64 = 86_400 * SECOND;
/// Names of the key files. Each digit in a name stands for one key in that file.
const KEY_FILES: [&str; 4] = ["1", "2", "12", "21"];

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Scenario {
    /// No faults are injected, but there are still elections, idle periods, pruning, and clusters with identical IDs.
    FaultFree,
    Faulty,
}

pub(super) struct SimWorld {
    pub scenario: Scenario,
    pub random: SmallRng,
    pub bucket: Arc<Mutex<SimBucket>>,
    pub clusters: Vec<SimCluster>,
    /// The key file that correctly configured members use.
    key_file: Option<PathBuf>,
    keys: TempDir,
    /// Scheduled repairs of temporary faults: the time, the cluster's index, the member's index, and what to repair.
    repairs: Vec<(i64, usize, usize, Repair)>,
    is_idle: bool,
}

#[derive(Clone, Copy, PartialEq)]
enum Repair {
    Start,
    Network,
    Link,
    Clock,
}

impl SimWorld {
    pub fn new(seed: u64, scenario: Scenario) -> Self {
        let (mut random, keys) = (SmallRng::seed_from_u64(seed), tempfile::tempdir().expect("a folder"));
        for name in KEY_FILES {
            let lines: Vec<String> = name.chars().map(|digit| digit.to_string().repeat(64)).collect();
            fs::write(keys.path().join(name), lines.join("\n")).expect("the file can be written");
        }
        let mut world = Self {
            scenario,
            bucket: Arc::new(Mutex::new(SimBucket { now: BOOT_TIME, ..SimBucket::default() })),
            clusters: Vec::new(),
            key_file: random.random_bool(0.7).then(|| keys.path().join("1")),
            keys,
            repairs: Vec::new(),
            is_idle: false,
            random,
        };
        let size = if world.random.random_bool(0.4) { 1 } else { 3 };
        (0..world.random.random_range(1..=2)).for_each(|_| world.add_cluster(size));
        world
    }

    /// Adds a cluster of `size` members. It often gets the same IDs and the same writes as a previously added cluster,
    /// to make their histories in the backup hard to distinguish.
    fn add_cluster(&mut self, size: u64) {
        let (cluster, random) = (self.clusters.len(), &mut self.random);
        let authors: Vec<_> =
            (1..=size).map(|member| SegmentAuthor { member, incarnation: random.random() }).collect();
        let mut members = Vec::new();
        for (index, author) in authors.iter().enumerate() {
            let link = SimLink::new(self.bucket.clone(), cluster, random.random());
            members.push(SimMember::new(self.bucket.clone(), link, *author, authors.clone()));
            self.repairs.push((BOOT_TIME + cluster as i64 * 50 * SECOND, cluster, index, Repair::Start));
        }
        let (id, script) = (ClusterId(random.random_range(1..=2)), random.random_range(0..2));
        self.clusters.push(SimCluster::new(id, members, SmallRng::seed_from_u64(script)));
    }

    pub fn now(&self) -> i64 {
        self.bucket.lock().now
    }

    /// Opens the backup for restoring, once with all encryption keys and once without any.
    pub fn archives(&self) -> [Archive; 2] {
        let link = Arc::new(SimLink::new(self.bucket.clone(), usize::MAX, 0));
        let archive =
            Archive::with_target(link, Some(&self.keys.path().join("12"))).expect("the key file is valid");
        [archive.clone(), archive.without_keys()]
    }

    pub fn step(&mut self) {
        self.is_idle ^= self.random.random_bool(0.04);
        self.bucket.lock().now += if self.is_idle { 10 * SECOND } else { SECOND };
        self.repair(self.now());
        if self.random.random_bool(0.03) {
            let cluster = self.random.random_range(0..self.clusters.len());
            self.clusters[cluster].leader = None;
        }
        if self.scenario == Scenario::Faulty && self.random.random_bool(0.1) {
            self.add_fault();
        }
        self.run_members();
    }

    /// Repairs all faults, restarts all members, and requests a full backup as the manual advises for a damaged backup.
    pub fn heal(&mut self) {
        (self.scenario, self.is_idle, self.key_file) =
            (Scenario::FaultFree, false, Some(self.keys.path().join("12")));
        self.bucket.lock().now += 5 * SECOND;
        self.repair(i64::MAX);
        for cluster in 0..self.clusters.len() {
            for member in 0..self.clusters[cluster].members.len() {
                self.crash(cluster, member, 5);
            }
        }
        (0..30).for_each(|_| self.step());
        let [archive, _] = self.archives();
        for timeline in archive.catalog().expect("the target works") {
            archive.request_full_backup(timeline.number, timeline.last_segment).expect("the target works");
        }
        self.is_idle = true;
        for _ in 0..40 {
            self.bucket.lock().now += SECOND;
            self.run_members();
        }
    }

    fn run_members(&mut self) {
        for cluster in 0..self.clusters.len() {
            self.clusters[cluster].settle(&mut self.random);
            let writers = self.clusters[cluster].members.iter().flat_map(|member| &member.writer);
            writers.for_each(|writer| writer.recorder().confirm_contact());
            for _ in 0..if self.is_idle { 0 } else { self.random.random_range(0..3) } {
                self.bucket.lock().now += 1000;
                let is_large = self.scenario == Scenario::Faulty && self.random.random_bool(0.01);
                let now = self.now();
                self.clusters[cluster].write(now, if is_large { 140_000 } else { 4 });
                self.clusters[cluster].settle(&mut self.random);
            }
            for member in 0..self.clusters[cluster].members.len() {
                self.run_member(cluster, member);
            }
        }
    }

    fn run_member(&mut self, cluster: usize, index: usize) {
        let member = &mut self.clusters[cluster].members[index];
        member.writer.iter_mut().for_each(|writer| writer.step());
        if self.scenario == Scenario::FaultFree || self.random.random_bool(0.7) {
            member.run_jobs();
        }
        if member.link.faults.lock().requests_left == Some(0) {
            let seconds = self.random.random_range(5..40);
            self.crash(cluster, index, seconds);
        }
    }

    fn crash(&mut self, cluster: usize, index: usize, seconds: i64) {
        let member = &mut self.clusters[cluster].members[index];
        if member.writer.is_some() {
            member.stored =
                self.random.random_range(member.stored.max(member.logged.saturating_sub(8))..=member.logged);
            self.repairs.push((self.bucket.lock().now + seconds * SECOND, cluster, index, Repair::Start));
        }
        member.crash();
    }

    /// Injects a random fault that lasts at least 5 s. After a shorter partition, a follower could record slightly late
    /// timestamps as reliable, which would fail the test's exact comparison of restores by time.
    fn add_fault(&mut self) {
        let cluster = self.random.random_range(0..self.clusters.len());
        let size = self.clusters[cluster].members.len();
        let leader = self.clusters[cluster].leader.filter(|_| self.random.random_bool(0.5));
        let index = leader.unwrap_or_else(|| self.random.random_range(0..size));
        let (seconds, fault) = (self.random.random_range(5..60), self.random.random_range(0..20));
        let (end, members) = (self.now() + seconds * SECOND, &mut self.clusters[cluster].members);
        match fault {
            0..3 => self.crash(cluster, index, seconds),
            3 => (0..size).for_each(|index| self.crash(cluster, index, seconds)),
            4..6 => members[index].link.faults.lock().requests_left = Some(self.random.random_range(1..12)),
            6..9 if !members[index].is_partitioned => {
                members[index].is_partitioned = true;
                self.repairs.push((end, cluster, index, Repair::Network));
            }
            9..14 => {
                let loss = if self.random.random_bool(0.5) { 1.0 } else { 0.1 };
                for index in if self.random.random_bool(0.5) { 0..size } else { index..index + 1 } {
                    members[index].link.faults.lock().loss = loss;
                    self.repairs.push((end, cluster, index, Repair::Link));
                }
            }
            14..17 => self.skew_clock(cluster, index),
            17 => self.damage(),
            _ => {}
        }
    }

    /// Sets a member's clock off by days, for a limited time. This avoids the two errors that no writer can detect: a
    /// clock that was never right, and one that stays wrong for longer than the size of its error.
    fn skew_clock(&mut self, cluster: usize, index: usize) {
        let bucket = self.bucket.lock();
        let has_full_backup =
            bucket.timelines_of(cluster).first().is_some_and(|first| !bucket.full_backups(*first).is_empty());
        if !has_full_backup
            || self.repairs.iter().any(|repair| (repair.1, repair.3) == (cluster, Repair::Clock))
        {
            return;
        }
        let error =
            self.random.random_range(DAY..30 * DAY) * if self.random.random_bool(0.5) { 1 } else { -1 };
        self.clusters[cluster].members[index].machine.state.lock().clock_error = error;
        let seconds = if self.random.random_bool(0.1) { 700 } else { self.random.random_range(5..30) };
        self.repairs.push((bucket.now + seconds * SECOND, cluster, index, Repair::Clock));
    }

    /// Deletes or corrupts a random object. The newest segments are only ever corrupted, because their loss would be
    /// undetectable.
    fn damage(&mut self) {
        let objects = &mut self.bucket.lock().objects;
        let index = self.random.random_range(0..=objects.len());
        let Some(name) = objects.keys().nth(index).cloned() else { return };
        let has_next = objects.keys().nth(index + 1).is_some_and(|next| next.get(..14) == name.get(..14));
        if has_next && self.random.random_bool(0.5) {
            objects.remove(&name);
        } else {
            objects.insert(name, "damaged".into());
        }
    }

    fn repair(&mut self, until: i64) {
        let due: Vec<_> = self.repairs.extract_if(.., |repair| repair.0 <= until).collect();
        for (_, cluster, index, repair) in due {
            let SimCluster { id, members, log, .. } = &mut self.clusters[cluster];
            let member = &mut members[index];
            match repair {
                Repair::Start => {
                    let name = KEY_FILES.get(self.random.random_range(0..=KEY_FILES.len()));
                    let is_wrong = self.scenario == Scenario::Faulty && self.random.random_bool(0.15);
                    member.key_file = match is_wrong {
                        true => name.map(|name| self.keys.path().join(name)),
                        false => self.key_file.clone(),
                    };
                    member.start(*id, log);
                }
                Repair::Network => member.is_partitioned = false,
                Repair::Link => member.link.faults.lock().loss = 0.0,
                Repair::Clock => member.machine.state.lock().clock_error = 0,
            }
        }
    }
}
