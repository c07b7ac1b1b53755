//! Tests for idle connections, keepalive pings and eviction. They simulate hours with tokio's paused clock, which
//! advances whenever all tasks are waiting.

use std::sync::atomic::{AtomicBool, Ordering};

use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::*;
use crate::api::front::connection_limits::ConnectionLimits;

const HOUR: Duration = Duration::from_hours(1);
const REQUEST: &[u8] = b"GET / HTTP/1.1\r\nHost: x\r\n\r\n";
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const SETTINGS: &[u8] = &[0, 0, 0, 4, 0, 0, 0, 0, 0];
/// A HEADERS frame with the complete request `GET http://x/` on stream 1. All fields except the host come from HPACK's
/// static table.
const CALL: &[u8] = &[0, 0, 6, 1, 5, 0, 0, 0, 1, 0x82, 0x84, 0x86, 0x41, 1, b'x'];
const PING: u8 = 6;
const METRICS: ListenerServices = ListenerServices { grpc: false, http: HttpScope::Metrics, peer: false };
const OPTIONS: ConnectionOptions = ConnectionOptions {
    max_concurrent_streams: 100,
    keepalive_interval: Duration::from_secs(7200),
    keepalive_timeout: Duration::from_secs(20),
};

/// A client, and the server task of its connection.
struct TestConnection {
    client: DuplexStream,
    /// While this is false, the server withholds its responses.
    responds: Arc<AtomicBool>,
    task: JoinHandle<Result<(), BoxError>>,
    _stop: watch::Sender<bool>,
}

/// Serves a connection with the server's own code, but with a handler that returns the same response to every request.
fn serve_one(slot: ConnectionSlot, options: ConnectionOptions) -> TestConnection {
    let (client, stream) = duplex(1 << 16);
    let (stop, stopping) = watch::channel(false);
    let responds = Arc::new(AtomicBool::new(true));
    let may_respond = responds.clone();
    let handler = move |_request| -> ResponseFuture {
        let may_respond = may_respond.clone();
        Box::pin(async move {
            while !may_respond.load(Ordering::Relaxed) {
                sleep(Duration::from_millis(1)).await;
            }
            ResponseBody::of_http(text(StatusCode::OK, "well"))
        })
    };
    let task = tokio::spawn(async move {
        slot.begin().await;
        let mut close_signal = CloseSignal { stop: EndSignal::new(stopping), slot: &slot };
        let Some((protocol, stream)) = detect_protocol(stream, &mut close_signal).await? else {
            return Ok(());
        };
        let (stream, handler) = (batch_writes(stream, true), (handler, Account::internal()));
        match protocol {
            DetectedProtocol::Http2 => {
                serve_http2(stream, handler, (options, stream_window_bytes()), close_signal).await
            }
            _ => serve_http1(stream, handler, close_signal).await,
        }
    });
    TestConnection { client, responds, task, _stop: stop }
}

async fn free_slot() -> ConnectionSlot {
    ConnectionLimits::new(1000, usize::MAX).take(METRICS, &mut None).await
}

async fn read_response(client: &mut DuplexStream) {
    let mut read = Vec::new();
    while !read.ends_with(b"well") {
        assert_ne!(client.read_buf(&mut read).await.expect("connection is open"), 0, "closed after {read:?}");
    }
}

/// Returns the types of the HTTP/2 frames that arrive within `time`, or until the connection closes.
async fn frames(client: &mut DuplexStream, time: Duration) -> Vec<u8> {
    let mut kinds = Vec::new();
    let reading = async {
        let mut head = [0; 9];
        while client.read_exact(&mut head).await.is_ok() {
            let mut payload = vec![0; usize::from(head[1]) << 8 | usize::from(head[2])];
            client.read_exact(&mut payload).await.expect("frame is complete");
            kinds.push(head[3]);
        }
    };
    // Reading normally ends with the timeout, so ignore the result.
    drop(timeout(time, reading).await);
    kinds
}

/// Idle connections must stay open, because proxies connect in advance and clients keep connections for reuse.
#[tokio::test(start_paused = true)]
async fn a_client_may_be_silent_before_each_request() {
    let mut served = serve_one(free_slot().await, OPTIONS);
    for _ in 0..3 {
        sleep(HOUR).await;
        served.client.write_all(REQUEST).await.expect("connection is open");
        read_response(&mut served.client).await;
    }
}

#[tokio::test(start_paused = true)]
async fn keepalive_pings_follow_the_options() {
    let (seconds, none) = (Duration::from_secs, Duration::ZERO);
    for (interval, timeout, time, expected) in [
        (seconds(7200), seconds(20), 3 * HOUR, 1),
        (none, seconds(20), 3 * HOUR, 0),
        (seconds(5), none, 3 * HOUR, 0),
        (seconds(5), seconds(20), seconds(4), 0),
        // grpc-go pings at most once a second.
        (Duration::from_millis(1), seconds(20), Duration::from_millis(900), 0),
        (Duration::from_millis(1), seconds(20), seconds(10), 1),
    ] {
        let options =
            ConnectionOptions { keepalive_interval: interval, keepalive_timeout: timeout, ..OPTIONS };
        let mut served = serve_one(free_slot().await, options);
        served.client.write_all(&[PREFACE, SETTINGS].concat()).await.expect("connection is open");
        let pings = frames(&mut served.client, time).await.into_iter().filter(|kind| *kind == PING).count();
        assert_eq!(pings, expected, "every {interval:?}, with {timeout:?}, in {time:?}");
    }
}

/// Opens a connection that sends `sent`, and then reaches the connection limit with others that are never evicted.
/// Returns whether the first connection is then evicted to admit a new one.
async fn is_evicted(sent: &[u8], responds: bool) -> (bool, TestConnection) {
    let connection_limits = ConnectionLimits::new(1000, usize::MAX);
    let mut last_warning = None;
    let mut served = serve_one(connection_limits.take(METRICS, &mut last_warning).await, OPTIONS);
    served.responds.store(responds, Ordering::Relaxed);
    served.client.write_all(sent).await.expect("connection is open");
    // Give the server time to read the request and respond.
    sleep(Duration::from_secs(1)).await;
    let mut others = Vec::new();
    while let Ok(slot) =
        timeout(Duration::from_secs(10), connection_limits.take(METRICS, &mut last_warning)).await
    {
        if last_warning.is_some() {
            return (true, served);
        }
        slot.set_member();
        others.push(slot);
    }
    (false, served)
}

#[tokio::test(start_paused = true)]
async fn idle_connections_are_closed_for_new_ones() {
    let http2 = [PREFACE, SETTINGS].concat();
    for sent in [b"", &REQUEST[..9], REQUEST, &http2, &[&http2, CALL].concat()] {
        let (was_evicted, served) = is_evicted(sent, true).await;
        assert!(was_evicted, "after {:?}", String::from_utf8_lossy(sent));
        served.task.await.expect("server task does not panic").expect("connection closes without an error");
    }
}

#[tokio::test(start_paused = true)]
async fn connection_awaiting_a_response_is_not_evicted() {
    let (was_closed, mut served) = is_evicted(REQUEST, false).await;
    served.responds.store(true, Ordering::Relaxed);
    read_response(&mut served.client).await;
    assert!(!was_closed);
    let call = [PREFACE, SETTINGS, CALL].concat();
    let (was_closed, mut served) = is_evicted(&call, false).await;
    let go_away = 7;
    let before = frames(&mut served.client, Duration::from_secs(1)).await;
    assert!(!was_closed && !before.contains(&go_away), "{before:?}");
}
