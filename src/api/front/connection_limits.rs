//! Limits the number of open connections. The store and the WAL open files at run time, and the server stops if they
//! cannot, so connections must leave file descriptors for them.
//!
//! Each connection occupies a *slot*. When none is free, the longest-idle connection is closed to admit a new one. If
//! no connection is idle, the new one waits.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::task::Poll;
use std::time::Duration;

use futures_util::task::AtomicWaker;
use hyper::rt::Executor;
use parking_lot::Mutex;
use rustix::time::clock_gettime;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep, timeout};

use super::dispatch::{HttpScope, ListenerServices};
use crate::base::descriptors;
use crate::base::system;

/// The file descriptors that client connections may not use. The server itself needs about 30, metrics connections 20,
/// and peer connections 64. The store's share is reserved separately.
const RESERVED_FILES: usize = 138;
/// One client connection is allowed for this many bytes of the memory limit. A connection uses less than half of this
/// amount, or three quarters if a TLS client stops reading.
const MEMORY_PER_CONNECTION: usize = 128 << 10;
const MAX_METRICS_CONNECTIONS: usize = 20;
/// The limit for connections from other members, each of which opens several.
const MAX_PEER_CONNECTIONS: usize = 64;
/// The minimum interval between warnings that a connection limit has been reached.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// How long to wait for an evicted idle connection to close before evicting another one.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(100);
/// How long a client may take to respond to HTTP/2's GOAWAY.
const GOAWAY_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a client's HTTP/2 connection must be idle before it may be evicted for a new connection. A gRPC client
/// reconnects immediately, even if it has no calls. Without this delay, clients would evict each other continuously
/// whenever there are more clients than slots.
const MIN_CLIENT_IDLE: Duration = Duration::from_secs(60);

/// The connection limits for client, metrics and peer listeners. Cheap to clone.
#[derive(Clone)]
pub struct ConnectionLimits {
    clients: Arc<Group>,
    /// Metrics connections have a separate limit, so that health probes work even when clients have reached theirs.
    metrics: Arc<Group>,
    /// Peer connections have a separate limit, so that clients cannot prevent members from connecting.
    peers: Arc<Group>,
}

/// Connections that share a limit.
struct Group {
    max_connections: usize,
    /// How long an HTTP/2 connection must be idle before it may be evicted for a new connection.
    min_http2_idle: Duration,
    free: Arc<Semaphore>,
    /// The open connections, oldest first. The lock is held only to add or remove one, or to choose one for eviction.
    open: Mutex<BTreeMap<u64, Arc<ConnectionState>>>,
    /// The ID for the next connection, which equals the number of connections opened so far.
    next_id: AtomicU64,
}

/// What is known about a connection's protocol. The variants are in eviction order: connections in the first one are
/// evicted first.
enum Phase {
    /// The client has sent no complete request.
    NoRequest,
    /// An HTTP/1 connection, which can be closed between two requests or after the current response.
    Http1,
    /// An HTTP/2 connection, which can be closed while it has no open call.
    Http2,
    /// A stream of raft messages from another member, which is never evicted.
    Member,
}

/// State that a connection's task shares with the tasks that may evict the connection.
struct ConnectionState {
    phase: AtomicU8,
    /// When the connection's task last ran, in milliseconds as returned by `now`.
    last_active: AtomicU64,
    calls: Calls,
    must_close: AtomicBool,
    task: AtomicWaker,
}

/// The executor that spawns the calls of an HTTP/2 connection. Each running call holds a clone, so the reference count
/// shows how many calls are open.
#[derive(Clone, Default)]
pub struct Calls(Arc<()>);

/// The number of clones of a connection's `Calls` executor while no call is open: one in its `ConnectionSlot`, and one
/// in hyper's connection.
const CLONES_WITHOUT_CALLS: usize = 2;

/// One connection's share of the connection limit. Dropping it frees the slot.
pub struct ConnectionSlot {
    group: Arc<Group>,
    id: u64,
    state: Arc<ConnectionState>,
    _permit: OwnedSemaphorePermit,
}

impl<F> Executor<F> for Calls
where
    F: Future<Output: Send> + Send + 'static,
{
    fn execute(&self, call: F) {
        tokio::spawn(call);
    }
}

impl Calls {
    fn are_finished(&self) -> bool {
        Arc::strong_count(&self.0) <= CLONES_WITHOUT_CALLS
    }
}

impl ConnectionLimits {
    /// Derives the connection limits from the process's limit on open files and its memory limit.
    pub(crate) fn new(max_open_files: usize, memory_limit: usize) -> Self {
        let clients = max_open_files
            .saturating_sub(RESERVED_FILES + descriptors::for_store(max_open_files))
            .max(max_open_files / 2);
        let clients = clients.min(memory_limit / MEMORY_PER_CONNECTION);
        Self {
            clients: Group::new(clients.min(Semaphore::MAX_PERMITS), MIN_CLIENT_IDLE),
            metrics: Group::new(MAX_METRICS_CONNECTIONS, Duration::ZERO),
            peers: Group::new(MAX_PEER_CONNECTIONS, Duration::ZERO),
        }
    }

    /// Waits until the connection limit has room for an accepted connection. If it has none, evicts idle connections
    /// and logs a warning. `last_warning` is the time of the previous warning, and limits their rate.
    pub async fn take(&self, serves: ListenerServices, last_warning: &mut Option<Instant>) -> ConnectionSlot {
        let is_metrics = !serves.grpc && serves.http == HttpScope::Metrics;
        let is_peer = serves.peer && !serves.grpc;
        let group = match (is_metrics, is_peer) {
            (true, _) => &self.metrics,
            (_, true) => &self.peers,
            _ => &self.clients,
        };
        if let Ok(permit) = group.free.clone().try_acquire_owned() {
            return group.slot(permit);
        }
        if last_warning.is_none_or(|last| last.elapsed() > WARNING_INTERVAL) {
            tracing::warn!(
                max_connections = group.max_connections,
                "connection limit reached; closing the longest-idle connection or delaying new ones"
            );
            *last_warning = Some(Instant::now());
        }
        loop {
            group.close_longest_idle(now());
            let permit = timeout(CLOSE_TIMEOUT, group.free.clone().acquire_owned()).await;
            if let Ok(Ok(permit)) = permit {
                return group.slot(permit);
            }
        }
    }
}

impl Group {
    fn new(max_connections: usize, min_http2_idle: Duration) -> Arc<Self> {
        Arc::new(Self {
            max_connections,
            min_http2_idle,
            free: Arc::new(Semaphore::new(max_connections)),
            open: Mutex::default(),
            next_id: AtomicU64::new(0),
        })
    }

    fn slot(self: &Arc<Self>, permit: OwnedSemaphorePermit) -> ConnectionSlot {
        let state = Arc::new(ConnectionState {
            phase: AtomicU8::new(Phase::NoRequest as u8),
            last_active: AtomicU64::new(now()),
            calls: Calls::default(),
            must_close: AtomicBool::new(false),
            task: AtomicWaker::new(),
        });
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        self.open.lock().insert(id, state.clone());
        ConnectionSlot { group: self.clone(), id, state, _permit: permit }
    }

    /// Signals one idle connection to close. Prefers connections that have sent no request, then HTTP/1, then HTTP/2,
    /// and among those the one that has been idle longest.
    fn close_longest_idle(&self, now: u64) {
        let open = self.open.lock();
        let idle = open.values().filter(|state| state.is_idle(now, self.min_http2_idle));
        let order = |state: &&Arc<ConnectionState>| {
            (state.phase.load(Ordering::Relaxed), state.last_active.load(Ordering::Relaxed))
        };
        if let Some(longest) = idle.min_by_key(order) {
            longest.must_close.store(true, Ordering::Release);
            longest.task.wake();
        }
    }
}

impl ConnectionState {
    /// Checks whether the connection may be evicted now, and has not already been signalled to close.
    fn is_idle(&self, now: u64, min_http2_idle: Duration) -> bool {
        let phase = self.phase.load(Ordering::Relaxed);
        let has_been_idle = || {
            let idle_millis = now.saturating_sub(self.last_active.load(Ordering::Relaxed));
            self.calls.are_finished() && u128::from(idle_millis) >= min_http2_idle.as_millis()
        };
        let can_close = phase < Phase::Http2 as u8 || (phase == Phase::Http2 as u8 && has_been_idle());
        can_close && !self.must_close.load(Ordering::Relaxed)
    }
}

impl ConnectionSlot {
    /// Registers the connection's task, so that an eviction can wake it. The task must call this before its other uses
    /// of the `ConnectionSlot`.
    pub async fn begin(&self) {
        std::future::poll_fn(|context| {
            self.state.task.register(context.waker());
            Poll::Ready(())
        })
        .await;
    }

    /// Checks whether the connection has been signalled to close, for example to make room for a new one. The
    /// connection's task calls this at the end of each poll, so it also records the time of the last activity.
    pub fn must_close(&self) -> bool {
        self.state.last_active.store(now(), Ordering::Relaxed);
        self.state.must_close.load(Ordering::Acquire)
    }

    /// Signals the connection to accept no more calls, and to close once its open calls have finished.
    pub(crate) fn request_close(&self) {
        self.state.must_close.store(true, Ordering::Release);
        self.state.task.wake();
    }

    /// Records that the client has sent an HTTP/1 request.
    pub fn set_http1(&self) {
        self.state.phase.store(Phase::Http1 as u8, Ordering::Relaxed);
    }

    /// Checks whether the client has yet to send a complete request, in which case closing the connection cannot cut
    /// off a response.
    pub fn has_no_request(&self) -> bool {
        self.state.phase.load(Ordering::Relaxed) == Phase::NoRequest as u8
    }

    /// Records that the connection uses HTTP/2, and returns the executor for its calls.
    pub fn calls(&self) -> Calls {
        self.state.phase.store(Phase::Http2 as u8, Ordering::Relaxed);
        // Cancel an eviction that was requested while the connection's first bytes were still in transit.
        self.state.must_close.store(false, Ordering::Relaxed);
        self.state.calls.clone()
    }

    /// Returns once an HTTP/2 connection has no open call and its client has had `GOAWAY_TIMEOUT` to respond to GOAWAY.
    /// The caller then drops the connection.
    pub async fn client_is_gone(&self) {
        loop {
            sleep(GOAWAY_TIMEOUT).await;
            if self.state.calls.are_finished() {
                return;
            }
        }
    }

    /// Records that the connection comes from another member, which exempts it from eviction.
    pub fn set_member(&self) {
        self.state.phase.store(Phase::Member as u8, Ordering::Relaxed);
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        self.group.open.lock().remove(&self.id);
    }
}

/// Returns the coarse monotonic clock in milliseconds. It is cheap to read, but lags by a few milliseconds.
fn now() -> u64 {
    let now = clock_gettime(system::COARSE_CLOCK);
    now.tv_sec.unsigned_abs() * 1000 + now.tv_nsec.unsigned_abs() / 1_000_000
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLIENTS: ListenerServices = ListenerServices { grpc: true, http: HttpScope::All, peer: false };

    /// Evicts as many connections as are eligible `milliseconds` from now, and returns their indexes in eviction order.
    fn evicted(
        connection_limits: &ConnectionLimits,
        open: &[ConnectionSlot],
        milliseconds: u64,
    ) -> Vec<usize> {
        let close_flags = || open.iter().map(|slot| slot.state.must_close.load(Ordering::Relaxed));
        let mut evicted = Vec::new();
        loop {
            let before: Vec<bool> = close_flags().collect();
            connection_limits.clients.close_longest_idle(now() + milliseconds);
            let Some(next) = close_flags().zip(before).position(|(now, before)| now != before) else {
                return evicted;
            };
            evicted.push(next);
        }
    }

    #[tokio::test]
    async fn the_longest_idle_connection_is_closed_first() {
        let connection_limits = ConnectionLimits::new(1000, usize::MAX);
        let mut open = Vec::new();
        for age in [10, 30, 20, 50, 40, 60, 70] {
            let slot = connection_limits.take(CLIENTS, &mut None).await;
            slot.state.last_active.store(now() - age, Ordering::Relaxed);
            open.push(slot);
        }
        open[3].set_http1();
        open[4].set_member();
        let (idle, busy) = (open[5].calls(), open[6].calls());
        let call = busy.clone();
        assert_eq!(evicted(&connection_limits, &open, 0), [1, 2, 0, 3]);
        // An HTTP/2 client is evicted only after a minute of idleness, so one that has just reconnected stays.
        assert_eq!(evicted(&connection_limits, &open, 59_000), [0; 0]);
        assert_eq!(evicted(&connection_limits, &open, 60_000), [5]);
        drop(call);
        assert_eq!(evicted(&connection_limits, &open, 60_000), [6]);
        // An eviction is cancelled if the connection's HTTP/2 preface arrives afterwards.
        drop((idle, busy, open[0].calls()));
        assert!(!open[0].must_close());
    }
}
