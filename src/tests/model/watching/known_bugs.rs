//! Short regression tests for known watch bugs in etcd and Decklog.

use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::client::poll_now;
use crate::base::budget::Account;
use crate::pipeline::watch::{
    ALL_WATCHERS, HubHandle, HubInput, HubLimits, HubOptions, HubResponse, HubThread, StreamRequests,
    StreamResponses, WatchCreate, WatchOptions, connect,
};
use crate::state::command::Kind;
use crate::tests::model::known_bugs::{compact, delete, put};
use crate::tests::model::test_member::{StoreLocation, TestMember};
use crate::wire::etcdserverpb as pb;

struct TestHub {
    member: TestMember,
    hub: HubThread,
    input: HubInput,
    watches: HubHandle,
}

struct TestStream {
    requests: StreamRequests,
    responses: StreamResponses,
}

impl TestHub {
    /// Creates a member and its watch hub. `queued_sends` limits how many sends a stream can have queued before its
    /// client reads them.
    fn new(queued_sends: usize) -> Self {
        let member = TestMember::new(StoreLocation::memory());
        let limits = HubLimits { queued_sends, ..HubLimits::DEFAULT };
        let options = HubOptions { progress_interval: Duration::from_secs(600), limits };
        let (hub, input, watches) = connect(member.reader().clone(), options);
        Self { member, hub, input, watches }
    }

    fn open(&self) -> TestStream {
        let (requests, responses) = poll_now(self.watches.open(Account::internal()))
            .expect("the hub's queue has space")
            .expect("the hub runs");
        TestStream { requests, responses }
    }

    /// Applies and publishes each command separately.
    fn apply(&mut self, commands: impl IntoIterator<Item = Kind>) {
        for command in commands {
            self.member.apply(vec![command]);
            let published = self.member.publish();
            if !published.changes.is_empty() {
                self.input.publish(published.revision, published.changes);
            }
        }
    }

    fn run_hub(&mut self) {
        for _ in 0..20 {
            self.hub.run_iteration(Instant::now()).expect("the hub runs");
        }
    }
}

impl TestStream {
    fn watch(&self, start_revision: i64) {
        let everything = Bytes::from_static(&[0]);
        let create = WatchCreate {
            key: everything.clone(),
            range_end: everything,
            start_revision,
            id: 0,
            wants: WatchOptions { previous: true, ..WatchOptions::default() },
        };
        poll_now(self.requests.create(create)).expect("the hub's queue has space").expect("the hub runs");
    }

    /// Reads all queued responses, and returns each in a short form: `cID` for created, `xID at REV` for compacted,
    /// `pREV` for progress, and `ID: REV REV…` for events.
    fn read(&mut self) -> Vec<String> {
        let mut read = Vec::new();
        while let Poll::Ready(Some(queued)) =
            self.responses.poll_next(&mut Context::from_waker(Waker::noop()))
        {
            match queued.into_response() {
                HubResponse::Created { id, .. } => read.push(format!("c{id}")),
                HubResponse::Compacted { id, compacted } => read.push(format!("x{id} at {compacted}")),
                HubResponse::Progress { id: ALL_WATCHERS, revision } => read.push(format!("p{revision}")),
                HubResponse::Events { id, events, .. } => {
                    let pairs = events.iter().map(|event| event.decode().expect("the event is valid").kv);
                    let pairs = pairs.map(|pair| {
                        pair.expect("every event has a pair").decode().expect("the pair is valid")
                    });
                    let revisions: Vec<_> = pairs.map(|pair| pair.mod_revision.to_string()).collect();
                    read.push(format!("{id}: {}", revisions.join(" ")));
                }
                other => panic!("unexpected response: {other:?}"),
            }
        }
        read
    }
}

/// etcd issue 15220: a progress notification reported a revision whose events had not been delivered yet.
#[test]
fn progress_follows_the_events_of_its_revision() {
    let mut test = TestHub::new(2);
    let mut stream = test.open();
    stream.watch(0);
    test.run_hub();
    test.apply([put("a"), put("b"), put("c"), put("d")]);
    poll_now(stream.requests.progress()).expect("the hub's queue has space").expect("the hub runs");
    test.run_hub();
    // The stream's queue is full and the watcher is behind, so the progress request gets no response.
    assert_eq!(stream.read(), ["c0", "0: 2"]);
    test.run_hub();
    poll_now(stream.requests.progress()).expect("the hub's queue has space").expect("the hub runs");
    test.run_hub();
    assert_eq!(stream.read(), ["0: 3 4 5", "p5"]);
}

/// Requests must not wait for the hub's thread while it is idle, and must not overtake those that wait for it.
#[test]
fn an_idle_hub_responds_without_its_thread() {
    let mut test = TestHub::new(9);
    let mut stream = test.open();
    stream.watch(0);
    assert_eq!(stream.read(), ["c0"]);
    test.apply([put("a")]);
    stream.watch(0);
    assert!(stream.read().is_empty());
    test.run_hub();
    assert_eq!(stream.read(), ["0: 2", "c1"]);
}

/// etcd issue 17529: events were dropped when a slow client's queue was full.
#[test]
fn a_slow_client_receives_all_events() {
    let mut test = TestHub::new(1);
    let mut stream = test.open();
    stream.watch(0);
    test.run_hub();
    for _ in 0..30 {
        test.apply([put("a"), delete("a")]);
        test.run_hub();
    }
    let mut read = Vec::new();
    for _ in 0..10 {
        read.extend(stream.read());
        test.run_hub();
    }
    let revisions: Vec<_> = read.iter().filter_map(|response| response.strip_prefix("0: ")).collect();
    let expected: Vec<_> = (2..62).map(|revision| revision.to_string()).collect();
    assert_eq!(revisions.join(" "), expected.join(" "));
}

/// etcd issue 19179: a watch that started at the compacted revision missed a deletion at that revision. A watch that
/// starts at a lower revision must be cancelled.
#[test]
fn a_watch_can_start_at_the_compacted_revision() {
    let mut test = TestHub::new(9);
    test.apply([put("a"), put("b"), delete("a"), put("c"), compact(4)]);
    test.member.settle();
    let mut stream = test.open();
    for start in [3, 4, 5] {
        stream.watch(start);
    }
    test.run_hub();
    let mut read = stream.read();
    read.sort();
    assert_eq!(read, ["1: 4 5", "2: 5", "c0", "c1", "c2", "x0 at 4"]);
}

/// etcd issue 20221: a watch that started at a future revision received earlier events and progress notifications.
#[test]
fn a_watch_from_a_future_revision_waits() {
    let mut test = TestHub::new(9);
    let mut stream = test.open();
    stream.watch(4);
    test.run_hub();
    test.apply([put("a"), put("b")]);
    poll_now(stream.requests.progress()).expect("the hub's queue has space").expect("the hub runs");
    test.run_hub();
    test.hub.run_iteration(Instant::now() + Duration::from_hours(1)).expect("the hub runs");
    assert_eq!(stream.read(), ["c0"]);
    test.apply([put("c")]);
    test.run_hub();
    poll_now(stream.requests.progress()).expect("the hub's queue has space").expect("the hub runs");
    test.run_hub();
    assert_eq!(stream.read(), ["0: 4", "p4"]);
}

/// Decklog bug: the watch hub, which sends events to watchers, stopped when a compaction cancelled two watchers of a
/// disconnected client.
#[test]
fn a_disconnected_client_does_not_stop_the_hub() {
    let mut test = TestHub::new(1);
    let disconnected = test.open();
    let mut other = test.open();
    for _ in 0..2 {
        disconnected.watch(0);
    }
    other.watch(0);
    test.run_hub();
    test.apply([put("a"), put("b"), put("c"), put("d")]);
    test.run_hub();
    test.apply([compact(5)]);
    let TestStream { requests, responses } = disconnected;
    drop(responses);
    test.run_hub();
    drop(requests);
    test.apply([put("e")]);
    let mut read = Vec::new();
    for _ in 0..10 {
        read.extend(other.read());
        test.run_hub();
    }
    assert_eq!(read, ["c0", "x0 at 5"]);
    assert_eq!(test.watches.stats().streams.load(std::sync::atomic::Ordering::Relaxed), 1);
}

/// Decklog bug: only the first watchers of a stream received progress notifications, because the stream's queue filled
/// up.
#[test]
fn every_watcher_of_a_stream_receives_progress() {
    let mut test = TestHub::new(3);
    let mut stream = test.open();
    let everything = Bytes::from_static(&[0]);
    for _ in 0..20 {
        let (key, range_end) = (everything.clone(), everything.clone());
        let options = WatchOptions { progress: true, ..WatchOptions::default() };
        let create = WatchCreate { key, range_end, start_revision: 0, id: 0, wants: options };
        poll_now(stream.requests.create(create)).expect("the hub's queue has space").expect("the hub runs");
    }
    let mut created = 0;
    while created < 20 {
        test.run_hub();
        created += stream.read().len();
    }
    test.hub.run_iteration(Instant::now() + Duration::from_hours(1)).expect("the hub runs");
    let mut received = 0;
    while let Poll::Ready(Some(queued)) = stream.responses.poll_next(&mut Context::from_waker(Waker::noop()))
    {
        assert!(matches!(queued.into_response(), HubResponse::Progress { .. }));
        received += 1;
    }
    assert_eq!(received, 20);
}

/// etcd issue 13661: applications treat each watch response as one transaction, but all revisions of an applied batch
/// arrived in one response.
#[test]
fn a_watcher_in_sync_gets_one_revision_per_response() {
    let mut test = TestHub::new(9);
    let mut stream = test.open();
    stream.watch(0);
    test.run_hub();
    let all = pb::DeleteRangeRequest { key: "a".into(), range_end: "z".into(), ..Default::default() };
    test.member.apply(vec![put("a"), put("b"), Kind::DeleteRange(all), put("c")]);
    let published = test.member.publish();
    test.input.publish(published.revision, published.changes);
    test.run_hub();
    assert_eq!(stream.read(), ["c0", "0: 2", "0: 3", "0: 4 4", "0: 5"]);
}

/// Decklog bug: previous key-value pairs did not count towards the response size, so responses exceeded the 4 MiB that
/// gRPC clients accept.
#[test]
fn responses_with_history_stay_below_the_limit_of_clients() {
    let mut test = TestHub::new(9);
    // Only the last value is too large to share a response with other events.
    for (key, bytes) in [("a", 900_000), ("b", 900_000), ("c", 3_000_000)] {
        let value = vec![0; bytes].into();
        test.apply([Kind::Put(pb::PutRequest { key: key.into(), value, ..Default::default() })]);
    }
    test.apply([delete("a"), delete("b"), delete("c"), put("d")]);
    let mut stream = test.open();
    stream.watch(5);
    test.run_hub();
    assert_eq!(stream.read(), ["c0", "0: 5 6", "0: 7", "0: 8"]);
}
