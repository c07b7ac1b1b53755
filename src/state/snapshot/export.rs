//! Sending a snapshot. Its pieces are read while writes continue. Only a few pieces are in memory at once.

use std::time::Instant;

use bytes::Bytes;

use super::Error;
use super::format::{Encoder, Header, Record, Row};
use crate::base::ids::{FullRevision, LogPosition, Revision};
use crate::state::members::Membership;
use crate::state::mvcc::{ChangeSlice, CompactionPin, Snapshot};
use crate::storage::{Table, TableWrite};

/// Bytes of pairs in one read of the store.
const SLICE_BYTES: usize = 256 << 10;
/// A piece is sent after this many reads, even an empty one. Gigabytes of compacted changes may follow each other, and
/// the receiver would give up during the silence.
const MAX_READS_PER_CHUNK: usize = 64;

/// The state after one log entry. Compactions keep its data until it is dropped or its pin expires.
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
    /// `rows` has the rows of all tables, except those of the key space and the members. Each row has a value, as of
    /// `position`.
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

    /// The members of the cluster after that entry.
    pub fn members(&self) -> &Membership {
        &self.members
    }

    pub fn position(&self) -> LogPosition {
        self.position
    }

    /// The current revision, and that of the last compaction.
    pub fn revisions(&self) -> (Revision, Revision) {
        (self.snapshot.revision(), self.snapshot.compacted())
    }

    /// The rows of a table, in order.
    pub fn table(&self, table: Table) -> impl Iterator<Item = (&Bytes, &Bytes)> {
        self.rows.iter().filter(move |row| row.table == table).map(|row| (&row.key, &row.value))
    }

    /// The next changes from `from` on, in order. Reads the store, so it needs a thread that may block.
    ///
    /// # Errors
    /// `Expired`; I/O errors.
    pub fn changes(&self, from: FullRevision) -> Result<ChangeSlice, Error> {
        self.unless_expired(self.snapshot.slice(from, SLICE_BYTES)?)
    }

    /// Like `changes`, with only the newest change of each key that exists. There are `live_keys` of these.
    pub(crate) fn live_changes(&self, from: FullRevision) -> Result<ChangeSlice, Error> {
        self.unless_expired(self.snapshot.live_slice(from, SLICE_BYTES)?)
    }

    pub(crate) fn live_keys(&self) -> u64 {
        self.snapshot.live_keys()
    }

    /// Moves the time at which the pin expires, unless it has expired.
    pub(crate) fn renew_pin(&mut self, until: Instant) {
        self.pin.renew(until);
    }

    /// Called after the read. The data is complete if the pin still holds, or if no newer compaction exists.
    fn unless_expired(&self, slice: ChangeSlice) -> Result<ChangeSlice, Error> {
        let is_complete = self.pin.holds(Instant::now()) || self.snapshot.has_newest_compaction();
        if is_complete { Ok(slice) } else { Err(Error::Expired) }
    }

    /// The whole snapshot in pieces. Reads the store, so it needs a thread that may block.
    pub fn pieces(self) -> Pieces {
        Pieces { source: self, section: Section::Header, encoder: Encoder::default(), rows: 0, changes: 0 }
    }

    fn header(&self) -> Header {
        let (revision, compacted) = (self.snapshot.revision(), self.snapshot.compacted());
        Header { position: self.position, revision, compacted, bytes: self.bytes }
    }
}

/// The next part of the snapshot.
enum Section {
    Header,
    /// The number of the next row.
    Rows(usize),
    Changes(FullRevision),
    Trailer,
    Done,
}

/// The pieces of a snapshot. The iterator ends after the last piece, or after an error.
pub struct Pieces {
    source: SnapshotSource,
    section: Section,
    encoder: Encoder,
    /// Numbers of the rows and changes that the encoder has.
    rows: u64,
    changes: u64,
}

impl Pieces {
    /// Passes the next records to the encoder.
    fn read(&mut self) -> Result<(), Error> {
        self.section = match self.section {
            Section::Header => {
                self.encoder.push(&Record::Header(self.source.header()))?;
                // Read here, because `apply` must not wait for an incomplete hash.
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

impl Iterator for Pieces {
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
