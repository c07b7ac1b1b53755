//! Exports the whole key space for a snapshot, and replaces it with a received one. This module also defines *pins*,
//! time-limited holds that keep compactions from removing a reader's changes from the store.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;

use super::compaction_hashes::LARGE_STORE_BYTES;
use super::read::Snapshot;
use super::write::{COMPACT_FINISHED, COMPACT_SCHEDULED, Keyspace, REVISION, meta};
use super::{Error, key_of};
use crate::base::ids::{FullRevision, Revision};
use crate::base::yielding::YieldCounter;
use crate::storage::{StoredChange, TableWrite};

/// The pins (time-limited holds) with which readers keep compactions from removing changes. They need a lock because
/// `apply`, readers and the store thread all use them.
#[derive(Default)]
pub(super) struct Pins(Mutex<PinTable>);

#[derive(Default)]
struct PinTable {
    pins: BTreeMap<u64, (Revision, Instant)>,
    next: u64,
}

impl Pins {
    /// Protects the changes of a view that is compacted at `revision` from later compactions, until `until`.
    pub fn pin(self: &Arc<Self>, revision: Revision, until: Instant) -> CompactionPin {
        let mut table = self.0.lock();
        let id = table.next;
        table.next += 1;
        table.pins.insert(id, (revision, until));
        CompactionPin { pins: self.clone(), id, until }
    }

    /// Checks whether a compaction at `revision` could remove changes that a reader needs. This is the case while an
    /// unexpired pin belongs to a view from before that compaction.
    pub fn blocks_compaction(&self, revision: Revision, now: Instant) -> bool {
        self.0.lock().pins.values().any(|(compacted, until)| *compacted < revision && now < *until)
    }
}

/// Keeps compactions from removing a snapshot's changes from the store, until the pin is dropped or expires.
pub struct CompactionPin {
    pins: Arc<Pins>,
    id: u64,
    until: Instant,
}

impl CompactionPin {
    /// Checks that the pin has not expired, so that everything read before `now` was protected.
    pub fn holds(&self, now: Instant) -> bool {
        now < self.until
    }

    /// Sets a new expiry time, unless the pin has already expired.
    pub fn renew(&mut self, until: Instant) {
        if self.holds(Instant::now())
            && let Some((_, old)) = self.pins.0.lock().pins.get_mut(&self.id)
        {
            (*old, self.until) = (until, until);
        }
    }
}

impl Drop for CompactionPin {
    fn drop(&mut self) {
        self.pins.0.lock().pins.remove(&self.id);
    }
}

/// A run of consecutive changes, and the revision at which the next run starts, if there is one.
#[derive(Debug, Default)]
pub struct ChangeSlice {
    pub changes: Vec<StoredChange>,
    pub next: Option<FullRevision>,
}

/// Returns the meta table rows for the current revision and the last scheduled and finished compactions.
pub fn meta_rows(
    revision: Revision,
    scheduled: Option<Revision>,
    finished: Option<Revision>,
) -> Vec<TableWrite> {
    let compactions = [(COMPACT_SCHEDULED, scheduled), (COMPACT_FINISHED, finished)];
    let compactions = compactions.into_iter().filter_map(|(row, revision)| Some(meta(row, revision?)));
    std::iter::once(meta(REVISION, revision)).chain(compactions).collect()
}

impl Snapshot {
    /// Keeps compactions from removing this snapshot's changes from the store until `until`.
    ///
    /// # Errors
    /// `Compacted` when a newer compaction was published. It may have removed some of the changes.
    pub(super) fn pin(&self, until: Instant) -> Result<CompactionPin, Error> {
        let pin = self.pin_unchecked(until);
        // Create the pin before this check. A compaction published after the check is then certain to see the pin.
        let is_newest = self.shared.view.load().compacted == self.view.compacted;
        if is_newest { Ok(pin) } else { Err(Error::Compacted) }
    }

    /// Pins this snapshot's changes without checking for a newer compaction. The caller must know that nothing was
    /// removed, because it is `apply` or holds another pin.
    pub(super) fn pin_unchecked(&self, until: Instant) -> CompactionPin {
        self.view.backend.pins.pin(self.view.compacted, until)
    }

    /// Returns the meta row with the compaction hashes. An incomplete hash is completed by reading the store if the
    /// store is small, and omitted otherwise.
    ///
    /// # Errors
    /// A storage error.
    pub fn hashes_row(&self) -> Result<Option<TableWrite>, Error> {
        if self.view.backend.store.sizes().in_use > LARGE_STORE_BYTES {
            return Ok(self.shared.hashes.complete_row(self.view.compacted));
        }
        self.shared.hashes.row(self.view.compacted)
    }

    /// Returns the meta table rows for this snapshot, as if its newest compaction had finished.
    pub fn meta_rows(&self) -> Vec<TableWrite> {
        let compacted = Some(self.view.compacted).filter(|compacted| *compacted >= Revision(0));
        meta_rows(self.view.revision, compacted, compacted)
    }

    /// Returns the changes starting at `from`, omitting those that the snapshot's newest compaction made obsolete,
    /// whether or not the store has removed them yet. Stops after reading about `bytes` of pairs.
    ///
    /// # Errors
    /// A storage error.
    pub fn slice(&self, from: FullRevision, bytes: usize) -> Result<ChangeSlice, Error> {
        self.slice_where(from, bytes, |stored| self.keeps(stored))
    }

    /// Reads about `bytes` of changes starting at `from`, and returns those that are the newest version of an existing
    /// key. All slices together contain `live_keys` changes.
    pub(crate) fn live_slice(&self, from: FullRevision, bytes: usize) -> Result<ChangeSlice, Error> {
        self.slice_where(from, bytes, |stored| {
            let newest = self.view.tree.get(key_of(stored)?).map(|history| history.newest.modified());
            Ok(!stored.tombstone && newest == Some(stored.at))
        })
    }

    pub(crate) fn live_keys(&self) -> u64 {
        self.view.tree.live()
    }

    fn slice_where(
        &self,
        from: FullRevision,
        bytes: usize,
        is_wanted: impl Fn(&StoredChange) -> Result<bool, Error>,
    ) -> Result<ChangeSlice, Error> {
        let mut slice = self.stored_slice(from, bytes)?;
        let mut failed = None;
        slice.changes.retain(|stored| {
            is_wanted(stored).unwrap_or_else(|error| {
                failed = Some(error);
                false
            })
        });
        failed.map_or(Ok(slice), Err)
    }

    fn keeps(&self, stored: &StoredChange) -> Result<bool, Error> {
        // Most changes are newer than the compacted revision, so they are kept and need not be decoded.
        Ok(stored.at.main > self.view.compacted || self.view.keeps(stored.at, key_of(stored)?))
    }

    /// Counts the changes in the index that survive the snapshot's newest compaction. Reading the whole snapshot with
    /// `slice` must return this many.
    pub fn count_changes(&self) -> u64 {
        let compacted = self.view.compacted;
        let (mut count, steps) = (0, YieldCounter::new(true));
        for entry in self.view.tree.range(&[], None) {
            steps.step();
            let history = entry.history();
            let versions = history.versions();
            let kept = versions.filter(|version| history.survives(version.modified(), compacted)).count();
            count += kept as u64;
        }
        count
    }

    /// Returns about `bytes` of changes starting at `from`, from the store and the write buffer, including compacted
    /// changes that have not been removed yet.
    fn stored_slice(&self, from: FullRevision, bytes: usize) -> Result<ChangeSlice, Error> {
        let end = FullRevision::start_of(Revision(self.view.revision.0 + 1));
        let mut collector = SliceCollector { changes: Vec::new(), remaining_bytes: bytes };
        self.view.backend.changes(from, end, &mut |stored| collector.add(stored))?;
        let next = (collector.remaining_bytes == 0).then(|| collector.next()).filter(|next| *next < end);
        Ok(ChangeSlice { changes: collector.changes, next })
    }
}

/// Collects changes until their size reaches a limit.
struct SliceCollector {
    changes: Vec<StoredChange>,
    remaining_bytes: usize,
}

impl SliceCollector {
    fn add(&mut self, stored: &StoredChange) -> ControlFlow<()> {
        self.changes.push(stored.clone());
        self.remaining_bytes = self.remaining_bytes.saturating_sub(stored.pair.len() + 32);
        if self.remaining_bytes == 0 { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }

    /// Returns the revision that follows the last collected change.
    fn next(&self) -> FullRevision {
        self.changes.last().map(|last| last.at.successor()).unwrap_or_default()
    }
}

impl Keyspace {
    /// Returns a snapshot of the current state, and a pin that protects it from compaction. There is no need to check
    /// for a newer compaction, because only the caller can publish one.
    ///
    /// # Panics
    /// If there are unpublished changes.
    pub fn pinned_snapshot(&self, until: Instant) -> (Snapshot, CompactionPin) {
        self.assert_no_open_batch();
        let snapshot = self.reader().snapshot();
        let pin = snapshot.pin_unchecked(until);
        (snapshot, pin)
    }

    /// Replaces this key space with `other`, for all readers at once. Open snapshots keep their state, and continue to
    /// read the old store.
    ///
    /// # Panics
    /// If there are unpublished changes, or if `other` is older.
    pub fn replace(&mut self, other: Self) {
        self.assert_no_open_batch();
        let (old, new) = (&self.view, &other.view);
        assert!(new.revision >= old.revision, "revision {} cannot follow {}", new.revision, old.revision);
        assert!(
            new.compacted >= old.compacted,
            "compaction {} cannot follow {}",
            new.compacted,
            old.compacted
        );
        self.view = other.view;
        self.prune_from = other.prune_from;
        self.shared.hashes.replace(&other.shared.hashes);
        self.shared.view.store(Arc::new(self.view.clone()));
    }

    fn assert_no_open_batch(&self) {
        let has_no_open_batch = self.pending.is_empty() && self.changes.is_empty() && self.tables.is_empty();
        assert!(has_no_open_batch, "a batch is not published yet");
    }
}
