//! Accepts connections with one loop per address, and distributes them to the workers. An error of `accept` never ends
//! a loop.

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

/// Connections that wait for a worker.
const MAX_QUEUED_CONNECTIONS: usize = 1024;
const TICK: Duration = Duration::from_millis(500);
/// A worker stops ticking after this many ticks without a new connection or a probe, which means that it is idle.
const IDLE_TICKS: u32 = 3;
/// The pauses after errors of `accept`, such as too many open files. Each one is twice as long as the last.
const FIRST_BACK_OFF: Duration = Duration::from_millis(10);
const MAX_BACK_OFF: Duration = Duration::from_secs(1);

/// A socket, and what it serves.
pub struct ServiceListener {
    pub socket: net::Listener,
    pub serves: ListenerServices,
    pub security: Security,
}

/// The security of a listener: TLS, plain text, or both. It is both when http and https URLs share its address.
#[derive(Clone, Default)]
pub struct Security {
    pub tls: Option<Tls>,
    /// Also accept plain text. Only used with TLS.
    pub takes_plain: bool,
}

impl Security {
    /// Combines the needs of two URLs with the same address.
    pub fn add(&mut self, other: Self) {
        self.takes_plain |= other.takes_plain || self.tls.is_some() != other.tls.is_some();
        self.tls = self.tls.take().or(other.tls);
    }
}

/// The limits and timeouts of connections.
#[derive(Clone, Copy, Debug)]
pub struct ConnectionOptions {
    pub max_concurrent_streams: u32,
    /// If an HTTP/2 connection is silent for `keepalive_interval`, the server sends a ping. It closes the connection if
    /// no answer arrives within `keepalive_timeout`. There are no pings if either is zero.
    pub keepalive_interval: Duration,
    pub keepalive_timeout: Duration,
}

/// An accepted connection on its way to a worker. Its socket has no runtime yet, so that the worker can register it
/// with its own.
pub struct AcceptedConnection {
    socket: DetachedSocket,
    serves: ListenerServices,
    security: Security,
    slot: ConnectionSlot,
}

/// Accepts connections until the server stops, and gives them to the workers in turn.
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
                // This thread answers, because a hanging disk may block the workers.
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

/// The queues of the worker threads.
pub struct Workers {
    queues: Vec<mpsc::Sender<AcceptedConnection>>,
    next: AtomicUsize,
    /// The workers get no connections while it says that the member is absent.
    pub(crate) serving_state: ServingState,
}

impl Workers {
    /// Creates the queues of `count` workers, and returns their receiving ends.
    pub fn new(count: usize) -> (Self, Vec<mpsc::Receiver<AcceptedConnection>>) {
        let (queues, receivers) = (0..count).map(|_| mpsc::channel(MAX_QUEUED_CONNECTIONS)).unzip();
        (Self { queues, next: AtomicUsize::new(0), serving_state: ServingState::default() }, receivers)
    }

    /// Waits if the worker's queue is full. Meanwhile, further connections wait in the system's backlog.
    async fn assign(&self, accepted: AcceptedConnection) {
        let index = self.next.fetch_add(1, Ordering::Relaxed) % self.queues.len();
        // This fails only when the worker has ended, because the server stops.
        drop(self.queues[index].send(accepted).await);
    }
}

/// Serves the connections of one queue on the current runtime. After the server's stop, it waits until they are closed.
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
            // Keeps a timer that is due earlier than the timers of requests. When a new timer is the earliest, tokio
            // wakes its own thread by a system call. Without this one, that would happen for each request.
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
    // Returns `None` when the last connection has dropped its sender.
    all_closed.recv().await;
}
