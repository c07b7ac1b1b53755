//! Digests of revisions that no compaction has touched since the start. They are made from changes that pass through
//! memory anyway: the batches that the store writes, and the values that a start verifies. So values are read once for
//! verification and first compaction together.

use std::sync::Arc;

use super::super::etcd_pair;
use super::super::read::{Backend, Reader};
use super::{Digest, OpenDigest};
use crate::base::ids::{FullRevision, Revision};
use crate::storage::{self, Store, StoredChange};

#[derive(Default)]
pub(in super::super) struct NewDigests {
    /// In any order.
    list: Vec<Digest>,
    written: DigestSequence,
    verified: DigestSequence,
    /// Earlier changes were left to a compaction.
    first_uncompacted: FullRevision,
}

/// Changes in the order of the store, without a gap.
#[derive(Default)]
struct DigestSequence {
    open: Option<OpenDigest>,
    /// Earlier changes are not wanted any more.
    next: FullRevision,
}

impl DigestSequence {
    fn add(&mut self, change: &StoredChange, list: &mut Vec<Digest>) {
        if change.at < self.next {
            return;
        }
        if etcd_pair(change).is_empty() {
            // The mark of a restore is no version of a key, so a compaction always reads it.
            return self.restart_after(change.at.main);
        }
        let open = self.open.get_or_insert_with(|| OpenDigest::at(change.at));
        if open.is_full {
            list.push(open.close(change.at));
        }
        open.add(change);
        self.next = change.at.successor();
    }

    /// Drops the open digest. The next one begins after `revision`.
    fn restart_after(&mut self, revision: Revision) {
        *self = Self { open: None, next: self.next.max(FullRevision::new(revision.0 + 1, 0)) };
    }
}

impl NewDigests {
    /// Takes the digests that the compaction at `through` may touch, in order. It reads all other revisions up to
    /// there, which verifies them.
    pub fn take_through(&mut self, through: Revision) -> Vec<Digest> {
        // The compaction closes the newest block before it is full. Without a digest, a later one repacks that block.
        self.written.restart_after(through);
        self.verified.restart_after(through);
        self.first_uncompacted = FullRevision::start_of(Revision(through.0 + 1));
        self.list.sort_unstable_by_key(|digest| digest.revisions.start);
        let later =
            self.list.split_off(self.list.partition_point(|digest| digest.revisions.start.main <= through));
        std::mem::replace(&mut self.list, later)
    }
}

/// Makes the digests of one store. For the only thread that writes the store.
pub(crate) struct StoreDigester {
    backend: Arc<Backend>,
    /// The next change to verify, and the end of those that the store had at the beginning.
    unverified: std::ops::Range<FullRevision>,
}

impl StoreDigester {
    /// `None` if the published view uses another store.
    pub fn for_store(reader: &Reader, store: &Arc<dyn Store>) -> Option<Self> {
        let view = reader.snapshot().view;
        let unverified = FullRevision::default()..FullRevision::start_of(Revision(view.revision.0 + 1));
        Arc::ptr_eq(&view.backend.store, store).then(|| Self { backend: view.backend.clone(), unverified })
    }

    /// Must get every batch that the store has flushed from now on, before a compaction removes any of its changes.
    pub fn add_written(&self, changes: &[StoredChange]) {
        let NewDigests { list, written, .. } = &mut *self.backend.new_digests.lock();
        changes.iter().for_each(|change| written.add(change, list));
    }

    /// Reads a part of the values that the start did not read. Returns `true` while there are more. No compaction may be
    /// unfinished.
    ///
    /// # Errors
    /// `Damaged`; I/O errors.
    pub fn verify_part(&mut self) -> Result<bool, storage::Error> {
        let NewDigests { list, verified, first_uncompacted, .. } = &mut *self.backend.new_digests.lock();
        let range = self.unverified.start.max(*first_uncompacted)..self.unverified.end;
        let next =
            storage::scan_chunk(&*self.backend.store, range, &mut |change| verified.add(change, list))?;
        self.unverified.start = next.unwrap_or(self.unverified.end);
        self.backend.store.note_verified(next);
        Ok(next.is_some())
    }
}
