//! Digests of what earlier compactions have left in the store. They let a compaction skip the revisions in which it
//! drops nothing, and still compute HashKV over them, because checksums of the kind CRC32C can be joined.
//!
//! A compaction only ever removes changes. So a digest is still true if the index keeps as many changes in its
//! revisions as it has counted. Digests are only in memory: the first compaction after a start reads the whole store.

use std::ops::Range;

use super::read::View;
use super::{etcd_pair, hash};
use crate::base::ids::{FullRevision, Revision};
use crate::storage::StoredChange;
use crate::storage::checksum::ChecksumSuffix;

/// A digest covers about one block of the store, which a compaction reads as a whole.
const DIGEST_BYTES: u64 = if cfg!(test) { 256 } else { 15 << 10 };
/// Keys that one step counts. The store writes no batch meanwhile.
const COUNTED_KEYS: usize = 1 << 18;

/// The changes that the store has in some revisions.
#[derive(Clone, Debug)]
pub(super) struct Digest {
    pub revisions: Range<Revision>,
    changes: u32,
    /// Such a digest has small blocks, which are worth joining with their neighbours.
    is_small: bool,
    pub hash: ChecksumSuffix,
}

/// Finds the digests whose changes a compaction keeps, in steps.
pub(super) struct Census {
    /// In order, and without overlaps.
    digests: Vec<Digest>,
    kept: Vec<u32>,
    next_key: Vec<u8>,
}

impl Census {
    pub fn new(digests: Vec<Digest>) -> Self {
        Self { kept: vec![0; digests.len()], digests, next_key: Vec::new() }
    }

    /// Counts the kept changes of some more keys. Returns `true` while there are more.
    pub fn step(&mut self, view: &View) -> bool {
        if self.digests.is_empty() {
            return false;
        }
        let mut entries = view.tree.range(&self.next_key, None);
        let kept =
            entries.by_ref().take(COUNTED_KEYS).filter_map(|entry| entry.history().kept_at(view.compacted));
        let mut revisions: Vec<_> = kept.map(|kept| kept.modified().main).collect();
        // A search for each key would wait for memory at every step.
        revisions.sort_unstable();
        let mut digests = self.digests.iter().zip(&mut self.kept).peekable();
        for revision in revisions {
            while digests.next_if(|(digest, _)| digest.revisions.end <= revision).is_some() {}
            if let Some((digest, kept)) = digests.peek_mut() {
                **kept += u32::from(digest.revisions.start <= revision);
            }
        }
        entries.next().map(|entry| self.next_key = entry.key().to_vec()).is_some()
    }

    /// The digests that the compaction need not read. `may_skip` can exclude more of them.
    pub fn finish(self, through: Revision, may_skip: impl Fn(&Digest) -> bool) -> Rewrite {
        let is_true = |place: usize| self.digests.get(place).is_some_and(|of| of.changes == self.kept[place]);
        let is_between_true = |place: usize| (place == 0 || is_true(place - 1)) && is_true(place + 1);
        let skipped: Vec<bool> = (self.digests.iter().enumerate())
            .map(|(place, digest)| {
                is_true(place)
                    && (!digest.is_small || is_between_true(place))
                    && digest.revisions.end.0 <= through.0 + 1
                    && may_skip(digest)
            })
            .collect();
        let (mut unchanged, mut skipped) = (self.digests, skipped.into_iter());
        unchanged.retain(|_| skipped.next() == Some(true));
        Rewrite::new(unchanged, through)
    }

    pub fn abandon(self) -> Vec<Digest> {
        self.digests
    }
}

/// Makes the digests of a compaction, from the unchanged ones and the changes that it reads between them.
pub(super) struct Rewrite {
    /// The revisions that the compaction must read.
    pub to_read: Vec<Range<Revision>>,
    /// The unchanged digests that the compaction has not passed yet.
    unchanged: std::iter::Peekable<std::vec::IntoIter<Digest>>,
    made: Vec<Digest>,
    open: OpenDigest,
    /// The first change that was not added yet. After a full disk, the store offers some changes again.
    next: FullRevision,
}

#[derive(Default)]
struct OpenDigest {
    start: Revision,
    changes: u32,
    bytes: u64,
    checksum: u32,
}

impl Rewrite {
    fn new(unchanged: Vec<Digest>, through: Revision) -> Self {
        let (mut to_read, mut start) = (Vec::new(), Revision(0));
        let end = Revision(through.0 + 1);
        for skipped in
            unchanged.iter().map(|digest| digest.revisions.clone()).chain(std::iter::once(end..end))
        {
            to_read.extend((start < skipped.start).then_some(start..skipped.start));
            start = skipped.end;
        }
        Self {
            to_read,
            made: Vec::with_capacity(unchanged.len()),
            unchanged: unchanged.into_iter().peekable(),
            open: OpenDigest::default(),
            next: FullRevision::default(),
        }
    }

    /// Passes the unchanged digests that begin before `revision`. `passed` gets each of them.
    pub fn skip_to(&mut self, revision: Revision, mut passed: impl FnMut(&Digest)) {
        while let Some(digest) = self.unchanged.next_if(|digest| digest.revisions.start < revision) {
            passed(&digest);
            self.close(digest.revisions.start);
            self.open.start = digest.revisions.end;
            self.made.push(digest);
        }
    }

    /// Adds the next change that the compaction has read and keeps.
    pub fn add(&mut self, kept: &StoredChange) {
        if kept.at < self.next {
            return;
        }
        if self.open.bytes >= DIGEST_BYTES && kept.at.main > self.next.main {
            self.close(kept.at.main);
        }
        self.open.changes += 1;
        self.open.bytes += hashed_bytes(kept);
        self.open.checksum = hash::append(self.open.checksum, kept);
        self.next = kept.at.successor();
    }

    /// Ends the open digest before `end`.
    pub fn close(&mut self, end: Revision) {
        if self.open.start >= end {
            return;
        }
        let OpenDigest { start, changes, bytes, checksum } =
            std::mem::replace(&mut self.open, OpenDigest { start: end, ..OpenDigest::default() });
        match self.made.last_mut() {
            Some(last) if changes == 0 => last.revisions.end = end,
            _ => self.made.push(Digest {
                revisions: start..end,
                changes,
                is_small: bytes < DIGEST_BYTES / 2,
                hash: ChecksumSuffix::new(checksum, bytes),
            }),
        }
    }

    /// The digests for the next compaction. The store has removed the dropped changes before `removed_before`.
    pub fn finish(mut self, removed_before: Revision) -> Vec<Digest> {
        self.made.retain(|digest| digest.revisions.end <= removed_before);
        self.made.extend(self.unchanged);
        self.made
    }
}

/// The number of bytes that `hash::append` adds: etcd's key for the revision, and the pair.
fn hashed_bytes(change: &StoredChange) -> u64 {
    17 + u64::from(change.tombstone) + etcd_pair(change).len() as u64
}

#[cfg(test)]
mod tests;
