//! Receives a snapshot and writes its chunks to a new, staged store. The `verify` module checks the changes meanwhile,
//! so that they need not be read again at the end. The staged store has no log position until then, so a partial one is
//! never mistaken for a complete snapshot.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use bytes::Bytes;

use super::format::{Decoder, Header, Record, Row, Trailer};
use super::verify::{IndexThread, SnapshotVerifier};
use super::{Error, StagedStore, StoreSwap};
use crate::base::ids::{FullRevision, LogPosition, Revision};
use crate::state::ReplicatedState;
use crate::state::members::Membership;
use crate::state::mvcc::Recovery;
use crate::storage::datadir::Format;
use crate::storage::{self, Store, StoreBatch, StoredChange, Table, TableWrite};

/// The detail of `Error::Damaged` for a snapshot that ended before its trailer.
pub(super) const INCOMPLETE: &str = "it is incomplete";
/// Size of each batch written to the new store that receives a snapshot. Larger writes would delay WAL fsyncs.
const BATCH_BYTES: usize = 512 << 10;

/// Estimated overhead of a row or change in memory.
const ITEM_BYTES: usize = 64;

type CreateStore = dyn Fn() -> Result<Arc<dyn Store>, storage::Error> + Send + Sync;

/// Receives snapshots, one at a time. Clones are cheap and share this limit.
#[derive(Clone)]
pub struct Importer {
    create_store: Arc<CreateStore>,
    is_busy: Arc<AtomicBool>,
    /// The format version of the target data directory, if the directory already belongs to a member.
    format: Option<Format>,
}

impl Importer {
    /// Creates an importer that calls `create_store` to get an empty staged store for each snapshot.
    pub fn new(
        create_store: impl Fn() -> Result<Arc<dyn Store>, storage::Error> + Send + Sync + 'static,
    ) -> Self {
        Self { create_store: Arc::new(create_store), is_busy: Arc::default(), format: None }
    }

    /// Makes the importer upgrade the data directory's `format` when a snapshot has data that earlier releases do not
    /// support.
    pub fn for_directory(self, format: &Format) -> Self {
        Self { format: Some(format.clone()), ..self }
    }

    /// # Errors
    /// `Busy`; I/O errors.
    pub fn begin(&self) -> Result<IncomingSnapshot, Error> {
        self.begin_with(IndexThread::start()?)
    }

    /// Begins a snapshot that this process will not serve. It gets the same checks, but no key index.
    ///
    /// # Errors
    /// `Busy`; I/O errors.
    pub(crate) fn begin_without_index(&self) -> Result<IncomingSnapshot<Recovery<()>>, Error> {
        self.begin_with(Recovery::without_index())
    }

    fn begin_with<V>(&self, verifier: V) -> Result<IncomingSnapshot<V>, Error> {
        Ok(IncomingSnapshot {
            staged_store: StagedStore::create(&self.is_busy, || (self.create_store)())?,
            format: self.format.clone(),
            verifier,
            decoder: Decoder::default(),
            header: None,
            last: LastRecord::Nothing,
            batch: StoreBatch::default(),
            batch_bytes: 0,
            counted: Trailer::default(),
            is_complete: false,
            has_failed: false,
        })
    }
}

/// A snapshot that is being received. Dropping it before it is finished discards all of its data.
pub struct IncomingSnapshot<V = IndexThread> {
    staged_store: StagedStore,
    format: Option<Format>,
    decoder: Decoder,
    header: Option<Header>,
    last: LastRecord,
    batch: StoreBatch,
    batch_bytes: usize,
    verifier: V,
    counted: Trailer,
    is_complete: bool,
    has_failed: bool,
}

/// The last record received, for checking the order: all rows come first, then all changes, each in ascending order.
#[derive(Clone, PartialEq, Eq)]
enum LastRecord {
    Nothing,
    Row(Table, Bytes),
    Change(FullRevision),
}

impl<V: SnapshotVerifier> IncomingSnapshot<V> {
    /// Adds the next chunk. After an error, the snapshot cannot be completed.
    ///
    /// # Errors
    /// `Damaged`; `Full` and other I/O errors.
    pub fn write(&mut self, chunk: &Bytes) -> Result<(), Error> {
        if self.has_failed || self.is_complete {
            return Err(Error::Damaged("a chunk arrived after its end".to_owned()));
        }
        self.has_failed = true;
        self.decoder.push(chunk)?;
        while let Some(record) = self.decoder.next()? {
            self.add_record(record)?;
            if self.batch_bytes >= BATCH_BYTES {
                self.write_batch()?;
            }
        }
        self.has_failed = false;
        Ok(())
    }

    /// Makes the snapshot durable after its last chunk, and recovers the state with the same checks as at startup.
    ///
    /// # Errors
    /// `Damaged` if data is missing or invalid; I/O errors.
    pub fn finish(mut self) -> Result<V::Verified, Error> {
        let Some(header) = self.header.filter(|_| self.is_complete && !self.has_failed) else {
            return Err(Error::Damaged(INCOMPLETE.to_owned()));
        };
        self.batch.applied = header.position;
        self.write_batch()?;
        let flushed = self.staged_store.store.flush()?;
        assert_eq!(flushed, header.position, "the last batch was written");
        let verified =
            self.verifier.verify(self.staged_store, header.position, (header.revision, header.compacted))?;
        if let Some(format) = self.format {
            let (tables, _) = V::parts(&verified);
            format.raise(tables.needed_release())?;
        }
        Ok(verified)
    }

    /// Starts a snapshot that is built from local data instead of being received. Takes the log position, the current
    /// and compacted revisions, and the rows of all tables.
    ///
    /// # Errors
    /// `Damaged`; I/O errors.
    pub fn begin_local(
        &mut self,
        position: LogPosition,
        (revision, compacted): (Revision, Revision),
        mut rows: Vec<TableWrite>,
    ) -> Result<(), Error> {
        self.add_record(Record::Header(Header { position, revision, compacted, bytes: 0 }))?;
        rows.sort_unstable_by(|left, right| (left.table, &left.key).cmp(&(right.table, &right.key)));
        for TableWrite { table, key, value } in rows {
            self.add_record(Record::Row(Row { table, key, value: value.unwrap_or_default() }))?;
            if self.batch_bytes >= BATCH_BYTES {
                self.write_batch()?;
            }
        }
        Ok(())
    }

    /// Adds the next change to a snapshot that is built from local data.
    ///
    /// # Errors
    /// `Damaged`; I/O errors.
    pub fn add(&mut self, change: StoredChange) -> Result<(), Error> {
        self.add_record(Record::Change(change))?;
        if self.batch_bytes >= BATCH_BYTES { self.write_batch() } else { Ok(()) }
    }

    /// Makes a snapshot that was built from local data durable, and recovers the state.
    ///
    /// # Errors
    /// `Damaged` if data is missing or invalid; I/O errors.
    pub fn finish_local(mut self) -> Result<V::Verified, Error> {
        self.is_complete = true;
        self.finish()
    }

    fn write_batch(&mut self) -> Result<(), Error> {
        let batch = Arc::new(std::mem::take(&mut self.batch));
        self.batch_bytes = 0;
        self.verifier.add_batch(&batch);
        Ok(self.staged_store.store.write(&batch)?)
    }

    fn add_record(&mut self, record: Record) -> Result<(), Error> {
        let out_of_order = |what: &str| Error::Damaged(format!("{what} is in the wrong place"));
        if self.is_complete {
            return Err(out_of_order("a record after the trailer"));
        }
        match (record, self.header) {
            (Record::Header(header), None) => {
                self.staged_store.store.check_space(header.bytes)?;
                self.header = Some(header);
                Ok(())
            }
            (Record::Row(row), Some(_)) => self.add_row(row).ok_or_else(|| out_of_order("a row")),
            (Record::Change(change), Some(header)) => {
                self.add_change(change, header.revision).ok_or_else(|| out_of_order("a change"))
            }
            (Record::Trailer(trailer), Some(_)) => self.check_trailer(trailer),
            (Record::Header(_), Some(_)) => Err(out_of_order("a header")),
            (_, None) => Err(out_of_order("a record before the header")),
        }
    }

    fn add_row(&mut self, row: Row) -> Option<()> {
        let Row { table, key, value } = row;
        let current = LastRecord::Row(table, key.clone());
        match &self.last {
            LastRecord::Nothing => {}
            LastRecord::Row(last, last_key) if (*last, last_key) < (table, &key) => {}
            _ => return None,
        }
        self.last = current;
        self.batch_bytes += key.len() + value.len() + ITEM_BYTES;
        self.counted.rows += 1;
        self.batch.tables.push(TableWrite { table, key, value: Some(value) });
        Some(())
    }

    fn add_change(&mut self, change: StoredChange, newest: Revision) -> Option<()> {
        let at = change.at;
        let is_ascending = !matches!(self.last, LastRecord::Change(last) if at <= last);
        if !is_ascending || !(1..=newest.0).contains(&at.main.0) {
            return None;
        }
        self.last = LastRecord::Change(at);
        self.batch_bytes += change.pair.len() + ITEM_BYTES;
        self.counted.changes += 1;
        self.batch.changes.push(change);
        Some(())
    }

    fn check_trailer(&mut self, trailer: Trailer) -> Result<(), Error> {
        let counted = Trailer { rows: self.counted.rows, changes: self.counted.changes, ..trailer };
        if trailer != counted || !self.decoder.ends_with(trailer) {
            return Err(Error::Damaged("its trailer does not match".to_owned()));
        }
        self.is_complete = true;
        Ok(())
    }
}

/// A complete and durable snapshot that is not installed yet. Dropping it discards the data, unless `keep_files` was
/// called.
pub struct ReceivedSnapshot {
    pub state: ReplicatedState,
    pub store_swap: StoreSwap,
}

impl std::fmt::Debug for ReceivedSnapshot {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ReceivedSnapshot").field("position", &self.position()).finish_non_exhaustive()
    }
}

impl ReceivedSnapshot {
    /// Returns the position of the last log entry that the snapshot includes.
    pub fn position(&self) -> LogPosition {
        self.store_swap.position
    }

    /// Returns the cluster's members as of the snapshot's last entry.
    pub fn members(&self) -> Arc<Membership> {
        self.state.tables.members.now()
    }

    /// Keeps the snapshot's files even if this value is dropped. Call it before resetting the WAL to start after the
    /// snapshot, because the old store is unusable from then on.
    pub fn keep_files(&self) {
        self.store_swap.staged_store.keep_files();
    }
}
