//! Tests recovery from an intact store with invalid content: key-value pairs, and the rows of the meta, lease, alarm
//! and member tables.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use decklog::internal::ids::{FullRevision, LeaseId, Revision};
use decklog::internal::state::{Alarms, Compaction, Keyspace, Leases, Membership, RecoveredKeyspace};
use decklog::internal::storage::{MemoryStore, Store, StoreBatch, StoredChange, Table, TableWrite};
use decklog::internal::wire::{KeyValue, etcdserverpb as pb};
use prost::Message;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::{damage, in_own_process, with_memory_limit};

/// Allowed memory per input byte. It is high, because the index stores more than the key-value pair for each key, and
/// copies nodes before it changes them.
const STATE_MEMORY_FACTOR: usize = 200;

fn random_number(random: &mut SmallRng) -> i64 {
    let numbers = [0, 1, 2, 3, -1, i64::MIN, i64::MAX, i64::MAX - 1, 9_000_000_001];
    if random.random() { random.random_range(0..30) } else { numbers[random.random_range(0..9)] }
}

/// Returns a random change. Most changes are valid; the others have wrong numbers or a corrupt key-value pair.
fn change(random: &mut SmallRng, main: i64) -> StoredChange {
    let is_valid = random.random_ratio(3, 4);
    let mut number = |valid: i64| if is_valid { valid } else { random_number(random) };
    let pair = KeyValue {
        create_revision: number(main),
        mod_revision: number(main),
        version: number(1),
        key: vec![b'k', u8::try_from(main % 5).expect("the number is small")].into(),
        value: vec![1; 20].into(),
        lease: number(0),
    };
    let mut bytes = pair.encode_to_vec();
    if random.random_ratio(1, 20) {
        damage(&mut bytes, random);
    }
    let sub = if random.random_ratio(1, 10) { u32::MAX } else { 0 };
    let tombstone = random.random_ratio(1, 5);
    StoredChange { at: FullRevision::new(main, sub), tombstone, pair: bytes.into() }
}

fn row(random: &mut SmallRng, table: Table) -> TableWrite {
    let names: [&[u8]; 5] = [b"revision", b"compact-scheduled", b"compact-finished", b"compact-hashes", b"x"];
    let mut key = match table {
        Table::Meta => names[random.random_range(0..5)].to_vec(),
        Table::Alarm => [&random_number(random).to_be_bytes()[..], &1_i32.to_be_bytes()].concat(),
        _ => random_number(random).to_be_bytes().to_vec(),
    };
    let mut value = match table {
        Table::Lease => [random_number(random).to_be_bytes(), random_number(random).to_be_bytes()].concat(),
        Table::Member => {
            let id = u64::from_be_bytes(key.as_slice().try_into().expect("the key has eight bytes"));
            let member = pb::Member { id, name: "one".into(), ..Default::default() };
            member.encode_to_vec()
        }
        _ => random_number(random).to_be_bytes().to_vec(),
    };
    if random.random_ratio(1, 6) {
        damage(if random.random() { &mut key } else { &mut value }, random);
    }
    TableWrite { table, key: key.into(), value: Some(value.into()) }
}

fn store_with(changes: Vec<StoredChange>, tables: Vec<TableWrite>) -> (Arc<MemoryStore>, usize) {
    let pairs: usize = changes.iter().map(|change| change.pair.len() + 17).sum();
    let rows: usize = tables.iter().map(|row| row.key.len() + row.value.as_ref().map_or(0, Bytes::len)).sum();
    let store = Arc::new(MemoryStore::new());
    store.write(&StoreBatch { changes, tables, ..StoreBatch::default() }).expect("the store writes");
    (store, pairs + rows)
}

/// Reads and changes a key space in every way. No call may panic.
fn use_every_operation(recovered: RecoveredKeyspace, store: &Arc<MemoryStore>) {
    let RecoveredKeyspace { mut keyspace, leased_keys, .. } = recovered;
    drop(Leases::recover(&**store, leased_keys));
    let reader = keyspace.reader();
    let snapshot = reader.snapshot();
    let everything = Bytes::from_static(&[0]);
    for revision in [0, 1, 3, i64::MAX, reader.revision().0, reader.compacted().0] {
        let request = pb::RangeRequest {
            key: everything.clone(),
            range_end: everything.clone(),
            revision,
            ..Default::default()
        };
        if let Ok(result) = snapshot.range(&request) {
            for pair in result.pairs {
                pair.decode().expect("recovery has checked the pair");
            }
        }
        drop(snapshot.hash_kv(revision));
        let visit = &mut |_| ControlFlow::Continue(());
        drop(snapshot.changes(Revision(revision), reader.revision(), visit));
    }
    let mut write = keyspace.write();
    for key in [&b"k\x01"[..], b"new"] {
        write.put(Bytes::copy_from_slice(key), Bytes::new(), LeaseId(0));
    }
    drop(write);
    keyspace.publish();
    drop(keyspace.compact(reader.revision().0));
    while keyspace.prune(1) {}
    keyspace.publish();
    let mut compaction = Compaction::begin(&reader);
    while compaction.step(1).is_ok_and(|more| more) {}
}

#[test]
fn any_pairs_are_recovered_or_refused() {
    in_own_process(|| {
        let mut random = SmallRng::seed_from_u64(4);
        let (mut recovered, mut refused) = (0, 0);
        for _ in 0..6000 {
            let mut main = 1;
            let changes: Vec<_> = (0..random.random_range(0..8))
                .map(|_| {
                    main += random.random_range(1..3);
                    change(&mut random, main)
                })
                .collect();
            let mut tables: Vec<_> =
                (0..random.random_range(0..3)).map(|_| row(&mut random, Table::Meta)).collect();
            if random.random() {
                // Recovery reads only changes up to this revision.
                let value = Some(Bytes::copy_from_slice(&main.to_be_bytes()));
                tables.push(TableWrite { table: Table::Meta, key: "revision".into(), value });
            }
            let (store, bytes) = store_with(changes, tables);
            match with_memory_limit(bytes, STATE_MEMORY_FACTOR, || Keyspace::recover(store.clone())) {
                Ok(keyspace) => {
                    use_every_operation(keyspace, &store);
                    recovered += 1;
                }
                Err(error) => {
                    assert!(error.to_string().contains("damaged"), "{error}");
                    refused += 1;
                }
            }
        }
        assert!(recovered > 500 && refused > 500, "{recovered} recovered, {refused} refused");
    });
}

#[test]
fn any_table_rows_are_recovered_or_refused() {
    in_own_process(|| {
        let mut random = SmallRng::seed_from_u64(5);
        // Counts the successful recoveries of the lease, alarm and member tables.
        let mut recovered = [0; 3];
        for _ in 0..6000 {
            let mut tables = Vec::new();
            for table in [Table::Lease, Table::Alarm, Table::Member] {
                tables.extend((0..random.random_range(0..4)).map(|_| row(&mut random, table)));
            }
            let (store, bytes) = store_with(Vec::new(), tables);
            if let Ok(leases) =
                with_memory_limit(bytes, STATE_MEMORY_FACTOR, || Leases::recover(&*store, Default::default()))
            {
                recovered[0] += 1;
                let now = Instant::now();
                for id in leases.list(now) {
                    assert!(leases.time_to_live(id, true, now).is_some());
                    leases.renew(id, now);
                }
                let long = leases.to_checkpoint(now, Duration::ZERO);
                leases
                    .propose_checkpoint(&long, now + Duration::from_secs(5), |left| assert!(left.len() <= 4));
                drop(leases.due(now, 10));
            }
            if let Ok(alarms) = with_memory_limit(bytes, STATE_MEMORY_FACTOR, || Alarms::recover(&*store)) {
                recovered[1] += 1;
                alarms.list(pb::AlarmType::None);
            }
            if let Ok(members) =
                with_memory_limit(bytes, STATE_MEMORY_FACTOR, || Membership::of_store(&*store))
            {
                recovered[2] += 1;
                members.list();
            }
        }
        // Most rows are valid, some are damaged.
        assert!(
            recovered.iter().all(|count| (1000..6000).contains(count)),
            "{recovered:?} of 6000 recovered"
        );
    });
}
