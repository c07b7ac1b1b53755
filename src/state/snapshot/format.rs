//! The wire format of a snapshot: a sequence of records, split into chunks. A record may span chunks. Each chunk has a
//! sequence number and a checksum, and the last record has a checksum of all earlier records. Numbers are little
//! endian. The decoder never allocates memory based on a received length.
//!
//! ```text
//! chunk     number u64 | length u32 | CRC32C u32 of number, length and payload | payload
//! record    kind u8 | length u32 | body
//! header    "decklog state" | format u32 | index u64 | term u64 | revision i64 | compacted i64 | bytes u64
//! row       table u8 | length of the key u32 | key | value
//! change    main i64 | sub u32 | flags u8 (1: deletion) | pair
//! trailer   rows u64 | changes u64 | bytes before it u64 | CRC32C u32 of these bytes
//! ```

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::Error;
use crate::base::ids::{FullRevision, LogIndex, LogPosition, Revision, Term};
use crate::storage::checksum::{self, ChecksumSuffix};
use crate::storage::{StoredChange, Table};

/// Maximum size of a snapshot chunk. With chunks of 128 KiB instead, a new member takes a third longer to receive a
/// snapshot.
pub const MAX_CHUNK_BYTES: usize = 1 << 20;
const CHUNK_HEADER_BYTES: usize = 16;
/// A chunk is sent once it reaches this size. The margin below the maximum means that records rarely span two chunks.
const TARGET_CHUNK_BYTES: usize = MAX_CHUNK_BYTES * 3 / 4;
/// Maximum size of a record's body. It is far above the request size limit.
pub(super) const MAX_RECORD_BYTES: usize = 1 << 30;
const RECORD_HEADER_BYTES: usize = 5;
const MAGIC: &[u8] = b"decklog state";
const FORMAT: u32 = 1;

const HEADER: u8 = 1;
const ROW: u8 = 2;
const CHANGE: u8 = 3;
const TRAILER: u8 = 4;

/// All tables, in the order in which their rows are sent.
pub(super) const TABLES: [Table; 5] = [Table::Meta, Table::Lease, Table::Alarm, Table::Member, Table::Auth];

/// The first record of a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Header {
    pub position: LogPosition,
    pub revision: Revision,
    pub compacted: Revision,
    /// Approximate size of all pairs.
    pub bytes: u64,
}

/// A row of a table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Row {
    pub table: Table,
    pub key: Bytes,
    pub value: Bytes,
}

/// The last record of a snapshot: counts and a checksum of all earlier records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Trailer {
    pub rows: u64,
    pub changes: u64,
    pub bytes: u64,
    pub checksum: u32,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Record {
    Header(Header),
    Row(Row),
    Change(StoredChange),
    Trailer(Trailer),
}

fn damaged<T>(what: &str) -> Result<T, Error> {
    Err(Error::Damaged(what.to_owned()))
}

/// The length and checksum of the bytes processed so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct RunningChecksum {
    bytes: u64,
    checksum: u32,
}

impl RunningChecksum {
    fn with(self, bytes: &[u8]) -> Self {
        self.with_payload(PayloadChecksum::of(bytes))
    }

    fn with_payload(self, payload: PayloadChecksum) -> Self {
        // A damaged trailer may claim any length.
        let bytes = self.bytes.wrapping_add(payload.bytes as u64);
        Self { bytes, checksum: payload.suffix.append_to(self.checksum) }
    }
}

/// The checksum of a chunk's payload alone. Both the chunk's checksum and the trailer's are derived from it, so the
/// payload is read only once.
#[derive(Clone, Copy)]
struct PayloadChecksum {
    bytes: usize,
    suffix: ChecksumSuffix,
}

impl PayloadChecksum {
    fn of(payload: &[u8]) -> Self {
        let bytes = payload.len();
        Self { bytes, suffix: ChecksumSuffix::new(crc32c::crc32c(payload), bytes as u64) }
    }

    fn for_chunk(self, number: u64, length: u32) -> u32 {
        self.suffix.append_to(checksum::of(&[&number.to_le_bytes(), &length.to_le_bytes()]))
    }
}

/// Packs records into chunks.
pub(super) struct Encoder {
    /// Space for the next chunk's header, followed by the unsent records, which may fill several chunks.
    buffer: BytesMut,
    number: u64,
    /// The length and checksum of the payloads of all earlier chunks.
    sent: RunningChecksum,
}

impl Default for Encoder {
    fn default() -> Self {
        Self { buffer: Self::new_buffer(), number: 0, sent: RunningChecksum::default() }
    }
}

impl Encoder {
    fn new_buffer() -> BytesMut {
        let mut buffer = BytesMut::with_capacity(MAX_CHUNK_BYTES);
        buffer.put_bytes(0, CHUNK_HEADER_BYTES);
        buffer
    }

    /// # Errors
    /// `TooLarge`.
    pub fn push(&mut self, record: &Record) -> Result<(), Error> {
        record.encode(&mut self.buffer)
    }

    /// Appends the trailer, which must be the last record. `rows` and `changes` are the numbers of those records in the
    /// snapshot.
    pub fn push_trailer(&mut self, rows: u64, changes: u64) {
        let RunningChecksum { bytes, checksum } = self.sent.with(&self.buffer[CHUNK_HEADER_BYTES..]);
        let trailer = Record::Trailer(Trailer { rows, changes, bytes, checksum });
        self.push(&trailer).expect("a trailer is small");
    }

    pub fn is_chunk_ready(&self) -> bool {
        self.buffer.len() >= TARGET_CHUNK_BYTES
    }

    /// Returns the next chunk, or `None` if no data is buffered.
    pub fn next_chunk(&mut self) -> Option<Bytes> {
        (self.buffer.len() > CHUNK_HEADER_BYTES).then(|| self.take_chunk())
    }

    /// Returns the next chunk, even if its payload is empty.
    pub fn take_chunk(&mut self) -> Bytes {
        let mut chunk = if self.buffer.len() <= MAX_CHUNK_BYTES {
            std::mem::replace(&mut self.buffer, Self::new_buffer())
        } else {
            let chunk = BytesMut::from(&self.buffer[..MAX_CHUNK_BYTES]);
            // Keep the last bytes of the copied part as space for the next chunk's header.
            self.buffer.advance(MAX_CHUNK_BYTES - CHUNK_HEADER_BYTES);
            if self.buffer.len() <= MAX_CHUNK_BYTES {
                // Copy the remainder to a new buffer, because the tail of a long record would otherwise keep the whole
                // record in memory.
                let rest = std::mem::replace(&mut self.buffer, Self::new_buffer());
                self.buffer.put_slice(&rest[CHUNK_HEADER_BYTES..]);
            }
            chunk
        };
        let (mut header, payload) = chunk.split_at_mut(CHUNK_HEADER_BYTES);
        let checksum = PayloadChecksum::of(payload);
        self.sent = self.sent.with_payload(checksum);
        let length = u32::try_from(payload.len()).expect("a payload has at most 1 MiB");
        header.put_u64_le(self.number);
        header.put_u32_le(length);
        header.put_u32_le(checksum.for_chunk(self.number, length));
        self.number += 1;
        chunk.freeze()
    }
}

impl Record {
    /// Appends the encoded record to `into`.
    ///
    /// # Errors
    /// `TooLarge`.
    pub fn encode(&self, into: &mut BytesMut) -> Result<(), Error> {
        let start = into.len();
        into.put_bytes(0, RECORD_HEADER_BYTES);
        let kind = match self {
            Self::Header(header) => {
                header.encode(into);
                HEADER
            }
            Self::Row(row) => {
                row.encode(into)?;
                ROW
            }
            Self::Change(change) => {
                into.put_i64_le(change.at.main.0);
                into.put_u32_le(change.at.sub);
                into.put_u8(change.tombstone.into());
                into.put_slice(&change.pair);
                CHANGE
            }
            Self::Trailer(trailer) => {
                into.put_u64_le(trailer.rows);
                into.put_u64_le(trailer.changes);
                into.put_u64_le(trailer.bytes);
                into.put_u32_le(trailer.checksum);
                TRAILER
            }
        };
        let bytes = into.len() - start - RECORD_HEADER_BYTES;
        let length = u32::try_from(bytes).ok().filter(|_| bytes <= MAX_RECORD_BYTES);
        let length = length.ok_or(Error::TooLarge { bytes })?;
        into[start] = kind;
        into[start + 1..start + RECORD_HEADER_BYTES].copy_from_slice(&length.to_le_bytes());
        Ok(())
    }
}

impl Header {
    fn encode(&self, into: &mut BytesMut) {
        into.put_slice(MAGIC);
        into.put_u32_le(FORMAT);
        into.put_u64_le(self.position.index.0);
        into.put_u64_le(self.position.term.0);
        into.put_i64_le(self.revision.0);
        into.put_i64_le(self.compacted.0);
        into.put_u64_le(self.bytes);
    }

    fn decode(mut body: Bytes) -> Result<Self, Error> {
        if body.len() < MAGIC.len() + 4 || !body.starts_with(MAGIC) {
            return damaged("it is not a snapshot");
        }
        body.advance(MAGIC.len());
        let format = body.get_u32_le();
        if format != FORMAT {
            return Err(Error::Damaged(format!(
                "it has format {format}, but this version reads only format {FORMAT}"
            )));
        }
        if body.len() != 40 {
            return damaged("its header has a wrong length");
        }
        let position = LogPosition { index: LogIndex(body.get_u64_le()), term: Term(body.get_u64_le()) };
        let (revision, compacted) = (Revision(body.get_i64_le()), Revision(body.get_i64_le()));
        if position.index.0 == 0 || position.index.0.max(position.term.0) > i64::MAX as u64 {
            return damaged("its log position is invalid");
        }
        if !(1..i64::MAX).contains(&revision.0) || !(-1..=revision.0).contains(&compacted.0) {
            return damaged("its revisions are invalid");
        }
        Ok(Self { position, revision, compacted, bytes: body.get_u64_le() })
    }
}

impl Row {
    fn encode(&self, into: &mut BytesMut) -> Result<(), Error> {
        let bytes = self.key.len();
        let number = TABLES.iter().position(|table| *table == self.table).expect("every table is listed");
        into.put_u8(u8::try_from(number).expect("there are five"));
        into.put_u32_le(u32::try_from(bytes).map_err(|_too_long| Error::TooLarge { bytes })?);
        into.put_slice(&self.key);
        into.put_slice(&self.value);
        Ok(())
    }

    fn decode(mut body: Bytes) -> Result<Self, Error> {
        if body.len() < 5 {
            return damaged("a row has a wrong length");
        }
        let Some(table) = TABLES.get(usize::from(body.get_u8())).copied() else {
            return damaged("a row belongs to an unknown table");
        };
        let length = body.get_u32_le() as usize;
        if length > body.len() {
            return damaged("a row has a wrong length");
        }
        let key = body.split_to(length);
        Ok(Self { table, key, value: body })
    }
}

fn decode_change(mut body: Bytes) -> Result<StoredChange, Error> {
    if body.len() < 13 {
        return damaged("a change has a wrong length");
    }
    let at = FullRevision { main: Revision(body.get_i64_le()), sub: body.get_u32_le() };
    let tombstone = match body.get_u8() {
        0 => false,
        1 => true,
        _ => return damaged("a change has unknown flags"),
    };
    Ok(StoredChange { at, tombstone, pair: body })
}

fn decode_trailer(mut body: Bytes) -> Result<Trailer, Error> {
    if body.len() != 28 {
        return damaged("its trailer has a wrong length");
    }
    Ok(Trailer {
        rows: body.get_u64_le(),
        changes: body.get_u64_le(),
        bytes: body.get_u64_le(),
        checksum: body.get_u32_le(),
    })
}

/// Decodes records from chunks. A record shares its chunk's memory, unless it started in an earlier chunk.
#[derive(Default)]
pub(super) struct Decoder {
    /// The part of the last chunk's payload that has not been decoded yet.
    rest: Bytes,
    /// The bytes so far of a record that spans chunks.
    partial: BytesMut,
    chunks: u64,
    /// The length and checksum of the payloads of all chunks so far.
    received: RunningChecksum,
}

impl Decoder {
    /// Adds the next chunk. Call it only after `next` has returned `None`.
    ///
    /// # Errors
    /// `Damaged` if the chunk is corrupt or out of order.
    pub fn push(&mut self, chunk: &Bytes) -> Result<(), Error> {
        debug_assert!(self.rest.is_empty(), "the previous payload was decoded");
        if chunk.len() < CHUNK_HEADER_BYTES || chunk.len() > MAX_CHUNK_BYTES {
            return damaged("a chunk has a wrong length");
        }
        let mut payload = chunk.clone();
        let (number, length, expected) = (payload.get_u64_le(), payload.get_u32_le(), payload.get_u32_le());
        let checksum = PayloadChecksum::of(&payload);
        if length as usize != payload.len() || expected != checksum.for_chunk(number, length) {
            return damaged("a chunk fails its checksum");
        }
        if number != self.chunks {
            return Err(Error::Damaged(format!("chunk {number} arrived instead of chunk {}", self.chunks)));
        }
        (self.rest, self.chunks, self.received) = (payload, number + 1, self.received.with_payload(checksum));
        Ok(())
    }

    /// Checks that nothing follows `trailer`, and that it has the length and checksum of all records before it.
    pub fn ends_with(&self, trailer: Trailer) -> bool {
        let mut encoded = BytesMut::new();
        Record::Trailer(trailer).encode(&mut encoded).expect("a trailer is small");
        let claimed = RunningChecksum { bytes: trailer.bytes, checksum: trailer.checksum };
        self.rest.is_empty() && claimed.with(&encoded) == self.received
    }

    /// Returns the next complete record, or `None` if another chunk is needed.
    ///
    /// # Errors
    /// `Damaged`.
    pub fn next(&mut self) -> Result<Option<Record>, Error> {
        let record =
            if self.partial.is_empty() { self.next_from_payload()? } else { self.continue_partial()? };
        let Some(mut record) = record else {
            return Ok(None);
        };
        let kind = record[0];
        record.advance(RECORD_HEADER_BYTES);
        Ok(Some(match kind {
            HEADER => Record::Header(Header::decode(record)?),
            ROW => Record::Row(Row::decode(record)?),
            CHANGE => Record::Change(decode_change(record)?),
            _ => Record::Trailer(decode_trailer(record)?),
        }))
    }

    fn next_from_payload(&mut self) -> Result<Option<Bytes>, Error> {
        let whole = record_bytes(&self.rest)?.filter(|bytes| *bytes <= self.rest.len());
        if whole.is_none() {
            self.extend_partial(usize::MAX);
        }
        Ok(whole.map(|bytes| self.rest.split_to(bytes)))
    }

    fn continue_partial(&mut self) -> Result<Option<Bytes>, Error> {
        self.extend_partial(RECORD_HEADER_BYTES);
        let is_complete = record_bytes(&self.partial)?.is_some_and(|bytes| self.extend_partial(bytes));
        Ok(is_complete.then(|| std::mem::take(&mut self.partial).freeze()))
    }

    /// Extends the partial record to `bytes` bytes from the payload. Returns whether the payload had enough data.
    fn extend_partial(&mut self, bytes: usize) -> bool {
        let more = bytes.saturating_sub(self.partial.len()).min(self.rest.len());
        self.partial.extend_from_slice(&self.rest.split_to(more));
        self.partial.len() >= bytes
    }
}

/// Returns the total length of the record that starts with `partial`, or `None` if its header is incomplete.
///
/// # Errors
/// `Damaged`.
fn record_bytes(partial: &[u8]) -> Result<Option<usize>, Error> {
    let Some([kind, length @ ..]) = partial.first_chunk::<RECORD_HEADER_BYTES>() else {
        return Ok(None);
    };
    let length = u32::from_le_bytes(*length) as usize;
    if !(HEADER..=TRAILER).contains(kind) || length > MAX_RECORD_BYTES {
        return damaged("it contains an invalid record");
    }
    Ok(Some(RECORD_HEADER_BYTES + length))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(main: i64, bytes: usize) -> Record {
        let at = FullRevision { main: Revision(main), sub: 0 };
        Record::Change(StoredChange { at, tombstone: false, pair: vec![main as u8; bytes].into() })
    }

    /// Encodes changes with pairs of these lengths, and decodes them again.
    fn check_round_trip(lengths: impl IntoIterator<Item = usize>, is_read_meanwhile: bool) {
        let sent: Vec<_> = (1..).zip(lengths).map(|(main, bytes)| change(main, bytes)).collect();
        let (mut encoder, mut chunks) = (Encoder::default(), Vec::new());
        for record in &sent {
            encoder.push(record).expect("not too large");
            while is_read_meanwhile && encoder.is_chunk_ready() {
                chunks.extend(encoder.next_chunk());
            }
        }
        encoder.push_trailer(0, sent.len() as u64);
        chunks.extend(std::iter::from_fn(|| encoder.next_chunk()));

        let (mut decoder, mut decoded) = (Decoder::default(), Vec::new());
        for chunk in &chunks {
            assert!(chunk.len() <= MAX_CHUNK_BYTES);
            let expected = checksum::of(&[&chunk[..12], &chunk[CHUNK_HEADER_BYTES..]]);
            assert_eq!(chunk[12..CHUNK_HEADER_BYTES], expected.to_le_bytes());
            decoder.push(chunk).expect("a valid chunk");
            decoded.extend(std::iter::from_fn(|| decoder.next().expect("nothing is damaged")));
        }
        let Some(Record::Trailer(trailer)) = decoded.pop() else { panic!("the trailer is last") };
        let payloads = chunks.iter().map(|chunk| &chunk[CHUNK_HEADER_BYTES..]).collect::<Vec<_>>().concat();
        assert_eq!(trailer.checksum, crc32c::crc32c(&payloads[..trailer.bytes as usize]));
        assert!(decoder.ends_with(trailer));
        assert!(!decoder.ends_with(Trailer { bytes: u64::MAX, ..trailer }));
        assert!(!decoder.ends_with(Trailer { checksum: !trailer.checksum, ..trailer }));
        assert!(decoded == sent, "the decoded records differ");
    }

    #[test]
    fn records_survive_any_chunk_boundary() {
        let full = MAX_CHUNK_BYTES - CHUNK_HEADER_BYTES;
        // The first record ends exactly at a chunk boundary. The following records start 0, 1, 3, 6... bytes before
        // one.
        let lengths = || (0..8).map(|less| full - 18 - less).chain([0, 1, 3 * full, 500, 0]);
        check_round_trip(lengths(), false);
        check_round_trip(lengths(), true);
        // Make the trailer start `left` bytes before the end of a chunk.
        for left in 0..40 {
            check_round_trip([full - 18 - left], false);
        }
    }
}
