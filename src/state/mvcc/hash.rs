//! HashKV, the checksum of the key space, which is bit-for-bit identical to etcd's. This module decides which changes
//! are hashed (etcd's `hashByRev`), and hashes them in etcd's storage format. Hashes at compacted revisions are in
//! `compaction_hashes`.

use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use super::history::History;
use super::read::{Reader, Snapshot};
use super::{Error, etcd_pair};
use crate::base::ids::{FullRevision, Revision};
use crate::base::yielding::YieldCounter;
use crate::storage::{ChangeList, ListedChange, StoredChange};

/// The name of the bbolt bucket in which etcd stores revisions. Every hash starts with it.
const BUCKET: &[u8] = b"key";
/// Small changes are collected up to this size and hashed together. CRC32C is three times as fast on long inputs.
const BUFFER_BYTES: usize = 12 << 10;
/// The longest time for which computing a hash may delay the removal of compacted changes.
const PIN_TIME: Duration = Duration::from_secs(60 * 60);

/// The result of `Maintenance.HashKV`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HashKv {
    pub hash: u32,
    /// The compacted revision, or -1 before the first compaction.
    pub compacted: Revision,
    /// The revision that was hashed.
    pub revision: Revision,
}

impl Reader {
    /// Returns the hash of all changes up to `revision`. 0 means the current revision, and a negative revision hashes
    /// no changes. At the revision of a recent compaction, returns the hash that the compaction recorded.
    ///
    /// # Errors
    /// `Compacted`, `FutureRevision`, a storage error.
    pub fn hash_kv(&self, revision: i64) -> Result<HashKv, Error> {
        Ok(self.hash_kv_while(revision, &|| true)?.expect("the hash is always wanted"))
    }

    /// Computes HashKV at `revision`, but stops and returns `None` as soon as `is_wanted` returns `false`.
    pub(crate) fn hash_kv_while(
        &self,
        revision: i64,
        is_wanted: &dyn Fn() -> bool,
    ) -> Result<Option<HashKv>, Error> {
        loop {
            // Take the snapshot before looking up a hash that a compaction recorded. That hash is registered before the
            // compaction becomes visible to readers, so the lookup cannot miss a compaction that the snapshot has.
            let snapshot = self.snapshot();
            if let Some(kept) = self.shared.hashes.at(Revision(revision))? {
                return Ok(Some(kept));
            }
            // Protect the snapshot's changes from compaction. This fails only if a compaction was published since the
            // snapshot was taken, so retry with a new snapshot.
            let Ok(pin) = snapshot.pin(Instant::now() + PIN_TIME) else { continue };
            let hashed = snapshot.hash_changes(revision, is_wanted)?;
            let is_complete = pin.holds(Instant::now()) || snapshot.has_newest_compaction();
            return if is_complete { Ok(hashed) } else { Err(Error::Compacted) };
        }
    }

    /// Returns the newest compaction hash that is complete, without reading the store.
    pub(crate) fn newest_compaction_hash(&self) -> Option<HashKv> {
        self.shared.hashes.newest_complete()
    }
}

impl Snapshot {
    /// Computes HashKV at `revision` from this snapshot's changes. Unlike `Reader::hash_kv`, it never returns a hash
    /// that a compaction recorded.
    ///
    /// # Errors
    /// `Compacted`, also when a newer compaction was published in the meantime; `FutureRevision`; a storage
    /// error.
    pub fn hash_kv(&self, revision: i64) -> Result<HashKv, Error> {
        let hashed = self.hash_changes(revision, &|| true)?.expect("the hash is always wanted");
        if revision < 0 || self.has_newest_compaction() { Ok(hashed) } else { Err(Error::Compacted) }
    }

    /// Checks that no compaction was published after this snapshot. A newer one may have removed changes, so an
    /// unpinned read would depend on how far that removal has progressed.
    pub(crate) fn has_newest_compaction(&self) -> bool {
        self.shared.view.load().compacted == self.view.compacted
    }

    fn hash_changes(&self, revision: i64, is_wanted: &dyn Fn() -> bool) -> Result<Option<HashKv>, Error> {
        let compacted = self.view.compacted;
        if revision < 0 {
            return Ok(Some(HashKv { hash: initial(), compacted, revision: Revision(revision) }));
        }
        let at = self.source().resolve(revision)?;
        let old = self.hashed_old_changes(at);
        let mut old = old.iter().map(|change| change.at).peekable();
        let (mut hash, mut is_abandoned) = (BufferedHash { hash: initial(), buffer: Vec::new() }, false);
        let end = FullRevision::start_of(Revision(at.0 + 1));
        self.view.backend.changes(FullRevision::default(), end, &mut |stored| {
            while old.next_if(|listed| *listed < stored.at).is_some() {}
            if stored.at.main > compacted || old.peek() == Some(&stored.at) {
                hash.add(stored);
            }
            is_abandoned = !is_wanted();
            if is_abandoned { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })?;
        Ok((!is_abandoned).then_some(HashKv { hash: hash.flush(), compacted, revision: at }))
    }

    /// Checks whether any key exists. If none does, HashKV includes the changes that the last compaction kept, instead
    /// of only those that are still visible.
    pub(crate) fn has_keys(&self) -> bool {
        self.any_live(self.view.revision)
    }

    /// Checks whether any key exists at `at`. As in etcd, a key that is deleted and put again in that same revision
    /// does not count. It does count at the compacted revision, because the index may have lost the tombstone.
    fn any_live(&self, at: Revision) -> bool {
        let is_put_again = |history: &History<'_>| {
            at > self.view.compacted
                && history.versions().any(|version| version.is_tombstone() && version.modified().main == at)
        };
        let exists = |history: &History<'_>| {
            history.at(at).is_some_and(|version| {
                !version.is_tombstone() && (version.created < at || !is_put_again(history))
            })
        };
        self.view.tree.range(&[], None).any(|entry| exists(&entry.history()))
    }

    /// Lists the changes up to the compacted revision that HashKV at `at` includes. These are the pairs that are visible
    /// at `at` or, if no key exists there, at the compacted revision.
    fn hashed_old_changes(&self, at: Revision) -> ChangeList {
        let (compacted, steps) = (self.view.compacted, YieldCounter::new(true));
        if compacted <= Revision(0) {
            return ChangeList::default();
        }
        let visible_at = if self.any_live(at) { at } else { compacted };
        let entries = self.view.tree.range(&[], None).inspect(|_| steps.step());
        let visible = entries.filter_map(|entry| entry.history().at(visible_at));
        let old = visible.filter(|version| !version.is_tombstone() && version.modified().main <= compacted);
        old.map(|version| ListedChange { at: version.modified(), tombstone: false, pair_bytes: 0 }).collect()
    }
}

/// Computes the same hash as a call of `append` for each change.
struct BufferedHash {
    hash: u32,
    buffer: Vec<u8>,
}

impl BufferedHash {
    fn add(&mut self, stored: &StoredChange) {
        if self.buffer.len() + stored.pair.len() > BUFFER_BYTES {
            self.hash = append(self.flush(), stored);
            return;
        }
        let (key, length) = revision_key(stored);
        self.buffer.extend_from_slice(&key[..length]);
        self.buffer.extend_from_slice(etcd_pair(stored));
    }

    /// Returns the hash of all changes so far.
    fn flush(&mut self) -> u32 {
        self.hash = crc32c::crc32c_append(self.hash, &self.buffer);
        self.buffer.clear();
        self.hash
    }
}

/// Returns the hash of a key space with no changes.
pub(super) fn initial() -> u32 {
    crc32c::crc32c(BUCKET)
}

/// Extends `hash` with one change: etcd's bbolt key for its revision, then its pair.
pub(super) fn append(hash: u32, stored: &StoredChange) -> u32 {
    let (key, length) = revision_key(stored);
    crc32c::crc32c_append(crc32c::crc32c_append(hash, &key[..length]), etcd_pair(stored))
}

/// Returns etcd's bbolt key for a change, and its length. It has 8 bytes for the main revision, `_`, 8 bytes for the
/// sub-revision, and `t` for a deletion.
#[inline]
fn revision_key(stored: &StoredChange) -> ([u8; 18], usize) {
    let FullRevision { main, sub } = stored.at;
    let mut key = [b't'; 18];
    key[..8].copy_from_slice(&main.0.to_be_bytes());
    key[8] = b'_';
    key[9..17].copy_from_slice(&i64::from(sub).to_be_bytes());
    (key, 17 + usize::from(stored.tombstone))
}
