//! Produces a snapshot for sending. It is read in chunks while writes continue, and only a few chunks are in memory at
//! once.

use std::time::Instant;

use bytes::Bytes;

use super::Error;
use super::format::{Encoder, Header, Record, Row};
use crate::base::ids::{FullRevision, LogPosition, Revision};
use crate::state::members::Membership;
use crate::state::mvcc::{ChangeSlice, CompactionPin, Snapshot};
use crate::storage::{ChangeList, ListedChange, StoredChange, Table, TableWrite};

/// The approximate number of bytes of pairs to read from the store at a time.
const SLICE_BYTES: usize = 256 << 10;
/// A chunk is sent after this many store reads, even if it is empty. The sender may have to skip gigabytes of compacted
/// changes, and the receiver would time out if nothing arrived.
const MAX_READS_PER_CHUNK: usize = 64;

/// The replicated state after one log entry. Its data is protected from compaction until this value is dropped or its
/// pin expires.
pub struct SnapshotSource {
    pub(super) position: LogPosition,
    pub(super) snapshot: Snapshot,
    pub(super) pin: CompactionPin,
    members: Membership,
    /// Rows of all tables, sorted by table and key.
    pub(super) rows: Vec<Row>,
    /// Approximate size of all pairs.
    bytes: u64,
}

impl std::fmt::Debug for SnapshotSource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SnapshotSource").field("position", &self.position).finish_non_exhaustive()
    }
}

impl SnapshotSource {
    /// Captures the state at `position`. `rows` must hold the rows of all tables except the meta and member tables,
    /// each with its value at `position`.
    pub fn new(
        position: LogPosition,
        (snapshot, pin): (Snapshot, CompactionPin),
        members: Membership,
        rows: Vec<TableWrite>,
        bytes: u64,
    ) -> Self {
        let rows = snapshot.meta_rows().into_iter().chain(members.rows()).chain(rows);
        let mut source = Self { position, snapshot, pin, members, rows: Vec::new(), bytes };
        source.add_rows(rows);
        source
    }

    fn add_rows(&mut self, rows: impl IntoIterator<Item = TableWrite>) {
        let row = |TableWrite { table, key, value }| Some(Row { table, key, value: value? });
        self.rows.extend(rows.into_iter().filter_map(row));
        self.rows.sort_unstable_by(|left, right| (left.table, &left.key).cmp(&(right.table, &right.key)));
    }

    /// Returns the cluster's members as of the snapshot's last entry.
    pub fn members(&self) -> &Membership {
        &self.members
    }

    pub fn position(&self) -> LogPosition {
        self.position
    }

    /// Returns the current revision and the compacted revision.
    pub fn revisions(&self) -> (Revision, Revision) {
        (self.snapshot.revision(), self.snapshot.compacted())
    }

    /// Returns the rows of a table in key order.
    pub fn table(&self, table: Table) -> impl Iterator<Item = (&Bytes, &Bytes)> {
        self.rows.iter().filter(move |row| row.table == table).map(|row| (&row.key, &row.value))
    }

    /// Returns the next changes starting at `from`, in order. Reads the store, so it must run on a thread that may
    /// block.
    ///
    /// # Errors
    /// `Expired`; I/O errors.
    pub fn changes(&self, from: FullRevision) -> Result<ChangeSlice, Error> {
        self.unless_expired(self.snapshot.slice(from, SLICE_BYTES)?)
    }

    /// Lists all changes, with the lengths that their pairs have in etcd. It visits the whole index, so it must run on a
    /// thread that may block.
    pub(crate) fn list_changes(&self) -> Result<ChangeList, Error> {
        let list = self.snapshot.list_changes();
        Ok(self.unless_expired(list)??)
    }

    /// Reads the next changes of the list from `list_changes`. Returns none at its end.
    pub(crate) fn read_listed(
        &self,
        listed: &mut impl Iterator<Item = ListedChange>,
    ) -> Result<Vec<StoredChange>, Error> {
        let changes = self.snapshot.read_listed(listed, SLICE_BYTES);
        Ok(self.unless_expired(changes)??)
    }

    /// Returns the next changes starting at `from` that are the newest version of an existing key. The whole snapshot
    /// has `live_keys` of them.
    pub(crate) fn live_changes(&self, from: FullRevision) -> Result<ChangeSlice, Error> {
        self.unless_expired(self.snapshot.live_slice(from, SLICE_BYTES)?)
    }

    pub(crate) fn live_keys(&self) -> u64 {
        self.snapshot.live_keys()
    }

    /// Protects the snapshot's data from compaction until `until`, unless the protection has already expired.
    pub(crate) fn renew_pin(&mut self, until: Instant) {
        self.pin.renew(until);
    }

    /// Returns `slice`, or `Expired` if a compaction may have removed changes while it was read. Call it after the
    /// read. The slice is complete if the pin still holds or no newer compaction exists.
    fn unless_expired<T>(&self, slice: T) -> Result<T, Error> {
        let is_complete = self.pin.holds(Instant::now()) || self.snapshot.has_newest_compaction();
        if is_complete { Ok(slice) } else { Err(Error::Expired) }
    }

    /// Returns an iterator over the encoded chunks of the snapshot. It reads the store, so it must run on a thread that
    /// may block.
    pub fn chunks(self) -> Chunks {
        Chunks { source: self, section: Section::Header, encoder: Encoder::default(), rows: 0, changes: 0 }
    }

    fn header(&self) -> Header {
        let (revision, compacted) = (self.snapshot.revision(), self.snapshot.compacted());
        Header { position: self.position, revision, compacted, bytes: self.bytes }
    }
}

/// The section of the snapshot to encode next.
enum Section {
    Header,
    /// The table rows, with the position of the next one.
    Rows(usize),
    Changes(FullRevision),
    Trailer,
    Done,
}

/// An iterator over the chunks of a snapshot. It ends after the last chunk or the first error.
pub struct Chunks {
    source: SnapshotSource,
    section: Section,
    encoder: Encoder,
    /// The numbers of rows and changes encoded so far.
    rows: u64,
    changes: u64,
}

impl Chunks {
    /// Passes the next records to the encoder.
    fn read(&mut self) -> Result<(), Error> {
        self.section = match self.section {
            Section::Header => {
                self.encoder.push(&Record::Header(self.source.header()))?;
                // Fetch the HashKV values of recent compactions here, not when the snapshot is captured. Computing an
                // unfinished one reads the store, which must not block `apply`.
                let hashes = self.source.snapshot.hashes_row()?;
                self.source.add_rows(hashes);
                Section::Rows(0)
            }
            Section::Rows(number) => match self.source.rows.get(number).cloned() {
                Some(row) => {
                    self.encoder.push(&Record::Row(row))?;
                    self.rows += 1;
                    Section::Rows(number + 1)
                }
                None => Section::Changes(FullRevision::default()),
            },
            Section::Changes(from) => self.read_changes(from)?.map_or(Section::Trailer, Section::Changes),
            Section::Trailer => {
                let (indexed, found) = (self.source.snapshot.count_changes(), self.changes);
                if indexed != found {
                    return Err(Error::Incomplete { named: indexed, found });
                }
                self.encoder.push_trailer(self.rows, self.changes);
                Section::Done
            }
            Section::Done => Section::Done,
        };
        Ok(())
    }

    fn read_changes(&mut self, from: FullRevision) -> Result<Option<FullRevision>, Error> {
        let slice = self.source.changes(from)?;
        for change in slice.changes {
            self.encoder.push(&Record::Change(change))?;
            self.changes += 1;
        }
        Ok(slice.next)
    }
}

impl Iterator for Chunks {
    type Item = Result<Bytes, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        let mut reads = 0;
        while !self.encoder.is_chunk_ready() && !matches!(self.section, Section::Done) {
            reads += usize::from(matches!(self.section, Section::Changes(_)));
            if reads > MAX_READS_PER_CHUNK {
                return Some(Ok(self.encoder.take_chunk()));
            }
            if let Err(error) = self.read() {
                self.section = Section::Done;
                self.encoder = Encoder::default();
                return Some(Err(error));
            }
        }
        self.encoder.next_chunk().map(Ok)
    }
}
