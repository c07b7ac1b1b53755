//! Tests of watch response fragmentation and of watch streams. The tests manually drive the hub, which owns all
//! watchers, and the queue that delivers its responses.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::FutureExt;
use http_body_util::Full;
use prost::Message;

use super::*;
use crate::base::ids::{ClusterId, MemberId};
use crate::base::reply_queue::ReplyQueue;
use crate::pipeline::consensus::idle_loop;
use crate::pipeline::watch::{HubLimits, HubOptions, HubThread, connect};
use crate::state::auth::{Auth, Tokens};
use crate::state::lease::Leases;
use crate::state::members::Membership;
use crate::state::mvcc::{Keyspace, Reader};
use crate::storage::MemoryStore;
use crate::storage::wal::WalOptions;
use crate::wire::MessageDecoder;

/// More requests than a watch stream may have outstanding.
const REQUESTS: usize = 100;
/// Options for the hub, which owns all watchers. The long progress interval ensures that its periodic check for closed
/// streams never runs during a test.
const OPTIONS: HubOptions =
    HubOptions { progress_interval: Duration::from_secs(600), limits: HubLimits::DEFAULT };

fn service(hub: HubHandle, reader: Reader) -> WatchService {
    let (members, metrics) =
        (Membership::new(vec![pb::Member { id: 1, ..Default::default() }]), Metrics::new(false));
    let consensus = idle_loop(Arc::default(), WalOptions::default(), &members, &metrics).1.handle;
    let guard = Guard {
        auth: Auth::default(),
        leases: Leases::default(),
        consensus: consensus.clone(),
        tokens: Tokens::Simple { ttl: Duration::ZERO },
        accepts_certificate_names: false,
    };
    let headers = Headers { cluster: ClusterId(2), member: MemberId(1), consensus, reader };
    WatchService { hub, headers, max_fragment_bytes: 1 << 20, metrics, guard }
}

fn create_requests() -> Streaming<pb::WatchRequest> {
    let create = pb::WatchCreateRequest { key: "key".into(), ..Default::default() };
    let request =
        pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }.encode_to_vec();
    let message = [&[0][..], &(request.len() as u32).to_be_bytes(), &request].concat();
    let body = Full::new(Bytes::from(message.repeat(REQUESTS)));
    Streaming::new_request(MessageDecoder::default(), body, None, None)
}

/// Runs this thread's tasks and the hub (the owner of all watchers) alternately, until neither has work left.
async fn settle(hub: &mut HubThread) {
    for _ in 0..REQUESTS {
        tokio::task::yield_now().await;
        hub.run_iteration(Instant::now()).expect("the store works");
    }
}

/// Regression test. Undelivered responses counted against the watch stream's limit on outstanding requests and blocked
/// it, so the stream and its watchers leaked after the client disconnected.
#[tokio::test]
async fn a_blocked_stream_closes_when_its_client_disconnects() {
    let keyspace = Keyspace::recover(Arc::new(MemoryStore::new())).expect("recovered").keyspace;
    let (mut hub, _changes, handle) = connect(keyspace.reader(), OPTIONS);
    let (service, stats) = (service(handle.clone(), keyspace.reader()), handle.stats());
    let count = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
    // This queue delivers watch responses to their stream only when it is polled, so the test controls when they
    // arrive.
    let mut reply_queue = pin!(ReplyQueue::run());
    assert_eq!(reply_queue.as_mut().now_or_never(), None);

    let responses = service.open(Extensions::new(), create_requests()).await.expect("the hub runs");
    settle(&mut hub).await;
    let created = count(&stats.watchers);
    assert!((1..REQUESTS as u64).contains(&created), "a request must wait, but {created} have passed");

    drop(responses);
    assert_eq!(reply_queue.as_mut().now_or_never(), None);
    settle(&mut hub).await;
    assert_eq!((count(&stats.streams), count(&stats.watchers)), (0, 0), "streams and watchers");
}

/// Regression test. When the hub (the owner of all watchers) stopped, the stream ended with status OK, so clients
/// abandoned their watches instead of resuming them.
#[tokio::test]
async fn a_stream_ends_with_an_error_when_the_hub_stops() {
    let keyspace = Keyspace::recover(Arc::new(MemoryStore::new())).expect("recovered").keyspace;
    let (mut hub, changes, handle) = connect(keyspace.reader(), OPTIONS);
    let service = service(handle, keyspace.reader());
    let requests = Streaming::new_request(MessageDecoder::default(), Full::new(Bytes::new()), None, None);
    let mut responses = service.open(Extensions::new(), requests).await.expect("the hub runs");
    settle(&mut hub).await;
    drop((hub, changes));
    let end = std::future::poll_fn(|context| responses.poll_next_chunk(context)).now_or_never();
    assert!(matches!(&end, Some(Some(Err(status))) if status.code() == tonic::Code::Unavailable), "{end:?}");
}

/// A thread that serves clients must not visit many watchers, as it would to check their permissions or to close them.
#[tokio::test]
async fn only_quick_requests_are_handled_without_the_hubs_thread() {
    let keyspace = Keyspace::recover(Arc::new(MemoryStore::new())).expect("recovered").keyspace;
    let (mut hub, _changes, handle) = connect(keyspace.reader(), OPTIONS);
    let count = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
    let create = to_create(pb::WatchCreateRequest { key: "key".into(), ..Default::default() });
    for (watchers, streams_left) in [(2, 0), (40, 1)] {
        // The hub has not checked its watchers against these users yet.
        hub = hub.with_auth(Auth::default());
        let (requests, _responses) = handle.open(Account::internal()).await.expect("the hub runs");
        requests.create_for(String::new(), create.clone()).await.expect("the hub runs");
        assert_eq!(count(&handle.stats().watchers), 0);
        hub.run_iteration(Instant::now()).expect("the store works");
        for _ in 1..watchers {
            requests.create_for(String::new(), create.clone()).await.expect("the hub runs");
        }
        assert_eq!(count(&handle.stats().watchers), watchers);
        drop(requests);
        assert_eq!(count(&handle.stats().streams), streams_left);
    }
}

#[test]
fn fragments_keep_all_events_in_order_below_the_limit() {
    let events: Vec<_> = (0u8..10).map(|i| EncodedEvent::from_encoded(vec![i; 12].into())).collect();
    let split = event_groups(events.clone(), 61);
    assert_eq!(split.iter().map(Vec::len).collect::<Vec<_>>(), [3, 3, 3, 1]);
    assert_eq!(split.concat(), events);
    assert_eq!(event_groups(events, 1).len(), 10);
}
