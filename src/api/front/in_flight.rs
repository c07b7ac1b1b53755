//! Counts the requests in progress, so that a graceful shutdown can wait for them.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The number of requests in progress. Cheap to clone; all clones share one count.
#[derive(Clone, Default)]
pub struct InFlight(Arc<AtomicUsize>);

/// Counts one request as in progress until the guard is dropped.
pub struct InFlightGuard(Option<InFlight>);

impl InFlight {
    pub fn enter(&self) -> InFlightGuard {
        self.0.fetch_add(1, Ordering::Relaxed);
        InFlightGuard(Some(self.clone()))
    }

    /// Returns a guard that counts nothing, for long-lived calls such as Watch, which a shutdown does not wait for.
    pub fn uncounted() -> InFlightGuard {
        InFlightGuard(None)
    }

    pub fn count(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }
}

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        if let Some(count) = &self.0 {
            count.0.fetch_sub(1, Ordering::Relaxed);
        }
    }
}
