//! Accepts connections, with one loop per address, and distributes them to the worker threads. An error from `accept`
//! never terminates a loop.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::sync::{mpsc, watch};

use super::connection;
use super::connection_limits::{ConnectionLimits, ConnectionSlot};
use super::dispatch::{Dispatcher, ListenerServices};
use super::not_serving::ServingState;
use crate::base::reply_queue::ReplyQueue;
use crate::base::ticks;
use crate::net::{self, DetachedSocket, Tls};

/// The maximum number of accepted connections that wait in one worker's queue.
const MAX_QUEUED_CONNECTIONS: usize = 1024;
const TICK: Duration = Duration::from_millis(500);
/// A worker thread counts as idle, and stops its periodic timer, after this many ticks in which it got no new
/// connection and was not probed for being blocked.
const IDLE_TICKS: u32 = 3;
/// The first pause after an `accept` error, such as too many open files. The pause doubles with each consecutive error.
const FIRST_BACK_OFF: Duration = Duration::from_millis(10);
const MAX_BACK_OFF: Duration = Duration::from_secs(1);

/// A listening socket with its services and TLS settings.
pub struct ServiceListener {
    pub socket: net::Listener,
    pub serves: ListenerServices,
    pub security: Security,
}

/// Specifies whether a listener accepts TLS, plain text, or both. It accepts both if an http URL and an https URL share
/// its address.
#[derive(Clone, Default)]
pub struct Security {
    pub tls: Option<Tls>,
    /// Whether plain text is accepted in addition to TLS. Ignored if `tls` is `None`.
    pub takes_plain: bool,
}

impl Security {
    /// Merges the settings of another listen URL that has the same address.
    pub fn add(&mut self, other: Self) {
        self.takes_plain |= other.takes_plain || self.tls.is_some() != other.tls.is_some();
        self.tls = self.tls.take().or(other.tls);
    }
}

/// The limits and timeouts of connections.
#[derive(Clone, Copy, Debug)]
pub struct ConnectionOptions {
    pub max_concurrent_streams: u32,
    /// The server sends a ping when an HTTP/2 connection has been silent for `keepalive_interval`, and closes the
    /// connection if there is no response within `keepalive_timeout`. Pings are disabled if either value is zero.
    pub keepalive_interval: Duration,
    pub keepalive_timeout: Duration,
}

/// An accepted connection that is queued for a worker. Its socket is not yet registered with a tokio runtime, so that
/// the worker can register it with its own.
pub struct AcceptedConnection {
    socket: DetachedSocket,
    serves: ListenerServices,
    security: Security,
    slot: ConnectionSlot,
}

/// Accepts connections until shutdown, and distributes them to the workers round-robin.
pub async fn accept(
    ServiceListener { socket, serves, security }: ServiceListener,
    workers: Arc<Workers>,
    connection_limits: ConnectionLimits,
    mut stopping: watch::Receiver<bool>,
) {
    let listener = match socket.attach() {
        Ok(listener) => listener,
        Err(error) => return tracing::error!(%error, "cannot accept connections"),
    };
    let mut back_off = FIRST_BACK_OFF;
    let mut last_warning = None;
    loop {
        let next = async {
            let socket = listener.accept().await?;
            let slot = connection_limits.take(serves, &mut last_warning).await;
            let security = security.clone();
            match workers.serving_state.not_serving() {
                // While the member is not serving clients, respond on the accepting thread, because a stalled disk may
                // be blocking the worker threads.
                Some(not_serving) => drop(tokio::spawn(async move {
                    not_serving.serve(socket, security, serves).await;
                    drop(slot);
                })),
                None => workers.assign(AcceptedConnection { socket, serves, security, slot }).await,
            }
            Ok::<_, io::Error>(())
        };
        let accepted = tokio::select! {
            biased;
            _ = stopping.wait_for(|stopping| *stopping) => return,
            accepted = next => accepted,
        };
        match accepted {
            Ok(()) => back_off = FIRST_BACK_OFF,
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection");
                tokio::time::sleep(back_off).await;
                back_off = (back_off * 2).min(MAX_BACK_OFF);
            }
        }
    }
}

/// The queues that pass accepted connections to the worker threads.
pub struct Workers {
    queues: Vec<mpsc::Sender<AcceptedConnection>>,
    next: AtomicUsize,
    /// Whether the member is serving clients. While it is not, the workers get no new connections.
    pub(crate) serving_state: ServingState,
}

impl Workers {
    /// Creates the queues of `count` workers, and returns their receiving ends.
    pub fn new(count: usize) -> (Self, Vec<mpsc::Receiver<AcceptedConnection>>) {
        let (queues, receivers) = (0..count).map(|_| mpsc::channel(MAX_QUEUED_CONNECTIONS)).unzip();
        (Self { queues, next: AtomicUsize::new(0), serving_state: ServingState::default() }, receivers)
    }

    /// Queues a connection for the next worker. If that queue is full, waits while further connections collect in the
    /// kernel's listen backlog.
    async fn assign(&self, accepted: AcceptedConnection) {
        let index = self.next.fetch_add(1, Ordering::Relaxed) % self.queues.len();
        // Sending fails only if the worker has exited because the server is shutting down.
        drop(self.queues[index].send(accepted).await);
    }
}

/// Runs a worker: serves the connections from one queue on the current runtime. At shutdown, returns once all of them
/// have closed.
pub async fn serve(
    mut connections: mpsc::Receiver<AcceptedConnection>,
    dispatcher: Arc<Dispatcher>,
    options: ConnectionOptions,
    stopping: watch::Receiver<bool>,
) {
    tokio::spawn(ReplyQueue::run());
    let (open, mut all_closed) = mpsc::channel::<()>(1);
    let mut shutdown = stopping.clone();
    let (mut ticks, mut idle_ticks) = (ticks::every(TICK), 0);
    dispatcher.connections.register_thread();
    loop {
        dispatcher.connections.mark_running();
        let accepted = tokio::select! {
            accepted = connections.recv() => accepted,
            // Keep a timer pending that expires before any request's timer. Whenever a new timer becomes the earliest,
            // tokio wakes its own thread with a system call. Without this tick, that would happen for every request.
            _ = ticks.tick(), if open.strong_count() > 1 && idle_ticks < IDLE_TICKS => {
                idle_ticks += 1;
                continue;
            }
            () = dispatcher.connections.probe.notified() => {
                idle_ticks = 0;
                continue;
            }
            _ = shutdown.wait_for(|stopping| *stopping) => None,
        };
        let Some(AcceptedConnection { socket, serves, security, slot }) = accepted else {
            break;
        };
        idle_ticks = 0;
        let (dispatcher, stopping, open) = (dispatcher.clone(), stopping.clone(), open.clone());
        tokio::spawn(async move {
            let (not_serving, served_by) =
                (dispatcher.serving_state.not_serving_signal(), (dispatcher, serves));
            tokio::select! {
                biased;
                () = connection::drain_when_not_serving(not_serving, &slot), if serves.is_for_clients() => {}
                served = connection::serve((socket, security), &slot, served_by, options, stopping) => {
                    if let Err(error) = served {
                        tracing::debug!(%error, "connection closed with an error");
                    }
                }
            }
            drop((open, slot));
        });
    }
    drop(open);
    // Wait until all of this worker's connections have closed. Each holds a clone of the channel's sender, and `recv`
    // returns once the last clone is dropped.
    all_closed.recv().await;
}
