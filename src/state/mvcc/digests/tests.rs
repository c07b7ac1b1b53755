//! Tests that compactions that skip unchanged revision ranges produce the same hashes, and keep the same changes, as
//! compactions that read everything.

use std::ops::ControlFlow;
use std::sync::Arc;

use proptest::prelude::*;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::base::ids::{LeaseId, LogPosition};
use crate::state::mvcc::{Compaction, KeyRange, Keyspace};
use crate::storage::{DiskStore, DiskStoreOptions, MemoryStore, Store, StoreBatch};

/// Two key spaces that get the same writes. Compactions remove changes only from the first. The second is the
/// reference, which keeps all changes and computes each hash by a full scan.
struct Fixture {
    store: Arc<dyn Store>,
    keyspaces: [Keyspace; 2],
    digester: Option<StoreDigester>,
    random: SmallRng,
}

impl Fixture {
    fn new(store: Arc<dyn Store>, seed: u64) -> Self {
        let stores = [store.clone(), Arc::new(MemoryStore::new())];
        let keyspaces = stores.map(|store| Keyspace::recover(store).expect("recovered").keyspace);
        Self { store, keyspaces, digester: None, random: SmallRng::seed_from_u64(seed) }
    }

    /// Writes one revision that puts or deletes a few of the first `keys` keys.
    fn write(&mut self, keys: u32) {
        let changes: Vec<_> = (0..self.random.random_range(1..4))
            .map(|_| {
                let length =
                    if self.random.random_ratio(1, 100) { 40_000 } else { self.random.random_range(0..1500) };
                (
                    format!("key-{}", self.random.random_range(0..keys)),
                    self.random.random_ratio(4, 5).then_some(length),
                )
            })
            .collect();
        for keyspace in &mut self.keyspaces {
            let mut write = keyspace.write();
            for (key, length) in &changes {
                match length {
                    Some(length) => write.put(key.clone().into(), vec![7; *length].into(), LeaseId(0)),
                    None => {
                        drop(write.delete_range(&KeyRange::new(&key.clone().into(), &Default::default())))
                    }
                }
            }
        }
    }

    fn publish(&mut self) {
        let [real, reference] = &mut self.keyspaces;
        reference.publish();
        let published = real.publish();
        let last = published.stored.last().map(|last| last.at);
        let batch = StoreBatch {
            applied: LogPosition::default(),
            changes: published.stored,
            tables: published.tables,
        };
        self.store.write(&batch).expect("written");
        self.digester.iter().for_each(|digester| digester.add_written(&batch.changes));
        last.into_iter().for_each(|last| real.write_buffer().remove_written(last));
    }

    fn assert_only_kept_changes(&self) {
        let (view, mut stored) = (&self.keyspaces[0].view, 0);
        let mut count = |_: &StoredChange| {
            stored += 1;
            ControlFlow::Continue(())
        };
        self.store
            .scan(FullRevision::default(), FullRevision::new(i64::MAX, 0), &mut count)
            .expect("scanned");
        let kept = view.tree.range(&[], None).map(|entry| {
            let history = entry.history();
            history.versions().filter(|version| history.survives(version.modified(), view.compacted)).count()
        });
        assert_eq!(stored, kept.sum::<usize>());
    }

    /// Runs random writes and compactions, and compares the hashes. Some compactions are replaced by the next one
    /// before they finish, or even start. Most runs also verify the initial changes between compactions, as after
    /// startup.
    fn run(&mut self) {
        (0..200).for_each(|_| self.write(300));
        self.publish();
        let digester = StoreDigester::for_store(&self.keyspaces[0].reader(), &self.store);
        self.digester = digester.filter(|_| self.random.random_ratio(3, 4));
        let mut unchecked = Vec::new();
        for _ in 0..25 {
            if let Some(digester) = self.digester.as_mut().filter(|_| unchecked.is_empty()) {
                (0..self.random.random_range(0..4)).for_each(|_| _ = digester.verify_part().expect("intact"));
            }
            let (writes, keys) = (self.random.random_range(1..12), self.random.random_range(1..400));
            (0..writes).for_each(|_| self.write(keys));
            let (compacted, newest) =
                (self.keyspaces[0].compacted().0.max(0), self.keyspaces[0].revision().0);
            if compacted == newest {
                continue;
            }
            let revision = self.random.random_range(compacted + 1..=newest);
            self.keyspaces.iter_mut().for_each(|keyspace| keyspace.compact(revision).expect("compacted"));
            self.keyspaces[0].prune(self.random.random_range(0..30));
            self.publish();
            unchecked.push(revision);
            let mut compaction = Compaction::begin(&self.keyspaces[0].reader());
            compaction.plan(self.random.random_ratio(1, 3), None);
            if self.random.random_ratio(1, 3) {
                compaction.use_two_passes();
            }
            let is_replaced = unchecked.len() < 5 && self.random.random_ratio(1, 3);
            let steps = if is_replaced { self.random.random_range(0..8) } else { usize::MAX };
            if (0..steps).all(|_| compaction.step(self.random.random_range(1..40)).expect("stepped")) {
                continue;
            }
            compaction.finished().expect("finished");
            if !compaction.is_partial() {
                self.assert_only_kept_changes();
            }
            for revision in unchecked.drain(..) {
                let hashes =
                    self.keyspaces.each_ref().map(|each| each.reader().hash_kv(revision).expect("hashed"));
                assert_eq!(hashes[0], hashes[1]);
            }
        }
    }
}

#[test]
fn census_skips_keys_without_history() {
    let mut fixture = Fixture::new(Arc::new(MemoryStore::new()), 0);
    let mut steps_after = |puts: usize| {
        let keyspace = &mut fixture.keyspaces[0];
        for key in 0..puts {
            keyspace.write().put(format!("key-{key}").into(), vec![7; 100].into(), LeaseId(0));
        }
        keyspace.compact(keyspace.revision().0).expect("compacted");
        keyspace.prune(usize::MAX);
        fixture.publish();
        let mut compaction = Compaction::begin(&fixture.keyspaces[0].reader());
        let steps = (1..).find(|_| !compaction.step(usize::MAX).expect("stepped"));
        compaction.finished().expect("finished");
        fixture.assert_only_kept_changes();
        (steps, compaction.removed())
    };
    assert_eq!(steps_after(10 * KEYS_PER_STEP), (Some(1), 0));
    assert_eq!(steps_after(3), (Some(1), 3));
}

proptest! {
    #![proptest_config(crate::tests::seeds::properties(32))]

    #[test]
    fn skipping_digests_changes_no_result(seed: u64) {
        let directory = tempfile::tempdir().expect("a directory");
        let on_disk = || DiskStore::open(directory.path(), &DiskStoreOptions::default()).expect("opened");
        let store: Arc<dyn Store> = if seed % 8 == 0 { Arc::new(on_disk()) } else { Arc::new(MemoryStore::new()) };
        Fixture::new(store, seed).run();
    }
}
