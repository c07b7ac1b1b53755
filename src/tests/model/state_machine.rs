//! Runs random operation sequences against the state machine, on both the memory store and the disk store. Restarts,
//! compactions and snapshot transfers happen between the operations. Every result and every read must match the naive
//! model.

use std::time::Instant;

use rand::RngExt;

use crate::base::ids::LeaseId;
use crate::tests::model::checks::{HeldSnapshot, RangeStream};
use crate::tests::model::naive::{Event, NaiveModel, Pin};
use crate::tests::model::operations::OpGenerator;
use crate::tests::model::test_member::{StoreLocation, TestMember};
use crate::tests::model::transfer::Transfer;
use crate::tests::seeds::{scale, seeds};
use crate::wire::etcdserverpb as pb;

const STEPS: usize = 150;
const MAX_SNAPSHOTS: usize = 3;
/// The number of compaction hashes that etcd keeps.
const KEPT_HASHES: usize = 10;

#[test]
fn state_in_the_memory_store_matches_the_model() {
    let transferred: u64 = seeds(60).map(|seed| Run::new(seed, StoreLocation::memory()).run(STEPS)).sum();
    println!("{transferred} snapshots were transferred");
    assert!(scale() < 1.0 || transferred > 0, "no snapshot was transferred");
}

#[test]
fn state_in_the_disk_store_matches_the_model() {
    let transferred: u64 = seeds(12).map(|seed| Run::new(seed, StoreLocation::disk()).run(STEPS)).sum();
    println!("{transferred} snapshots were transferred");
    assert!(scale() < 1.0 || transferred > 0, "no snapshot was transferred");
}

fn all_keys_at(revision: i64) -> pb::RangeRequest {
    pb::RangeRequest {
        key: vec![0].into(),
        range_end: vec![0].into(),
        revision,
        ..pb::RangeRequest::default()
    }
}

struct Run {
    member: TestMember,
    naive: NaiveModel,
    ops: OpGenerator,
    /// The current and the compacted revision as of the last publish, which is what readers see.
    published: Pin,
    snapshots: Vec<HeldSnapshot>,
    streams: Vec<RangeStream>,
    /// The expected current and compacted revision after each number of entries, for checking a restart or an installed
    /// snapshot.
    pins: Vec<Pin>,
    /// The snapshot that another member is receiving.
    transfer: Option<Transfer>,
    transferred: u64,
    /// The revision of the latest compaction that a restart interrupted. Compaction hashes up to this revision may be
    /// lost.
    interrupted: i64,
}

impl Run {
    fn new(seed: u64, location: StoreLocation) -> Self {
        let naive = NaiveModel::default();
        Self {
            ops: OpGenerator::new(seed, matches!(location, StoreLocation::Disk(_))),
            member: TestMember::new(location),
            published: naive.pin(),
            pins: vec![naive.pin()],
            naive,
            snapshots: Vec::new(),
            streams: Vec::new(),
            transfer: None,
            transferred: 0,
            interrupted: 0,
        }
    }

    fn run(mut self, steps: usize) -> u64 {
        for _ in 0..steps {
            match self.ops.random.random_range(0..24) {
                0..=9 => self.apply_entry(),
                10..=12 => self.publish(),
                13 | 14 => {
                    let batches = self.ops.random.random_range(1..4);
                    match self.ops.random.random_range(0..4) {
                        0 => self.member.persist_and_keep_buffer(batches),
                        _ => self.member.persist(batches),
                    }
                }
                15 | 16 => self.member.compact(self.ops.random.random_range(1..60)),
                17 => self.member.defragment(),
                18 if self.ops.random.random_ratio(1, 4) => self.restart(),
                20..=23 => self.transfer(),
                _ => self.read(),
            }
        }
        self.transfer = None;
        self.publish();
        self.check_everything();
        self.member.settle();
        self.check_everything();
        self.check_stored_changes();
        self.check_compaction_hashes();
        self.restart();
        assert!(!self.member.is_compacting(), "a finished compaction started again after the restart");
        self.member.settle();
        self.check_everything();
        self.check_stored_changes();
        self.check_compaction_hashes();
        self.transferred
    }

    /// Starts or continues a snapshot transfer to another member. When the transfer completes, the receiver becomes the
    /// member under test.
    fn transfer(&mut self) {
        let Some(mut transfer) = self.transfer.take() else {
            self.publish();
            self.transfer = Transfer::start(&mut self.member, &mut self.ops);
            return;
        };
        if !transfer.write_chunks(&mut self.ops) {
            self.transfer = Some(transfer);
            return;
        }
        self.snapshots.clear();
        self.streams.clear();
        let entries = transfer.entries;
        let (follower, pinned) = transfer.install(&self.member, &mut self.ops, &self.pins);
        self.member = follower;
        self.check_revisions_after(entries);
        if let Some((held, pin)) = pinned {
            // An MVCC snapshot that was opened before the install must still read the old state from the old store.
            for revision in pin.compacted.max(1)..=pin.revision {
                held.check_range(&self.naive, &all_keys_at(revision));
            }
        }
        self.member.replay(entries);
        self.published = self.naive.pin();
        self.check_everything();
        self.transferred += 1;
    }

    /// Checks every readable revision of a member that has applied exactly `entries` entries.
    fn check_revisions_after(&self, entries: usize) {
        let pin = self.pins[entries];
        let reader = self.member.reader();
        assert_eq!((reader.revision().0, reader.compacted().0), (pin.revision, pin.compacted));
        for revision in pin.compacted.max(1)..=pin.revision {
            let all = all_keys_at(revision);
            let found = reader.snapshot().range(&all).expect("the range is read");
            assert_eq!(Ok(found), self.naive.range(pin, &all), "after entry {entries}");
            if revision % 5 == 0 || revision == pin.revision {
                let hash = reader.snapshot().hash_kv(revision).expect("the revision is hashed").hash;
                assert_eq!(Ok(hash), self.naive.hash(pin, revision), "after entry {entries}");
            }
        }
    }

    fn apply_entry(&mut self) {
        let commands: Vec<_> =
            (0..self.ops.random.random_range(1..4)).map(|_| self.ops.command(&self.naive)).collect();
        let expected: Vec<_> = commands.iter().map(|command| self.naive.apply(command)).collect();
        let found = self.member.apply(commands.clone());
        for ((found, expected), command) in found.iter().zip(&expected).zip(&commands) {
            assert_eq!(found, expected, "{command:?}");
        }
        assert_eq!(found.len(), expected.len());
        self.pins.push(self.naive.pin());
    }

    fn publish(&mut self) {
        let published = self.member.publish();
        self.published = self.naive.pin();
        assert_eq!(published.revision.0, self.published.revision);
    }

    fn read(&mut self) {
        self.publish();
        if self.snapshots.len() == MAX_SNAPSHOTS {
            self.snapshots.remove(0);
        }
        self.snapshots.push(HeldSnapshot::new(self.member.reader(), &self.naive));
        for held in &self.snapshots {
            held.check(&self.naive, &mut self.ops);
        }
        if let Some(newest) = self.snapshots.last() {
            self.streams.extend(newest.stream(&self.naive, &mut self.ops));
        }
        self.streams.retain_mut(|stream| stream.read(&self.naive, &mut self.ops));
        // Request the compaction hashes only rarely, so that most compactions must finish their hash without being
        // prompted by a request.
        if self.ops.random.random_ratio(1, 8) {
            self.check_compaction_hashes();
        }
    }

    /// Checks the hashes of the latest compactions, which must not change while the compactions remove data.
    fn check_compaction_hashes(&self) {
        for [compacted, revision] in self.naive.compactions.iter().rev().take(KEPT_HASHES).copied() {
            if revision > self.interrupted
                && let Some(expected) = self.naive.compaction_hash(compacted, revision)
            {
                let hash = self.member.reader().hash_kv(revision).expect("the hash is kept");
                assert_eq!((hash.compacted.0, hash.hash), (compacted, expected), "compacted at {revision}");
            }
        }
    }

    /// Checks each readable revision with a full range read and a random one. Also checks hashes, leases and alarms.
    fn check_everything(&mut self) {
        let now = HeldSnapshot::new(self.member.reader(), &self.naive);
        let readable = self.naive.compacted.max(1)..=self.naive.revision();
        for revision in readable.clone() {
            now.check_range(&self.naive, &all_keys_at(revision));
            let random_range = pb::RangeRequest { revision, ..self.ops.range(&self.naive) };
            now.check_range(&self.naive, &random_range);
        }
        for revision in readable.step_by(7).chain([0, self.naive.compacted]) {
            now.check_hash(&self.naive, revision);
        }
        for _ in 0..20 {
            now.check(&self.naive, &mut self.ops);
        }
        for stream in &mut self.streams {
            while stream.read(&self.naive, &mut self.ops) {}
        }
        self.streams.clear();
        assert_eq!(self.member.reader().live_keys(), self.naive.now().len() as u64);
        self.check_leases();
    }

    /// Checks that the store has exactly the changes that compaction must retain. Call this after the compaction has
    /// finished.
    fn check_stored_changes(&mut self) {
        let compacted = self.naive.compacted;
        let retained = self.naive.retained_changes(compacted);
        let ids = self.naive.events.iter().map(Event::id);
        let expected: Vec<_> = ids.filter(|id| id.0 > compacted || retained.contains(id)).collect();
        assert_eq!(self.member.stored_revisions(), expected, "compacted at {compacted}");
    }

    fn check_leases(&self) {
        assert_eq!(self.member.alarms(), self.naive.alarms());
        let leases = self.member.leases();
        let bound: usize = self.naive.leases.keys().map(|id| self.naive.keys_of(*id).len()).sum();
        assert_eq!(leases.counts(), (self.naive.leases.len(), bound));
        for (id, grant) in &self.naive.leases {
            let found =
                leases.time_to_live(LeaseId(*id), true, Instant::now()).expect("the lease was granted");
            assert_eq!((found.granted, found.keys), (grant.ttl, self.naive.keys_of(*id)), "lease {id}");
        }
    }

    /// Restarts the member, checks that the store holds the exact state after some entry, and then replays the later
    /// entries to restore the latest state.
    fn restart(&mut self) {
        self.snapshots.clear();
        self.streams.clear();
        self.transfer = None;
        let applied = self.member.restart();
        let recovered = self.pins[applied];
        if self.member.is_compacting() {
            self.interrupted = recovered.compacted;
        }
        let reader = self.member.reader();
        assert_eq!((reader.revision().0, reader.compacted().0), (recovered.revision, recovered.compacted));
        let everything = all_keys_at(0);
        let found = reader.snapshot().range(&everything).expect("the range is read");
        assert_eq!(Ok(found), self.naive.range(recovered, &everything), "after entry {applied}");
        let hash = reader.snapshot().hash_kv(0).expect("the revision is hashed").hash;
        assert_eq!(Ok(hash), self.naive.hash(recovered, 0), "after entry {applied}");
        self.member.replay(applied);
        self.published = self.naive.pin();
    }
}
