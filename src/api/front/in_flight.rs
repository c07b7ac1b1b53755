//! Counts the requests that are being answered. A graceful stop waits for them.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Cheap to clone. All clones share one count.
#[derive(Clone, Default)]
pub struct InFlight(Arc<AtomicUsize>);

/// One open request. It is counted until this is dropped.
pub struct InFlightGuard(Option<InFlight>);

impl InFlight {
    pub fn enter(&self) -> InFlightGuard {
        self.0.fetch_add(1, Ordering::Relaxed);
        InFlightGuard(Some(self.clone()))
    }

    /// For a call that a stop does not wait for: a stream that only its client ends.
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
