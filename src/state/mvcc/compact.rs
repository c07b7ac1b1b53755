//! Compaction of the index and the store. The compacted revision takes effect immediately. The index is then pruned
//! leaf by leaf, and the dropped changes are removed from the store in steps. The scheduled and finished revisions are
//! both persisted, so removal resumes after a crash.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use super::compaction_hashes::{HashGuard, IncompleteHash};
use super::digests::{Census, Digest, DigestRewrite};
use super::read::{Reader, Snapshot, View};
use super::write::{COMPACT_FINISHED, COMPACT_SCHEDULED, Keyspace, meta};
use super::{Error, key_of};
use crate::base::ids::{FullRevision, Revision};
use crate::storage::{Effort, Removal, Store, TableWrite};

impl Keyspace {
    /// Compacts the key space at `revision`. Reads at older revisions fail from now on.
    ///
    /// # Errors
    /// `Compacted` when `revision` is compacted already, `FutureRevision` when it is above the current one.
    pub fn compact(&mut self, revision: i64) -> Result<(), Error> {
        if revision <= self.view.compacted.0 {
            return Err(Error::Compacted);
        }
        if revision > self.view.revision.0 {
            return Err(Error::FutureRevision);
        }
        let previous = std::mem::replace(&mut self.view.compacted, Revision(revision));
        // HashKV at 0 means the current revision, so a compaction at 0 needs no hash.
        if revision != 0 {
            self.hashes.push(IncompleteHash::new(self.view.clone(), previous));
        }
        self.tables.push(meta(COMPACT_SCHEDULED, self.view.compacted));
        self.prune_from = Some(Vec::new());
        Ok(())
    }

    /// Marks the newest compaction as requested with `physical`. Every change that it discards must then be removed
    /// from the store, regardless of cost.
    pub(crate) fn mark_compaction_physical(&self) {
        self.shared.physical_compaction.store(self.view.compacted.0, Ordering::Relaxed);
    }

    /// Prunes up to `leaves` leaves of the index for the newest compaction, skipping leaves that have no old versions
    /// or tombstones. Returns `true` while more remain.
    pub fn prune(&mut self, leaves: usize) -> bool {
        for _ in 0..leaves {
            let Some(from) = self.prune_from.take() else {
                return false;
            };
            self.prune_from = self.view.tree.compact_leaf(&from, self.view.compacted);
        }
        self.prune_from.is_some()
    }

    pub fn is_pruning(&self) -> bool {
        self.prune_from.is_some()
    }
}

impl Reader {
    /// Returns the revision of the last compaction that a client requested with `physical`, or -1.
    pub(crate) fn physical_compaction(&self) -> Revision {
        Revision(self.shared.physical_compaction.load(Ordering::Relaxed))
    }
}

/// Removes from the store the changes that one compaction has made obsolete. Only the thread that writes the store may
/// use it.
pub struct Compaction {
    snapshot: Snapshot,
    /// The change at which removal continues, or `None` once it has finished.
    next: Option<FullRevision>,
    removed: u64,
    /// The revision of the previous compaction, if that one was allowed to leave obsolete changes in the store. Those
    /// changes are not counted again in `removed`.
    previous_partial: Option<Revision>,
    phase: Phase,
    pass: Pass,
}

/// The current pass of a compaction over the store. Removing one small version means copying its whole block, which on
/// a nearly full disk could stall the compaction long before it reaches most of the garbage. On such a disk, the
/// compaction makes two passes, and the first takes only the cheap removals.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Pass {
    Single,
    /// The first of two passes, which hashes every change but removes only those that need little copying. It keeps all
    /// tombstones, because after a crash, an older version without its tombstone would bring the key back.
    First {
        from: FullRevision,
    },
    Second,
    /// A single pass that removes only changes that need little copying, and keeps all tombstones. A later compaction
    /// removes the remainder. On disk, this looks like an interrupted compaction.
    Partial,
}

enum Phase {
    NotStarted,
    /// The compaction compares the key index with the digests (change counts and checksums of revision ranges), to find
    /// the ranges that have nothing to remove.
    Counting(Census),
    Removing(DigestRewrite),
}

/// Returns the digests (checksums of revision ranges) to the key space, even if the compaction is abandoned. Without
/// them, the next compaction would read the whole store again.
impl Drop for Compaction {
    fn drop(&mut self) {
        *self.snapshot.view.backend.digests.lock() =
            match std::mem::replace(&mut self.phase, Phase::NotStarted) {
                Phase::NotStarted => return,
                Phase::Counting(census) => census.abandon(),
                Phase::Removing(rewrite) => {
                    rewrite.finish(self.revision(), self.second_pass_from().or(self.next))
                }
            };
    }
}

impl Compaction {
    /// Starts removing the changes that the newest published compaction dropped.
    pub fn begin(reader: &Reader) -> Self {
        let mut snapshot = reader.snapshot();
        // Any version of the key index from the time of the compaction or later shows which changes to keep. Under
        // random writes, however, a retained index soon shares no nodes with the newest one and doubles memory use. The
        // compaction's unfinished HashKV computation already retains an index, so reuse that one.
        if let Some(index) = snapshot.shared.hashes.index_at_compaction(&snapshot.view) {
            snapshot.view = Arc::new(index);
        }
        Self {
            snapshot,
            next: Some(FullRevision::default()),
            removed: 0,
            previous_partial: None,
            phase: Phase::NotStarted,
            pass: Pass::Single,
        }
    }

    /// Starts removing from `store` the changes that the compaction at `revision` dropped. Returns `None` if the
    /// published view uses another store, or if a newer compaction is already published. In the latter case, removal
    /// would delete versions whose replacements may not be in the store yet, and a crash would lose both.
    pub fn begin_at(reader: &Reader, store: &Arc<dyn Store>, revision: Revision) -> Option<Self> {
        let compaction = Self::begin(reader);
        let is_same_store = Arc::ptr_eq(&compaction.snapshot.view.backend.store, store);
        (is_same_store && compaction.revision() == revision).then_some(compaction)
    }

    pub fn revision(&self) -> Revision {
        self.snapshot.compacted()
    }

    /// Returns the number of obsolete changes that this compaction has found so far, including any that it leaves in
    /// the store for a later compaction.
    pub fn removed(&self) -> u64 {
        self.removed
    }

    /// Checks whether this compaction must wait, because a reader has pinned a snapshot that still needs the changes to
    /// be removed.
    pub fn waits(&self) -> bool {
        self.snapshot.view.backend.pins.blocks_compaction(self.revision(), Instant::now())
    }

    /// Examines about `limit` more changes, and removes obsolete ones from the store. Returns `true` while more remain.
    /// Does nothing while a reader's pinned snapshot still needs them.
    ///
    /// # Errors
    /// A storage error. The removal can then be restarted.
    pub fn step(&mut self, limit: usize) -> Result<bool, Error> {
        let Some(from) = self.next else {
            return Ok(false);
        };
        if self.waits() {
            return Ok(true);
        }
        let through = self.revision();
        let hashes = self.snapshot.shared.hashes.incomplete(through);
        let Some(mut guards) = hashes.iter().map(|hash| hash.try_lock()).collect::<Option<Vec<_>>>() else {
            // A reader is computing a compaction's HashKV from the store, and no change may be removed until it is
            // done.
            return Ok(true);
        };
        self.step_census(&guards);
        let effort = self.choose_effort();
        let second_pass_from = self.second_pass_from();
        let Phase::Removing(rewrite) = &mut self.phase else {
            return Ok(true);
        };
        let mut failed = None;
        let mut removed = 0;
        let view = &self.snapshot.view;
        let to_read = std::mem::take(&mut rewrite.to_read);
        let removal = Removal { ranges: &to_read, from, through, limit, effort };
        // HashKV covers changes that are about to be removed, so a single pass both hashes and removes. Revision ranges
        // with nothing to remove are not read; their precomputed checksums (digests) are added to the hash instead.
        let next = view.backend.store.remove(&removal, &mut |stored| match key_of(stored) {
            Ok(key) => {
                rewrite
                    .skip_to(stored.at, |digest| guards.iter_mut().for_each(|hash| hash.add_digest(digest)));
                let kept = view.keeps(stored.at, key);
                if kept {
                    rewrite.add(stored);
                } else if self.pass == Pass::Partial {
                    rewrite.add_leftover();
                }
                for hash in &mut guards {
                    // An earlier compaction's HashKV may still be incomplete. The key index as of that compaction
                    // decides which changes that hash includes.
                    hash.add(stored, |index| match index.compacted == through {
                        true => kept,
                        false => index.keeps(stored.at, key),
                    });
                }
                let is_new = |previous| survived(view, previous, stored.at, key);
                removed += u64::from(!kept && self.previous_partial.is_none_or(is_new));
                kept || effort != Effort::Full && stored.tombstone
            }
            Err(error) => {
                failed = Some(error);
                true
            }
        });
        rewrite.to_read = to_read;
        self.next = failed.map_or(Ok(next?), Err)?;
        self.removed += if self.pass == Pass::Second { 0 } else { removed };
        if self.next.is_none() && second_pass_from.is_some() {
            (self.next, self.pass) = (second_pass_from, Pass::Second);
        }
        if self.next.is_none() {
            let end = FullRevision::start_of(Revision(through.0 + 1));
            rewrite.skip_to(end, |digest| guards.iter_mut().for_each(|hash| hash.add_digest(digest)));
            rewrite.close(end);
        }
        Ok(self.next.is_some())
    }

    fn choose_effort(&mut self) -> Effort {
        let is_nearly_full = self.snapshot.view.backend.store.is_nearly_full();
        if is_nearly_full {
            self.use_two_passes();
        }
        match self.pass {
            Pass::Single | Pass::Second => Effort::Full,
            Pass::Partial if !is_nearly_full => Effort::Cheap,
            Pass::Partial | Pass::First { .. } => Effort::Minimal,
        }
    }

    /// Sets whether this compaction is partial, meaning that it may leave obsolete changes in the store. Call it before
    /// the first step. `previous_partial` is the revision of the previous compaction if that one was partial.
    pub(crate) fn plan(&mut self, is_partial: bool, previous_partial: Option<Revision>) {
        self.pass = if is_partial { Pass::Partial } else { Pass::Single };
        self.previous_partial = previous_partial;
    }

    /// Checks whether this compaction may leave dropped changes in the store. A compaction that removes them all is a
    /// *sweep*.
    pub(crate) fn is_partial(&self) -> bool {
        self.pass == Pass::Partial
    }

    /// Splits the rest of a full (not partial) compaction into two passes: first the removals that need little copying,
    /// then all others.
    pub(crate) fn use_two_passes(&mut self) {
        if let (Pass::Single, Some(from)) = (self.pass, self.next) {
            self.pass = Pass::First { from };
        }
    }

    fn second_pass_from(&self) -> Option<FullRevision> {
        if let Pass::First { from } = self.pass { Some(from) } else { None }
    }

    /// Runs one step of the search for revision ranges that have nothing to remove, and so need not be read. Does
    /// nothing once that search is complete.
    fn step_census(&mut self, guards: &[HashGuard<'_>]) {
        let view = &self.snapshot.view;
        let mut census = match std::mem::replace(&mut self.phase, Phase::NotStarted) {
            Phase::NotStarted => {
                let unpruned = guards.iter().find_map(|hash| hash.unpruned_index(view.compacted));
                let new = view.backend.new_digests.lock().take_through(view.compacted);
                Census::new(std::mem::take(&mut *view.backend.digests.lock()), new, unpruned)
            }
            Phase::Counting(census) => census,
            removing @ Phase::Removing(_) => return self.phase = removing,
        };
        self.phase = if census.step(view) {
            Phase::Counting(census)
        } else {
            // A full compaction must read the ranges where a partial one left obsolete changes. If it skipped a
            // leftover put but removed the put's tombstone, the key would reappear after a restart.
            let must_read = |digest: &Digest| digest.has_leftovers && !self.is_partial();
            let may_skip =
                |digest: &Digest| !must_read(digest) && guards.iter().all(|hash| hash.can_skip(digest));
            Phase::Removing(census.finish(view.compacted, may_skip))
        };
    }

    /// Returns the meta rows that record the compaction as finished. The caller writes them with the next store batch.
    ///
    /// # Errors
    /// A storage error.
    pub fn finished(&self) -> Result<Vec<TableWrite>, Error> {
        let hashes = self.snapshot.shared.hashes.row(self.revision())?;
        // A compaction that may have left obsolete changes in the store omits the `compact-finished` row. The next
        // startup then completes the removal, even with an earlier release.
        let swept = (!self.is_partial()).then(|| meta(COMPACT_FINISHED, self.revision()));
        Ok(hashes.into_iter().chain(swept).collect())
    }
}

/// Checks whether the compaction at `previous` kept the change at `at`. May wrongly return `false` if the index has
/// been pruned for a later compaction.
fn survived(view: &View, previous: Revision, at: FullRevision, key: &[u8]) -> bool {
    at.main > previous || view.tree.get(key).is_some_and(|history| history.survives(at, previous))
}
