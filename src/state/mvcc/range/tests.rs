//! Tests of the cost estimate for reads. Reads with a low estimate run on the threads that serve connections.

use std::sync::Arc;

use super::*;
use crate::base::ids::LeaseId;
use crate::state::mvcc::Keyspace;
use crate::state::mvcc::ReadCost;
use crate::storage::MemoryStore;
use crate::wire::etcdserverpb::Compare;
use crate::wire::etcdserverpb::TxnRequest;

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
