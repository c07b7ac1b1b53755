//! Digests, which let a compaction skip the revisions in which it drops nothing. A *digest* is the count and checksum
//! of the changes in a revision range. The compaction can still compute HashKV over skipped ranges, because CRC32C
//! checksums can be combined.
//!
//! A compaction only removes changes, so a digest remains *valid* if the index keeps as many changes in its range as
//! the digest counted, or has lost none of them. The *census* checks this before removal starts.
//!
//! Digests exist only in memory. They are computed when changes are written, verified after startup, or read by a
//! compaction. A compaction reads all revisions that have no valid digest.

mod new;

use std::collections::VecDeque;
use std::ops::Range;

use super::history::History;
use super::read::View;
use super::tree::{Entry, Tree};
use super::{etcd_pair, hash};
use crate::base::ids::{FullRevision, Revision};
use crate::storage::StoredChange;
use crate::storage::checksum::ChecksumSuffix;

pub(super) use new::NewDigests;
pub(crate) use new::StoreDigester;

/// The target number of bytes of changes that one digest (a checksum of a revision range) covers: about one store
/// block, which a compaction always reads whole.
const DIGEST_BYTES: u64 = if cfg!(test) { 256 } else { 15 << 10 };
/// The number of keys or versions that a compaction examines per step while it looks for revision ranges to skip. The
/// store cannot write a batch during a step.
const KEYS_PER_STEP: usize = if cfg!(test) { 150 } else { 1 << 18 };

/// The count and checksum of the changes in a revision range that no compaction has dropped. The range may start or end
/// in the middle of a transaction.
#[derive(Clone, Debug)]
pub(super) struct Digest {
    pub revisions: Range<FullRevision>,
    changes: u32,
    /// Whether this revision range has few bytes of changes. Its store blocks are then small, and worth merging when a
    /// compaction rewrites a neighbouring range.
    is_small: bool,
    /// Whether the store may still hold dropped changes in this range. A compaction that must remove them all cannot
    /// skip it.
    pub has_leftovers: bool,
    pub hash: ChecksumSuffix,
}

/// The digests (change counts and checksums of revision ranges) that one compaction leaves for the next.
#[derive(Default)]
pub(super) struct Digests {
    /// The digests in revision order, without overlaps.
    list: Vec<Digest>,
    /// The revision of the compaction that left these digests, if it finished. At that point, each digest matched the
    /// changes that were kept in its revision range.
    valid_at: Option<Revision>,
}

/// Compares the key index with the change counts in the digests, in steps, to find the revision ranges in which a
/// compaction has nothing to remove.
pub(super) struct Census {
    digests: Vec<Digest>,
    /// For each digest, the number of changes found so far in its revision range: those that the compaction drops if
    /// `unpruned` is set, and those that it keeps otherwise.
    found: Vec<u32>,
    /// A key index that still has every change in the digests, and the revision of the compaction that left the
    /// digests. With it, dropped changes are counted instead of kept ones. Only keys with old versions or tombstones
    /// have any, so most keys of a large store are skipped.
    unpruned: Option<(Tree, Revision)>,
    next_key: Vec<u8>,
}

impl Census {
    /// Starts checking which revision ranges of `digests` and `new` have nothing for a compaction to remove. `new` must
    /// be sorted by start revision, and cover only revisions that no compaction has touched. `unpruned` is the key
    /// index before this compaction pruned it, with the previous compacted revision.
    pub fn new(mut digests: Digests, new: Vec<Digest>, unpruned: Option<(Tree, Revision)>) -> Self {
        if digests.list.is_empty() {
            // After startup, the new digests cover the whole store, so move them instead of copying.
            digests.list = new;
            digests.list.shrink_to_fit();
        } else {
            digests.list.reserve_exact(new.len());
            digests.list.extend(new);
        }
        digests.list.dedup_by(|digest, last| digest.revisions.start < last.revisions.end);
        let unpruned = unpruned.filter(|(_, previous)| digests.valid_at == Some(*previous));
        Self { found: vec![0; digests.list.len()], digests: digests.list, unpruned, next_key: Vec::new() }
    }

    /// Counts the changes of the next group of keys, each towards the digest that covers its revision. Returns `true`
    /// while more keys remain.
    pub fn step(&mut self, view: &View) -> bool {
        if self.digests.is_empty() {
            return false;
        }
        let tree = self.unpruned.as_ref().map_or(&view.tree, |(tree, _)| tree);
        let (mut entries, mut changes) = (tree.range(&self.next_key, None), Vec::new());
        if let Some((_, previous)) = &self.unpruned {
            let mut counted = 0;
            while counted < KEYS_PER_STEP
                && let Some(entry) = entries.next_with_history()
            {
                let before = changes.len();
                changes.extend(dropped_between(entry.history(), *previous, view.compacted));
                counted += (changes.len() - before).max(1);
            }
        } else {
            let kept = |entry: Entry<'_>| Some(entry.history().kept_at(view.compacted)?.modified());
            changes.extend(entries.by_ref().take(KEYS_PER_STEP).filter_map(kept));
        }
        // Sort the changes to match them with the digests in one pass. A search for each change would cause a cache
        // miss at every step.
        changes.sort_unstable();
        let mut digests = self.digests.iter().zip(&mut self.found).peekable();
        for revision in changes {
            while digests.next_if(|(digest, _)| digest.revisions.end <= revision).is_some() {}
            if let Some((digest, found)) = digests.peek_mut() {
                **found += u32::from(digest.revisions.start <= revision);
            }
        }
        entries.next().map(|entry| self.next_key = entry.key().to_vec()).is_some()
    }

    /// Uses the finished counts to select the digests whose revision ranges the compaction need not read. `may_skip`
    /// can veto each one.
    pub fn finish(self, through: Revision, may_skip: impl Fn(&Digest) -> bool) -> DigestRewrite {
        let end = FullRevision::start_of(Revision(through.0 + 1));
        let expected = |digest: &Digest| if self.unpruned.is_some() { 0 } else { digest.changes };
        let is_valid = |position: usize| {
            self.digests.get(position).is_some_and(|candidate| expected(candidate) == self.found[position])
        };
        let has_valid_neighbours =
            |position: usize| (position == 0 || is_valid(position - 1)) && is_valid(position + 1);
        let skipped: Vec<bool> = (self.digests.iter().enumerate())
            .map(|(position, digest)| {
                is_valid(position)
                    && (!digest.is_small || has_valid_neighbours(position))
                    && digest.revisions.end <= end
                    && may_skip(digest)
            })
            .collect();
        let (mut unchanged, mut skipped) = (self.digests, skipped.into_iter());
        unchanged.retain(|_| skipped.next() == Some(true));
        DigestRewrite::new(unchanged, end)
    }

    pub fn abandon(self) -> Digests {
        Digests { list: self.digests, valid_at: None }
    }
}

/// Returns the revisions of a key's versions that the compaction at `previous` kept and the one at `through` drops.
fn dropped_between(
    history: History<'_>,
    previous: Revision,
    through: Revision,
) -> impl Iterator<Item = FullRevision> {
    let [kept_before, kept] = [previous, through].map(|at| history.kept_at(at).map(|kept| kept.modified()));
    let versions =
        history.versions().map(|version| version.modified()).take_while(move |at| at.main <= through);
    versions.filter(move |at| (at.main > previous || Some(*at) == kept_before) && Some(*at) != kept)
}

/// Builds the digests that a compaction leaves behind, from the unchanged digests and the changes that it reads between
/// them.
pub(super) struct DigestRewrite {
    /// The revisions that the compaction must read.
    pub to_read: Vec<Range<FullRevision>>,
    /// First the unchanged digests that the compaction has yet to reach, then those that it has skipped or built. Two
    /// separate lists would take twice the memory.
    ring: VecDeque<Digest>,
    /// The number of digests at the front of `ring` that the compaction has yet to reach.
    upcoming: usize,
    open: OpenDigest,
    /// The first change that has not been added to a digest. It filters out duplicates, because the store visits some
    /// changes again after the disk was full.
    next: FullRevision,
}

#[derive(Default)]
struct OpenDigest {
    start: FullRevision,
    changes: u32,
    bytes: u64,
    checksum: u32,
    is_full: bool,
    has_leftovers: bool,
}

impl OpenDigest {
    fn at(start: FullRevision) -> Self {
        Self { start, ..Self::default() }
    }

    /// Adds a change to the digest. A large change fills the digest, so that after it is overwritten, a compaction
    /// reads only its block.
    fn add(&mut self, change: &StoredChange) {
        let bytes = hashed_bytes(change);
        self.changes += 1;
        self.bytes += bytes;
        self.checksum = hash::append(self.checksum, change);
        self.is_full = self.bytes >= DIGEST_BYTES || bytes >= DIGEST_BYTES / 2;
    }

    /// Closes this digest just before `end` and returns it. The next digest starts at `end`.
    fn close(&mut self, end: FullRevision) -> Digest {
        let Self { start, changes, bytes, checksum, has_leftovers, .. } =
            std::mem::replace(self, Self::at(end));
        let (is_small, hash) = (bytes < DIGEST_BYTES / 2, ChecksumSuffix::new(checksum, bytes));
        Digest { revisions: start..end, changes, is_small, has_leftovers, hash }
    }
}

impl DigestRewrite {
    fn new(unchanged: Vec<Digest>, end: FullRevision) -> Self {
        let (mut to_read, mut start) = (Vec::new(), FullRevision::default());
        for skipped in
            unchanged.iter().map(|digest| digest.revisions.clone()).chain(std::iter::once(end..end))
        {
            to_read.extend((start < skipped.start).then_some(start..skipped.start));
            start = skipped.end;
        }
        Self {
            to_read,
            upcoming: unchanged.len(),
            ring: unchanged.into(),
            open: OpenDigest::default(),
            next: FullRevision::default(),
        }
    }

    /// Moves past the unchanged digests that start before `revision`, whose revision ranges the compaction does not
    /// read. Calls `on_skip` for each.
    pub fn skip_to(&mut self, revision: FullRevision, mut on_skip: impl FnMut(&Digest)) {
        while self.upcoming > 0
            && self.ring[0].revisions.start < revision
            && let Some(digest) = self.ring.pop_front()
        {
            self.upcoming -= 1;
            on_skip(&digest);
            self.close(digest.revisions.start);
            self.open.start = digest.revisions.end;
            self.push(digest);
        }
    }

    /// Adds the next change that the compaction has read and keeps.
    pub fn add(&mut self, kept: &StoredChange) {
        if kept.at < self.next {
            return;
        }
        if self.open.is_full {
            self.close(kept.at);
        }
        self.open.add(kept);
        self.next = kept.at.successor();
    }

    /// Records that the compaction drops the next change, but may leave it in the store.
    pub fn add_leftover(&mut self) {
        self.open.has_leftovers = true;
    }

    /// Finishes the digest that is being built, so that its revision range ends just before `end`.
    pub fn close(&mut self, end: FullRevision) {
        if self.open.start >= end {
            return;
        }
        let digest = self.open.close(end);
        match self.ring.range_mut(self.upcoming..).next_back() {
            Some(last) if digest.changes == 0 => {
                last.revisions.end = end;
                last.has_leftovers |= digest.has_leftovers;
            }
            _ => self.push(digest),
        }
    }

    /// Appends a digest, growing the capacity in small steps. A ring buffer eventually touches all of its capacity, so
    /// spare capacity costs real memory.
    fn push(&mut self, digest: Digest) {
        if self.ring.len() == self.ring.capacity() {
            self.ring.reserve_exact(self.ring.len() / 4 + 1);
        }
        self.ring.push_back(digest);
    }

    /// Returns the digests that the compaction at `through` leaves for the next one. `next` is the change at which an
    /// unfinished compaction would have continued.
    pub fn finish(mut self, through: Revision, next: Option<FullRevision>) -> Digests {
        if let Some(next) = next {
            let finished = self.ring.range(self.upcoming..).take_while(|digest| digest.revisions.end <= next);
            self.ring.truncate(self.upcoming + finished.count());
        }
        self.ring.rotate_left(self.upcoming);
        if self.ring.len() < self.ring.capacity() / 2 {
            self.ring.shrink_to_fit();
        }
        Digests { list: self.ring.into(), valid_at: next.is_none().then_some(through) }
    }
}

/// Returns the number of bytes that `hash::append` hashes for a change: etcd's revision key and the pair.
fn hashed_bytes(change: &StoredChange) -> u64 {
    17 + u64::from(change.tombstone) + etcd_pair(change).len() as u64
}

#[cfg(test)]
mod tests;
