//! Long work gives way to the requests of this server, but not to every other process.
//!
//! It offers its core between steps. A request takes the core for microseconds. A busy process keeps it for a whole
//! time slice, so work that always yields would starve. Such long pauses therefore have a budget.
//!
//! Shorter time slices for the other threads (`sched_setattr`) would help as well. They need `unsafe` code.

use std::cell::Cell;
use std::time::{Duration, Instant};

use super::system;

/// The niceness of `lower_priority`. Such a thread gets about a third of the CPU time of a normal thread on its core.
const NICENESS: i32 = 5;

/// A thread that has worked this long sleeps for `SLEEP`. The system extends that to about 0.1 ms.
const WORK_BETWEEN_SLEEPS: Duration = Duration::from_millis(1);
const SLEEP: Duration = Duration::from_micros(50);

/// A pause of this length has given away a time slice.
const LONG_PAUSE: Duration = Duration::from_millis(1);
/// A thread's time has this number of parts. Long pauses may take one of them.
const PAUSE_COST_FACTOR: u32 = 32;
/// The length of long pauses that may come in a row, for example during a burst of requests.
const BURST: Duration = Duration::from_millis(5);
/// A longer pause, such as that of a stopped process, counts as this one.
const MAX_PAUSE: Duration = Duration::from_millis(20);

/// Lowers the priority of the calling thread, and of threads that it starts later. Has no effect if the system refuses.
///
/// Every other process gains from this too, and only a privileged one can undo it. So it is for work that may starve.
pub fn lower_priority() {
    if let Err(error) = system::set_thread_niceness(NICENESS) {
        tracing::debug!(%error, "cannot lower the priority of a thread");
    }
}

/// Lets other threads run. The system interrupts a thread only at the end of its time slice, which may take 4 ms. Work
/// that is longer than a fraction of that calls this between its steps.
pub fn yield_cpu() {
    yield_cpu_after(WORK_BETWEEN_SLEEPS);
}

/// Yields the core, or sleeps if the thread has worked for `work` since it last slept. A yield helps only the threads
/// that wait for this core. Threads that crowd another core move here only when this one is idle.
#[expect(clippy::disallowed_methods, reason = "the pause itself is the purpose")]
pub fn yield_cpu_after(work: Duration) {
    thread_local!(static LAST_SLEEP: Cell<Instant> = Cell::new(Instant::now()));
    pause_within_budget(|now| {
        if now.saturating_duration_since(LAST_SLEEP.get()) < work {
            std::thread::yield_now();
        } else {
            std::thread::sleep(SLEEP);
            LAST_SLEEP.set(Instant::now());
        }
    });
}

/// Yields the core, and never sleeps. For threads that serve requests themselves.
pub(crate) fn yield_without_sleep() {
    pause_within_budget(|_| std::thread::yield_now());
}

fn pause_within_budget(pause: impl FnOnce(Instant)) {
    thread_local!(static BUDGET: Cell<PauseBudget> = Cell::new(PauseBudget { full_at: Instant::now() }));
    let (started, budget) = (Instant::now(), BUDGET.get());
    if budget.allows_pause(started) {
        pause(started);
        BUDGET.set(budget.after_pause(started, started.elapsed()));
    }
}

/// The budget of a thread for long pauses. It refills with time.
#[derive(Clone, Copy)]
struct PauseBudget {
    full_at: Instant,
}

impl PauseBudget {
    fn allows_pause(self, now: Instant) -> bool {
        self.full_at <= now + BURST * PAUSE_COST_FACTOR
    }

    fn after_pause(self, started: Instant, length: Duration) -> Self {
        if length < LONG_PAUSE {
            return self;
        }
        Self { full_at: self.full_at.max(started) + length.min(MAX_PAUSE) * PAUSE_COST_FACTOR }
    }
}

/// Counts the steps of long work, about 50 ns each, and lets other threads run in between.
pub struct YieldCounter {
    done: Cell<usize>,
    yields: bool,
}

impl YieldCounter {
    const STEPS_PER_YIELD: usize = 4096;

    /// `yields`: whether to yield. False if other threads wait for this work.
    pub fn new(yields: bool) -> Self {
        Self { done: Cell::new(0), yields }
    }

    pub fn step(&self) {
        let done = self.done.get() + 1;
        self.done.set(done);
        if self.yields && done.is_multiple_of(Self::STEPS_PER_YIELD) {
            yield_cpu();
        }
    }
}

#[cfg(test)]
mod tests {
    use rustix::process::getpriority_process;

    use super::*;

    /// Works for a second in steps of 10 µs. Returns the number of pauses, if each takes `length`.
    fn pauses_in_a_second_of_work(length: Duration) -> u32 {
        let mut now = Instant::now();
        let (mut budget, mut pauses) = (PauseBudget { full_at: now }, 0);
        for _ in 0..100_000 {
            now += Duration::from_micros(10);
            if budget.allows_pause(now) {
                budget = budget.after_pause(now, length);
                now += length;
                pauses += 1;
            }
        }
        pauses
    }

    #[test]
    fn work_yields_to_requests_but_rarely_to_busy_processes() {
        assert_eq!(pauses_in_a_second_of_work(Duration::from_micros(100)), 100_000);
        // Time slices of 4 ms take about a twenty-fifth of the time.
        assert_eq!(pauses_in_a_second_of_work(Duration::from_millis(4)), 10);
    }

    #[test]
    fn only_the_calling_thread_gets_a_lower_priority() {
        let before = getpriority_process(None).expect("priority is readable");
        let lowered = std::thread::spawn(|| {
            lower_priority();
            getpriority_process(None).expect("priority is readable")
        });
        let lowered = lowered.join().expect("thread does not panic");
        // The tests may run at a lower priority themselves.
        assert_eq!(lowered, if cfg!(portable) { before } else { before.max(NICENESS) });
        assert_eq!(getpriority_process(None).expect("priority is readable"), before);
    }
}
