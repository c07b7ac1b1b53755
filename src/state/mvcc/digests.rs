//! Digests of the changes in the store. They let a compaction skip the revisions in which it drops nothing, and still
//! compute HashKV over them, because checksums of the kind CRC32C can be joined.
//!
//! A compaction only ever removes changes. So a digest is still true if the index keeps as many changes in its
//! revisions as it has counted, or has lost none of them. Digests are only in memory. They are made when changes are
//! written, when a start verifies them, and when a compaction reads them. Revisions without a digest are read.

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

/// A digest covers about one block of the store, which a compaction reads as a whole.
const DIGEST_BYTES: u64 = if cfg!(test) { 256 } else { 15 << 10 };
/// Keys or versions that one step counts. The store writes no batch meanwhile.
const KEYS_PER_STEP: usize = if cfg!(test) { 150 } else { 1 << 18 };

/// The changes in some revisions that no compaction has dropped. It may begin and end within a transaction.
#[derive(Clone, Debug)]
pub(super) struct Digest {
    pub revisions: Range<FullRevision>,
    changes: u32,
    /// Such a digest has small blocks, which are worth joining with their neighbours.
    is_small: bool,
    /// The store may still have dropped changes in these revisions, so a sweep must read them.
    pub has_leftovers: bool,
    pub hash: ChecksumSuffix,
}

/// The digests that one compaction leaves for the next.
#[derive(Default)]
pub(super) struct Digests {
    /// In order, and without overlaps.
    list: Vec<Digest>,
    /// The revision of that compaction, if it has finished. All digests were true then.
    valid_at: Option<Revision>,
}

/// Finds the digests whose changes a compaction keeps, in steps.
pub(super) struct Census {
    digests: Vec<Digest>,
    /// For each digest, the changes that were found so far: the lost ones with `unpruned`, and else the kept ones.
    found: Vec<u32>,
    /// An index that still has all changes of the digests, and the revision of the compaction that left them. Only keys
    /// with history lose changes, so the census can pass most keys of a large store.
    unpruned: Option<(Tree, Revision)>,
    next_key: Vec<u8>,
}

impl Census {
    /// `unpruned` is the index before this compaction pruned it, with the revision of the previous compaction. No
    /// compaction has touched the revisions of `new`, which is sorted by their starts.
    pub fn new(mut digests: Digests, new: Vec<Digest>, unpruned: Option<(Tree, Revision)>) -> Self {
        if digests.list.is_empty() {
            // After a start, these cover the whole store, so they are not copied.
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

    /// Counts the changes of some more keys. Returns `true` while there are more.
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
        // A search for each key would wait for memory at every step.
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

    /// The digests that the compaction need not read. `may_skip` can exclude more of them.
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

/// The revisions of those versions that the compaction at `previous` has kept, and the one at `through` drops.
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

/// Makes the digests of a compaction, from the unchanged ones and the changes that it reads between them.
pub(super) struct DigestRewrite {
    /// The revisions that the compaction must read.
    pub to_read: Vec<Range<FullRevision>>,
    /// First the unchanged digests that the compaction has not passed yet, then those that it has passed or made. Two
    /// lists would take twice the memory.
    ring: VecDeque<Digest>,
    upcoming: usize,
    open: OpenDigest,
    /// The first change that was not added yet. After a full disk, the store offers some changes again.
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

    /// A large change ends its digest. If it is overwritten, a compaction then reads its block and no other.
    fn add(&mut self, change: &StoredChange) {
        let bytes = hashed_bytes(change);
        self.changes += 1;
        self.bytes += bytes;
        self.checksum = hash::append(self.checksum, change);
        self.is_full = self.bytes >= DIGEST_BYTES || bytes >= DIGEST_BYTES / 2;
    }

    /// Ends this digest before `end`, and begins the next one there.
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

    /// Passes the unchanged digests that begin before `revision`. `passed` gets each of them.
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

    /// Records that the next change is dropped, but may stay in the store.
    pub fn add_leftover(&mut self) {
        self.open.has_leftovers = true;
    }

    /// Ends the open digest before `end`.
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

    /// A ring touches all of its memory, so it grows in small steps.
    fn push(&mut self, digest: Digest) {
        if self.ring.len() == self.ring.capacity() {
            self.ring.reserve_exact(self.ring.len() / 4 + 1);
        }
        self.ring.push_back(digest);
    }

    /// The digests that the compaction at `through` leaves. If it has not finished, it would have continued at `next`.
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

/// The number of bytes that `hash::append` adds: etcd's key for the revision, and the pair.
fn hashed_bytes(change: &StoredChange) -> u64 {
    17 + u64::from(change.tombstone) + etcd_pair(change).len() as u64
}

#[cfg(test)]
mod tests;
