//! Builds digests (checksums of revision ranges) for revisions that no compaction has touched since startup. They are
//! computed from changes that pass through memory anyway: written batches, and values being verified after startup. A
//! single read of the values thus serves both the verification and the first compaction.

use std::sync::Arc;

use super::super::etcd_pair;
use super::super::read::{Backend, Reader};
use super::{Digest, OpenDigest};
use crate::base::ids::{FullRevision, Revision};
use crate::storage::{self, Store, StoredChange};

#[derive(Default)]
pub(in super::super) struct NewDigests {
    /// The finished digests (checksums of revision ranges), in no particular order.
    list: Vec<Digest>,
    written: DigestSequence,
    verified: DigestSequence,
    /// The first change after the last compaction's revision. The verification of stored values after startup skips
    /// earlier changes, because that compaction covers them.
    first_uncompacted: FullRevision,
}

/// Builds digests (checksums of revision ranges) from consecutive changes in store order.
#[derive(Default)]
struct DigestSequence {
    open: Option<OpenDigest>,
    /// Changes before this one are ignored.
    next: FullRevision,
}

impl DigestSequence {
    fn add(&mut self, change: &StoredChange, list: &mut Vec<Digest>) {
        if change.at < self.next {
            return;
        }
        if etcd_pair(change).is_empty() {
            // The marker of `--bump-revision` is not a version of a key, so it gets no digest and a compaction always
            // reads it.
            return self.restart_after(change.at.main);
        }
        let open = self.open.get_or_insert_with(|| OpenDigest::at(change.at));
        if open.is_full {
            list.push(open.close(change.at));
        }
        open.add(change);
        self.next = change.at.successor();
    }

    /// Discards the digest that is being built. The next digest starts after `revision`.
    fn restart_after(&mut self, revision: Revision) {
        *self = Self { open: None, next: self.next.max(FullRevision::new(revision.0 + 1, 0)) };
    }
}

impl NewDigests {
    /// Takes the digests (checksums of revision ranges) that the compaction at `through` may affect, in order. The
    /// compaction reads all other revisions up to `through` from the store, which also checks them for corruption.
    pub fn take_through(&mut self, through: Revision) -> Vec<Digest> {
        // Discard the unfinished digests. The compaction closes the store's newest block before it is full, and leaving
        // that block without a digest makes a later compaction repack it.
        self.written.restart_after(through);
        self.verified.restart_after(through);
        self.first_uncompacted = FullRevision::start_of(Revision(through.0 + 1));
        self.list.sort_unstable_by_key(|digest| digest.revisions.start);
        let later =
            self.list.split_off(self.list.partition_point(|digest| digest.revisions.start.main <= through));
        std::mem::replace(&mut self.list, later)
    }
}

/// Builds digests (checksums of revision ranges) from the changes that are written to one store, or read from it to
/// check for corruption. Only the thread that writes the store may use it.
pub(crate) struct StoreDigester {
    backend: Arc<Backend>,
    /// The stored changes still to check for corruption. The range ends after the revision that was current when this
    /// `StoreDigester` was created.
    unverified: std::ops::Range<FullRevision>,
}

impl StoreDigester {
    /// Creates a digester for `store`, or returns `None` if the published view uses another store.
    pub fn for_store(reader: &Reader, store: &Arc<dyn Store>) -> Option<Self> {
        let view = reader.snapshot().view;
        let unverified = FullRevision::default()..FullRevision::start_of(Revision(view.revision.0 + 1));
        Arc::ptr_eq(&view.backend.store, store).then(|| Self { backend: view.backend.clone(), unverified })
    }

    /// Adds written changes to the digests. Call it for every batch that the store has fsynced, before a compaction
    /// removes any of the batch's changes.
    pub fn add_written(&self, changes: &[StoredChange]) {
        let NewDigests { list, written, .. } = &mut *self.backend.new_digests.lock();
        changes.iter().for_each(|change| written.add(change, list));
    }

    /// Checks the next part of the stored values for corruption, because startup did not read them. Returns `true`
    /// while more remain. Must not be called while a compaction is unfinished.
    ///
    /// # Errors
    /// `Damaged`; I/O errors.
    pub fn verify_part(&mut self) -> Result<bool, storage::Error> {
        let NewDigests { list, verified, first_uncompacted, .. } = &mut *self.backend.new_digests.lock();
        let range = self.unverified.start.max(*first_uncompacted)..self.unverified.end;
        let next =
            storage::scan_chunk(&*self.backend.store, range, &mut |change| verified.add(change, list))?;
        self.unverified.start = next.unwrap_or(self.unverified.end);
        self.backend.store.record_verified(next);
        Ok(next.is_some())
    }
}
