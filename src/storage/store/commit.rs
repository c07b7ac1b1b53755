//! Writes batches to the store and publishes them to readers. A batch that cannot be made durable because the disk is
//! full is rolled back. This module keeps the state of the last batch until it is flushed. At most one batch is
//! unflushed.

use std::sync::atomic::Ordering;

use super::super::Error;
use super::super::blocks::{BlockChanges, BlockIndex, Extent, NewBlock, OpenBlock, WrittenBlocks};
use super::super::engine::{AppliedRow, BallastShare};
use super::super::row_batch::RowBatch;
use super::DiskStore;
use super::cleaner::Cleaner;

/// The state of the store's writer thread.
pub(super) struct StoreWriter {
    pub state: WriteState,
    /// The batch written since the last flush. After a failed write, it is unknown whether the database contains it.
    unflushed: Option<WrittenBatch>,
    /// Whether the database was reopened, but has not yet been checked for the `unflushed` batch.
    needs_reconciling: bool,
    /// Whether an earlier process may have left a staged store (a received snapshot) that the WAL does not need.
    pub may_have_stale_snapshot: bool,
    /// Whether nothing has been written since the store was opened.
    is_first_write: bool,
    pub cleaner: Cleaner,
}

impl StoreWriter {
    pub fn new(state: WriteState) -> Self {
        Self {
            state,
            unflushed: None,
            needs_reconciling: false,
            may_have_stale_snapshot: false,
            is_first_write: true,
            cleaner: Cleaner::default(),
        }
    }
}

/// The last applied raft entry and the open (newest, unfinished) block, as of just before or after a batch.
#[derive(Clone)]
pub(super) struct WriteState {
    pub applied: AppliedRow,
    pub open: OpenBlock,
}

/// The last batch, with everything needed to publish it or roll it back.
struct WrittenBatch {
    before: WriteState,
    after: WriteState,
    blocks: WrittenBlocks,
}

impl DiskStore {
    /// Prepares for a new batch, and flushes the previous one. Must be called before anything is written for the new
    /// batch.
    ///
    /// # Errors
    /// `Full`: the previous batch may have been rolled back. I/O errors.
    pub(super) fn begin_batch(&self, writer: &mut StoreWriter) -> Result<(), Error> {
        self.prepare_to_write(writer)?;
        if writer.unflushed.is_some() { self.flush_batch(writer) } else { Ok(()) }
    }

    /// Writes `rows` together with the changed blocks and the applied entry, then publishes the batch to readers.
    ///
    /// # Errors
    /// `Full`, after which a live store holds either all or none of the batch. I/O errors.
    pub(super) fn commit(
        &self,
        writer: &mut StoreWriter,
        mut rows: RowBatch,
        after: WriteState,
        changes: BlockChanges,
        share: BallastShare,
    ) -> Result<(), Error> {
        // Blocks must be durable before a row references them. A crash in between then leaves only unreferenced bytes.
        let written = self.write_blocks(&changes.added, share);
        let extents = written.inspect_err(|_| self.blocks.free(&changes.pairs))?;
        let blocks = self.blocks.add_rows(changes, extents, &mut rows);
        rows.put(AppliedRow::KEY.to_vec(), after.applied.encode());
        let batch = WrittenBatch { before: writer.state.clone(), after, blocks };
        // If blocks are removed, lock the index, so that readers cannot find a block whose row is gone. Lock it as late
        // as possible, because the engine may first have to wait for the disk.
        let (mut index, lock_index) = (None, || self.blocks.lock_index());
        let written =
            self.engine.apply(&rows, share, || index = batch.blocks.removes_blocks().then(lock_index));
        if written.is_ok() {
            self.publish(writer, &batch, index.get_or_insert_with(lock_index));
        }
        drop(index);
        if self.engine.is_staged() {
            // A staged store (one that is being populated from a snapshot) needs no rollback state: nothing relies on
            // it until it is complete, and it is discarded after an error.
            return written.map(|()| self.blocks.free_old(&batch.blocks));
        }
        writer.unflushed = Some(batch);
        let Err(fault) = written else {
            return Ok(());
        };
        let fault = self.recover_from(writer, fault);
        if !writer.needs_reconciling
            && !self.engine.has_failed()
            && let Some(unwritten) = writer.unflushed.take()
        {
            self.blocks.free_new(&unwritten.blocks);
        }
        Err(fault)
    }

    /// Writes closed blocks to files and fsyncs them. For a staged store (one that is still being populated), it only
    /// starts their writeback.
    ///
    /// # Errors
    /// `Full`, in which case none of the blocks is kept. I/O errors.
    fn write_blocks(&self, blocks: &[NewBlock], share: BallastShare) -> Result<Vec<Extent>, Error> {
        let extents = self.engine.with_ballast(share, || self.blocks.write_blocks(blocks))?;
        if self.engine.is_staged() {
            self.blocks.start_writeback();
        } else {
            self.blocks.sync().inspect_err(|_| self.blocks.free(&extents))?;
        }
        Ok(extents)
    }

    /// Makes the last batch durable.
    ///
    /// # Errors
    /// `Full`: the batch may have been rolled back. I/O errors.
    pub(super) fn flush_batch(&self, writer: &mut StoreWriter) -> Result<(), Error> {
        self.blocks.sync()?;
        self.engine.flush().map_err(|fault| self.recover_from(writer, fault))?;
        // Free the old extents only after the flush. Before it, a crash could bring back the old rows, which reference
        // them.
        if let Some(durable) = writer.unflushed.take() {
            self.blocks.free_old(&durable.blocks);
        }
        Ok(())
    }

    /// Finishes the cleanup that was deferred when the store was opened, such as removing a stale snapshot, and reopens
    /// the database if a write has failed. Must be called before anything is written. The cleanup is deferred because a
    /// rejected startup must not modify anything, and the first write shows that the startup checks have passed.
    ///
    /// # Errors
    /// See `reopen_if_failed`.
    pub(super) fn prepare_to_write(&self, writer: &mut StoreWriter) -> Result<(), Error> {
        self.remove_stale_snapshot(writer)?;
        if std::mem::take(&mut writer.is_first_write) {
            self.blocks.clear_corruption_marker();
        }
        self.engine.promote_copy()?;
        self.reopen_if_failed(writer)
    }

    /// Reopens the database if a write has failed on a full disk. Then publishes or rolls back the unflushed batch,
    /// depending on whether the database contains it.
    ///
    /// # Errors
    /// `Full` if there is too little space to reopen it. I/O errors.
    pub(super) fn reopen_if_failed(&self, writer: &mut StoreWriter) -> Result<(), Error> {
        if !writer.needs_reconciling && !self.engine.has_failed() {
            return Ok(());
        }
        // Lock the block index before readers can use the reopened database, and hold the lock until the index matches
        // it. A reader that already has an older index entry may not find its block, and then repeats the lookup.
        let mut index = match self.engine.reopen_if_failed(|| self.blocks.lock_index())? {
            Some(index) => {
                writer.needs_reconciling = true;
                index
            }
            None if writer.needs_reconciling => self.blocks.lock_index(),
            None => return Ok(()),
        };
        let unexpected = |found| {
            let location = self.directory.display().to_string();
            let detail = format!("after it was reopened, it has an unexpected applied entry: {found:?}");
            Err(Error::Damaged { location, detail })
        };
        // The reopened database contains either all or none of the last batch. Its applied entry shows which.
        match (self.engine.applied()?, &writer.unflushed) {
            (Some(applied), Some(batch)) => {
                let was_written = match (applied == batch.before.applied, applied == batch.after.applied) {
                    // A batch that only moves blocks, such as the cleaner's, leaves the applied entry unchanged, so
                    // check its rows.
                    (true, true) => self.blocks.rows_were_written(&batch.blocks)?,
                    (false, false) => return unexpected(Some(applied)),
                    (_, is_after) => is_after,
                };
                let batch = writer.unflushed.take().expect("the match found a batch");
                if was_written {
                    self.publish(writer, &batch, &mut index);
                    self.blocks.free_old(&batch.blocks);
                } else {
                    self.roll_back(writer, &batch, &mut index);
                    self.blocks.free_new(&batch.blocks);
                }
            }
            (Some(applied), None) if applied == writer.state.applied => {}
            (found, _) => return unexpected(found),
        }
        writer.needs_reconciling = false;
        Ok(())
    }

    /// Tries to reopen the database if `fault` is `Full`. Returns `fault`, or a more serious error that occurred while
    /// reopening.
    fn recover_from(&self, writer: &mut StoreWriter, fault: Error) -> Error {
        if !matches!(fault, Error::Full { .. }) {
            return fault;
        }
        match self.reopen_if_failed(writer) {
            Ok(()) | Err(Error::Full { .. }) => fault,
            Err(worse) => worse,
        }
    }

    fn publish(&self, writer: &mut StoreWriter, batch: &WrittenBatch, index: &mut BlockIndex) {
        batch.blocks.publish(index);
        self.set_state(writer, &batch.after);
    }

    fn roll_back(&self, writer: &mut StoreWriter, batch: &WrittenBatch, index: &mut BlockIndex) {
        batch.blocks.roll_back(index);
        self.set_state(writer, &batch.before);
    }

    fn set_state(&self, writer: &mut StoreWriter, state: &WriteState) {
        writer.state = state.clone();
        self.in_use.store(state.applied.in_use, Ordering::Release);
    }
}
