//! Lower priority for threads that do long work. On a busy core the system gives such a thread a small share. On an
//! idle core it gets all.
//!
//! Only a privileged process can raise a priority again. So this is for threads that do nothing else. They must not
//! hold anything for long that other threads wait for.
//!
//! Shorter time slices for the other threads (`sched_setattr`) would help as well. They need `unsafe` code.

use std::cell::Cell;
use std::time::{Duration, Instant};

/// The niceness of long work (`setpriority`). Such a thread gets about a third of the CPU time of a normal thread on
/// the same core. With a tenth, a new member needs minutes to import a snapshot on a machine without a free core.
const NICENESS: i32 = 5;

/// A thread that has worked this long sleeps for `SLEEP`. The system extends that to about 0.1 ms.
const WORK: Duration = Duration::from_millis(1);
const SLEEP: Duration = Duration::from_micros(50);

/// Lowers the priority of the calling thread, and of threads that it starts later. Has no effect if the system refuses.
pub fn lower_priority() {
    // On Linux this affects one thread, not the whole process.
    if let Err(error) = rustix::process::setpriority_process(None, NICENESS) {
        tracing::debug!(%error, "cannot lower the priority of a thread");
    }
}

/// Lets other threads run. The system interrupts a thread only at the end of its time slice, which may take 4 ms. Work
/// that is longer than a fraction of that calls this between its steps.
pub fn yield_cpu() {
    yield_cpu_after(WORK);
}

/// Yields the core, or sleeps if the thread has worked for `work` since it last slept. A yield helps only the threads
/// that wait for this core. Threads that crowd another core move here only when this one is idle.
#[expect(clippy::disallowed_methods, reason = "the pause itself is the purpose")]
pub fn yield_cpu_after(work: Duration) {
    thread_local!(static SLEPT: Cell<Instant> = Cell::new(Instant::now()));
    if SLEPT.get().elapsed() < work {
        std::thread::yield_now();
    } else {
        std::thread::sleep(SLEEP);
        SLEPT.set(Instant::now());
    }
}

/// Counts the steps of long work, about 50 ns each, and lets other threads run in between.
pub struct YieldCounter {
    done: Cell<usize>,
    yields: bool,
}

impl YieldCounter {
    const AT_ONCE: usize = 4096;

    /// `yields`: whether to yield. False if other threads wait for this work.
    pub fn new(yields: bool) -> Self {
        Self { done: Cell::new(0), yields }
    }

    pub fn step(&self) {
        let done = self.done.get() + 1;
        self.done.set(done);
        if self.yields && done.is_multiple_of(Self::AT_ONCE) {
            yield_cpu();
        }
    }
}

#[cfg(test)]
mod tests {
    use rustix::process::getpriority_process;

    use super::*;

    #[test]
    fn only_the_calling_thread_gets_a_lower_priority() {
        let before = getpriority_process(None).expect("priority is readable");
        let lowered = std::thread::spawn(|| {
            lower_priority();
            getpriority_process(None).expect("priority is readable")
        });
        let lowered = lowered.join().expect("thread does not panic");
        // The tests may run at a lower priority themselves.
        assert_eq!(lowered, before.max(NICENESS));
        assert_eq!(getpriority_process(None).expect("priority is readable"), before);
    }
}
