//! The loop's timer. It may fire too early, but never too late.

use std::pin::Pin;
use std::time::Instant;

use tokio::time::{Sleep, sleep_until};

use crate::base::system::SystemTimer;

/// One reusable timer. Arming it costs a system call, so it is rearmed only when it has fired or must fire earlier.
pub(super) struct Timer {
    source: Source,
    /// `None` after it has fired.
    deadline: Option<Instant>,
}

enum Source {
    System(SystemTimer),
    Runtime(Pin<Box<Sleep>>),
}

impl Source {
    fn runtime(at: Instant) -> Self {
        Self::Runtime(Box::pin(sleep_until(at.into())))
    }
}

impl Timer {
    pub fn new(at: Instant) -> Self {
        Self {
            source: SystemTimer::new().map_or_else(|| Source::runtime(at), Source::System),
            deadline: None,
        }
    }

    /// Sets the timer, also to a later time.
    pub fn set(&mut self, at: Instant) {
        self.deadline = Some(at);
        match &self.source {
            Source::System(timer) if timer.set(at.saturating_duration_since(Instant::now())).is_ok() => {}
            // After a reset of the old timer, tokio would still wake at the old time.
            _ => self.source = Source::runtime(at),
        }
    }

    /// Waits until `at` or less.
    pub async fn wait_until(&mut self, at: Instant) {
        if self.deadline.is_none_or(|deadline| deadline > at) {
            self.set(at);
        }
        match &mut self.source {
            Source::System(timer) => {
                if timer.expired().await.is_err() {
                    self.source = Source::runtime(at);
                }
            }
            Source::Runtime(sleep) => sleep.await,
        }
        self.deadline = None;
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn it_fires_repeatedly_and_for_earlier_or_past_deadlines() {
        let (mut timer, hour) = (Timer::new(Instant::now()), Duration::from_secs(3600));
        for milliseconds in [0, 5, 5, 0] {
            timer.set(Instant::now() + hour);
            let at = Instant::now() + Duration::from_millis(milliseconds);
            tokio::time::timeout(hour / 60, timer.wait_until(at)).await.expect("the timer fires");
            assert!(Instant::now() >= at);
        }
    }
}
