//! Measures where the time of a call goes. Code names the reason before it waits. The call's clock finds that reason
//! in a variable of the thread when the call is suspended. So nothing is passed around, and nothing is allocated.

use std::cell::Cell;
use std::fmt::Write;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;
use std::time::{Duration, Instant};

thread_local! {
    /// The phase of the call that this thread polls.
    static CURRENT: Cell<CallPhase> = const { Cell::new(CallPhase::Work) };
}

/// The activity of a call.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum CallPhase {
    /// The request arrives, or waits for the memory to be read.
    Receive,
    /// A write or an answer waits for memory.
    Memory,
    /// A linearizable read waits for the leader's confirmation, and for `apply`.
    ReadIndex,
    /// A write is replicated, flushed and applied.
    Consensus,
    /// Everything else, such as reading keys or checking a password.
    Work,
}

/// The phase ends when this is dropped. Phases are not nested.
pub(crate) struct PhaseGuard(());

/// A wait of a call, with its beginning and its end.
pub(crate) type PhaseInterval = (CallPhase, Instant, Instant);

/// The times of one call.
pub(crate) struct PhaseClock {
    pub started: Instant,
    phase: CallPhase,
    /// The beginning of the current wait.
    since: Instant,
    waited: [Duration; CallPhase::WAITS.len()],
    /// The single waits, up to the capacity. Only a traced call has one.
    intervals: Vec<PhaseInterval>,
}

impl CallPhase {
    const WAITS: [Self; 4] = [Self::Receive, Self::Memory, Self::ReadIndex, Self::Consensus];

    #[inline]
    pub fn enter(self) -> PhaseGuard {
        CURRENT.set(self);
        PhaseGuard(())
    }

    pub fn name(self) -> &'static str {
        match self {
            Self::Receive => "receive",
            Self::Memory => "memory",
            Self::ReadIndex => "read index",
            Self::Consensus => "consensus",
            Self::Work => "work",
        }
    }
}

impl Drop for PhaseGuard {
    #[inline]
    fn drop(&mut self) {
        CURRENT.set(CallPhase::Work);
    }
}

impl PhaseClock {
    #[inline]
    pub fn new(started: Instant) -> Self {
        let waited = [Duration::ZERO; CallPhase::WAITS.len()];
        Self { started, phase: CallPhase::Work, since: started, waited, intervals: Vec::new() }
    }

    /// Keeps the first waits one by one.
    pub fn keep_intervals(&mut self) {
        self.intervals.reserve_exact(16);
    }

    pub fn intervals(&self) -> &[PhaseInterval] {
        &self.intervals
    }

    /// Polls the call.
    #[inline]
    pub fn measure<T>(&mut self, poll: impl FnOnce() -> Poll<T>) -> Poll<T> {
        CURRENT.set(self.phase);
        self.end_wait();
        let polled = poll();
        if polled.is_pending() && CURRENT.get() != CallPhase::Work {
            (self.phase, self.since) = (CURRENT.get(), Instant::now());
        }
        polled
    }

    /// Measures each poll of a future. The caller pins it, so that it is not moved into a second future.
    #[inline]
    pub fn measured<F: Future>(&mut self, mut future: Pin<&mut F>) -> impl Future<Output = F::Output> {
        poll_fn(move |context| self.measure(|| future.as_mut().poll(context)))
    }

    /// Counts the current wait, if there is one.
    #[inline]
    pub fn end_wait(&mut self) {
        let phase = std::mem::replace(&mut self.phase, CallPhase::Work);
        if let Some(waited) = self.waited.get_mut(phase as usize) {
            let now = Instant::now();
            *waited += now - self.since;
            if self.intervals.len() < self.intervals.capacity() {
                self.intervals.push((phase, self.since, now));
            }
        }
    }

    /// The parts of a call's whole time, such as `consensus 412.3ms, work 51.0µs`.
    pub fn describe(&self, took: Duration) -> String {
        let mut text = String::new();
        for (phase, waited) in CallPhase::WAITS.iter().zip(self.waited).filter(|(_, time)| !time.is_zero()) {
            write!(text, "{} {waited:.1?}, ", phase.name()).unwrap_or_default();
        }
        format!("{text}{} {:.1?}", CallPhase::Work.name(), took.saturating_sub(self.waited.iter().sum()))
    }
}
