//! HashKV: etcd's checksum of the key space, identical bit for bit. Owns the rule for which changes are hashed
//! (etcd's `hashByRev`). The hashed bytes are those of etcd's storage format. The hashes of compactions are in
//! `compaction_hashes`.

use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use super::history::History;
use super::read::{Reader, Snapshot};
use super::{Error, decode, etcd_pair};
use crate::base::ids::{FullRevision, Revision};
use crate::storage::StoredChange;

/// The name of etcd's bucket of revisions. Every hash begins with it.
const BUCKET: &[u8] = b"key";
/// A hash delays the removal of compacted changes for at most this time.
const PIN_TIME: Duration = Duration::from_secs(60 * 60);

/// The result of `Maintenance.HashKV`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HashKv {
    pub hash: u32,
    /// -1 before the first compaction.
    pub compacted: Revision,
    /// The revision that was hashed.
    pub revision: Revision,
}

impl Reader {
    /// The hash of all changes up to `revision`. 0 means the current revision, and below 0 there are no
    /// changes. At the revision of a compaction, this is the hash that the compaction took, while that is kept.
    ///
    /// # Errors
    /// `Compacted`, `FutureRevision`, a storage error.
    pub fn hash_kv(&self, revision: i64) -> Result<HashKv, Error> {
        Ok(self.hash_kv_while(revision, &|| true)?.expect("the hash is always wanted"))
    }

    /// The same, but `None` as soon as the hash is no longer wanted.
    pub(crate) fn hash_kv_while(
        &self,
        revision: i64,
        is_wanted: &dyn Fn() -> bool,
    ) -> Result<Option<HashKv>, Error> {
        loop {
            // The snapshot is taken first. The hashes of its compactions were added before it was published.
            let snapshot = self.snapshot();
            if let Some(kept) = self.shared.hashes.at(Revision(revision))? {
                return Ok(Some(kept));
            }
            // This fails only if a compaction was published a moment ago.
            let Ok(pin) = snapshot.pin(Instant::now() + PIN_TIME) else { continue };
            let hashed = snapshot.hash_changes(revision, is_wanted)?;
            let is_complete = pin.holds(Instant::now()) || snapshot.has_newest_compaction();
            return if is_complete { Ok(hashed) } else { Err(Error::Compacted) };
        }
    }

    /// The hash of the newest compaction that has completed it. Reads no data.
    pub(crate) fn newest_compaction_hash(&self) -> Option<HashKv> {
        self.shared.hashes.newest_complete()
    }
}

impl Snapshot {
    /// Like `Reader::hash_kv`, for this snapshot and without the hashes of compactions.
    ///
    /// # Errors
    /// `Compacted`, also when a newer compaction was published in the meantime; `FutureRevision`; a storage
    /// error.
    pub fn hash_kv(&self, revision: i64) -> Result<HashKv, Error> {
        let hashed = self.hash_changes(revision, &|| true)?.expect("the hash is always wanted");
        if revision < 0 || self.has_newest_compaction() { Ok(hashed) } else { Err(Error::Compacted) }
    }

    /// A newer compaction may have removed changes. Without a pin, the hash would depend on its progress.
    pub(crate) fn has_newest_compaction(&self) -> bool {
        self.shared.view.load().compacted == self.view.compacted
    }

    fn hash_changes(&self, revision: i64, is_wanted: &dyn Fn() -> bool) -> Result<Option<HashKv>, Error> {
        let compacted = self.view.compacted;
        if revision < 0 {
            return Ok(Some(HashKv { hash: initial(), compacted, revision: Revision(revision) }));
        }
        let at = self.source().resolve(revision)?;
        let scope = HashScope { at, compacted, any_live: self.any_live(at) };
        let mut hash = initial();
        let mut early_result = None;
        let end = FullRevision::start_of(Revision(at.0 + 1));
        self.view.backend.changes(FullRevision::default(), end, &mut |stored| match self
            .is_hashed(stored, &scope)
        {
            Ok(_) if !is_wanted() => {
                early_result = Some(Ok(None));
                ControlFlow::Break(())
            }
            Ok(hashed) => {
                if hashed {
                    hash = append(hash, stored);
                }
                ControlFlow::Continue(())
            }
            Err(error) => {
                early_result = Some(Err(error));
                ControlFlow::Break(())
            }
        })?;
        early_result.unwrap_or(Ok(Some(HashKv { hash, compacted, revision: at })))
    }

    /// Whether any key exists. Without one, the hash follows another rule.
    pub(crate) fn has_keys(&self) -> bool {
        self.any_live(self.view.revision)
    }

    /// As in etcd, a key does not count in a revision that deletes it and puts it again. At the compacted revision it
    /// does, because the index may have lost that deletion.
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

    fn is_hashed(&self, stored: &StoredChange, scope: &HashScope) -> Result<bool, Error> {
        if stored.at.main > scope.compacted {
            return Ok(true);
        }
        if stored.tombstone && stored.at.main == scope.compacted {
            return Ok(false);
        }
        let key = decode(stored)?.key;
        let Some(history) = self.view.tree.get(&key) else {
            return Ok(false);
        };
        Ok(if scope.any_live {
            // Up to the compacted revision, only pairs that are visible at the hashed revision count.
            history
                .at(scope.at)
                .is_some_and(|visible| visible.modified() == stored.at && !visible.is_tombstone())
        } else {
            history.survives(stored.at, scope.compacted)
        })
    }
}

struct HashScope {
    at: Revision,
    compacted: Revision,
    any_live: bool,
}

/// The hash without any changes.
pub(super) fn initial() -> u32 {
    crc32c::crc32c(BUCKET)
}

/// The hash with one more change: etcd's key for its revision, then its pair. The key has 8 bytes for the main
/// revision, `_`, 8 bytes for the sub-revision, and `t` for a deletion.
pub(super) fn append(hash: u32, stored: &StoredChange) -> u32 {
    let FullRevision { main, sub } = stored.at;
    let mut key = [b't'; 18];
    key[..8].copy_from_slice(&main.0.to_be_bytes());
    key[8] = b'_';
    key[9..17].copy_from_slice(&i64::from(sub).to_be_bytes());
    let key = if stored.tombstone { &key[..] } else { &key[..17] };
    crc32c::crc32c_append(crc32c::crc32c_append(hash, key), etcd_pair(stored))
}
