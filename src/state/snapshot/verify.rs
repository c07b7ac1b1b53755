//! Applies the checks of a startup to an incoming snapshot, while its changes are written. A member that will serve the
//! snapshot also needs the key index. A tool that only writes a data directory does not.

use std::sync::Arc;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread::JoinHandle;

use super::{Error, ReceivedSnapshot, StagedStore, StoreSwap};
use crate::base::ids::{LogPosition, Revision};
use crate::state::mvcc::Recovery;
use crate::state::{ReplicatedState, Tables};
use crate::storage::StoreBatch;

/// Checks the changes of an incoming snapshot, and finally the store that they were written to.
pub trait SnapshotVerifier {
    type Verified;

    /// Takes the next batch that is written to the store.
    fn add_batch(&mut self, batch: &Arc<StoreBatch>);

    /// Checks the complete store. `announced` are the current and compacted revisions in the snapshot's header.
    ///
    /// # Errors
    /// `Damaged`, invalid pairs or rows, and I/O errors.
    fn verify(
        self,
        staged_store: StagedStore,
        position: LogPosition,
        announced: (Revision, Revision),
    ) -> Result<Self::Verified, Error>;

    /// Returns the tables of a verified snapshot, and the store that holds it.
    fn parts(verified: &Self::Verified) -> (&Tables, &StagedStore);
}

/// A complete and durable snapshot without a key index. Dropping it discards the data, unless its store is kept.
pub struct CheckedSnapshot {
    tables: Tables,
    staged_store: StagedStore,
}

/// Builds the key index from a snapshot's changes on its own thread, because that takes as long as writing them.
/// The thread exits when this value is dropped. Its channel is unbuffered, so at most two batches are in memory. This
/// matters because one batch can hold a record of up to 1 GiB
/// ([`MAX_RECORD_BYTES`](super::format::MAX_RECORD_BYTES)).
pub struct IndexThread {
    batches: SyncSender<Arc<StoreBatch>>,
    thread: JoinHandle<Recovery>,
}

impl IndexThread {
    pub(super) fn start() -> Result<Self, Error> {
        let (batches, receiver) = sync_channel::<Arc<StoreBatch>>(0);
        let index = move || {
            let mut recovery = Recovery::default();
            for batch in receiver {
                batch.changes.iter().for_each(|change| recovery.add(change.into()));
            }
            recovery
        };
        let thread = std::thread::Builder::new().name("snapshot-index".to_owned()).spawn(index);
        Ok(Self { batches, thread: thread.map_err(Error::Thread)? })
    }
}

impl SnapshotVerifier for IndexThread {
    type Verified = ReceivedSnapshot;

    fn add_batch(&mut self, batch: &Arc<StoreBatch>) {
        self.batches.send(batch.clone()).expect("the index thread is running");
    }

    fn verify(
        self,
        staged_store: StagedStore,
        position: LogPosition,
        announced: (Revision, Revision),
    ) -> Result<ReceivedSnapshot, Error> {
        drop(self.batches);
        let recovery = self.thread.join().expect("the index thread has not panicked");
        let recovered = recovery.finish(staged_store.store.clone())?;
        let (state, compaction_is_open) = ReplicatedState::from_index(recovered, &*staged_store.store)?;
        let (write_buffer, compacted) = (state.keyspace.write_buffer(), state.keyspace.compacted());
        check_revisions((state.keyspace.revision(), compacted), announced)?;
        let store_swap = StoreSwap { write_buffer, position, compacted, compaction_is_open, staged_store };
        Ok(ReceivedSnapshot { state, store_swap })
    }

    fn parts(verified: &ReceivedSnapshot) -> (&Tables, &StagedStore) {
        (&verified.state.tables, &verified.store_swap.staged_store)
    }
}

impl SnapshotVerifier for Recovery<()> {
    type Verified = CheckedSnapshot;

    fn add_batch(&mut self, batch: &Arc<StoreBatch>) {
        for change in &batch.changes {
            self.check(change.into());
        }
    }

    fn verify(
        self,
        staged_store: StagedStore,
        _position: LogPosition,
        announced: (Revision, Revision),
    ) -> Result<CheckedSnapshot, Error> {
        let keyspace = self.finish_checks(&*staged_store.store)?;
        let tables = Tables::recover(&*staged_store.store, keyspace.leased_keys)?;
        check_revisions((keyspace.revision, keyspace.compacted), announced)?;
        Ok(CheckedSnapshot { tables, staged_store })
    }

    fn parts(verified: &CheckedSnapshot) -> (&Tables, &StagedStore) {
        (&verified.tables, &verified.staged_store)
    }
}

fn check_revisions(stored: (Revision, Revision), announced: (Revision, Revision)) -> Result<(), Error> {
    if stored != announced {
        return Err(Error::Damaged("its rows and its header have different revisions".to_owned()));
    }
    Ok(())
}
