//! Read access to the key space: views, snapshots, and the write buffer, which holds the changes that the store has not
//! fsynced yet. A view is immutable. `apply` publishes new data by appending to the buffer and swapping the pointer to
//! the newest view.

mod listing;
mod selection;

use std::collections::VecDeque;
use std::ops::{ControlFlow, Deref};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use arc_swap::ArcSwap;
use bytes::Bytes;
use parking_lot::RwLock;

use super::compaction_hashes::CompactionHashes;
use super::source::{ReadOptions, Source};
use super::transfer::Pins;
use super::tree::Tree;
use super::{Change, Error};
use crate::base::ids::{FullRevision, Revision};
use crate::storage::{Sizes, Store, StoredChange};
use crate::wire::EncodedKeyValue;

/// The maximum number of changes that are read from the write buffer per lock acquisition.
pub(super) const LOOKUP_BATCH: usize = 512;

/// An immutable version of the index at one revision, with access to its pairs.
#[derive(Clone)]
pub(super) struct View {
    pub revision: Revision,
    pub compacted: Revision,
    pub tree: Tree,
    pub backend: Arc<Backend>,
}

impl View {
    /// Checks whether a change is newer than the view's compacted revision, or was kept by that compaction.
    pub fn keeps(&self, at: FullRevision, key: &[u8]) -> bool {
        at.main > self.compacted
            || self.tree.get(key).is_some_and(|history| history.survives(at, self.compacted))
    }
}

/// The write buffer and store that hold a view's pairs. Installing a received snapshot creates a new backend, while
/// older views continue to read from the old one.
pub(super) struct Backend {
    pub write_buffer: WriteBuffer,
    pub store: Arc<dyn Store>,
    pub pins: Arc<Pins>,
    /// The checksums of revision ranges that the last compaction left. A compaction takes them at its first step, and
    /// stores updated ones when it ends.
    pub digests: parking_lot::Mutex<super::digests::Digests>,
    /// The checksums of revision ranges that no compaction has touched. Only the store thread uses them.
    pub new_digests: parking_lot::Mutex<super::digests::NewDigests>,
}

impl Backend {
    /// Visits the changes in `from..end` from the store and the write buffer, in order, until `visit` breaks.
    pub fn changes(
        &self,
        from: FullRevision,
        end: FullRevision,
        visit: &mut dyn FnMut(&StoredChange) -> ControlFlow<()>,
    ) -> Result<(), Error> {
        let mut next = from;
        while next < end {
            // Check the write buffer first. A change can move from the buffer to the store at any time, so checking the
            // store first could miss it in both.
            match self.write_buffer.next_changes(next, end) {
                NextChanges::InStore(store_end) => {
                    let mut flow = ControlFlow::Continue(());
                    self.store.scan(next, store_end, &mut |stored| {
                        flow = visit(stored);
                        flow
                    })?;
                    if flow.is_break() {
                        return Ok(());
                    }
                    next = store_end;
                }
                NextChanges::Unwritten(changes) => {
                    let is_stopped = changes.iter().any(|stored| visit(stored).is_break());
                    match changes.last() {
                        Some(last) if !is_stopped && changes.len() == LOOKUP_BATCH => {
                            next = last.at.successor();
                        }
                        _ => return Ok(()),
                    }
                }
            }
        }
        Ok(())
    }
}

pub(super) struct SharedKeyspace {
    pub view: ArcSwap<View>,
    pub hashes: CompactionHashes,
    /// The revision of the last compaction that a client requested with `physical`, or -1.
    pub physical_compaction: AtomicI64,
}

/// The handle through which the writer and `Reader`s share the key space. Only snapshots clone the inner `Arc`, so its
/// reference count gives the number of open snapshots.
pub(super) struct SharedOwner(Arc<SharedKeyspace>);

impl SharedOwner {
    pub fn new(shared: SharedKeyspace) -> Self {
        Self(Arc::new(shared))
    }

    pub fn snapshot(&self, view: Arc<View>) -> Snapshot {
        Snapshot { view, shared: Arc::clone(&self.0) }
    }
}

impl Deref for SharedOwner {
    type Target = SharedKeyspace;

    fn deref(&self) -> &SharedKeyspace {
        &self.0
    }
}

/// The published changes that the store has not fsynced yet, in order. It needs a lock because `apply`, the store
/// thread and readers all use it. The lock is held for one search or append. A reader that is descheduled while holding
/// it blocks `apply`, so lookups of changes that are known to be in the store skip the lock.
#[derive(Clone, Default)]
pub struct WriteBuffer(Arc<Unwritten>);

#[derive(Default)]
struct Unwritten {
    changes: RwLock<VecDeque<StoredChange>>,
    /// A revision below which all changes are in the store. It never decreases.
    first_unwritten: AtomicI64,
}

impl WriteBuffer {
    pub(super) fn append(&self, changes: &[StoredChange]) {
        self.0.changes.write().extend(changes.iter().cloned());
    }

    /// Removes the changes through `last`, which the store has written.
    pub fn remove_written(&self, last: FullRevision) {
        let mut write_buffer = self.0.changes.write();
        let written = write_buffer.partition_point(|change| change.at <= last);
        let rest = write_buffer.split_off(written);
        let removed = std::mem::replace(&mut *write_buffer, rest);
        self.0
            .first_unwritten
            .fetch_max(write_buffer.front().map_or(last, |first| first.at).main.0, Ordering::Release);
        // Release the lock before freeing the removed changes, which is slow and would block `apply`.
        drop(write_buffer);
        drop(removed);
    }

    pub(super) fn get(&self, at: FullRevision) -> Option<StoredChange> {
        if at.main.0 < self.0.first_unwritten.load(Ordering::Acquire) {
            return None;
        }
        let write_buffer = self.0.changes.read();
        let position = write_buffer.binary_search_by(|change| change.at.cmp(&at)).ok()?;
        Some(write_buffer[position].clone())
    }

    /// Splits the ascending list `wanted` at the oldest buffered change. Returns the position of the split, and the
    /// buffered pair for each change from there on.
    pub(super) fn find_buffered(&self, wanted: &[FullRevision]) -> (usize, Vec<Option<Bytes>>) {
        let first_unwritten = self.0.first_unwritten.load(Ordering::Acquire);
        if wanted.last().is_none_or(|last| last.main.0 < first_unwritten) {
            return (wanted.len(), Vec::new());
        }
        let write_buffer = self.0.changes.read();
        let Some(first) = write_buffer.front() else {
            return (wanted.len(), Vec::new());
        };
        let split = wanted.partition_point(|at| *at < first.at);
        let find = |at: &FullRevision| write_buffer.binary_search_by(|change| change.at.cmp(at)).ok();
        let pairs =
            wanted[split..].iter().map(|at| find(at).map(|position| write_buffer[position].pair.clone()));
        (split, pairs.collect())
    }

    /// Determines whether the next changes in `from..end` are in the store, and otherwise copies them from the buffer.
    fn next_changes(&self, from: FullRevision, end: FullRevision) -> NextChanges {
        let write_buffer = self.0.changes.read();
        let store_end = write_buffer.front().map_or(end, |first| first.at.min(end));
        if from < store_end {
            return NextChanges::InStore(store_end);
        }
        let position = write_buffer.partition_point(|change| change.at < from);
        let changes = write_buffer.range(position..).take_while(|change| change.at < end).take(LOOKUP_BATCH);
        NextChanges::Unwritten(changes.cloned().collect())
    }
}

enum NextChanges {
    /// The changes before this revision must be read from the store.
    InStore(FullRevision),
    /// The next changes of the write buffer. Fewer than `LOOKUP_BATCH` means that there are no more.
    Unwritten(Vec<StoredChange>),
}

/// Read access for all modules except `apply`. Cheap to clone.
#[derive(Clone)]
pub struct Reader {
    pub(super) shared: Arc<SharedOwner>,
}

impl Reader {
    /// Returns a snapshot of everything published so far.
    pub fn snapshot(&self) -> Snapshot {
        self.shared.snapshot(self.shared.view.load_full())
    }

    /// Runs `read` on `snapshot`, and retries on a new snapshot if a concurrent compaction made it fail. A snapshot
    /// retains the index but not the pairs, so a newer compaction may remove pairs that it needs. In etcd, a database
    /// transaction prevents this, so clients expect no error. A request for a compacted revision still fails.
    ///
    /// # Errors
    /// Any error from `read`.
    pub fn read<T>(
        &self,
        mut snapshot: Snapshot,
        mut read: impl FnMut(&Snapshot) -> Result<T, Error>,
    ) -> Result<T, Error> {
        loop {
            match read(&snapshot) {
                Err(Error::Compacted) if self.compacted() > snapshot.compacted() => {
                    snapshot = self.snapshot()
                }
                done => return done,
            }
        }
    }

    pub fn revision(&self) -> Revision {
        self.shared.view.load().revision
    }

    pub fn compacted(&self) -> Revision {
        self.shared.view.load().compacted
    }

    /// Returns the number of open snapshots.
    pub fn open_snapshots(&self) -> usize {
        Arc::strong_count(&self.shared.0) - 1
    }

    pub fn sizes(&self) -> Sizes {
        self.shared.view.load().backend.store.sizes()
    }

    /// Returns the number of keys that exist at the newest revision.
    pub fn live_keys(&self) -> u64 {
        self.shared.view.load().tree.live()
    }

    /// Returns the number of existing keys that clients can see. This excludes the marker that `--bump-revision` leaves
    /// at the empty key.
    pub(crate) fn client_keys(&self) -> u64 {
        let tree = &self.shared.view.load().tree;
        tree.live().saturating_sub(tree.get(&[]).is_some().into())
    }
}

/// A consistent view of the key space at one revision.
#[derive(Clone)]
pub struct Snapshot {
    pub(super) view: Arc<View>,
    pub(super) shared: Arc<SharedKeyspace>,
}

impl Snapshot {
    pub fn revision(&self) -> Revision {
        self.view.revision
    }

    pub fn compacted(&self) -> Revision {
        self.view.compacted
    }

    pub(super) fn source(&self) -> Source<'_> {
        Source { view: &self.view, pending: &[], shared: &self.shared, options: ReadOptions::CLIENT }
    }

    /// Returns the pair that `key` had just before `revision`, or `None` if the key did not exist or that pair was
    /// compacted.
    ///
    /// # Errors
    /// A storage error.
    pub fn previous(&self, key: &[u8], revision: Revision) -> Result<Option<EncodedKeyValue>, Error> {
        let before = Revision(revision.0 - 1);
        let Some(version) = self.view.tree.get(key).and_then(|history| history.at(before)) else {
            return Ok(None);
        };
        if version.is_tombstone() {
            return Ok(None);
        }
        match self.source().pair_with(version.modified(), |store, at| store.read_once(at)) {
            Ok(pair) => Ok(Some(EncodedKeyValue::from_encoded(pair))),
            // A compaction after this snapshot has removed the pair.
            Err(Error::Compacted) => Ok(None),
            // The snapshot's own compaction has removed the pair, but has not pruned it from the index yet.
            Err(Error::MissingPair { at }) if !self.view.keeps(at, key) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Visits the changes in `from..=through`, in order, and returns the last revision that was visited completely. If
    /// `visit` breaks, it still receives the remaining changes of that revision. The result does not depend on how far
    /// a compaction has progressed in the store.
    ///
    /// # Errors
    /// `Compacted` when `from` is below the compacted revision; a storage error.
    pub fn changes(
        &self,
        from: Revision,
        through: Revision,
        visit: &mut dyn FnMut(Change) -> ControlFlow<()>,
    ) -> Result<Revision, Error> {
        let through = through.min(self.view.revision);
        let end = FullRevision::start_of(Revision(through.0 + 1));
        self.walk_changes(from, through, visit, |walk| {
            self.view.backend.changes(FullRevision::start_of(from), end, &mut |stored| walk.step(stored))
        })
    }

    /// Visits the changes in `from..=through` that `read` passes to the walk, and returns the last revision that was
    /// visited completely.
    fn walk_changes(
        &self,
        from: Revision,
        through: Revision,
        visit: &mut dyn FnMut(Change) -> ControlFlow<()>,
        read: impl FnOnce(&mut ChangeWalk<'_>) -> Result<(), Error>,
    ) -> Result<Revision, Error> {
        if from < self.view.compacted {
            return Err(Error::Compacted);
        }
        let mut walk = ChangeWalk { view: &self.view, visit, stop_after: None, failed: None };
        read(&mut walk)?;
        if let Some(error) = walk.failed {
            return Err(error);
        }
        let done = walk.stop_after.unwrap_or(through);
        // A compaction may have removed changes during the read. Fail, so that the caller does not mistake the gap for
        // a period without changes.
        if from < self.shared.view.load().compacted {
            return Err(Error::Compacted);
        }
        Ok(done)
    }
}

/// Passes changes to `visit`. After `visit` breaks, it continues to the end of that revision.
struct ChangeWalk<'a> {
    view: &'a View,
    visit: &'a mut dyn FnMut(Change) -> ControlFlow<()>,
    stop_after: Option<Revision>,
    failed: Option<Error>,
}

impl ChangeWalk<'_> {
    fn ends_before(&self, at: FullRevision) -> bool {
        self.stop_after.is_some_and(|last| at.main > last)
    }

    fn step(&mut self, stored: &StoredChange) -> ControlFlow<()> {
        if self.ends_before(stored.at) {
            return ControlFlow::Break(());
        }
        match Change::from_stored(stored) {
            Ok(change) => {
                // Skip changes that a compaction has dropped but not yet removed from the store, so that all members
                // send the same events regardless of their progress.
                if self.view.keeps(stored.at, &change.key) && (self.visit)(change).is_break() {
                    self.stop_after = Some(stored.at.main);
                }
                ControlFlow::Continue(())
            }
            Err(error) => {
                self.failed = Some(error);
                ControlFlow::Break(())
            }
        }
    }
}

#[cfg(test)]
mod tests;
