//! Reads etcd's WAL without modifying it. It verifies all records, but keeps only the locations of entries, so memory
//! use does not grow with their size. As in etcd, a torn last write is dropped, and any other corruption is an error.

use std::fs::{self, File};
use std::io::{self, BufReader, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use bytes::{Buf, Bytes};
use prost::Message;
use prost::encoding::decode_varint;

use super::{CHECKSUM, ENTRY, HAS_PADDING, LENGTH_BYTES, METADATA, Metadata, Record, SIZE_BITS, SNAPSHOT};
use super::{STATE, SnapshotRecord, segment_name};
use crate::base::ids::{ClusterId, LogIndex, LogPosition, MemberId, Term};
use crate::state::etcd_files::{DirectoryError, Error};
use crate::storage::wal::{HardState, Owner};
use crate::wire::etcd_raft::{self, EtcdEntry};

/// The size of a disk sector, which is written either completely or not at all.
const SECTOR_BYTES: u64 = 512;
const BUFFER_BYTES: usize = 256 << 10;
/// The protobuf tags of a record's three fields. Each is followed by a varint, and the last varint is the length of the
/// data.
const RECORD_KEYS: [u8; 3] = [1 << 3, 2 << 3, 3 << 3 | 2];
const MAX_HEADER_BYTES: u64 = 24;
/// The highest accepted raft index or term. It leaves headroom, so that later increments cannot overflow.
const MAX_NUMBER: u64 = i64::MAX as u64;

pub(crate) struct EtcdWal {
    pub owner: Owner,
    pub hard_state: HardState,
    /// The newest committed snapshot. The WAL has all entries after it.
    pub snapshot: LogPosition,
    /// Older committed snapshots after which the WAL also has all entries, newest first.
    pub earlier_snapshots: Vec<LogPosition>,
    /// Whether the WAL ends with a torn (incomplete) write, which is ignored.
    pub is_torn: bool,
    segments: Vec<(PathBuf, File)>,
    entries: Entries,
}

/// The locations of the last contiguous run of entries in the WAL.
#[derive(Default)]
struct Entries {
    /// The raft index just before the first entry in `locations`.
    after: u64,
    locations: Vec<RecordLocation>,
}

/// Where an entry's record is stored, and the entry's term.
#[derive(Clone, Copy)]
struct RecordLocation {
    term: u64,
    segment: usize,
    offset: u64,
    bytes: usize,
}

/// The state accumulated while scanning the WAL's records in order.
#[derive(Default)]
struct Scan {
    checksum: Option<u32>,
    owner: Option<Owner>,
    hard_state: HardState,
    /// The snapshots found so far, each with the segment and offset of its record.
    snapshots: Vec<(LogPosition, (usize, u64))>,
    entries: Entries,
    is_torn: bool,
}

impl EtcdWal {
    /// Reads and verifies all WAL segments in `dir`.
    ///
    /// # Errors
    /// `NoWal`, `Damaged`, `File`.
    pub fn read(dir: &Path) -> Result<Self, DirectoryError> {
        let damaged = |detail: String| DirectoryError::damaged(dir, detail);
        let (paths, mut scan, mut segments) = (list_segments(dir)?, Scan::default(), Vec::new());
        for (number, path) in paths.iter().enumerate() {
            let file = File::open(path).map_err(|source| Error::io(path, source))?;
            scan.segment((number, path, &file), number + 1 == paths.len())?;
            segments.push((path.clone(), file));
        }
        let Scan { owner, hard_state, mut snapshots, mut entries, is_torn, .. } = scan;
        let owner = owner.ok_or_else(|| damaged("it has no member ID".to_owned()))?;
        snapshots.retain(|(snapshot, _)| snapshot.index.0 <= hard_state.commit);
        snapshots.sort_unstable();
        let (snapshot, record) = snapshots.pop().unwrap_or_default();
        let LogPosition { index: LogIndex(index), term: Term(term) } = snapshot;
        if entries.after > index {
            return Err(damaged(format!("entry {} is missing", entries.after)));
        }
        // A snapshot from the leader replaces a raft log that does not contain the snapshot's entry. Keep only the
        // entries written after the snapshot's record.
        if index > entries.after && entries.location(index).is_none_or(|location| location.term != term) {
            entries.locations.retain(|location| (location.segment, location.offset) > record);
            entries.after = index;
        }
        if hard_state.commit > entries.last() {
            return Err(damaged(format!("the committed entry {} is missing", hard_state.commit)));
        }
        let earlier = snapshots.into_iter().rev().map(|(earlier, _)| earlier);
        let earlier_snapshots = earlier.filter(|earlier| earlier.index.0 >= entries.after).collect();
        Ok(Self { owner, hard_state, snapshot, earlier_snapshots, is_torn, segments, entries })
    }

    /// Returns the index of the WAL's first entry. If there are no entries, it is greater than the last index.
    pub fn first(&self) -> u64 {
        self.entries.after + 1
    }

    pub fn last(&self) -> u64 {
        self.entries.last()
    }

    /// Returns the index and term of the entry or snapshot at `index`, or `None` if the WAL has neither.
    pub fn position(&self, index: u64) -> Option<LogPosition> {
        let snapshot_position = Some(self.snapshot).filter(|snapshot| snapshot.index.0 == index);
        let entry_position =
            |location: &RecordLocation| LogPosition { index: LogIndex(index), term: Term(location.term) };
        self.entries.location(index).map(entry_position).or(snapshot_position)
    }

    /// Returns the approximate size of an entry, or 0 if the WAL does not have it.
    pub fn entry_bytes(&self, index: u64) -> u64 {
        self.entries.location(index).map_or(0, |location| location.bytes as u64)
    }

    /// Reads the entry at `index` from its segment file.
    ///
    /// # Errors
    /// `Damaged`, `File`.
    ///
    /// # Panics
    /// If the index is outside `first..=last`.
    pub fn entry(&self, index: u64) -> Result<EtcdEntry, DirectoryError> {
        let location = self.entries.location(index).expect("the log has the entry");
        let ((path, file), mut bytes) = (&self.segments[location.segment], vec![0; location.bytes]);
        file.read_exact_at(&mut bytes, location.offset).map_err(|source| Error::io(path, source))?;
        let entry = Record::decode(Bytes::from(bytes)).and_then(|record| EtcdEntry::decode(record.data));
        entry.map_err(|error| DirectoryError::damaged(path, error.to_string()))
    }
}

impl Entries {
    fn last(&self) -> u64 {
        self.after + self.locations.len() as u64
    }

    fn location(&self, index: u64) -> Option<&RecordLocation> {
        self.locations.get(usize::try_from(index.checked_sub(self.after + 1)?).ok()?)
    }

    /// Appends an entry, replacing any entries at or after its index. After a gap, which is normal when a snapshot was
    /// received, all earlier entries are dropped.
    fn add(&mut self, index: u64, location: RecordLocation) {
        if (self.after + 1..=self.last() + 1).contains(&index) {
            self.locations.truncate(usize::try_from(index - self.after - 1).expect("it is within the list"));
        } else {
            *self = Self { after: index - 1, locations: Vec::new() };
        }
        self.locations.push(location);
    }
}

impl Scan {
    fn segment(
        &mut self,
        (segment, path, file): (usize, &Path, &File),
        is_last: bool,
    ) -> Result<(), DirectoryError> {
        let io_error = |source| Error::io(path, source);
        let length = file.metadata().map_err(io_error)?.len();
        let (mut reader, mut start) = (BufReader::with_capacity(BUFFER_BYTES, file), 0);
        while start + LENGTH_BYTES <= length {
            let damaged =
                |detail: &str| DirectoryError::damaged(path, format!("the record at byte {start} {detail}"));
            let mut field = [0; LENGTH_BYTES as usize];
            reader.read_exact(&mut field).map_err(io_error)?;
            let Some((size, padding)) = parse_length_field(u64::from_le_bytes(field)) else { break };
            let offset = start + LENGTH_BYTES;
            let end = offset + size + padding;
            let check_length = || {
                let mut header = vec![0; (length - offset).min(MAX_HEADER_BYTES) as usize];
                file.read_exact_at(&mut header, offset).map_err(io_error)?;
                let differs = size_in_record(&header).is_some_and(|found| found != size);
                if differs { Err(damaged("has a wrong length")) } else { Ok(()) }
            };
            if end > length {
                self.is_torn = true;
                return if is_last { check_length() } else { Err(damaged("is truncated")) };
            }
            let mut padded = vec![0; usize::try_from(size + padding).expect("it is within a file")];
            reader.read_exact(&mut padded).map_err(io_error)?;
            let (padded, bytes) = (Bytes::from(padded), usize::try_from(size).expect("it is within a file"));
            match Record::decode(padded.slice(..bytes)).ok().filter(|record| self.accept_checksum(record)) {
                Some(record) => {
                    self.record(record, RecordLocation { term: 0, segment, offset, bytes })
                        .map_err(|detail| damaged(&detail))?;
                }
                None if is_last && has_unwritten_sector(offset, &padded) => {
                    self.is_torn = true;
                    return check_length();
                }
                None => return Err(damaged("has a wrong checksum")),
            }
            start = end;
        }
        Ok(())
    }

    /// Checks that a record continues the running checksum and, if it does, advances that checksum.
    fn accept_checksum(&mut self, record: &Record) -> bool {
        let expected = match self.checksum {
            // Earlier segments may have been deleted, so trust the first checksum record as the starting value.
            None if record.kind == CHECKSUM => record.checksum,
            before => crc32c::crc32c_append(before.unwrap_or_default(), &record.data),
        };
        if record.checksum == expected {
            self.checksum = Some(expected);
        }
        record.checksum == expected
    }

    fn record(&mut self, Record { kind, data, .. }: Record, location: RecordLocation) -> Result<(), String> {
        let invalid = |error: prost::DecodeError| format!("is invalid: {error}");
        let in_range = |numbers: &[u64]| match numbers.iter().all(|number| *number <= MAX_NUMBER) {
            true => Ok(()),
            false => Err("has an invalid index or term".to_owned()),
        };
        match kind {
            METADATA => {
                let Metadata { member, cluster } = Metadata::decode(data).map_err(invalid)?;
                let owner = Owner { member: MemberId(member), cluster: ClusterId(cluster) };
                if *self.owner.get_or_insert(owner) != owner {
                    return Err(format!("belongs to {owner}, unlike the records before it"));
                }
            }
            ENTRY => {
                let EtcdEntry { index, term, .. } = EtcdEntry::decode(data).map_err(invalid)?;
                in_range(&[index.wrapping_sub(1), term])?;
                self.entries.add(index, RecordLocation { term, ..location });
            }
            STATE => {
                let etcd_raft::EtcdHardState { term, vote, commit } =
                    Message::decode(data).map_err(invalid)?;
                in_range(&[term, commit])?;
                self.hard_state = HardState { term, vote, commit };
            }
            SNAPSHOT => {
                let SnapshotRecord { index, term, .. } = SnapshotRecord::decode(data).map_err(invalid)?;
                in_range(&[index, term])?;
                let position = LogPosition { index: LogIndex(index), term: Term(term) };
                self.snapshots.push((position, (location.segment, location.offset)));
            }
            CHECKSUM => {}
            _ => return Err(format!("has the unknown type {kind}")),
        }
        Ok(())
    }
}

/// Returns the size of a record and of its padding, or `None` for the zero length field that ends a segment.
fn parse_length_field(field: u64) -> Option<(u64, u64)> {
    let (size, high_bits) = (field & ((1 << SIZE_BITS) - 1), field >> SIZE_BITS);
    (field != 0).then_some((size, if high_bits & HAS_PADDING == 0 { 0 } else { high_bits & 7 }))
}

/// Computes a record's size from its own protobuf header, or returns `None` if the header was not fully written. The
/// length field has no checksum, so without this cross-check, a corrupt length would look like a torn write.
fn size_in_record(start: &[u8]) -> Option<u64> {
    let (mut rest, mut number) = (start, 0);
    for key in RECORD_KEYS {
        (rest.try_get_u8().ok()? == key).then_some(())?;
        number = decode_varint(&mut rest).ok()?;
    }
    let header = &start[..start.len() - rest.len()];
    header.last().filter(|last| **last != 0).and(number.checked_add(header.len() as u64))
}

/// Checks whether the record's bytes in any one sector are all zero, which indicates a torn write.
fn has_unwritten_sector(offset: u64, record: &[u8]) -> bool {
    let in_first = usize::try_from(SECTOR_BYTES - offset % SECTOR_BYTES).expect("a sector is small");
    let (first, rest) = record.split_at(in_first.min(record.len()));
    std::iter::once(first)
        .chain(rest.chunks(SECTOR_BYTES as usize))
        .any(|part| part.iter().all(|byte| *byte == 0))
}

/// Returns the paths of the WAL segments in order, and fails if one is missing. As in etcd, other files are ignored.
fn list_segments(dir: &Path) -> Result<Vec<PathBuf>, DirectoryError> {
    let listed = fs::read_dir(dir).and_then(Iterator::collect::<io::Result<Vec<_>>>);
    let listed = match listed {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        listed => listed.map_err(|source| Error::io(dir, source))?,
    };
    let mut segments: Vec<_> = listed
        .iter()
        .filter_map(|entry| Some((segment_number(entry.file_name().to_str()?)?, entry.path())))
        .collect();
    segments.sort_unstable();
    if segments.is_empty() {
        return Err(DirectoryError::NoWal(dir.to_owned()));
    }
    if let Some(pair) = segments.windows(2).find(|pair| pair[1].0 - pair[0].0 != 1) {
        return Err(DirectoryError::damaged(&pair[1].1, "the segment before it is missing"));
    }
    Ok(segments.into_iter().map(|(_, path)| path).collect())
}

fn segment_number(name: &str) -> Option<u64> {
    let (number, index) = name.strip_suffix(".wal")?.split_once('-')?;
    let (number, index) = (u64::from_str_radix(number, 16).ok()?, u64::from_str_radix(index, 16).ok()?);
    (segment_name(number, index) == name).then_some(number)
}
