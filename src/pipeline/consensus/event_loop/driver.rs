//! Runs the event loop as an async task, which waits for events or the timer and then calls `Loop::run_iteration`.

use std::time::{Duration, Instant};

use tokio::task::yield_now;

use super::super::ConsensusError;
use super::super::node::Error;
use super::super::timer::Timer;
use super::Loop;
use crate::base::inbox::WaitResult;

/// The minimum number of events, dequeued together, that counts as a burst. More events are then likely to follow, so
/// the thread yields its core once before handling them.
pub(super) const BURST_EVENTS: usize = 8;
/// Events count as a burst only if the average interval between them is shorter than this.
const BURST_INTERVAL: Duration = Duration::from_micros(100);

impl Loop {
    /// Runs until `LoopEvent::Stop`.
    ///
    /// # Errors
    /// Any fatal fault. No write may be acknowledged afterwards, and the process must exit.
    pub async fn run(&mut self) -> Result<(), Error> {
        let result = self.run_iterations().await.and_then(|()| self.node.close());
        let error = if result.is_ok() { ConsensusError::Stopped } else { ConsensusError::Timeout };
        self.node.fail_pending(&error);
        result
    }

    async fn run_iterations(&mut self) -> Result<(), Error> {
        let mut timer = Timer::new(self.next_tick);
        self.start()?;
        while self.wait_for_events(self.wake_at(), &mut timer).await != WaitResult::Closed {
            let now = Instant::now();
            let has_deferred_ticks = self.has_deferred_ticks(now);
            if !self.run_iteration(now)? {
                break;
            }
            if has_deferred_ticks {
                timer.set(self.last_deferred_tick());
            }
        }
        Ok(())
    }

    /// Waits until `dequeued` holds events, or until the time `until`.
    pub(super) async fn wait_for_events(&mut self, until: Instant, timer: &mut Timer) -> WaitResult {
        if !self.dequeued.is_empty() || !self.events.is_empty() {
            // Yield, so that the tasks that read peer messages on this thread can run.
            yield_now().await;
        }
        if !self.dequeued.is_empty() {
            self.take_only_messages();
            return WaitResult::Items;
        }
        let timed_out = tokio::select! {
            biased;
            () = self.events.filled() => false,
            () = timer.wait_until(until) => true,
        };
        self.events.take_now(&mut self.dequeued);
        if timed_out && self.dequeued.is_empty() {
            // Read the sockets before the tick, which might start an election although a heartbeat has arrived.
            yield_now().await;
            self.events.take_now(&mut self.dequeued);
        }
        if self.dequeued.is_empty() {
            return if timed_out { WaitResult::TimedOut } else { WaitResult::Closed };
        }
        let count = u32::try_from(self.dequeued.len()).unwrap_or(u32::MAX);
        // In a burst, threads waiting for this core probably have more requests, and yielding lets those share the next
        // fsync. Outside a burst, yielding costs too much, because the core may not return for milliseconds.
        if self.dequeued.len() >= BURST_EVENTS && self.emptied_at.elapsed() / count < BURST_INTERVAL {
            crate::base::yielding::yield_without_sleep();
            self.events.take_now(&mut self.dequeued);
        }
        self.emptied_at = Instant::now();
        WaitResult::Items
    }
}
