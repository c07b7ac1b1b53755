//! Tests of large responses: their pairs, their memory use, and the effect of compactions.

use prost::Message;

use super::*;
use crate::base::ids::{FullRevision, LeaseId, LogPosition, Revision};
use crate::state::mvcc::history::Version;
use crate::state::mvcc::txn::response_of;
use crate::state::mvcc::{Compaction, Keyspace, RangeOutput, TxnPath};
use crate::storage::{MemoryStore, Store, StoreBatch};
use crate::wire::etcdserverpb::request_op::Request;
use crate::wire::etcdserverpb::response_op::Response;
use crate::wire::etcdserverpb::{
    RangeRequest, RangeResponse, RequestOp, ResponseHeader, TxnRequest, TxnResponse,
};
use crate::wire::{EncodedKeyValue, PREFIX_BYTES, Reply};

/// Enough keys to make a range over all of them be read while it is being sent.
const KEYS: usize = MAX_LOADED_BYTES / VALUE_BYTES;
const VALUE_BYTES: usize = 4096;

/// Creates a store and a key space with `keys`, each written at its own revision.
fn key_space(keys: impl Iterator<Item = usize>) -> (Arc<MemoryStore>, Keyspace) {
    let store = Arc::new(MemoryStore::new());
    let mut keyspace = Keyspace::recover(store.clone()).expect("recovered").keyspace;
    for key in keys {
        // Vary the value length from key to key.
        let value = vec![b'v'; VALUE_BYTES + key % 200];
        keyspace.write().put(format!("{key:06}").into(), value.into(), LeaseId(0));
    }
    publish(&store, &mut keyspace);
    (store, keyspace)
}

fn publish(store: &MemoryStore, keyspace: &mut Keyspace) {
    let batch = keyspace.publish();
    let last = batch.stored.last().map(|change| change.at);
    let store_batch =
        StoreBatch { applied: LogPosition::default(), changes: batch.stored, tables: batch.tables };
    store.write(&store_batch).expect("written");
    last.into_iter().for_each(|last| keyspace.write_buffer().remove_written(last));
}

fn everything(revision: i64) -> RangeRequest {
    let all = Bytes::from_static(b"\0");
    RangeRequest { key: all.clone(), range_end: all, revision, ..RangeRequest::default() }
}

fn lazy(snapshot: &Snapshot, request: &RangeRequest) -> LazyPairs {
    match snapshot.respond(request, &ResponseHeader::default(), &mut |_| true) {
        Ok(RangeOutput::Lazy(_, lazy)) => *lazy,
        _ => panic!("the answer is not read in parts"),
    }
}

fn parts(mut lazy: LazyPairs) -> Vec<Vec<EncodedKeyValue>> {
    std::iter::from_fn(|| Some(part(&mut lazy)).filter(|part| !part.is_empty())).collect()
}

/// Reads and decodes the next part of a lazy response.
fn part(lazy: &mut LazyPairs) -> Vec<EncodedKeyValue> {
    let encoded = lazy.read().expect("read").concat();
    RangeResponse::decode(&encoded[..]).expect("fields of a range response").kvs
}

fn bytes(pairs: &[EncodedKeyValue]) -> usize {
    pairs.iter().map(|pair| pair.as_bytes().len()).sum()
}

/// Decodes the response as a client would receive it.
async fn received<M: Message + Default>(output: RangeOutput) -> M {
    let reply = match output {
        RangeOutput::Complete(reply) => reply,
        RangeOutput::Lazy(mut message, mut lazy) => {
            let mut read = move || lazy.read().expect("read");
            message.resume(read(), Box::new(move || Ok(read())));
            Reply::Streamed(message)
        }
    };
    reply.into_message().await.expect("a whole message")
}

fn respond_to_txn(snapshot: &Snapshot, ranges: &[RangeRequest]) -> Result<RangeOutput, Error> {
    let operation = |range| RequestOp { request: Some(Request::RequestRange(range)) };
    let txn =
        TxnRequest { success: ranges.iter().cloned().map(operation).collect(), ..TxnRequest::default() };
    snapshot.respond_to_txn(
        &TxnPath::choose(snapshot, &txn)?,
        &ResponseHeader::default(),
        &mut |_| true,
        &|_| false,
    )
}

#[tokio::test]
async fn lazy_response_has_all_pairs() {
    let (store, mut keyspace) = key_space(0..KEYS);
    let before = keyspace.revision().0;
    keyspace.write().put("000007".into(), "short".into(), LeaseId(0));
    publish(&store, &mut keyspace);
    let snapshot = keyspace.reader().snapshot();
    for request in [everything(0), everything(before), RangeRequest { sort_order: 2, ..everything(0) }] {
        let expected = snapshot.range(&request).expect("found").pairs;
        let output = snapshot.respond(&request, &ResponseHeader::default(), &mut |_| true).expect("found");
        assert!(received::<RangeResponse>(output).await.kvs == expected);
        let parts = parts(lazy(&snapshot, &request));
        assert!(parts.iter().all(|part| bytes(part) < PART_BYTES + 2 * VALUE_BYTES));
        assert!(parts.concat() == expected);
    }
    let few = RangeRequest { limit: 10, ..everything(0) };
    let header = ResponseHeader { cluster_id: 7, ..ResponseHeader::default() };
    let Ok(RangeOutput::Complete(Reply::Whole(message))) = snapshot.respond(&few, &header, &mut |_| true)
    else {
        panic!("it is not encoded")
    };
    let response = RangeResponse::decode(&message[PREFIX_BYTES..]).expect("a range response");
    let expected = snapshot.range(&few).expect("found");
    assert_eq!(
        (response.kvs, response.more, response.count),
        (expected.pairs, expected.more, expected.count)
    );
    let header = ResponseHeader { revision: expected.revision.0, ..header };
    assert_eq!(response.header, Some(header));
}

/// A medium-sized response reads all of its pairs at once, but is sent in chunks.
#[tokio::test]
async fn chunked_response_has_all_pairs() {
    let (_store, keyspace) = key_space(0..200);
    let snapshot = keyspace.reader().snapshot();
    let keys_only = RangeRequest { keys_only: true, ..everything(0) };
    for request in [everything(0), RangeRequest { sort_order: 2, ..everything(0) }] {
        let output = snapshot.respond(&request, &ResponseHeader::default(), &mut |_| true).expect("found");
        assert!(matches!(output, RangeOutput::Complete(Reply::Streamed(_))));
        let response: RangeResponse = received(output).await;
        let expected = snapshot.range(&request).expect("found");
        assert_eq!((response.kvs, response.count), (expected.pairs, 200));
    }
    let output = snapshot.respond(&keys_only, &ResponseHeader::default(), &mut |_| true);
    assert!(matches!(output, Ok(RangeOutput::Complete(Reply::Whole(_)))));
}

/// The transaction's ranges overlap, and some have no pairs left to read while the response is sent. Each range alone
/// is small enough to be read at once, but all together are not.
#[tokio::test]
async fn ranges_of_a_transaction_share_one_stream() {
    let (_store, keyspace) = key_space(0..KEYS / 2);
    let snapshot = keyspace.reader().snapshot();
    let ranges = [
        everything(0),
        RangeRequest { keys_only: true, ..everything(0) },
        RangeRequest { limit: 1, ..everything(0) },
        everything(9),
        RangeRequest { sort_order: 2, ..everything(0) },
        RangeRequest { count_only: true, ..everything(0) },
    ];
    for (ranges, is_lazy) in [(&ranges[..], true), (&ranges[1..], false)] {
        let output = respond_to_txn(&snapshot, ranges).expect("found");
        assert_eq!(matches!(output, RangeOutput::Lazy(..)), is_lazy);
        let expected = ranges.iter().map(|range| snapshot.range(range).map(response_of).expect("found"));
        let found = received::<TxnResponse>(output).await.responses.into_iter().map(|found| found.response);
        assert!(found.eq(expected.map(|range| Some(Response::ResponseRange(range)))));
    }
}

#[test]
fn repeated_ranges_are_read_in_parts() {
    let (_store, keyspace) = key_space(0..KEYS);
    let Ok(RangeOutput::Lazy(_, lazy)) =
        respond_to_txn(&keyspace.reader().snapshot(), &vec![everything(0); 20])
    else {
        panic!("the answer is not read in parts");
    };
    assert_eq!(lazy.needed_memory(), None);
}

#[test]
fn only_small_scattered_pairs_need_memory() {
    const PAIRS: i64 = 100_000;
    let needs_memory = |bytes, main: fn(i64) -> i64| {
        let location =
            |number| Version::put(FullRevision::new(main(number), 0), bytes, Revision(2), 1).location;
        needed_memory(&(0..PAIRS).map(location).collect::<Vec<_>>()).is_some()
    };
    assert!(!needs_memory(300, |number| number));
    assert!(!needs_memory(300, |number| number ^ 127), "by many clients at once");
    assert!(!needs_memory(300, |number| number / 100), "many in each transaction");
    let anywhere = |number| number * 5003 % PAIRS;
    assert!(needs_memory(300, anywhere));
    assert!(needs_memory(300, |number| number * 5003 % PAIRS / 100), "many in each transaction");
    assert!(needs_memory(300, |number| number % 1000 * 100 + number / 1000), "each client in its own order");
    assert!(!needs_memory(BLOCK_BYTES, anywhere));
}

#[test]
fn memory_decides_the_size_of_parts() {
    let (_store, keyspace) = key_space(0..KEYS);
    let snapshot = keyspace.reader().snapshot();
    let mut whole = lazy(&snapshot, &everything(0));
    whole.set_part_bytes(usize::MAX / 2);
    assert_eq!(part(&mut whole).len(), KEYS);
    for limit in [1, 2] {
        let page = RangeRequest { limit, ..everything(0) };
        let response = snapshot.respond(&page, &ResponseHeader::default(), &mut |_| false);
        let Ok(RangeOutput::Lazy(_, mut lazy)) = response else {
            panic!("the pairs were read without memory")
        };
        assert_eq!(part(&mut lazy).len(), limit as usize);
    }
}

#[test]
fn a_compaction_waits_for_active_readers_only() {
    let (store, mut keyspace) = key_space(0..KEYS);
    let reader = keyspace.reader();
    let old = reader.snapshot();
    let mut reading = lazy(&old, &everything(0));
    let first = part(&mut reading).len();
    keyspace.write().delete_range(&crate::state::mvcc::KeyRange::Span(Bytes::new(), None));
    publish(&store, &mut keyspace);
    keyspace.write().put("new".into(), "value".into(), LeaseId(0));
    keyspace.compact(keyspace.revision().0).expect("compacted");
    while keyspace.prune(100) {}
    publish(&store, &mut keyspace);
    // The old snapshot cannot be pinned after the compaction.
    assert!(matches!(
        old.respond(&everything(0), &ResponseHeader::default(), &mut |_| true),
        Err(Error::Compacted)
    ));
    let mut compaction = Compaction::begin(&reader);
    assert!(compaction.step(usize::MAX).expect("no storage error"), "the removal waits");
    let second = part(&mut reading).len();
    // Replace the compaction pin with an expired one, to simulate a client that took too long.
    reading.pin = Some(old.view.backend.pins.pin(old.view.compacted, Instant::now()));
    while compaction.step(usize::MAX).expect("no storage error") {}
    assert!(compaction.removed() as usize >= KEYS);
    assert!(first + second < KEYS);
    assert!(matches!(reading.read(), Err(Error::Compacted)));
}
