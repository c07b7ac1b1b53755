//! Ranges over a store whose blocks are all cached.

use std::path::Path;

use bytes::Bytes;
use decklog::internal::command::Kind;
use decklog::internal::state::RangeOutput;
use decklog::internal::wire::Reply;
use decklog::internal::wire::etcdserverpb::{PutRequest, RangeRequest, ResponseHeader};

use super::machine::{StateMachine, entry};
use super::{KEYS, VALUE_BYTES, key, put, scattered};
use crate::counter::Counter;

/// The end of a range over all keys.
const RANGE_END: &[u8] = b"/registry/pods0";

pub fn ranges(counter: &Counter, machine: &StateMachine) {
    let read = |case: &str, pairs, requests| read(counter, machine, (case, pairs), requests);
    read("range-one-key", 1, scattered(1000, 0).map(|number| range_request(key(number), b"", 0)).collect());
    read("range-page-500", 500, pages(10, 500));
    read("range-page-10000", 10_000, pages(1, 10_000));
    let keys_only = |page| RangeRequest { keys_only: true, ..page };
    read("range-keys-only-500", 500, pages(10, 500).into_iter().map(keys_only).collect());
    let count = RangeRequest { count_only: true, ..range_request(key(0), RANGE_END, 0) };
    let counted = machine.reader.snapshot().range(&count).expect("the store is readable").count;
    assert_eq!(counted, KEYS as i64);
    read("range-count-100000", 0, vec![count; 100]);
}

/// Counts page reads in a small store, and in one with 100 times as many keys after the pages. The costs should be
/// equal. Both stores write the pages' keys in one entry, because the distance between key-value pairs in the store
/// affects the cost. A page at an older revision should cost no more either: paginating clients read at the revision of
/// their first page.
pub fn pages_of_both_stores(counter: &Counter, large: &mut StateMachine, directory: &Path) {
    let early_key = |number: usize| Bytes::from(format!("/registry/leases/lease-{number:06}"));
    let mut small = StateMachine::filled(directory, 0);
    for (case, machine) in [("range-page-of-1000", &mut small), ("range-page-of-101000", large)] {
        let puts = (0..1000).map(|number| Kind::Put(PutRequest { key: early_key(number), ..put(number) }));
        let published = machine.apply(&entry(puts.collect()));
        machine.store(&published);
        let pages = (0..10).map(|page| range_request(early_key(page * 50), RANGE_END, 500));
        read(counter, machine, (case, 500), pages.collect());
    }
    let revision = large.reader.revision().0;
    let published = large.apply(&entry(vec![Kind::Put(put(KEYS))]));
    large.store(&published);
    let pages =
        (0..10).map(|page| RangeRequest { revision, ..range_request(early_key(page * 50), RANGE_END, 500) });
    read(counter, large, ("range-older-page-of-101000", 500), pages.collect());
}

/// Counts a case whose responses have `pairs` pairs each.
fn read(
    counter: &Counter,
    machine: &StateMachine,
    (case, pairs): (&str, usize),
    requests: Vec<RangeRequest>,
) {
    // Run one extra warm-up, because the cache does not keep a block on its first miss.
    respond(machine, pairs, &requests);
    let inputs = [requests.clone(), requests];
    counter.count(case, inputs[0].len(), inputs, |requests| respond(machine, pairs, &requests));
}

/// Pages with different first keys.
fn pages(pages: usize, keys: usize) -> Vec<RangeRequest> {
    (0..pages).map(|page| range_request(key(20_000 + page * 1000), RANGE_END, keys)).collect()
}

fn range_request(key: Bytes, range_end: &'static [u8], limit: usize) -> RangeRequest {
    let range_end = Bytes::from_static(range_end);
    RangeRequest { key, range_end, limit: limit as i64, ..RangeRequest::default() }
}

/// Builds the responses to `requests` from the latest snapshot. Each response has `pairs` key-value pairs.
fn respond(machine: &StateMachine, pairs: usize, requests: &[RangeRequest]) {
    for request in requests {
        match machine.reader.snapshot().respond(request, &ResponseHeader::default(), &mut |_| true) {
            Ok(RangeOutput::Complete(Reply::Whole(message))) => {
                let value_bytes = if request.keys_only || request.count_only { 0 } else { VALUE_BYTES };
                assert!(message.len() > pairs * value_bytes);
            }
            Ok(RangeOutput::Complete(Reply::Streamed(mut message))) => {
                let chunks = std::iter::from_fn(|| message.next_chunk());
                assert!(chunks.map(|chunk| chunk.len()).sum::<usize>() > pairs * VALUE_BYTES);
            }
            _ => panic!("the range fails or is too large"),
        }
    }
}
