//! Writes batches to the store and publishes them to readers. If a batch cannot become durable because the disk is
//! full, it is rolled back. Owns the state of the last batch until it is flushed. At most one batch is unflushed.

use std::sync::atomic::Ordering;

use super::super::Error;
use super::super::blocks::{BlockChanges, BlockIndex, Extent, NewBlock, OpenBlock, WrittenBlocks};
use super::super::engine::{AppliedRow, BallastShare};
use super::super::row_batch::RowBatch;
use super::DiskStore;
use super::cleaner::Cleaner;

/// State of the writing thread.
pub(super) struct StoreWriter {
    pub state: WriteState,
    /// The batch since the last flush. After a failed write, it is unknown whether the database holds it.
    unflushed: Option<WrittenBatch>,
    /// The database was reopened, and must still be checked for that batch.
    needs_reconciling: bool,
    /// An earlier process may have left a staged store that the log does not need.
    pub may_have_stale_snapshot: bool,
    /// Nothing was written since the start.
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

/// State of the store before or after a batch.
#[derive(Clone)]
pub(super) struct WriteState {
    pub applied: AppliedRow,
    pub open: OpenBlock,
}

/// The last batch, with everything to publish it or to undo that.
struct WrittenBatch {
    before: WriteState,
    after: WriteState,
    blocks: WrittenBlocks,
}

impl DiskStore {
    /// Must be called before anything is written for a batch. It flushes the previous one.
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
    /// `Full`: the store holds all of the batch or nothing. I/O errors.
    pub(super) fn commit(
        &self,
        writer: &mut StoreWriter,
        mut rows: RowBatch,
        after: WriteState,
        changes: BlockChanges,
        share: BallastShare,
    ) -> Result<(), Error> {
        // Blocks are durable before a row names them. A crash in between leaves only dead bytes.
        let written = self.write_blocks(&changes.added, share);
        let extents = written.inspect_err(|_| self.blocks.free(&changes.pairs))?;
        let blocks = self.blocks.add_rows(changes, extents, &mut rows);
        rows.put(AppliedRow::KEY.to_vec(), after.applied.encode());
        let batch = WrittenBatch { before: writer.state.clone(), after, blocks };
        // Readers must not find a block in the index whose row is gone. They are locked out as late as possible,
        // because the engine may first wait for the disk.
        let (mut index, lock_index) = (None, || self.blocks.lock_index());
        let written =
            self.engine.apply(&rows, share, || index = batch.blocks.removes_blocks().then(lock_index));
        if written.is_ok() {
            self.publish(writer, &batch, index.get_or_insert_with(lock_index));
        }
        drop(index);
        if self.engine.is_staged() {
            // Nothing relies on a staged store before it is complete. After an error it is discarded.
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

    /// Writes closed blocks to files. They are then durable, unless the store is staged.
    ///
    /// # Errors
    /// `Full`: nothing of the blocks is kept. I/O errors.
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
        // Until this flush, a crash could bring back the old rows, which name the old extents.
        if let Some(durable) = writer.unflushed.take() {
            self.blocks.free_old(&durable.blocks);
        }
        Ok(())
    }

    /// Must be called before anything is written. A start that is refused must change nothing, and the first write
    /// shows that it was accepted. So the cleanup after the opening happens here.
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

    /// Reopens the database if a write has failed on a full disk.
    ///
    /// # Errors
    /// `Full` if there is too little space to reopen it. I/O errors.
    pub(super) fn reopen_if_failed(&self, writer: &mut StoreWriter) -> Result<(), Error> {
        if !writer.needs_reconciling && !self.engine.has_failed() {
            return Ok(());
        }
        // The index stays locked from before readers can use the reopened database until both agree. A reader with an
        // older index entry may not find its block. It then looks it up again.
        let mut index = match self.engine.reopen_if_failed(|| self.blocks.lock_index())? {
            Some(index) => {
                writer.needs_reconciling = true;
                index
            }
            None if writer.needs_reconciling => self.blocks.lock_index(),
            None => return Ok(()),
        };
        let unexpected = |found| {
            let place = self.directory.display().to_string();
            let detail = format!("after it was reopened, it has an unexpected applied entry: {found:?}");
            Err(Error::Damaged { place, detail })
        };
        // The reopened database has all of the last batch or nothing. Its applied entry tells which.
        match (self.engine.applied()?, &writer.unflushed) {
            (Some(applied), Some(batch)) => {
                let was_written = match (applied == batch.before.applied, applied == batch.after.applied) {
                    // A batch that only moves blocks, as the cleaner's do, leaves the applied entry as it was.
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

    /// Reopens the database if `fault` is `Full`. Returns the error for the caller.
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
