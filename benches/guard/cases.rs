//! The hot paths whose instructions are counted. They run one after another under valgrind, most of them on one store
//! of 100 000 keys.

mod consensus;
mod machine;
mod reads;
mod watches;
mod wire;
mod writes;

use std::future::Future;
use std::path::Path;
use std::pin::pin;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use decklog::internal::wire::etcdserverpb::PutRequest;
use machine::StateMachine;

use crate::counter::Counter;

/// The number of keys in the store.
const KEYS: usize = 100_000;
const VALUE_BYTES: usize = 200;

/// Uses the server's allocator, so that allocations cost as many instructions as in the server.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Runs every case in an empty directory.
pub fn run(counter: &Counter, directory: &Path) {
    wire::messages(counter);
    wire::log(counter, &directory.join("log"));
    consensus::proposals(counter, &directory.join("proposals"));
    let mut machine = StateMachine::filled(&directory.join("store"), KEYS);
    reads::ranges(counter, &machine);
    writes::applied(counter, &mut machine);
    watches::events(counter, &mut machine);
    writes::leases(counter);
    reads::pages_of_both_stores(counter, &mut machine, &directory.join("small"));
    writes::compaction(counter, &machine);
}

/// A key like those of Kubernetes. All have the same length and sort by their number.
fn key(number: usize) -> Bytes {
    format!("/registry/pods/namespace-{:03}/pod-{number:06}", number / 1000).into()
}

pub fn put(number: usize) -> PutRequest {
    PutRequest { key: key(number), value: vec![b'v'; VALUE_BYTES].into(), ..PutRequest::default() }
}

/// Returns `count` key numbers that are spread across the store. Any `KEYS` consecutive results are distinct.
fn scattered(count: usize, from: usize) -> impl Iterator<Item = usize> {
    (from..from + count).map(|number| number * 7919 % KEYS)
}

fn context() -> Context<'static> {
    Context::from_waker(Waker::noop())
}

/// Polls a future once and returns its output. Panics if the future is not ready.
fn poll_ready<F: Future>(future: F) -> F::Output {
    match pin!(future).poll(&mut context()) {
        Poll::Ready(outcome) => outcome,
        Poll::Pending => panic!("the future has to wait"),
    }
}
