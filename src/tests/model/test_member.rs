//! A member without raft or threads. Tests call its steps directly, such as apply, publish, persist and restart.

use std::collections::VecDeque;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use prost::Message;
use tempfile::TempDir;

use crate::base::ids::{FullRevision, LogIndex, LogPosition, Revision, Term};
use crate::pipeline::apply::{Applier, Published, Unobserved};
use crate::pipeline::consensus::Progress;
use crate::pipeline::persist::{Persist, PersistParts};
use crate::server::persist_metrics;
use crate::state::command::{Batch, Command, CommandResult, Kind};
use crate::state::lease::Leases;
use crate::state::members::Membership;
use crate::state::mvcc::{Reader, StoreDigester};
use crate::state::snapshot::{Importer, ReceivedSnapshot, SnapshotSource, StoreSwap};
use crate::state::{ReplicatedState, Tables};
use crate::storage::{
    DiskStore, DiskStoreOptions, Error, MemoryStore, OutlinedChange, Store, StoreBatch, StoredChange,
    TableWrite,
};
use crate::tests::support::METRICS;
use crate::wire::KeyValue;
use crate::wire::etcdserverpb::{AlarmType, CompactionRequest};

/// Where a test member keeps its store.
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

    /// Opens the store. `begins_after` is the position of the snapshot after which the WAL continues, if there is one.
    fn open_after(&self, begins_after: Option<LogPosition>) -> Arc<dyn Store> {
        match self {
            Self::Memory(store) => store.clone(),
            Self::Disk(directory) => Arc::new(open_disk_store(directory.path(), begins_after)),
        }
    }

    /// Returns an importer that receives snapshots into this location. For an in-memory location, also returns the
    /// store that will receive the snapshot.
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

/// Returns the parts of a stored change that the index needs, which is everything but the value.
fn summarize(change: OutlinedChange<'_>) -> (FullRevision, bool, KeyValue, usize) {
    let pair = KeyValue::decode(change.pair).expect("a stored pair is valid");
    let pair = KeyValue { value: Bytes::new(), ..pair };
    (change.at, change.tombstone, pair, change.pair_bytes)
}

/// Opens a disk store, and checks that the changes that it reports while opening equal those of a scan. Retries while
/// the store is locked, because the engine releases its lock some time after its last handle is dropped.
fn open_disk_store(directory: &Path, begins_after: Option<LogPosition>) -> DiskStore {
    let deadline = Instant::now() + Duration::from_secs(60);
    let (mut reported, mut scanned) = (Vec::new(), Vec::new());
    let store = loop {
        let mut report = |change: OutlinedChange<'_>| reported.push(summarize(change));
        match DiskStore::open_unchanged(directory, &SMALL_CACHES, begins_after, &mut report) {
            Err(Error::Locked { .. }) if Instant::now() < deadline => std::thread::yield_now(),
            opened => break opened.expect("the store opens"),
        }
    };
    store.check_space(0).expect("the store is ready for writes");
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
    /// Published batches that are not in the store yet, each with the revision of any compaction that it requests.
    unwritten: VecDeque<(StoreBatch, Option<Revision>)>,
}

pub struct TestMember {
    location: StoreLocation,
    running: Option<Running>,
    /// All encoded entries, standing in for the raft log.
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

    /// Returns the active alarms as (member ID, alarm type).
    pub fn alarms(&self) -> Vec<(u64, i32)> {
        let alarms = &self.running.as_ref().expect("the member runs").tables.alarms;
        alarms.list(AlarmType::None).iter().map(|alarm| (alarm.member_id, alarm.alarm)).collect()
    }

    /// Applies one entry with `commands`. Readers see its effect only after `publish`.
    pub fn apply(&mut self, commands: Vec<Kind>) -> Vec<CommandResult> {
        self.apply_commands(commands.into_iter().map(Into::into).collect())
    }

    /// Applies one entry with full `Command` values, which can be restricted to a term. All entries have term 1.
    pub fn apply_commands(&mut self, commands: Vec<Command>) -> Vec<CommandResult> {
        let entry: Bytes = Batch { proposer: 1, sequence: 1, commands }.encode_to_vec().into();
        self.log.push(entry.clone());
        let position = position(self.log.len());
        self.running().applier.apply(position, &entry, &mut Unobserved).expect("the entry is applied")
    }

    pub fn publish(&mut self) -> Published {
        self.running().publish()
    }

    /// Merges up to `batches` pending batches, as the server's `Mailbox` does, and writes them to the store.
    pub fn persist(&mut self, batches: usize) {
        self.write(batches, |running, merged| running.persist.write(merged).expect("the batch is written"));
    }

    /// Writes up to `batches` pending batches to the store, but also leaves their changes in the write buffer. Readers
    /// must still see each change only once.
    pub fn persist_and_keep_buffer(&mut self, batches: usize) {
        self.write(batches, |running, merged| {
            running.store.write(merged).expect("the batch is written");
            // A digest that lacked these changes could match a compaction's count, which would then skip them.
            let digester = StoreDigester::for_store(&running.reader, &running.store);
            digester.expect("the reader uses this store").add_written(&merged.changes);
        });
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

    /// Allows partial compactions, which leave some compacted changes on disk, until the next restart.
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

    /// Writes all pending batches, and finishes any compaction in progress.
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

    /// Returns the main and sub revision of every change in the store.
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

    /// Restarts the member from its store, and returns the number of entries that the store had applied. Call `replay`
    /// to apply the remaining entries.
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
                .apply(position(number + 1), &entry, &mut Unobserved)
                .expect("the entry is applied");
            if number % 3 == 0 {
                self.publish();
            }
        }
        self.publish();
    }
}

/// Methods for sending and installing snapshots.
impl TestMember {
    pub fn entries(&self) -> usize {
        self.log.len()
    }

    /// Captures a snapshot of the state after the latest entry. All applied entries must have been published.
    pub fn capture(&mut self, until: Instant) -> SnapshotSource {
        self.running().applier.capture(until)
    }

    /// Returns the state outside the key space: the lease rows, the alarm rows and the membership.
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

    /// Returns a new member that has a copy of this member's raft log, but has applied only the first `entries`
    /// entries.
    pub fn follower(&self, location: StoreLocation, entries: usize) -> Self {
        let mut follower = Self::new(location);
        follower.log.clone_from(&self.log);
        follower.replay_to(0, entries);
        follower
    }

    /// Replaces this member's raft log with a copy of `other`'s.
    pub fn copy_log(&mut self, other: &Self) {
        self.log.clone_from(&other.log);
    }

    pub fn importer(&self) -> (Importer, Option<Arc<MemoryStore>>) {
        self.location.importer()
    }

    /// Installs a received snapshot in the state machine. Call `persist_installed` afterwards to install it in the
    /// store.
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

    /// Runs the part of a snapshot install that belongs to the store's thread.
    pub fn persist_installed(&mut self, store_swap: &StoreSwap) {
        self.running().persist.install(store_swap).expect("the store is replaced");
    }

    /// Simulates a restart after the WAL has recorded a received snapshot, but before the snapshot was installed.
    pub fn restart_after(&mut self, received: ReceivedSnapshot, store: Option<Arc<MemoryStore>>) {
        let snapshot_position = received.position();
        received.keep_files();
        drop(received);
        if let Some(store) = store {
            self.location = StoreLocation::Memory(store);
        }
        self.restart_at(snapshot_position);
    }

    /// Restarts with a WAL that continues after the snapshot at `snapshot_position`. The store must not have received
    /// any later entry.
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
