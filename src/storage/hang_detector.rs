//! Distinguishes a hung thread from one that is busy or waiting for a CPU. The consensus loop samples the thread once
//! per tick. A tick counts towards a hang only if the thread is sleeping and still on the same *task* (unit of work). A
//! busy host or a paused process is therefore not mistaken for a disk fault.

use std::fmt;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use crate::base::system;

/// The activity of a thread that uses the store's disk, as sampled by a `HangDetector`.
#[derive(Default)]
pub(crate) struct WatchedThread {
    /// Returns whether the thread is running or only waiting for a CPU. If unset, the thread counts as sleeping.
    is_runnable: OnceLock<Box<dyn Fn() -> bool + Send + Sync>>,
    tasks_started: AtomicU64,
    has_work: AtomicBool,
}

impl WatchedThread {
    /// Sets up monitoring of the calling thread's scheduler state. The monitored thread must call this once.
    pub fn register(&self) {
        match system::observe_this_thread() {
            Ok(is_runnable) => self.set_runnable_check(is_runnable),
            Err(error) => tracing::debug!(%error, "cannot tell a busy thread from one that hangs"),
        }
    }

    /// Sets the function that reports whether the thread is runnable, based on the OS or on a simulation. Only the
    /// first call has an effect.
    pub fn set_runnable_check(&self, is_runnable: impl Fn() -> bool + Send + Sync + 'static) {
        self.is_runnable.get_or_init(|| Box::new(is_runnable));
    }

    /// Records that the thread is starting its next unit of work.
    pub fn start_task(&self) {
        self.tasks_started.fetch_add(1, Ordering::Relaxed);
        self.has_work.store(true, Ordering::Relaxed);
    }

    /// Records that the thread is waiting for work.
    pub fn set_idle(&self) {
        self.has_work.store(false, Ordering::Relaxed);
    }

    /// Returns the sequence number of the thread's current unit of work, or `None` if it is idle.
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
    /// Samples the monitored thread, and returns the number of ticks for which it has slept during `task`, its current
    /// unit of work. The count resets when `task` changes.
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
