//! A member without raft and threads. Tests call its steps directly, such as apply, publish, persist and restart.

use std::collections::VecDeque;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use prost::Message;
use tempfile::TempDir;

use crate::base::ids::{FullRevision, LogIndex, LogPosition, Revision, Term};
use crate::pipeline::apply::{Applier, Published};
use crate::pipeline::consensus::Progress;
use crate::pipeline::persist::{Persist, PersistParts};
use crate::server::persist_metrics;
use crate::state::command::{Batch, Command, CommandResult, Kind};
use crate::state::lease::Leases;
use crate::state::members::Membership;
use crate::state::mvcc::Reader;
use crate::state::snapshot::{Importer, ReceivedSnapshot, SnapshotSource, StoreSwap};
use crate::state::{ReplicatedState, Tables};
use crate::storage::{
    DiskStore, DiskStoreOptions, Error, MemoryStore, OutlinedChange, Store, StoreBatch, StoredChange,
    TableWrite,
};
use crate::tests::support::METRICS;
use crate::wire::PairBuffer;
use crate::wire::etcdserverpb::{AlarmType, CompactionRequest};

/// The place of a member's store.
pub enum StoreLocation {
    Memory(Arc<MemoryStore>),
    Disk(TempDir),
}

impl StoreLocation {
    pub fn memory() -> Self {
        Self::Memory(Arc::default())
    }

    pub fn disk() -> Self {
        Self::Disk(tempfile::tempdir().expect("a temporary directory is created"))
    }

    fn open(&self) -> Arc<dyn Store> {
        self.open_after(None)
    }

    /// Opens the store for a log that begins after this entry.
    fn open_after(&self, begins_after: Option<LogPosition>) -> Arc<dyn Store> {
        match self {
            Self::Memory(store) => store.clone(),
            Self::Disk(directory) => Arc::new(open_disk_store(directory.path(), begins_after)),
        }
    }

    /// Receives snapshots for this place. In memory, the snapshot goes into the returned store.
    pub fn importer(&self) -> (Importer, Option<Arc<MemoryStore>>) {
        match self {
            Self::Memory(_) => {
                let store = Arc::new(MemoryStore::new());
                let into = store.clone();
                (Importer::new(move || Ok(into.clone() as Arc<dyn Store>)), Some(store))
            }
            Self::Disk(directory) => {
                let path = directory.path().to_owned();
                let create_store =
                    move || Ok(Arc::new(DiskStore::create_staged(&path, &SMALL_CACHES)?) as Arc<dyn Store>);
                (Importer::new(create_store), None)
            }
        }
    }
}

const SMALL_CACHES: DiskStoreOptions = DiskStoreOptions { cache_bytes: 1 << 20, engine_cache_bytes: 1 << 20 };

/// The parts of a change that the index needs.
fn summarize(change: OutlinedChange<'_>) -> (FullRevision, bool, PairBuffer, usize) {
    let pair = PairBuffer::decode(change.pair).expect("a stored pair is valid");
    let pair = PairBuffer { value: Vec::new(), ..pair };
    (change.at, change.tombstone, pair, change.pair_bytes)
}

/// Waits for the lock, because the engine releases it some time after the last handle is gone. Also checks that the store
/// reports the same changes while it opens as in a scan.
fn open_disk_store(directory: &Path, begins_after: Option<LogPosition>) -> DiskStore {
    let deadline = Instant::now() + Duration::from_secs(60);
    let (mut reported, mut scanned) = (Vec::new(), Vec::new());
    let store = loop {
        let mut report = |change: OutlinedChange<'_>| reported.push(summarize(change));
        match DiskStore::open_after(directory, &SMALL_CACHES, begins_after, &mut report) {
            Err(Error::Locked { .. }) if Instant::now() < deadline => std::thread::yield_now(),
            opened => break opened.expect("the store opens"),
        }
    };
    let end = FullRevision::start_of(Revision(i64::MAX));
    let scan = store.scan(FullRevision::default(), end, &mut |change| {
        scanned.push(summarize(change.into()));
        ControlFlow::Continue(())
    });
    scan.expect("the store is scanned");
    assert_eq!(reported, scanned, "reported changes differ from the scan");
    store
}

/// The parts of a member that a restart replaces.
struct Running {
    applier: Applier,
    persist: Persist,
    reader: Reader,
    tables: Tables,
    store: Arc<dyn Store>,
    /// Published batches that are not in the store yet, with the revisions of compactions.
    unwritten: VecDeque<(StoreBatch, Option<Revision>)>,
}

pub struct TestMember {
    location: StoreLocation,
    running: Option<Running>,
    /// All encoded entries.
    log: Vec<Bytes>,
}

impl Running {
    fn start(store: Arc<dyn Store>) -> Self {
        let (state, has_unfinished_compaction) =
            ReplicatedState::recover(store.clone()).expect("the state is recovered");
        let (reader, write_buffer, tables) =
            (state.keyspace.reader(), state.keyspace.write_buffer(), state.tables.clone());
        let parts = PersistParts {
            store: store.clone(),
            reader: reader.clone(),
            write_buffer,
            progress: Arc::new(Progress::default()),
            metrics: persist_metrics(&METRICS),
        };
        let (persist, _) = Persist::new(parts, has_unfinished_compaction);
        let applier = Applier::new(state, store.applied());
        Self { applier, persist, reader, tables, store, unwritten: VecDeque::new() }
    }

    fn publish(&mut self) -> Published {
        let published = self.applier.publish();
        self.unwritten.push_back((published.store_batch.clone(), published.compacted));
        published
    }
}

impl TestMember {
    pub fn new(location: StoreLocation) -> Self {
        let running = Running::start(location.open());
        Self { location, running: Some(running), log: Vec::new() }
    }

    fn running(&mut self) -> &mut Running {
        self.running.as_mut().expect("the member runs")
    }

    pub fn reader(&self) -> &Reader {
        &self.running.as_ref().expect("the member runs").reader
    }

    pub fn leases(&self) -> &Leases {
        &self.running.as_ref().expect("the member runs").tables.leases
    }

    /// The active alarms, by member and type.
    pub fn alarms(&self) -> Vec<(u64, i32)> {
        let alarms = &self.running.as_ref().expect("the member runs").tables.alarms;
        alarms.list(AlarmType::None).iter().map(|alarm| (alarm.member_id, alarm.alarm)).collect()
    }

    /// Applies one entry with these commands. Readers see it after `publish`.
    pub fn apply(&mut self, commands: Vec<Kind>) -> Vec<CommandResult> {
        self.apply_commands(commands.into_iter().map(Into::into).collect())
    }

    /// Same as `apply`, for commands that are valid in only one term. The current term is 1.
    pub fn apply_commands(&mut self, commands: Vec<Command>) -> Vec<CommandResult> {
        let entry: Bytes = Batch { proposer: 1, sequence: 1, commands }.encode_to_vec().into();
        self.log.push(entry.clone());
        let position = position(self.log.len());
        self.running().applier.apply(position, &entry, &mut |_, _| {}).expect("the entry is applied")
    }

    pub fn publish(&mut self) -> Published {
        self.running().publish()
    }

    /// Writes up to `batches` batches to the store. They are merged as in the mailbox.
    pub fn persist(&mut self, batches: usize) {
        self.write(batches, |running, merged| running.persist.write(merged).expect("the batch is written"));
    }

    /// Same as `persist`, but the changes also stay in the write buffer. Readers must still see each change once.
    pub fn persist_and_keep_buffer(&mut self, batches: usize) {
        self.write(batches, |running, merged| running.store.write(merged).expect("the batch is written"));
    }

    fn write(&mut self, batches: usize, write: impl FnOnce(&mut Running, &StoreBatch)) {
        let (merged, compact) = self.merge(batches);
        let running = self.running();
        if merged.applied.index > running.store.applied().index {
            write(running, &merged);
        }
        if let Some(revision) = compact {
            running.persist.begin_compaction(revision);
        }
    }

    fn merge(&mut self, batches: usize) -> (StoreBatch, Option<Revision>) {
        let running = self.running();
        let (mut merged, mut compact) = (StoreBatch::default(), None);
        let batches = batches.min(running.unwritten.len());
        for (store_batch, compacted) in running.unwritten.drain(..batches) {
            merged.applied = store_batch.applied;
            merged.changes.extend(store_batch.changes);
            merged.tables.extend(store_batch.tables);
            compact = compacted.or(compact);
        }
        (merged, compact)
    }

    pub fn compact(&mut self, changes: usize) {
        self.running().persist.step_compaction(changes).expect("the compaction continues");
    }

    /// Allows partial compactions until the next restart.
    pub fn allow_partial_compactions(&mut self, quota_bytes: Option<u64>) {
        let running = self.running.take().expect("the member runs");
        self.running =
            Some(Running { persist: running.persist.with_partial_compactions(quota_bytes), ..running });
    }

    pub fn start_due_sweep(&mut self) {
        self.running().persist.begin_next_compaction();
    }

    pub fn store(&mut self) -> Arc<dyn Store> {
        self.running().store.clone()
    }

    pub fn is_compacting(&mut self) -> bool {
        self.running().persist.is_compacting()
    }

    pub fn defragment(&mut self) {
        self.running().store.defragment(1 << 20).expect("the defragmentation continues");
    }

    /// Persists and compacts until nothing is left to do.
    pub fn settle(&mut self) {
        self.persist(usize::MAX);
        while self.is_compacting() {
            self.compact(7);
        }
        while self.running().applier.is_pruning() {
            self.publish();
        }
        self.persist(usize::MAX);
    }

    /// Main and sub revision of every change in the store.
    pub fn stored_revisions(&mut self) -> Vec<(i64, u32)> {
        let mut stored = Vec::new();
        let end = FullRevision::start_of(Revision(i64::MAX));
        let visit = &mut |change: &StoredChange| {
            stored.push((change.at.main.0, change.at.sub));
            ControlFlow::Continue(())
        };
        self.running().store.scan(FullRevision::default(), end, visit).expect("the store is scanned");
        stored
    }

    /// Starts again from the store, and returns the number of entries in it. `replay` applies the others.
    pub fn restart(&mut self) -> usize {
        self.running = None;
        let running = Running::start(self.location.open());
        let applied = running.store.applied().index.0;
        self.running = Some(running);
        usize::try_from(applied).expect("the number is small")
    }

    pub fn replay(&mut self, applied: usize) {
        self.replay_to(applied, self.log.len());
    }

    fn replay_to(&mut self, applied: usize, end: usize) {
        for number in applied..end {
            let entry = self.log[number].clone();
            self.running()
                .applier
                .apply(position(number + 1), &entry, &mut |_, _| {})
                .expect("the entry is applied");
            if number % 3 == 0 {
                self.publish();
            }
        }
        self.publish();
    }
}

/// Snapshots.
impl TestMember {
    pub fn entries(&self) -> usize {
        self.log.len()
    }

    /// A snapshot of the state after the newest entry. Everything must be published.
    pub fn capture(&mut self, until: Instant) -> SnapshotSource {
        self.running().applier.capture(until)
    }

    /// The rows of leases and alarms, and the members.
    pub fn small_tables(&mut self) -> (Vec<TableWrite>, Vec<TableWrite>, Membership) {
        let tables = &self.running().tables;
        (tables.leases.rows(), tables.alarms.rows(), Membership::clone(&tables.members.now()))
    }

    /// Applies and publishes a compaction.
    pub fn publish_compaction(&mut self, revision: i64) {
        let compaction = CompactionRequest { revision, physical: false };
        self.apply(vec![Kind::Compact(compaction)]);
        self.publish();
    }

    /// Another member with the same log. It has applied only the first `entries`.
    pub fn follower(&self, location: StoreLocation, entries: usize) -> Self {
        let mut follower = Self::new(location);
        follower.log.clone_from(&self.log);
        follower.replay_to(0, entries);
        follower
    }

    /// Replaces the log by a copy of another member's log.
    pub fn copy_log(&mut self, other: &Self) {
        self.log.clone_from(&other.log);
    }

    pub fn importer(&self) -> (Importer, Option<Arc<MemoryStore>>) {
        self.location.importer()
    }

    /// Installs a received snapshot in the state machine. `persist_installed` installs it in the store.
    pub fn install(&mut self, received: ReceivedSnapshot, store: Option<Arc<MemoryStore>>) -> StoreSwap {
        if let Some(store) = store {
            self.location = StoreLocation::Memory(store);
        }
        let running = self.running();
        running.unwritten.clear();
        let store_swap = running.applier.install(received);
        running.store = store_swap.staged_store.store.clone();
        store_swap
    }

    /// The part of an install that runs on the store's thread.
    pub fn persist_installed(&mut self, store_swap: &StoreSwap) {
        self.running().persist.install(store_swap).expect("the store is replaced");
    }

    /// Restarts after the log has accepted a received snapshot, but before its install.
    pub fn restart_after(&mut self, received: ReceivedSnapshot, store: Option<Arc<MemoryStore>>) {
        let snapshot_position = received.position();
        received.keep_files();
        drop(received);
        if let Some(store) = store {
            self.location = StoreLocation::Memory(store);
        }
        self.restart_at(snapshot_position);
    }

    /// Restarts with a log that begins after this entry. Nothing was written since.
    pub fn restart_at(&mut self, snapshot_position: LogPosition) {
        self.running = None;
        let store = self.location.open_after(Some(snapshot_position));
        assert_eq!(store.applied(), snapshot_position);
        self.running = Some(Running::start(store));
    }
}

fn position(index: usize) -> LogPosition {
    LogPosition { index: LogIndex(index as u64), term: Term(1) }
}
