//! Tests of sorted ranges, and of the cost estimate for reads. Reads with a low estimate run on the threads that serve connections.

use std::sync::Arc;

use super::*;
use crate::base::ids::LeaseId;
use crate::state::mvcc::Keyspace;
use crate::state::mvcc::ReadCost;
use crate::storage::MemoryStore;
use crate::wire::etcdserverpb::Compare;
use crate::wire::etcdserverpb::TxnRequest;
use crate::wire::etcdserverpb::range_request::SortOrder;

const KEYS: u16 = 1000;

/// Creates a thousand keys and deletes all but the first. One more key after them stays. Also returns the revision
/// before the deletion.
fn deleted_keys() -> (Keyspace, i64) {
    let mut keyspace = Keyspace::recover(Arc::new(MemoryStore::new())).expect("recovered").keyspace;
    let mut write = keyspace.write();
    for key in (0..KEYS).map(|key| key.to_be_bytes()).chain([[0xff; 2]]) {
        write.put(Bytes::copy_from_slice(&key), Bytes::new(), LeaseId(0));
    }
    drop(write);
    let before = keyspace.revision().0;
    keyspace
        .write()
        .delete_range(&KeyRange::Span(Bytes::from_static(&[0, 1]), Some(Bytes::from_static(&[0xff]))));
    keyspace.publish();
    (keyspace, before)
}

fn everything() -> RangeRequest {
    RangeRequest { key: vec![0].into(), range_end: vec![0].into(), ..RangeRequest::default() }
}

/// The estimate must include deleted keys, because they make a read slow despite a small limit.
#[test]
fn estimate_includes_deleted_keys() {
    let (mut keyspace, before) = deleted_keys();
    let snapshot = keyspace.reader().snapshot();
    let is_long = |request: &RangeRequest| snapshot.estimate(request) >= u64::from(KEYS);
    assert_eq!(snapshot.range(&everything()).expect("read").count, 2);
    assert!(is_long(&everything()));
    assert!(
        is_long(&RangeRequest { limit: 1, ..everything() }),
        "the next live key comes after all deleted ones"
    );
    assert!(is_long(&RangeRequest { revision: before, ..everything() }));
    assert!(
        !is_long(&RangeRequest { revision: before, limit: 10, ..everything() }),
        "counting the other keys is quick"
    );
    assert!(is_long(&first(1, SortTarget::Key, SortOrder::Descend)), "deleted keys precede the last key");
    let last = RangeRequest { key: vec![0xff].into(), ..everything() };
    assert_eq!(snapshot.estimate(&last), 1);
    // Create a key that is live now but did not exist at the requested revision. It must not end the estimate early.
    let revision = keyspace.revision().0;
    keyspace.write().put(Bytes::from_static(&[0, 0, 0]), Bytes::new(), LeaseId(0));
    keyspace.publish();
    let page = RangeRequest { revision, limit: 1, ..everything() };
    assert!(keyspace.reader().snapshot().estimate(&page) >= u64::from(KEYS));
}

/// The estimate must include compares, even if the transaction has no operations.
#[test]
fn estimate_includes_compares() {
    let snapshot = deleted_keys().0.reader().snapshot();
    let compare = Compare { key: vec![0].into(), range_end: vec![0].into(), ..Compare::default() };
    let one = TxnRequest { compare: vec![compare.clone()], ..TxnRequest::default() };
    assert!(ReadCost::for_txn(&snapshot, &one).keys >= u64::from(KEYS));
    let compare = vec![Compare { range_end: Bytes::new(), ..compare }; 3];
    assert_eq!(ReadCost::for_txn(&snapshot, &TxnRequest { compare, ..TxnRequest::default() }).keys, 3);
}

fn first(limit: i64, target: SortTarget, order: SortOrder) -> RangeRequest {
    RangeRequest { limit, sort_target: target.into(), sort_order: order.into(), ..everything() }
}

/// Creates a thousand keys with values of 1000 bytes, in scattered order. Every sort target has many equal rows.
fn scattered_keys() -> Snapshot {
    let mut keyspace = Keyspace::recover(Arc::new(MemoryStore::new())).expect("recovered").keyspace;
    for command in 0..250 {
        let mut write = keyspace.write();
        for number in command * 7..(command + 1) * 7 {
            let key = (number * 37 % KEYS).to_be_bytes();
            write.put(Bytes::copy_from_slice(&key), vec![(number % 91) as u8; 1000].into(), LeaseId(0));
        }
    }
    keyspace.publish();
    keyspace.reader().snapshot()
}

#[test]
fn a_limit_returns_the_start_of_the_whole_sorted_range() {
    let snapshot = scattered_keys();
    let rank = |target, pair: &KeyValue| match target {
        SortTarget::Key => i64::from(pair.key[0]) << 8 | i64::from(pair.key[1]),
        SortTarget::Version => pair.version,
        SortTarget::Create => pair.create_revision,
        SortTarget::Mod => pair.mod_revision,
        SortTarget::Value => pair.value[0].into(),
    };
    let read = |request: &RangeRequest| {
        let RangeResult { pairs, count, more, .. } = snapshot.range(request).expect("read");
        (pairs.iter().map(|pair| pair.decode().expect("a pair")).collect::<Vec<_>>(), count, more)
    };
    for (revision, min_mod_revision) in [(0, 0), (120, 30)] {
        let (mut all, count, _) = read(&RangeRequest { revision, ..everything() });
        all.retain(|pair| pair.mod_revision >= min_mod_revision);
        for target in (0..5).map(|target| SortTarget::try_from(target).expect("a target")) {
            for (order, sign) in [(SortOrder::Ascend, 1), (SortOrder::Descend, -1)] {
                let mut sorted = all.clone();
                sorted.sort_by_key(|pair| sign * rank(target, pair));
                for limit in [1, 10, 200, all.len() as i64 - 1, all.len() as i64, i64::MAX] {
                    let request = RangeRequest { revision, min_mod_revision, ..first(limit, target, order) };
                    let length = all.len().min(limit as usize);
                    let expected = (sorted[..length].to_vec(), count, length < all.len());
                    assert!(read(&request) == expected, "{request:?}");
                }
            }
        }
    }
}

#[test]
fn a_limit_bounds_the_cost_of_a_sorted_range() {
    let snapshot = scattered_keys();
    let cost = |request: &RangeRequest| ReadCost::for_range(&snapshot, request).count_sorts();
    for order in [SortOrder::Ascend, SortOrder::Descend] {
        let by_key = first(10, SortTarget::Key, order);
        assert_eq!(cost(&by_key).keys, 11);
        assert_eq!(cost(&RangeRequest { min_mod_revision: 9, ..by_key }).keys, u64::from(KEYS));
        for target in [SortTarget::Mod, SortTarget::Value] {
            let (limited, whole) = (cost(&first(10, target, order)), cost(&first(0, target, order)));
            assert_eq!(limited.keys, u64::from(KEYS));
            assert!(limited.bytes < whole.bytes / 3, "{} of {} bytes", limited.bytes, whole.bytes);
        }
        assert!(cost(&first(0, SortTarget::Value, order)).bytes > usize::from(KEYS) * 1000);
    }
}

/// The estimate of a range counts few of the keys that have been deleted since its revision.
#[test]
fn a_sort_by_value_is_charged_for_all_keys_of_an_old_revision() {
    const MANY: u32 = 50_000;
    let mut keyspace = Keyspace::recover(Arc::new(MemoryStore::new())).expect("recovered").keyspace;
    let mut write = keyspace.write();
    for key in 0..MANY {
        write.put(Bytes::copy_from_slice(&key.to_be_bytes()), Bytes::new(), LeaseId(0));
    }
    drop(write);
    let revision = keyspace.revision().0;
    keyspace.write().delete_range(&KeyRange::Span(Bytes::from_static(&[0]), None));
    keyspace.publish();
    let request = RangeRequest { revision, ..first(1, SortTarget::Value, SortOrder::Ascend) };
    let cost = ReadCost::for_range(&keyspace.reader().snapshot(), &request).count_sorts();
    assert!(cost.bytes >= MANY as usize * size_of::<Row>(), "{} bytes", cost.bytes);
}
