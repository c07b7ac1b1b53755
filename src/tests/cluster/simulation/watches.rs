//! Simulated watch clients, which use the members' production watch hubs. After a crash, or at random, a client resumes
//! on a random member from the revision after its last event. Its events must match the committed entries: in order,
//! without duplicates, and in whole revisions. At the end of a run, no event may be missing.

use bytes::Bytes;
use rand::RngExt;

use super::Simulation;
use crate::pipeline::watch::{WatchCreate, WatchOptions};
use crate::tests::model::naive::NaiveModel;
use crate::tests::model::sim::subscriber::Subscriber;

/// The number of consecutive iterations of the watch hub (which sends events to watchers) without a response after
/// which a client counts as caught up. While the hub reads old changes, many iterations can pass without an event for a
/// given watcher.
const IDLE_ROUNDS: usize = 64;

#[derive(Default)]
pub(super) struct WatchClient {
    subscriber: Subscriber,
    /// The index of the watched machine, and its start count when the watch was opened, which reveals a later restart.
    watched: Option<(usize, u64)>,
}

impl Simulation {
    pub(super) fn step_watches(&mut self) {
        for index in 0..self.machines.len() {
            if self.random.random_ratio(1, 8) {
                self.run_hub(index);
            }
        }
        for number in 0..self.watches.len() {
            if !self.random.random_ratio(1, 8) {
                continue;
            }
            self.keep_watching(number);
            let limit = self.random.random_range(0..6);
            self.watches[number].subscriber.read(&self.committed.naive, limit);
        }
    }

    fn run_hub(&mut self, index: usize) {
        let clock = self.clock(index);
        if self.is_running(index)
            && let Some(process) = &mut self.machines[index].process
        {
            process.run_hub(clock);
        }
    }

    /// Moves watch client `number` to a random member if its current member has crashed, and occasionally for no
    /// reason. Sometimes requests a progress notification instead.
    fn keep_watching(&mut self, number: usize) {
        let is_same_start = self.watches[number].watched.is_some_and(|(index, starts)| {
            let machine = &self.machines[index];
            machine.process.is_some() && machine.start_count == starts
        });
        if is_same_start && !self.is_quiet && !self.random.random_ratio(1, 40) {
            if self.random.random_ratio(1, 10) {
                self.watches[number].subscriber.request_progress();
            }
            return;
        }
        if is_same_start && self.is_quiet {
            return;
        }
        let index = self.random_machine();
        self.watch_on(number, index);
    }

    fn watch_on(&mut self, number: usize, index: usize) {
        if !self.is_running(index) {
            return;
        }
        let machine = &self.machines[index];
        let Some(process) = &machine.process else { return };
        let client = &mut self.watches[number];
        client.watched = Some((index, machine.start_count));
        let (naive, random) = (&self.committed.naive, &mut self.random);
        client.subscriber.resume(&process.watches, naive, |id| random_create(naive, random, id));
        self.coverage.count("watch");
    }

    /// Checks that every client receives all remaining events.
    pub(super) fn check_watches(&mut self) {
        for number in 0..self.watches.len() {
            let watched = self.watches[number].watched.filter(|(index, starts)| {
                let machine = &self.machines[*index];
                machine.process.is_some() && machine.start_count == *starts
            });
            let members: Vec<_> = self.committed.members.keys().copied().collect();
            let watched = watched.filter(|(index, _)| members.contains(&self.machines[*index].id.0));
            let index = watched.map_or_else(
                || {
                    let id = members[self.random.random_range(0..members.len())];
                    let index = super::index_of(id);
                    self.watch_on(number, index);
                    index
                },
                |(index, _)| index,
            );
            let mut idle_rounds = 0;
            while idle_rounds < IDLE_ROUNDS {
                self.run_hub(index);
                let client = &mut self.watches[number];
                let read = client.subscriber.read(&self.committed.naive, usize::MAX);
                idle_rounds = if read == 0 { idle_rounds + 1 } else { 0 };
            }
            let subscriber = &self.watches[number].subscriber;
            subscriber.check_complete(&self.committed.naive);
            self.coverage.count_many("event", subscriber.counts.events);
            self.coverage.count_many("watcher compacted", subscriber.compacted);
            self.coverage.count_many("progress", subscriber.progress);
        }
    }
}

fn random_create(naive: &NaiveModel, random: &mut rand::rngs::SmallRng, id: i64) -> WatchCreate {
    let ranges: [(&str, &[u8]); 5] =
        [("", b"\0"), ("key-", b"key."), ("key-3", b""), ("lease-", b"lease."), ("other-1", b"other-3")];
    let (key, range_end) = ranges[random.random_range(0..ranges.len())];
    let least = naive.compacted.max(1);
    let start = random.random_range(least.max(naive.revision() - 20)..=naive.revision() + 2);
    let options = WatchOptions {
        no_put: random.random_ratio(1, 8),
        no_delete: random.random_ratio(1, 8),
        previous: random.random(),
        ..WatchOptions::default()
    };
    WatchCreate {
        key: Bytes::from_static(key.as_bytes()),
        range_end: Bytes::copy_from_slice(range_end),
        start_revision: if random.random() { 0 } else { start },
        id,
        wants: options,
    }
}
