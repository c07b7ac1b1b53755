//! Tests receiving snapshot chunks with corrupt bytes, wrong counts and lengths, or invalid records inside valid
//! chunks.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use decklog::internal::ids::{FullRevision, LogIndex, LogPosition, Term};
use decklog::internal::pipeline::Applier;
use decklog::internal::snapshot::{Error, Importer, MAX_CHUNK_BYTES};
use decklog::internal::state::{Keyspace, Membership, ReplicatedState, Tables};
use decklog::internal::storage::{
    Error as StoreError, MemoryStore, Removal, RowCheck, Sizes, Store, StoreBatch, StoredChange, Table,
    VisitPair,
};
use decklog::internal::wire::KeyValue;
use parking_lot::Mutex;
use prost::Message;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::{damage, in_own_process, with_memory_limit};

/// Allowed memory per input byte. A chunk is copied into the record buffer, and its content into the store.
const SNAPSHOT_MEMORY_FACTOR: usize = 12;

/// Encodes a snapshot chunk with a correct length and checksum.
fn chunk(number: u64, payload: &[u8]) -> Bytes {
    let length = u32::try_from(payload.len()).expect("the number is small").to_le_bytes();
    let checked = [&number.to_le_bytes()[..], &length, payload].concat();
    let checksum = crc32c::crc32c(&checked).to_le_bytes();
    [&number.to_le_bytes()[..], &length, &checksum, payload].concat().into()
}

fn record(kind: u8, body: &[u8]) -> Vec<u8> {
    let length = u32::try_from(body.len()).expect("the number is small").to_le_bytes();
    [&[kind][..], &length, body].concat()
}

fn header(random: &mut SmallRng) -> Vec<u8> {
    let numbers = [0, 1, 7, i64::MAX, i64::MIN, -1, -2];
    let mut number = |valid: i64| {
        let number = if random.random_ratio(29, 30) { valid } else { numbers[random.random_range(0..7)] };
        number.to_le_bytes()
    };
    let (index, term, revision) = (number(9), number(2), number(40));
    let (compacted, bytes) = (number(-1), number(1000));
    let body = [&b"decklog state"[..], &1_u32.to_le_bytes(), &index, &term, &revision, &compacted, &bytes];
    record(1, &body.concat())
}

/// The first rows of a snapshot, and sometimes an invalid one.
fn rows(random: &mut SmallRng) -> Vec<Vec<u8>> {
    let revision = (0_u8, b"revision".to_vec(), 40_i64.to_be_bytes().to_vec());
    let lease = (1, 7_i64.to_be_bytes().to_vec(), vec![0; 16]);
    let invalid = (
        random.random_range(1..6),
        vec![0xfe; random.random_range(0..20)],
        vec![1; random.random_range(0..40)],
    );
    let mut rows = vec![revision];
    rows.extend(random.random::<bool>().then_some(lease));
    rows.extend(random.random_ratio(1, 10).then_some(invalid));
    let row = |(table, key, value): (u8, Vec<u8>, Vec<u8>)| {
        let is_wrong = random.random_ratio(1, 30);
        let length = if is_wrong {
            random.random::<u32>()
        } else {
            u32::try_from(key.len()).expect("the number is small")
        };
        record(2, &[&[table][..], &length.to_le_bytes(), &key, &value].concat())
    };
    rows.into_iter().map(row).collect()
}

fn change(random: &mut SmallRng, main: i64) -> Vec<u8> {
    let pair = KeyValue {
        key: vec![b'k', random.random_range(0..3)].into(),
        create_revision: main,
        mod_revision: main,
        version: 1,
        value: vec![random.random::<u8>(); random.random_range(0..60)].into(),
        lease: if random.random_ratio(1, 20) { 7 } else { 0 },
    };
    let mut pair = pair.encode_to_vec();
    if random.random_ratio(1, 20) {
        damage(&mut pair, random);
    }
    let flags = [if random.random_ratio(1, 30) { 2 } else { random.random_range(0..2) }];
    record(3, &[&main.to_le_bytes()[..], &0_u32.to_le_bytes(), &flags, &pair].concat())
}

/// All records of a snapshot in the right order. Some snapshots are damaged.
fn records(random: &mut SmallRng) -> Vec<u8> {
    let mut all = header(random);
    let (rows, changes) = (rows(random), random.random_range(0..4_u64));
    all.extend(rows.concat());
    for main in 1..=changes {
        all.extend(change(random, i64::try_from(main).expect("the number is small")));
    }
    let (bytes, checksum) = (all.len() as u64, crc32c::crc32c(&all));
    let rows = (rows.len() as u64).to_le_bytes();
    let trailer = [&rows[..], &changes.to_le_bytes(), &bytes.to_le_bytes(), &checksum.to_le_bytes()];
    all.extend(record(4, &trailer.concat()));
    if random.random_ratio(1, 3) {
        damage(&mut all, random);
    }
    all
}

/// A small snapshot whose trailer has these counts. Its checksum is wrong unless `checksum_error` is 0.
fn snapshot_with_trailer(rows: u64, changes: u64, checksum_error: u32) -> Vec<u8> {
    snapshot_of([2, 3].map(generated_change), (rows, changes, checksum_error))
}

fn snapshot_of(
    snapshot_changes: [StoredChange; 2],
    (rows, changes, checksum_error): (u64, u64, u32),
) -> Vec<u8> {
    let numbers = [9_i64, 2, 3, -1, 0].map(i64::to_le_bytes).concat();
    let mut all = record(1, &[&b"decklog state"[..], &1_u32.to_le_bytes(), &numbers].concat());
    let key = b"revision";
    let length = u32::try_from(key.len()).expect("the number is small").to_le_bytes();
    all.extend(record(2, &[&[0][..], &length, key, &3_i64.to_be_bytes()].concat()));
    for change in snapshot_changes {
        all.extend(record(3, &[&change.at.main.0.to_le_bytes()[..], &[0; 5], &change.pair].concat()));
    }
    let (bytes, checksum) = (all.len() as u64, crc32c::crc32c(&all) ^ checksum_error);
    let trailer =
        [&rows.to_le_bytes()[..], &changes.to_le_bytes(), &bytes.to_le_bytes(), &checksum.to_le_bytes()];
    all.extend(record(4, &trailer.concat()));
    all
}

/// Tests the trailer and chunk number checks directly, because a random snapshot usually fails an earlier check.
#[test]
fn wrong_trailers_and_chunk_numbers_are_refused() {
    receive(&[chunk(0, &snapshot_with_trailer(1, 2, 0))]).expect("the snapshot is valid");
    let assert_refused = |chunks: &[Bytes], reason: &str| {
        let error = receive(chunks).expect_err(reason);
        assert!(error.to_string().contains(reason), "expected {reason:?}, got {error}");
    };
    for snapshot in
        [snapshot_with_trailer(2, 2, 0), snapshot_with_trailer(1, 3, 0), snapshot_with_trailer(1, 2, 1)]
    {
        assert_refused(&[chunk(0, &snapshot)], "trailer");
    }
    assert_refused(&[chunk(1, &snapshot_with_trailer(1, 2, 0))], "instead of chunk 0");
}

/// All checksums are valid, as they would be from a sender with a corrupt store. The receiver must detect the invalid
/// change on arrival, because it does not read written changes again.
#[test]
fn an_invalid_change_is_refused_at_every_position() {
    for index in 0..2 {
        let mut truncated = [2, 3].map(generated_change);
        let complete = truncated[index].pair.clone();
        truncated[index].pair = complete.slice(..complete.len() - 1);
        let mut with_wrong_revision = [2, 3].map(generated_change);
        with_wrong_revision[index].pair = generated_change(1).pair;
        for damaged in [truncated, with_wrong_revision] {
            let refused =
                receive(&[chunk(0, &snapshot_of(damaged, (1, 2, 0)))]).expect_err("the change is invalid");
            assert!(refused.to_string().contains("damaged"), "{refused}");
        }
    }
}

fn receive(chunks: &[Bytes]) -> Result<(), Error> {
    let store = Arc::new(MemoryStore::new());
    let into = store.clone();
    let importer = Importer::new(move || Ok(into.clone() as Arc<dyn Store>));
    let receive_all = || {
        let mut incoming = importer.begin()?;
        for chunk in chunks {
            incoming.write(chunk)?;
        }
        incoming.finish()
    };
    let result = receive_all();
    let received_index = result.as_ref().map_or(0, |received| received.position().index.0);
    if result.is_err() && store.applied().index.0 > 0 {
        // The store's applied position is set only after all chunks are verified, so only recovery can fail after that.
        assert!(!matches!(result, Err(Error::Damaged(ref reason)) if reason.contains("chunk")));
    }
    assert!(result.is_err() || store.applied().index.0 == received_index);
    result.map(drop)
}

#[test]
fn any_snapshot_is_received_or_refused() {
    in_own_process(|| {
        let mut random = SmallRng::seed_from_u64(6);
        let (mut received, mut refused) = (0, 0);
        for _ in 0..20_000 {
            let all = records(&mut random);
            let middle = random.random_range(0..=all.len());
            let mut chunks = vec![chunk(0, &all[..middle]), chunk(1, &all[middle..])];
            if random.random_ratio(1, 10) {
                let index = random.random_range(0..2);
                let mut damaged = chunks[index].to_vec();
                damage(&mut damaged, &mut random);
                chunks[index] = damaged.into();
            }
            let bytes = chunks.iter().map(Bytes::len).sum();
            match with_memory_limit(bytes, SNAPSHOT_MEMORY_FACTOR, || receive(&chunks)) {
                Ok(()) => received += 1,
                Err(_) => refused += 1,
            }
        }
        assert!(received > 100 && refused > 1000, "{received} received, {refused} refused");
    });
}

/// The record claims a length of 1 GiB. Only received bytes may take memory.
#[test]
fn a_claimed_record_length_allocates_no_memory() {
    in_own_process(|| {
        let mut random = SmallRng::seed_from_u64(7);
        let mut record_start = header(&mut random);
        record_start.extend([3]);
        record_start.extend((1_u32 << 30).to_le_bytes());
        let chunks = [chunk(0, &record_start), chunk(1, &[0; 1000])];
        let refused = with_memory_limit(2000, SNAPSHOT_MEMORY_FACTOR, || receive(&chunks));
        assert!(refused.is_err(), "an incomplete record was accepted");
        let longer = [chunk(0, &[record_start, vec![0; MAX_CHUNK_BYTES]].concat())];
        assert!(
            matches!(receive(&longer), Err(Error::Damaged(_))),
            "a piece above the maximum size was accepted"
        );
    });
}

const CHANGES: i64 = 4096;
const VALUE_BYTES: usize = 64 << 10;
/// The memory limit for a transfer: enough for the chunks in transit, one slice of changes being read, and a store
/// batch.
const MAX_TRANSFER_BYTES: usize = 16 << 20;

/// Generates changes when they are read, and only counts written ones. So all measured memory belongs to the transfer.
#[derive(Default)]
struct GeneratedStore(Mutex<(LogPosition, u64)>);

fn generated_change(main: i64) -> StoredChange {
    let pair = KeyValue {
        key: format!("key{main}").into_bytes().into(),
        create_revision: main,
        mod_revision: main,
        version: 1,
        value: vec![b'v'; VALUE_BYTES].into(),
        lease: 0,
    };
    StoredChange { at: FullRevision::new(main, 0), tombstone: false, pair: pair.encode_to_vec().into() }
}

impl Store for GeneratedStore {
    fn applied(&self) -> LogPosition {
        self.0.lock().0
    }

    fn write(&self, batch: &StoreBatch) -> Result<(), StoreError> {
        let mut written = self.0.lock();
        written.0 = batch.applied;
        written.1 += batch.changes.len() as u64;
        Ok(())
    }

    fn flush(&self) -> Result<LogPosition, StoreError> {
        Ok(self.applied())
    }

    fn read(&self, at: FullRevision) -> Result<Option<StoredChange>, StoreError> {
        Ok(Some(generated_change(at.main.0)))
    }

    fn visit_ascending(&self, _: &[FullRevision], _: bool, _: &mut VisitPair<'_>) -> Result<(), StoreError> {
        unreachable!("a snapshot only scans the store")
    }

    fn scan(
        &self,
        from: FullRevision,
        to: FullRevision,
        visit: &mut dyn FnMut(&StoredChange) -> ControlFlow<()>,
    ) -> Result<(), StoreError> {
        let first = if from.sub == 0 { from.main.0 } else { from.main.0 + 1 };
        for main in first.max(1)..to.main.0 {
            if visit(&generated_change(main)).is_break() {
                break;
            }
        }
        Ok(())
    }

    fn table(&self, table: Table) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
        let revision = (Bytes::from_static(b"revision"), Bytes::copy_from_slice(&CHANGES.to_be_bytes()));
        Ok(if table == Table::Meta { vec![revision] } else { Vec::new() })
    }

    fn remove(
        &self,
        _: &Removal<'_>,
        _: &mut dyn FnMut(&StoredChange) -> bool,
    ) -> Result<Option<FullRevision>, StoreError> {
        Ok(None)
    }

    fn clean(&self) -> Result<bool, StoreError> {
        Ok(false)
    }

    fn record_verified(&self, _: Option<FullRevision>) {}

    fn scrub(&self, _: FullRevision, _: u64) -> Result<Option<FullRevision>, StoreError> {
        Ok(None)
    }

    fn scrub_rows(&self, _: &dyn Fn()) -> Result<bool, StoreError> {
        Ok(true)
    }

    fn copy_rows(&self, _: &dyn Fn()) -> Result<RowCheck, StoreError> {
        Ok(Box::new(|| Ok(true)))
    }

    fn check_reads(&self) -> Result<(), StoreError> {
        Ok(())
    }

    fn evict_unread(&self) -> bool {
        false
    }

    fn is_nearly_full(&self) -> bool {
        false
    }

    fn sizes(&self) -> Sizes {
        Sizes::default()
    }

    fn check_space(&self, _bytes: u64) -> Result<(), StoreError> {
        Ok(())
    }

    fn activate(&self) -> Result<(), StoreError> {
        Ok(())
    }

    fn discard(&self) {}

    fn defragment(&self, _bytes: u64) -> Result<bool, StoreError> {
        Ok(false)
    }
}

#[test]
fn transfer_memory_does_not_depend_on_snapshot_size() {
    in_own_process(|| {
        let keyspace = Keyspace::recover(Arc::new(GeneratedStore::default()))
            .expect("the key space is recovered")
            .keyspace;
        let tables = Tables::new(Membership::default());
        let position = LogPosition { index: LogIndex(9), term: Term(2) };
        let applier = Applier::new(ReplicatedState { keyspace, tables }, position);
        let store = Arc::new(GeneratedStore::default());
        let into = store.clone();
        let importer = Importer::new(move || Ok(into.clone() as Arc<dyn Store>));
        let received = with_memory_limit(1, MAX_TRANSFER_BYTES, || {
            let mut incoming = importer.begin().expect("the importer is free");
            for chunk in applier.capture(Instant::now() + Duration::from_secs(600)).chunks() {
                incoming.write(&chunk.expect("the piece is read")).expect("the piece is valid");
            }
            incoming.finish().expect("the snapshot is complete")
        });
        assert_eq!(received.position(), position);
        assert_eq!(store.0.lock().1, u64::try_from(CHANGES).expect("the number is positive"));
    });
}
