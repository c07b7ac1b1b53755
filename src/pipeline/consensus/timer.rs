//! The consensus loop's timer. It may fire early, but never late.

use std::pin::Pin;
use std::time::Instant;

use tokio::time::{Sleep, sleep_until};

use crate::base::system::SystemTimer;

/// One reusable timer. Arming it costs a system call, so it is rearmed only when it has fired or must fire earlier.
pub(super) struct Timer {
    source: Source,
    /// The time for which the timer is armed, or `None` if it is not armed.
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

    /// Arms the timer for `at`, even if that is later than the current deadline.
    pub fn set(&mut self, at: Instant) {
        self.deadline = Some(at);
        match &self.source {
            Source::System(timer) if timer.set(at.saturating_duration_since(Instant::now())).is_ok() => {}
            // Create a new tokio timer, because tokio would still wake at the old time after a reset.
            _ => self.source = Source::runtime(at),
        }
    }

    /// Waits until `at`. Returns sooner if the timer is already armed for an earlier time.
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
        let (mut timer, hour) = (Timer::new(Instant::now()), Duration::from_hours(1));
        for milliseconds in [0, 5, 5, 0] {
            timer.set(Instant::now() + hour);
            let at = Instant::now() + Duration::from_millis(milliseconds);
            tokio::time::timeout(hour / 60, timer.wait_until(at)).await.expect("the timer fires");
            assert!(Instant::now() >= at);
        }
    }
}
