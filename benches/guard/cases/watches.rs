//! Counts the cost of delivering batches of changes from the watch hub to several streams, which all watch all keys.

use std::collections::VecDeque;
use std::future::Future;
use std::hint::black_box;
use std::pin::Pin;
use std::task::Poll;
use std::time::{Duration, Instant};

use decklog::internal::command::Kind;
use decklog::internal::ids::Revision;
use decklog::internal::pipeline::{Account, ReplyQueue};
use decklog::internal::watch::{
    HubInput, HubLimits, HubOptions, HubResponse, HubThread, StreamRequests, StreamResponses, WatchCreate,
    WatchOptions, connect,
};
use decklog::internal::wire::WatchChunk;
use decklog::internal::wire::etcdserverpb::ResponseHeader;

use super::machine::{StateMachine, entry};
use super::{context, key, poll_ready, put, scattered};
use crate::counter::Counter;

const STREAMS: usize = 10;
/// Changes per batch, and the number of batches.
const CHANGES: usize = 100;
const BATCHES: usize = 10;

pub fn events(counter: &Counter, machine: &mut StateMachine) {
    for (case, previous, from) in [("watch-event", false, 10_000), ("watch-event-prev-kv", true, 20_000)] {
        let mut hub = WatchedHub::open(machine, previous);
        let mut batch = |from| {
            let puts = scattered(CHANGES, from).map(|number| Kind::Put(put(number)));
            machine.apply(&entry(puts.collect()))
        };
        let inputs = [from, from + CHANGES * BATCHES]
            .map(|from| (0..BATCHES).map(|number| batch(from + number * CHANGES)).collect::<Vec<_>>());
        counter.count(case, BATCHES * CHANGES * STREAMS, inputs, |batches| {
            for published in batches {
                hub.input.publish(published.revision, published.changes);
                assert_eq!(hub.deliver(), CHANGES * STREAMS);
            }
        });
    }
}

/// The watch hub with its streams, and the reply queue future that a client-facing thread would run for them.
struct WatchedHub {
    hub: HubThread,
    input: HubInput,
    front: Pin<Box<dyn Future<Output = ()>>>,
    streams: Vec<(StreamRequests, StreamResponses)>,
    now: Instant,
}

impl WatchedHub {
    fn open(machine: &StateMachine, previous: bool) -> Self {
        let options = HubOptions { progress_interval: Duration::from_secs(600), limits: HubLimits::DEFAULT };
        let (mut hub, input, watches) = connect(machine.reader.clone(), options);
        let mut front: Pin<Box<dyn Future<Output = ()>>> = Box::pin(ReplyQueue::run());
        poll(&mut front);
        let now = Instant::now();
        let open = || {
            let (requests, responses) = poll_ready(watches.open(Account::internal())).expect("the hub runs");
            let create = WatchCreate {
                key: key(0),
                range_end: b"/registry/pods0".as_slice().into(),
                start_revision: 0,
                id: 0,
                wants: WatchOptions { previous, ..WatchOptions::default() },
            };
            poll_ready(requests.create(create)).expect("the hub runs");
            (requests, responses)
        };
        let streams = (0..STREAMS).map(|_| open()).collect();
        hub.run_iteration(now).expect("the hub reads nothing yet");
        let mut this = Self { hub, input, front, streams, now };
        assert_eq!(this.deliver(), 0, "the first responses contain events");
        this
    }

    /// Encodes all available responses. Returns the number of events.
    fn deliver(&mut self) -> usize {
        self.hub.run_iteration(self.now).expect("the store is readable");
        poll(&mut self.front);
        let (mut events, mut pieces) = (0, VecDeque::new());
        for (_, responses) in &mut self.streams {
            // As in the server, several messages of a stream are encoded into one chunk.
            let mut chunk = WatchChunk::default();
            while let Poll::Ready(Some(queued)) = responses.poll_next(&mut context()) {
                if let HubResponse::Events { id, revision, events: batch, .. } = queued.into_response() {
                    events += batch.len();
                    chunk.expect_messages(1 + responses.buffered());
                    let header =
                        |revision: Revision| ResponseHeader { revision: revision.0, ..Default::default() };
                    chunk.add_events(id, revision, &batch, header).expect("the events fit");
                }
                if chunk.is_full() {
                    std::mem::take(&mut chunk).finish(&mut pieces);
                    black_box(&mut pieces).clear();
                }
            }
            chunk.finish(&mut pieces);
            black_box(&mut pieces).clear();
        }
        events
    }
}

fn poll(future: &mut Pin<Box<dyn Future<Output = ()>>>) {
    assert!(future.as_mut().poll(&mut context()).is_pending());
}
