//! Records when requests were sent and acknowledged, relative to the trace of file operations. Time is measured as the
//! length of the trace. Trace records beyond the time of a response were written after it, and a request has no effect
//! before it is sent.

use std::path::{Path, PathBuf};

use crate::crash::trace;

/// A clock that reads the length of a trace file. Without a trace, the time is always 0.
#[derive(Clone, Debug, Default)]
pub struct TraceClock(Option<PathBuf>);

/// A request that took effect, with or without a response.
#[derive(Clone, Debug)]
pub struct JournalEntry<T> {
    pub sent: u64,
    pub acknowledged: Option<u64>,
    pub effect: T,
}

impl TraceClock {
    pub fn of(trace: &Path) -> Self {
        Self(Some(trace.to_owned()))
    }

    pub fn now(&self) -> u64 {
        self.0.as_deref().map_or(0, trace::length)
    }
}

/// The lowest and the highest number of entries that can have taken effect before a power cut at `position`.
pub fn possible_counts<T>(entries: &[JournalEntry<T>], position: u64) -> (usize, usize) {
    let least = entries.iter().rposition(|entry| entry.acknowledged.is_some_and(|at| at <= position));
    let most = entries.iter().position(|entry| entry.sent >= position);
    (least.map_or(0, |last| last + 1), most.unwrap_or(entries.len()))
}
