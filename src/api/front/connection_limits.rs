//! Limits how many connections are open at once. The store and the log open files while they work, and the server stops
//! if they cannot. So connections must leave file descriptors for them.
//! At the limit, the longest idle connection is closed for a new one. If none is idle, the new one waits.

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

/// File descriptors that clients do not get. The server itself needs about 30, and the two limits below add 20 and 64.
/// The store has a share of its own.
const RESERVED_FILES: usize = 138;
/// There is one client connection for this many bytes of the memory limit. It takes less than half of them.
const MEMORY_PER_CONNECTION: usize = 128 << 10;
const MAX_METRICS_CONNECTIONS: usize = 20;
/// Connections from other members. Each member has several.
const MAX_PEER_CONNECTIONS: usize = 64;
/// The minimum interval between warnings that the limit is reached.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// How long to wait for an idle connection to close, before another one is chosen too.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(100);
/// How long a client may take to respond to HTTP/2's GOAWAY.
const GOAWAY_TIMEOUT: Duration = Duration::from_secs(5);
/// The idle time after which a client's HTTP/2 connection may be closed for another one. A gRPC client connects again
/// at once, even if it has no calls. If there are more clients than slots, this keeps them from replacing each other
/// all the time.
const MIN_CLIENT_IDLE: Duration = Duration::from_secs(60);

/// Cheap to clone.
#[derive(Clone)]
pub struct ConnectionLimits {
    clients: Arc<Group>,
    /// Has its own limit, so that health probes work when clients use all their slots.
    metrics: Arc<Group>,
    /// Has its own limit, so that clients cannot keep members from connecting.
    peers: Arc<Group>,
}

/// Connections that share a limit.
struct Group {
    max_connections: usize,
    /// The idle time after which an HTTP/2 connection may be closed for another one.
    min_http2_idle: Duration,
    free: Arc<Semaphore>,
    /// The open connections, oldest first. The lock is held only to add, remove, or choose one.
    open: Mutex<BTreeMap<u64, Arc<ConnectionState>>>,
    /// The number of connections so far.
    next_id: AtomicU64,
}

/// The protocol and progress of a connection. Connections with an earlier variant are closed first.
enum Phase {
    /// The client has sent no complete request.
    NoRequest,
    /// It can be closed between two requests, or after the current answer.
    Http1,
    /// It can be closed while it has no call.
    Http2,
    /// It is never closed for another one.
    Member,
}

/// Shared between a connection's task and the tasks that may close it.
struct ConnectionState {
    phase: AtomicU8,
    /// When the task last ran, in milliseconds of `now`.
    last_active: AtomicU64,
    calls: Calls,
    must_close: AtomicBool,
    task: AtomicWaker,
}

/// Runs the calls of an HTTP/2 connection. Each call holds a clone while it runs, so the reference count also counts
/// the calls.
#[derive(Clone, Default)]
pub struct Calls(Arc<()>);

/// Clones that exist without a call: one in the slot, and one in hyper's connection.
const CLONES_WITHOUT_CALLS: usize = 2;

/// The slot of one connection. It is free again when this is dropped.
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
    /// Derives the limits from the limit of open files.
    pub fn new(max_open_files: usize) -> Self {
        Self::with_memory_limit(max_open_files, usize::MAX)
    }

    /// The same, for a process with this memory limit.
    pub(crate) fn with_memory_limit(max_open_files: usize, memory_limit: usize) -> Self {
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

    /// Waits for a slot for an accepted connection. Logs a warning if none is free. `last_warning` is the time of the last
    /// warning.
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

    /// Asks the longest idle connection to close.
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
    /// Whether the connection can be closed now, and was not asked to yet.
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
    /// Registers the connection's task. The task must call this before anything else.
    pub async fn begin(&self) {
        std::future::poll_fn(|context| {
            self.state.task.register(context.waker());
            Poll::Ready(())
        })
        .await;
    }

    /// Whether another connection needs the slot. The task calls this at the end of each turn, which also records when
    /// it was last active.
    pub fn must_close(&self) -> bool {
        self.state.last_active.store(now(), Ordering::Relaxed);
        self.state.must_close.load(Ordering::Acquire)
    }

    /// Makes the connection take no more calls, and close when the open ones have ended.
    pub(crate) fn request_close(&self) {
        self.state.must_close.store(true, Ordering::Release);
        self.state.task.wake();
    }

    /// Notes that the client has sent an HTTP/1 request.
    pub fn set_http1(&self) {
        self.state.phase.store(Phase::Http1 as u8, Ordering::Relaxed);
    }

    /// Whether the client has sent no complete request. Then there is no answer that could be cut off.
    pub fn has_no_request(&self) -> bool {
        self.state.phase.load(Ordering::Relaxed) == Phase::NoRequest as u8
    }

    /// Notes that the connection speaks HTTP/2, and returns the executor of its calls.
    pub fn calls(&self) -> Calls {
        self.state.phase.store(Phase::Http2 as u8, Ordering::Relaxed);
        // The connection may have been asked to close while its first bytes were on their way.
        self.state.must_close.store(false, Ordering::Relaxed);
        self.state.calls.clone()
    }

    /// Waits until an HTTP/2 connection has no call, and its client has not responded to GOAWAY in time.
    pub async fn client_is_gone(&self) {
        loop {
            sleep(GOAWAY_TIMEOUT).await;
            if self.state.calls.are_finished() {
                return;
            }
        }
    }

    /// Notes that the client is another member.
    pub fn set_member(&self) {
        self.state.phase.store(Phase::Member as u8, Ordering::Relaxed);
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        self.group.open.lock().remove(&self.id);
    }
}

/// Milliseconds of the coarse monotonic clock. It is cheap to read, and a few milliseconds late.
fn now() -> u64 {
    let now = clock_gettime(system::COARSE_CLOCK);
    now.tv_sec.unsigned_abs() * 1000 + now.tv_nsec.unsigned_abs() / 1_000_000
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLIENTS: ListenerServices = ListenerServices { grpc: true, http: HttpScope::All, peer: false };

    /// The connections that are asked to close, in order, if `milliseconds` pass.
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
        let connection_limits = ConnectionLimits::new(1000);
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
        // A client that has connected again at once is not disconnected at once.
        assert_eq!(evicted(&connection_limits, &open, 59_000), [0; 0]);
        assert_eq!(evicted(&connection_limits, &open, 60_000), [5]);
        drop(call);
        assert_eq!(evicted(&connection_limits, &open, 60_000), [6]);
        // A connection that only sent its first bytes late is not closed.
        drop((idle, busy, open[0].calls()));
        assert!(!open[0].must_close());
    }
}
