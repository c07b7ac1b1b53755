//! Small reads of the store run on the thread of their connection, so a hanging disk can block that thread. Its
//! watches would then stay silent, and it could not even send its clients away. So another thread cuts the connections of
//! one that is blocked for the request timeout. Clients that connect to it again get no greeting, and use other members.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use crate::base::ticks;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

type Cut = Box<dyn Fn() + Send>;

/// The connections of one front-end thread.
#[derive(Default)]
pub(crate) struct ThreadConnections {
    /// Behind a lock, which is taken only to add, remove or cut connections.
    open: Mutex<BTreeMap<u64, Cut>>,
    missed_checks: AtomicU32,
}

/// Keeps a connection in the list until it is dropped.
pub(super) struct ListedConnection(Arc<ThreadConnections>, u64);

impl ThreadConnections {
    pub(super) fn add(self: &Arc<Self>, cut: Cut) -> ListedConnection {
        let mut open = self.open.lock();
        self.note_running();
        let number = open.last_key_value().map_or(0, |(last, _)| last + 1);
        open.insert(number, cut);
        ListedConnection(self.clone(), number)
    }

    /// The thread calls this more often than it is checked, while it has connections.
    pub(super) fn note_running(&self) {
        self.missed_checks.store(0, Ordering::Relaxed);
    }

    /// Runs on another thread, until it is dropped. It counts checks instead of time, because a pause of the whole
    /// process holds up the checks, too.
    pub(crate) async fn cut_when_blocked(self: Arc<Self>, request_timeout: Duration) {
        let mut ticks = ticks::every(CHECK_INTERVAL);
        loop {
            ticks.tick().await;
            let open = self.open.lock();
            if CHECK_INTERVAL * self.missed_checks.fetch_add(1, Ordering::Relaxed) >= request_timeout {
                open.values().for_each(|cut| cut());
            }
        }
    }
}

impl Drop for ListedConnection {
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
        let _listed = connections.add(Box::new(move || cut.store(true, Ordering::Relaxed)));
        tokio::spawn(connections.clone().cut_when_blocked(7 * CHECK_INTERVAL));
        sleep(CHECK_INTERVAL).await;
        advance(60 * CHECK_INTERVAL).await;
        sleep(CHECK_INTERVAL).await;
        connections.note_running();
        sleep(6 * CHECK_INTERVAL).await;
        assert!(!is_cut.load(Ordering::Relaxed));
        sleep(3 * CHECK_INTERVAL).await;
        assert!(is_cut.load(Ordering::Relaxed));
    }
}
