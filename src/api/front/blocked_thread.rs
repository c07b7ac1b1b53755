//! Disconnects the clients of a front-end thread that is blocked.
//!
//! Small store reads run on the connection's thread, so a stalled disk can block that thread. Its watches would then go
//! silent, and it could not even close its connections. Another thread therefore shuts them down once the block has
//! lasted for the request timeout. Clients that reconnect to the blocked thread get no HTTP/2 server preface, and fail
//! over to other members.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::{Handle, RuntimeMetrics};
use tokio::sync::Notify;

use crate::base::ticks;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A parked thread counts as idle if it woke fewer times than this since it was last checked for being blocked. The
/// value exceeds the number of wake-ups that those checks themselves cause.
const BUSY_WAKE_UPS: u64 = 16;

type Disconnect = Box<dyn Fn() + Send>;

/// The connections of one front-end thread.
#[derive(Default)]
pub(crate) struct ThreadConnections {
    /// The function that disconnects each open connection. The lock is taken only to add, remove or disconnect
    /// connections.
    open: Mutex<BTreeMap<u64, Disconnect>>,
    missed_checks: AtomicU32,
    runtime: OnceLock<RuntimeMetrics>,
    /// Notified at each check for a blocked thread, unless the thread is idle. The thread responds by calling
    /// `mark_running`.
    pub(super) probe: Notify,
}

/// Keeps a connection registered in `ThreadConnections` until it is dropped.
pub(super) struct RegisteredConnection(Arc<ThreadConnections>, u64);

impl ThreadConnections {
    pub(super) fn add(self: &Arc<Self>, disconnect: Disconnect) -> RegisteredConnection {
        let mut open = self.open.lock();
        self.mark_running();
        let id = open.last_key_value().map_or(0, |(last, _)| last + 1);
        open.insert(id, disconnect);
        RegisteredConnection(self.clone(), id)
    }

    /// Records the current thread's runtime, so that `disconnect_when_blocked` can see that the thread is parked
    /// without waking it.
    pub(super) fn register_thread(&self) {
        self.runtime.get_or_init(|| Handle::current().metrics());
    }

    pub(super) fn mark_running(&self) {
        self.missed_checks.store(0, Ordering::Relaxed);
    }

    /// Disconnects all of a front-end thread's connections whenever that thread has been blocked for `request_timeout`.
    /// Must run on a different thread, and never returns.
    ///
    /// The function counts the periodic checks that the thread has missed instead of measuring elapsed time. A pause of
    /// the whole process also pauses the checks, so it is not mistaken for a blocked thread.
    pub(crate) async fn disconnect_when_blocked(self: Arc<Self>, request_timeout: Duration) {
        let (mut ticks, mut previous) = (ticks::every(CHECK_INTERVAL), 0);
        loop {
            ticks.tick().await;
            // tokio's count of parks and unparks is odd while the thread is parked, waiting for events.
            let count = self.runtime.get().map_or(0, |runtime| runtime.worker_park_unpark_count(0));
            let wake_ups = (count - std::mem::replace(&mut previous, count)) / 2;
            if count % 2 == 1 && wake_ups < BUSY_WAKE_UPS {
                self.mark_running();
                continue;
            }
            let open = self.open.lock();
            if CHECK_INTERVAL * self.missed_checks.fetch_add(1, Ordering::Relaxed) >= request_timeout {
                open.values().for_each(|disconnect| disconnect());
            }
            self.probe.notify_one();
        }
    }
}

impl Drop for RegisteredConnection {
    fn drop(&mut self) {
        self.0.open.lock().remove(&self.1);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicBool;

    use tokio::time::{advance, sleep};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_blocked_thread_loses_its_connections_but_a_paused_process_does_not() {
        let (connections, is_cut) = (Arc::<ThreadConnections>::default(), Arc::new(AtomicBool::new(false)));
        let cut = is_cut.clone();
        let _registered = connections.add(Box::new(move || cut.store(true, Ordering::Relaxed)));
        tokio::spawn(connections.clone().disconnect_when_blocked(7 * CHECK_INTERVAL));
        sleep(CHECK_INTERVAL).await;
        advance(60 * CHECK_INTERVAL).await;
        sleep(CHECK_INTERVAL).await;
        connections.mark_running();
        sleep(6 * CHECK_INTERVAL).await;
        assert!(!is_cut.load(Ordering::Relaxed));
        sleep(3 * CHECK_INTERVAL).await;
        assert!(is_cut.load(Ordering::Relaxed));
    }

    #[tokio::test(start_paused = true)]
    async fn a_parked_thread_keeps_its_connections_until_it_blocks() {
        let (connections, is_cut) = (Arc::<ThreadConnections>::default(), Arc::new(AtomicBool::new(false)));
        let (cut, thread_connections) = (is_cut.clone(), connections.clone());
        let _registered = connections.add(Box::new(move || cut.store(true, Ordering::Relaxed)));
        let (wake, woken) = tokio::sync::oneshot::channel();
        let (block, unblock) = std::sync::mpsc::sync_channel(0);
        let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
        let metrics = runtime.metrics();
        let thread = std::thread::spawn(move || {
            runtime.block_on(async {
                thread_connections.register_thread();
                woken.await.expect("the test wakes it");
                (0..2).for_each(|_| block.send(()).expect("the test receives"));
            });
        });
        while metrics.worker_park_unpark_count(0) == 0 {
            std::thread::yield_now();
        }
        tokio::spawn(connections.disconnect_when_blocked(7 * CHECK_INTERVAL));
        sleep(60 * CHECK_INTERVAL).await;
        assert!(!is_cut.load(Ordering::Relaxed));
        wake.send(()).expect("the thread waits");
        unblock.recv().expect("the thread runs, and then blocks again");
        sleep(9 * CHECK_INTERVAL).await;
        assert!(is_cut.load(Ordering::Relaxed));
        unblock.recv().expect("the thread is blocked");
        thread.join().expect("no panic");
    }
}
