//! The loop's timer. It may fire too early, but never too late.

use std::pin::Pin;
use std::time::Instant;

use tokio::time::{Sleep, sleep_until};

/// One reusable timer. Rearming tokio's earliest timer costs a system call. So it is rearmed only when it has fired or
/// must fire earlier.
pub(super) struct Timer(Pin<Box<Sleep>>);

impl Timer {
    pub fn new(at: Instant) -> Self {
        Self(Box::pin(sleep_until(at.into())))
    }

    /// Replaces the timer by a later one. After a reset, tokio would still wake at the old time.
    pub fn postpone(&mut self, at: Instant) {
        self.0.set(sleep_until(at.into()));
    }

    /// Waits until `at` or less.
    pub async fn wait_until(&mut self, at: Instant) {
        if self.0.is_elapsed() || self.0.deadline() > at.into() {
            self.0.as_mut().reset(at.into());
        }
        self.0.as_mut().await;
    }
}
