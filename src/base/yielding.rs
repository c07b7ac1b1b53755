//! Lets long-running work yield the CPU to this server's requests, without being starved by other processes.
//!
//! The work yields its core between steps. A request then uses the core for microseconds, but a busy process keeps it
//! for a whole time slice, so work that always yielded would starve. Each thread therefore has a budget for such long
//! pauses.
//!
//! Shorter time slices for the other threads (`sched_setattr`) would also help, but need `unsafe` code.

use std::cell::Cell;
use std::time::{Duration, Instant};

use super::system;

/// The nice value that `lower_priority` sets. Such a thread gets about a third of the CPU time of a normal thread on
/// its core.
const NICENESS: i32 = 5;

/// A thread that has worked this long sleeps instead of only yielding the CPU. The kernel stretches that short sleep to
/// about 0.1 ms.
const WORK_BETWEEN_SLEEPS: Duration = Duration::from_millis(1);
const SLEEP: Duration = Duration::from_micros(50);

/// If yielding the CPU pauses a thread at least this long, another thread got a whole time slice. Only such pauses are
/// charged to the yielding thread's pause budget.
const LONG_PAUSE: Duration = Duration::from_millis(1);
/// A long pause after yielding the CPU is charged to the thread's pause budget at this multiple of its length, so long
/// pauses take about 1/32 of a thread's time at most.
const PAUSE_COST_FACTOR: u32 = 32;
/// The total length of long pauses that a thread accepts back to back when it yields the CPU, for example during a
/// burst of requests.
const BURST: Duration = Duration::from_millis(5);
/// The longest pause that is charged in full to a thread's budget for yielding the CPU. Longer ones, as when the
/// process was suspended, count as this long.
const MAX_PAUSE: Duration = Duration::from_millis(20);

/// Lowers the priority of the calling thread, and of threads that it starts later. Has no effect if the system refuses.
///
/// All other processes also gain CPU time at the thread's expense, and only a privileged process can undo the change.
/// Use this only for work that may be starved.
pub fn lower_priority() {
    if let Err(error) = system::set_thread_niceness(NICENESS) {
        tracing::debug!(%error, "cannot lower the priority of a thread");
    }
}

/// Lets other threads run. The kernel preempts a thread only at the end of its time slice, which may last 4 ms. Work
/// that takes more than a fraction of that should call this between its steps.
pub fn yield_cpu() {
    yield_cpu_after(WORK_BETWEEN_SLEEPS);
}

/// Yields the core, or sleeps briefly if the thread has worked for `work` since it last slept. A yield helps only the
/// threads queued on this core. The kernel moves threads here from an overloaded core only when this core is idle,
/// which needs a sleep.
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

/// Yields the core, but never sleeps. This is for threads that serve requests themselves.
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

/// Limits the time that a thread loses in long pauses when it yields the CPU. The budget refills over time, and is full
/// again at `full_at`.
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

/// Counts the steps of long-running work, each of about 50 ns, and periodically yields the CPU.
pub struct YieldCounter {
    done: Cell<usize>,
    yields: bool,
}

impl YieldCounter {
    const STEPS_PER_YIELD: usize = 4096;

    /// Creates a counter. Pass `false` to disable yielding if other threads are waiting for the work to finish.
    pub fn new(yields: bool) -> Self {
        Self { done: Cell::new(0), yields }
    }

    #[inline]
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

    /// Simulates one second of work in steps of 10 µs. Returns how many pauses the budget allows if each takes
    /// `length`.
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
        // Only ten pauses of a whole 4 ms time slice are allowed, which is about a twenty-fifth of the time.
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
        // The test process may already run at a lower priority than `lower_priority` would set.
        assert_eq!(lowered, if cfg!(portable) { before } else { before.max(NICENESS) });
        assert_eq!(getpriority_process(None).expect("priority is readable"), before);
    }
}
