//! Keeps the HashKV values of the most recent compactions. As in etcd, a compaction hashes the changes that exist when
//! it starts, so the hash is the same before and after removal, and on members that have not finished removing.
//!
//! A hash is *incomplete* until all of its changes have been read. The compaction completes it while removing changes,
//! unless a reader that needs it does so first.

use std::collections::VecDeque;
use std::ops::{ControlFlow, Range};
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes};
use parking_lot::{Mutex, MutexGuard};

use super::digests::Digest;
use super::hash::{self, HashKv};
use super::read::View;
use super::tree::Tree;
use super::{Error, key_of};
use crate::base::ids::{FullRevision, Revision};
use crate::storage::{self, StoredChange, Table, TableWrite};

/// The number of compaction hashes that are kept, as in etcd.
const MAX_KEPT: usize = 10;
/// Above this store size, a compaction's unfinished HashKV computation may be discarded, as it is by a restart. It is
/// expensive, because it keeps an old key index in memory and completing it reads the store. Members then do not
/// compare the hashes of that compaction.
pub(super) const LARGE_STORE_BYTES: u64 = 256 << 20;
/// The key of the meta row that stores the complete hashes. Each takes 24 bytes: its revision, the previous compacted
/// revision, and the hash.
pub(super) const ROW: &[u8] = b"compact-hashes";

/// The hashes of recent compactions, in ascending revision order. They need a lock because `apply` adds hashes while
/// the store thread and readers complete them. It is held only briefly, to access at most ten entries.
#[derive(Default)]
pub(super) struct CompactionHashes(Mutex<VecDeque<Entry>>);

#[derive(Clone)]
enum Entry {
    Complete(HashKv),
    Incomplete(Arc<IncompleteHash>),
}

impl Entry {
    fn revision(&self) -> Revision {
        match self {
            Self::Complete(hash) => hash.revision,
            Self::Incomplete(hash) => hash.index.compacted,
        }
    }
}

impl CompactionHashes {
    /// Adds the hash of the newest compaction.
    pub fn add(&self, hash: IncompleteHash) {
        let mut entries = self.0.lock();
        let oldest = if entries.len() == MAX_KEPT { entries.pop_front() } else { None };
        // The first incomplete hash belongs to the running compaction and must stay. In a large store, the new hash
        // replaces the second incomplete one, whose compaction has not started removing changes.
        let mut incomplete =
            (0..entries.len()).filter(|position| matches!(entries[*position], Entry::Incomplete(_)));
        let waiting =
            incomplete.nth(1).filter(|_| hash.index.backend.store.sizes().in_use > LARGE_STORE_BYTES);
        let replaced = waiting.and_then(|position| entries.remove(position));
        entries.push_back(Entry::Incomplete(Arc::new(hash)));
        // Freeing an index can be slow, so release the lock before dropping the discarded hashes.
        drop(entries);
        drop((oldest, replaced));
    }

    /// Returns the hash of the compaction at `revision`, if it is still kept. Reads the store if the hash is
    /// incomplete.
    ///
    /// # Errors
    /// A storage error.
    pub fn at(&self, revision: Revision) -> Result<Option<HashKv>, Error> {
        let found = self.0.lock().iter().find(|entry| entry.revision() == revision).cloned();
        match found {
            Some(Entry::Complete(hash)) => Ok(Some(hash)),
            Some(Entry::Incomplete(hash)) => self.complete(&hash),
            None => Ok(None),
        }
    }

    /// Completes a hash by reading the store, and records the result. Returns `None` if the hash was discarded in the
    /// meantime, because a compaction may then have removed changes that it needs.
    fn complete(&self, incomplete: &IncompleteHash) -> Result<Option<HashKv>, Error> {
        let hash = incomplete.complete()?;
        let mut entries = self.0.lock();
        let entry = entries.iter_mut().find(|entry| entry.revision() == hash.revision);
        let replaced = entry.map(|entry| std::mem::replace(entry, Entry::Complete(hash)));
        // Freeing an index can be slow, so release the lock before dropping the replaced entry.
        drop(entries);
        Ok(replaced.is_some().then_some(hash))
    }

    pub fn newest_complete(&self) -> Option<HashKv> {
        self.0.lock().iter().rev().find_map(|entry| match entry {
            Entry::Complete(hash) => Some(*hash),
            Entry::Incomplete(_) => None,
        })
    }

    /// Returns the hashes of compactions up to `revision` that have not been fully computed yet.
    pub fn incomplete(&self, revision: Revision) -> Vec<Arc<IncompleteHash>> {
        let entries = self.0.lock();
        let older = entries.iter().take_while(|entry| entry.revision() <= revision);
        let incomplete = older.filter_map(|entry| match entry {
            Entry::Complete(_) => None,
            Entry::Incomplete(hash) => Some(hash.clone()),
        });
        incomplete.collect()
    }

    /// Returns the key index as it was at the newest compaction of `view`, if it is still retained for computing that
    /// compaction's hash.
    pub fn index_at_compaction(&self, view: &View) -> Option<View> {
        let index = self.incomplete(view.compacted).last()?.index.clone();
        (index.compacted == view.compacted && Arc::ptr_eq(&index.backend, &view.backend)).then_some(index)
    }

    /// Finishes computing the hashes of all compactions up to `revision`, and returns the meta table row that stores
    /// them, or `None` if there are no hashes.
    ///
    /// # Errors
    /// A storage error.
    pub fn row(&self, revision: Revision) -> Result<Option<TableWrite>, Error> {
        for hash in self.incomplete(revision) {
            self.complete(&hash)?;
        }
        Ok(self.complete_row(revision))
    }

    /// Returns the meta table row that stores the hashes of compactions up to `revision`, omitting those that are not
    /// fully computed.
    pub fn complete_row(&self, revision: Revision) -> Option<TableWrite> {
        let mut value = Vec::new();
        for entry in self.0.lock().iter() {
            if let Entry::Complete(hash) = entry
                && hash.revision <= revision
            {
                value.put_i64(hash.revision.0);
                value.put_i64(hash.compacted.0);
                value.put_u64(hash.hash.into());
            }
        }
        let value = Some(Bytes::from(value)).filter(|value| !value.is_empty());
        value.map(|value| TableWrite { table: Table::Meta, key: Bytes::from_static(ROW), value: Some(value) })
    }

    /// Restores the hashes from their meta row, for a key space that is compacted at `compacted`.
    ///
    /// # Errors
    /// `Damaged` if the row is malformed or inconsistent with `compacted`.
    pub fn from_row(row: Option<&Bytes>, compacted: Revision) -> Result<Self, storage::Error> {
        let damaged = |detail: &str| {
            let position = "the meta row compact-hashes".to_owned();
            storage::Error::Damaged { location: position, detail: detail.to_owned() }
        };
        let (mut rest, mut entries) = (row.map(Bytes::as_ref).unwrap_or_default(), VecDeque::new());
        let mut last = Revision(0);
        while !rest.is_empty() {
            let numbers = (rest.try_get_i64(), rest.try_get_i64(), rest.try_get_u64().map(u32::try_from));
            let (Ok(revision), Ok(compacted_before), Ok(Ok(hash))) = numbers else {
                return Err(damaged("its last entry is not a valid hash"));
            };
            let revision = Revision(revision);
            if revision <= last || revision > compacted {
                return Err(damaged("its revisions are out of order or not compacted"));
            }
            last = revision;
            let compacted = Revision(compacted_before);
            entries.push_back(Entry::Complete(HashKv { hash, compacted, revision }));
        }
        let too_many = entries.len().saturating_sub(MAX_KEPT);
        entries.drain(..too_many);
        Ok(Self(entries.into()))
    }

    /// Replaces all hashes with those from a received snapshot.
    pub fn replace(&self, other: &Self) {
        let new = std::mem::take(&mut *other.0.lock());
        let old = std::mem::replace(&mut *self.0.lock(), new);
        drop(old);
    }
}

/// The hash of a compaction, while some of its changes have yet to be added.
pub(super) struct IncompleteHash {
    /// The index at the time of the compaction.
    index: View,
    /// The revision of the previous compaction.
    previous: Revision,
    /// The hash computed so far. A reader holds this lock while completing the hash, which keeps compactions from
    /// removing changes.
    progress: Mutex<Progress>,
}

#[derive(Clone, Copy)]
struct Progress {
    hash: u32,
    /// The first change that is not in the hash yet.
    next: FullRevision,
}

/// A lock guard that grants exclusive access for adding changes to an incomplete hash.
pub(super) struct HashGuard<'a> {
    incomplete: &'a IncompleteHash,
    progress: MutexGuard<'a, Progress>,
}

impl IncompleteHash {
    pub fn new(index: View, previous: Revision) -> Self {
        let progress = Progress { hash: hash::initial(), next: FullRevision::default() };
        Self { index, previous, progress: Mutex::new(progress) }
    }

    /// Locks the hash for adding changes. Returns `None` while a reader is completing it.
    pub fn try_lock(&self) -> Option<HashGuard<'_>> {
        Some(HashGuard { incomplete: self, progress: self.progress.try_lock()? })
    }

    /// Reads and adds all remaining changes, and returns the final hash.
    fn complete(&self) -> Result<HashKv, Error> {
        let mut guard = HashGuard { incomplete: self, progress: self.progress.lock() };
        let (before, revision) = (*guard.progress, self.index.compacted);
        let mut failed = None;
        let end = FullRevision::start_of(Revision(revision.0 + 1));
        let read = self.index.backend.changes(before.next, end, &mut |stored| match key_of(stored) {
            Ok(key) => {
                guard.add(stored, |index| index.keeps(stored.at, key));
                ControlFlow::Continue(())
            }
            Err(error) => {
                failed = Some(error);
                ControlFlow::Break(())
            }
        });
        if let Some(error) = read.err().or(failed) {
            // Roll back the partly computed hash. It might otherwise end inside a revision range that the compaction
            // does not read, and whose precomputed checksum can only be added as a whole.
            *guard.progress = before;
            return Err(error);
        }
        Ok(HashKv { hash: guard.progress.hash, compacted: self.previous, revision })
    }
}

impl HashGuard<'_> {
    /// Returns the index before pruning and the previous compacted revision, if this hash belongs to the compaction at
    /// `revision`.
    pub fn unpruned_index(&self, revision: Revision) -> Option<(Tree, Revision)> {
        let IncompleteHash { index, previous, .. } = self.incomplete;
        (index.compacted == revision).then(|| (index.tree.clone(), *previous))
    }

    /// Checks whether the precomputed checksum in `digest` can stand in for reading its revision range. This hash must
    /// need either all or none of the changes in that range.
    pub fn can_skip(&self, digest: &Digest) -> bool {
        let Range { start, end } = digest.revisions;
        let is_inside = |at: FullRevision| start < at && at < end;
        !is_inside(self.progress.next) && !is_inside(self.end())
    }

    /// Adds the precomputed checksum of the next revision range instead of its changes, if this hash needs them. The
    /// newest compaction keeps all of these changes, so earlier compactions keep them too.
    pub fn add_digest(&mut self, digest: &Digest) {
        let Range { start, end } = digest.revisions;
        if self.progress.next <= start && end <= self.end() {
            *self.progress = Progress { hash: digest.hash.append_to(self.progress.hash), next: end };
        }
    }

    fn end(&self) -> FullRevision {
        FullRevision::start_of(Revision(self.incomplete.index.compacted.0 + 1))
    }

    /// Adds the next stored change if it belongs in the hash. `keeps` reports whether the compaction of the given index
    /// keeps the change.
    pub fn add(&mut self, stored: &StoredChange, keeps: impl FnOnce(&View) -> bool) {
        let IncompleteHash { index, previous, .. } = self.incomplete;
        if stored.at < self.progress.next || stored.at.main > index.compacted {
            return;
        }
        // A change at or below the previous compacted revision is hashed only if this compaction keeps it.
        if stored.at.main > *previous || keeps(index) {
            self.progress.hash = hash::append(self.progress.hash, stored);
        }
        self.progress.next = stored.at.successor();
    }
}
