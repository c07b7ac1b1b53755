//! Tells a thread that hangs from one that is busy, or that waits for a processor. Consensus looks at the thread once
//! per tick. A tick counts only if the thread sleeps within the same piece of work. So neither a busy host nor a paused
//! process looks like a fault of the disk.

use std::fmt;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use crate::base::system;

/// A thread that uses the store's disk.
#[derive(Default)]
pub(crate) struct WatchedThread {
    /// Whether the thread runs, or waits only for a processor. Without it, the thread counts as asleep.
    is_runnable: OnceLock<Box<dyn Fn() -> bool + Send + Sync>>,
    tasks_started: AtomicU64,
    has_work: AtomicBool,
}

impl WatchedThread {
    /// Called once, on the thread itself.
    pub fn register(&self) {
        match system::observe_this_thread() {
            Ok(is_runnable) => self.set_runnable_check(is_runnable),
            Err(error) => tracing::debug!(%error, "cannot tell a busy thread from one that hangs"),
        }
    }

    /// Sets who tells whether the thread runs: the system, or a simulation. Only the first call counts.
    pub fn set_runnable_check(&self, is_runnable: impl Fn() -> bool + Send + Sync + 'static) {
        self.is_runnable.get_or_init(|| Box::new(is_runnable));
    }

    /// The thread begins its next piece of work.
    pub fn start_task(&self) {
        self.tasks_started.fetch_add(1, Ordering::Relaxed);
        self.has_work.store(true, Ordering::Relaxed);
    }

    /// The thread waits for work.
    pub fn set_idle(&self) {
        self.has_work.store(false, Ordering::Relaxed);
    }

    /// The number of the present piece of work.
    pub fn current_task(&self) -> Option<u64> {
        self.has_work.load(Ordering::Relaxed).then(|| self.tasks_started.load(Ordering::Relaxed))
    }
}

impl fmt::Debug for WatchedThread {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("WatchedThread").field("piece", &self.current_task()).finish_non_exhaustive()
    }
}

#[derive(Default)]
pub(crate) struct HangDetector {
    task: Option<u64>,
    ticks: u32,
}

impl HangDetector {
    /// Returns the ticks that the thread has slept within this piece of work.
    pub fn tick(&mut self, thread: &WatchedThread, task: Option<u64>) -> u32 {
        if task != self.task {
            *self = Self { task, ticks: 0 };
        } else if task.is_some() && !thread.is_runnable.get().is_some_and(|is_runnable| is_runnable()) {
            self.ticks = self.ticks.saturating_add(1);
        }
        self.ticks
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_busy_thread_does_not_hang() {
        let (thread, mut detector) = (WatchedThread::default(), HangDetector::default());
        thread.register();
        assert!((0..100).all(|_| detector.tick(&thread, Some(1)) == 0));
    }

    #[cfg(not(portable))]
    #[test]
    fn only_sleep_within_one_task_counts() {
        let (thread, mut detector) = (WatchedThread::default(), HangDetector::default());
        let end = std::sync::Barrier::new(2);
        let counts = std::thread::scope(|threads| {
            threads.spawn(|| {
                thread.register();
                thread.start_task();
                end.wait();
            });
            while detector.tick(&thread, thread.current_task()) < 3 {
                std::thread::yield_now();
            }
            let counts = [Some(2), None, None].map(|task| detector.tick(&thread, task));
            end.wait();
            counts
        });
        assert_eq!(counts, [0; 3]);
    }
}
