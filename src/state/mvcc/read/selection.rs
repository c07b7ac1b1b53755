//! Reads the changes of a few keys without reading those of all others. The index lists each key's versions, so the
//! changes can be *selected* there, and only their pairs are loaded. Watchers that are far behind use this.

use std::ops::{ControlFlow, RangeInclusive};

use super::super::history::{History, Version};
use super::super::tree::Direction;
use super::super::{Change, Error, KeyRange};
use super::Snapshot;
use crate::base::ids::Revision;
use crate::storage::StoredChange;

/// Examining this many keys in the index takes about as long as scanning one change in the store.
const KEYS_PER_SCANNED_CHANGE: usize = 8;
/// Selecting and loading one change takes at least as long as scanning this many.
const SCANNED_PER_SELECTED_CHANGE: usize = 2;

/// All changes to some key ranges within consecutive revisions.
pub(crate) struct SelectedChanges<'a> {
    snapshot: &'a Snapshot,
    from: Revision,
    through: Revision,
    versions: Vec<Version>,
    /// The length of `versions` after the last sort. The next sort waits until it has doubled.
    sorted: usize,
}

impl Snapshot {
    /// Selects the oldest changes to the keys in `ranges` within `revisions`. The selection ends with the
    /// revision in which it reaches `max_changes`, which must be at least 1. Returns `None` if the ranges have more than
    /// `max_keys` keys, including deleted ones, or if a scan with `changes` is likely to be cheaper.
    pub(crate) fn select_changes<'r>(
        &self,
        ranges: impl Iterator<Item = &'r KeyRange>,
        revisions: RangeInclusive<Revision>,
        max_keys: usize,
        max_changes: usize,
    ) -> Option<SelectedChanges<'_>> {
        let (from, through) = (*revisions.start(), self.view.revision.min(*revisions.end()));
        let mut selected = SelectedChanges { snapshot: self, from, through, versions: Vec::new(), sorted: 0 };
        let (mut single_keys, mut spans) = (Vec::new(), Vec::new());
        for range in ranges {
            match range {
                KeyRange::One(key) => single_keys.push(key),
                KeyRange::Span(from, to) => spans.push((from, to.as_deref())),
            }
        }
        single_keys.sort_unstable();
        single_keys.dedup();
        spans.sort_unstable();
        spans.dedup();
        let (tree, mut keys) = (&self.view.tree, single_keys.len());
        for (from, to) in &spans {
            let at_most = (max_keys + 1).saturating_sub(keys);
            keys += tree.count_visited((&from[..], *to), Direction::Ascending, usize::MAX, None, at_most);
        }
        if keys > max_keys {
            return None;
        }
        let in_spans = spans.iter().flat_map(|(from, to)| tree.range(from, *to)).map(|entry| entry.history());
        for history in single_keys.iter().filter_map(|key| tree.get(key)).chain(in_spans) {
            if !selected.is_cheaper_than_scan(keys, selected.sorted) {
                return None;
            }
            selected.add(history, max_changes);
        }
        selected.keep_oldest(max_changes);
        selected.is_cheaper_than_scan(keys, selected.versions.len()).then_some(selected)
    }
}

impl SelectedChanges<'_> {
    /// Visits the selected changes, with the same order, result and errors as `Snapshot::changes`. It may also fail
    /// with `Compacted` if a concurrent compaction at exactly the first revision has removed a change. A new snapshot
    /// can then read from that revision.
    pub fn read(&self, visit: &mut dyn FnMut(Change) -> ControlFlow<()>) -> Result<Revision, Error> {
        let source = self.snapshot.source();
        self.snapshot.walk_changes(self.from, self.through, visit, |walk| {
            for version in &self.versions {
                let at = version.modified();
                if walk.ends_before(at) {
                    break;
                }
                let pair = match source.pair_with(at, |store, at| store.read_once(at)) {
                    Err(Error::MissingPair { .. }) if !self.snapshot.has_newest_compaction() => {
                        return Err(Error::Compacted);
                    }
                    pair => pair?,
                };
                if walk.step(&StoredChange { at, tombstone: version.is_tombstone(), pair }).is_break() {
                    break;
                }
            }
            Ok(())
        })
    }

    /// Adds the versions of one key. To bound the memory, it drops the newest revisions as they exceed `limit` changes.
    fn add(&mut self, history: History<'_>, limit: usize) {
        for version in history.versions_from(self.from) {
            if version.modified().main > self.through {
                break;
            }
            // The index may still list versions that the last compaction has removed from the store.
            if history.survives(version.modified(), self.snapshot.compacted()) {
                self.versions.push(version);
            }
            if self.versions.len() > 2 * limit.max(self.sorted) {
                self.keep_oldest(limit);
            }
        }
    }

    /// Sorts the versions, and ends the selection with the revision in which it reaches `limit` changes. That revision
    /// stays complete, because a watcher resumes after it.
    fn keep_oldest(&mut self, limit: usize) {
        self.versions.sort_by_key(Version::modified);
        // Overlapping key ranges add the same version twice.
        self.versions.dedup();
        if self.versions.len() > limit {
            self.through = self.versions[limit - 1].modified().main;
            self.versions.retain(|version| version.modified().main <= self.through);
        }
        self.sorted = self.versions.len();
    }

    /// Compares the cost of examining `keys` and loading `changes` with that of a scan, which reads at least one change
    /// for each revision.
    fn is_cheaper_than_scan(&self, keys: usize, changes: usize) -> bool {
        let revisions = usize::try_from(self.through.0 - self.from.0 + 1).unwrap_or(0);
        keys / KEYS_PER_SCANNED_CHANGE + changes * SCANNED_PER_SELECTED_CHANGE <= revisions
    }
}
