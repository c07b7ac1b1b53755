//! A single-threaded state machine on a disk store, built from the same components as the server's pipeline.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use decklog::internal::command::{Batch, Kind};
use decklog::internal::consensus::Progress;
use decklog::internal::ids::{FullRevision, LogIndex, LogPosition, Term};
use decklog::internal::pipeline::{Applier, Persist, PersistParts, Published, Unobserved};
use decklog::internal::server::persist_metrics;
use decklog::internal::state::{Reader, ReplicatedState};
use decklog::internal::storage::{DiskStore, DiskStoreOptions, Removal, Store};
use decklog::internal::telemetry::Metrics;
use prost::Message;

/// Puts per entry while the store is filled.
const PUTS_PER_ENTRY: usize = 5000;

pub struct StateMachine {
    pub reader: Reader,
    applier: Applier,
    persist: Persist,
    store: Arc<dyn Store>,
    applied: u64,
}

impl StateMachine {
    /// Opens a store in an empty directory, and fills it with `keys` keys.
    pub fn filled(directory: &Path, keys: usize) -> Self {
        // The cache is large enough for the whole store.
        let options = DiskStoreOptions { cache_bytes: 64 << 20, ..DiskStoreOptions::default() };
        let store: Arc<dyn Store> =
            Arc::new(DiskStore::open(directory, &options).expect("the directory is empty"));
        let (state, _) = ReplicatedState::recover(store.clone()).expect("the store is empty");
        let parts = PersistParts {
            store: store.clone(),
            reader: state.keyspace.reader(),
            write_buffer: state.keyspace.write_buffer(),
            progress: Arc::new(Progress::default()),
            metrics: persist_metrics(&Metrics::new(false)),
        };
        let reader = state.keyspace.reader();
        let applier = Applier::new(state, store.applied());
        let (persist, _) = Persist::new(parts, false);
        let mut machine = Self { reader, applier, persist, store, applied: 0 };
        for from in (0..keys).step_by(PUTS_PER_ENTRY) {
            let puts = super::scattered(PUTS_PER_ENTRY, from).map(super::put).map(Kind::Put).collect();
            let published = machine.apply(&entry(puts));
            machine.store(&published);
        }
        machine
    }

    /// Applies one entry and publishes its changes.
    pub fn apply(&mut self, entry: &Bytes) -> Published {
        self.applied += 1;
        let position = LogPosition { index: LogIndex(self.applied), term: Term(1) };
        let outcomes = self.applier.apply(position, entry, &mut Unobserved).expect("the entry is valid");
        assert!(outcomes.iter().all(Result::is_ok), "a counted command fails");
        self.applier.publish()
    }

    /// Writes published changes to the store.
    pub fn store(&mut self, published: &Published) {
        self.persist.write(&published.store_batch).expect("the disk works");
    }

    /// Runs one compaction step, which checks `revisions` revisions and keeps them all.
    pub fn compaction_slice(&self, revisions: usize) {
        let through = self.reader.revision();
        let next =
            self.store.remove(&Removal::of_all(FullRevision::default(), through, revisions), &mut |_| true);
        assert!(next.expect("the disk works").is_some(), "the slice reaches the end of the store");
    }
}

/// The data of an entry, as consensus encodes it.
pub fn entry(commands: Vec<Kind>) -> Bytes {
    let commands = commands.into_iter().map(Into::into).collect();
    Batch { proposer: 1, sequence: 1, commands }.encode_to_vec().into()
}
