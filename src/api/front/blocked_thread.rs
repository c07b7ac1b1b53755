//! Small reads of the store run on the thread of their connection, so a hanging disk can block that thread. It then
//! cannot send its clients away, and their watches would stay silent. So while the member is sick, another thread cuts
//! the connections of a blocked one. Clients that connect to it again get no greeting, and use other members.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A thread is blocked if it has not run during this many checks.
const MAX_MISSED_CHECKS: u32 = 3;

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
        self.note_running();
        let mut open = self.open.lock();
        let number = open.last_key_value().map_or(0, |(last, _)| last + 1);
        open.insert(number, cut);
        ListedConnection(self.clone(), number)
    }

    /// The thread calls this more often than it is checked, while it has connections.
    pub(super) fn note_running(&self) {
        self.missed_checks.store(0, Ordering::Relaxed);
    }

    /// Runs on another thread, until it is dropped.
    pub(crate) async fn cut_when_blocked(self: Arc<Self>, mut sickness: watch::Receiver<bool>) {
        while sickness.wait_for(|is_sick| *is_sick).await.is_ok() {
            if self.missed_checks.fetch_add(1, Ordering::Relaxed) >= MAX_MISSED_CHECKS {
                self.open.lock().values().for_each(|cut| cut());
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }
}

impl Drop for ListedConnection {
    fn drop(&mut self) {
        self.0.open.lock().remove(&self.1);
    }
}
