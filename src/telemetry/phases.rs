//! Measures how long a call spends in each phase, such as waiting for memory or for consensus. Before it waits, code
//! stores the phase in a thread-local variable. The call's `PhaseClock` reads that variable when the call is suspended,
//! so no context has to be passed around or allocated.

use std::cell::Cell;
use std::fmt::Write;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;
use std::time::{Duration, Instant};

thread_local! {
    /// The phase of the call that this thread is currently polling.
    static CURRENT: Cell<CallPhase> = const { Cell::new(CallPhase::Work) };
}

/// What a call is currently doing or waiting for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum CallPhase {
    /// The request is being received, or is waiting for the memory needed to read it.
    Receive,
    /// A write or a response is waiting for memory.
    Memory,
    /// A linearizable read waits for the leader's confirmation, and for `apply`.
    ReadIndex,
    /// A write is being replicated, fsynced and applied.
    Consensus,
    /// Everything else, such as reading keys or checking a password.
    Work,
}

/// Ends the current phase when dropped. Phases cannot be nested.
pub(crate) struct PhaseGuard(());

/// One wait of a call: its phase, start time and end time.
pub(crate) type PhaseInterval = (CallPhase, Instant, Instant);

/// Accumulates the time that one call spends waiting in each phase.
pub(crate) struct PhaseClock {
    pub started: Instant,
    phase: CallPhase,
    /// When the current wait started.
    since: Instant,
    waited: [Duration; CallPhase::WAITS.len()],
    /// Each of the call's waits with its phase, recorded only while the vector has spare capacity. Only traced calls
    /// reserve any.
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

    /// Enables recording of the first 16 individual waits, for tracing.
    pub fn keep_intervals(&mut self) {
        self.intervals.reserve_exact(16);
    }

    pub fn intervals(&self) -> &[PhaseInterval] {
        &self.intervals
    }

    /// Polls the call once through `poll`, and starts timing a wait if the call is suspended in a waiting phase.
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

    /// Wraps a future so that each of its polls is measured. The caller pins the future, so that it is not moved into
    /// the wrapper.
    #[inline]
    pub fn measured<F: Future>(&mut self, mut future: Pin<&mut F>) -> impl Future<Output = F::Output> {
        poll_fn(move |context| self.measure(|| future.as_mut().poll(context)))
    }

    /// Ends the current wait, if there is one, and adds it to the total of its phase.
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

    /// Formats a breakdown of the call's total duration, such as `consensus 412.3ms, work 51.0µs`.
    pub fn describe(&self, took: Duration) -> String {
        let mut text = String::new();
        for (phase, waited) in CallPhase::WAITS.iter().zip(self.waited).filter(|(_, time)| !time.is_zero()) {
            write!(text, "{} {waited:.1?}, ", phase.name()).unwrap_or_default();
        }
        format!("{text}{} {:.1?}", CallPhase::Work.name(), took.saturating_sub(self.waited.iter().sum()))
    }
}
