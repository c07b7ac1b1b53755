//! The lines that wait for one output. Threads that log add them, and the output's own thread takes them.
//!
//! The queue of tracing-appender is bounded by lines, not bytes. When a disk is full, it leaves half a line, and does
//! not report missing lines.

use std::io;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use tracing::Level;

use super::line::Origin;

/// Lines beyond this are dropped.
const MAX_BYTES: usize = 4 << 20;
/// More room for errors: the last line of a process is one.
const ERROR_BYTES: usize = 64 << 10;
/// Lines of little value are refused above this, which leaves the rest to the others.
const OPTIONAL_BYTES: usize = MAX_BYTES / 4;
/// An output that needs longer for the lines that it has taken is stuck.
const STUCK_AFTER: Duration = Duration::from_secs(10);
/// Memory that an empty queue keeps.
const SPARE_BYTES: usize = 64 << 10;

/// Counted for all queues of this process.
static DROPPED: AtomicU64 = AtomicU64::new(0);

/// How many lines were dropped; one for each output that misses it.
pub fn dropped_lines() -> u64 {
    DROPPED.load(Ordering::Relaxed)
}

/// Reports the trouble of an output.
pub trait LossReport: Send + Sync {
    /// The line that takes the place of dropped lines.
    fn gap(&self, origin: Origin, lines: u64) -> String;
    /// The output has begun to fail. Its lines wait until the queue is full.
    fn failure(&self, error: &io::Error);
}

/// Whole lines in their order.
#[derive(Default)]
pub struct Lines {
    text: String,
    /// The end of each line in the text.
    ends: Vec<(usize, Origin)>,
}

impl Lines {
    pub fn iter(&self) -> impl Iterator<Item = (&str, Origin)> {
        let starts = std::iter::once(0).chain(self.ends.iter().map(|(end, _)| *end));
        starts.zip(&self.ends).map(|(start, (end, origin))| (&self.text[start..*end], *origin))
    }

    fn push(&mut self, origin: Origin, line: &str) {
        self.text.push_str(line);
        self.ends.push((self.text.len(), origin));
    }

    fn clear(&mut self) {
        self.text.clear();
        self.text.shrink_to(SPARE_BYTES);
        self.ends.clear();
        self.ends.shrink_to(SPARE_BYTES / size_of::<(usize, Origin)>());
    }
}

pub struct LineQueue {
    pub(super) report: Box<dyn LossReport>,
    state: Mutex<State>,
    /// Wakes the writer: there is something to take.
    filled: Condvar,
    /// Wakes `finish` when the writer is done or fails, and a writer that pauses when the process ends.
    finishing: Condvar,
    /// The lines that the writer has taken and not yet written.
    taken_lines: AtomicUsize,
}

#[derive(Default)]
struct State {
    waiting: Lines,
    /// Lines dropped since the last line that waits.
    dropped: u64,
    /// The length of the longest record that waits. It needs no room, so a record of any length can be written.
    longest_record: usize,
    /// The time at which the writer took the lines that it is not done with.
    writing_since: Option<Instant>,
    /// A write failed since the writer last took lines.
    is_retrying: bool,
    /// A write failed since `finish` began.
    failed: bool,
}

impl LineQueue {
    pub fn new(report: Box<dyn LossReport>) -> Self {
        let (filled, finishing) = (Condvar::new(), Condvar::new());
        Self { report, state: Mutex::default(), filled, finishing, taken_lines: AtomicUsize::new(0) }
    }

    /// Never waits for the output. When the queue is full, all lines are dropped until the writer takes those that
    /// wait. So the log has one gap, and a line there says how many are missing. Errors have some extra room.
    pub fn push(&self, origin: Origin, line: &str) {
        let mut state = self.state.lock();
        let capacity = match (origin.level, state.dropped) {
            (Level::ERROR, _) => MAX_BYTES + ERROR_BYTES,
            (_, 0) => MAX_BYTES,
            _ => 0,
        };
        if state.used_bytes() + line.len() > capacity {
            state.count_dropped(1);
        } else {
            state.report_dropped(&*self.report);
            state.waiting.push(origin, line);
        }
        drop(state);
        self.filled.notify_one();
    }

    /// Like `push`, for the lines of one record. It keeps all of them or none.
    pub fn push_record(&self, origin: Origin, lines: &str) {
        let mut state = self.state.lock();
        let longest = state.longest_record.max(lines.len());
        if state.dropped > 0 || state.waiting.text.len() + lines.len() - longest > MAX_BYTES {
            state.count_dropped(lines.lines().count() as u64);
        } else {
            state.longest_record = longest;
            lines.split_inclusive('\n').for_each(|line| state.waiting.push(origin, line));
        }
        drop(state);
        self.filled.notify_one();
    }

    /// Whether a line of little value would leave enough room for the others.
    pub fn has_spare_capacity(&self) -> bool {
        let state = self.state.lock();
        state.dropped == 0 && state.used_bytes() < OPTIONAL_BYTES
    }

    /// Whether the output fails or is stuck.
    pub fn is_failing(&self) -> bool {
        let state = self.state.lock();
        state.is_retrying || state.writing_since.is_some_and(|since| since.elapsed() > STUCK_AFTER)
    }

    /// The lines that would be lost if the process ended now.
    pub fn unwritten_lines(&self) -> u64 {
        let state = self.state.lock();
        (self.taken_lines.load(Ordering::Relaxed) + state.waiting.ends.len()) as u64 + state.dropped
    }

    /// For the writer: one of the lines that it has taken is written.
    pub fn count_written(&self) {
        self.taken_lines.fetch_sub(1, Ordering::Relaxed);
    }

    /// For the writer: replaces the lines that it has written by all that wait. Blocks until there is one.
    pub fn take(&self, written: &mut Lines) {
        written.clear();
        let mut state = self.state.lock();
        (state.writing_since, state.is_retrying) = (None, false);
        self.finishing.notify_all();
        while state.waiting.ends.is_empty() && state.dropped == 0 {
            self.filled.wait(&mut state);
        }
        state.report_dropped(&*self.report);
        (state.writing_since, state.longest_record) = (Some(Instant::now()), 0);
        self.taken_lines.store(state.waiting.ends.len(), Ordering::Relaxed);
        std::mem::swap(&mut state.waiting, written);
    }

    /// For the writer: waits before the next try, but not when the process ends.
    pub fn pause(&self, time: Duration) {
        self.finishing.wait_for(&mut self.state.lock(), time);
    }

    /// For the writer: the output fails, so a process that ends need not wait for it.
    pub fn fail(&self) {
        let mut state = self.state.lock();
        (state.failed, state.is_retrying) = (true, true);
        self.finishing.notify_all();
    }

    /// Waits until all lines are written. Gives up when the output fails, and at the deadline.
    pub fn finish(&self, deadline: Instant) {
        let mut state = self.state.lock();
        state.failed = false;
        self.finishing.notify_all();
        while (state.writing_since.is_some() || !state.waiting.ends.is_empty()) && !state.failed {
            if self.finishing.wait_until(&mut state, deadline).timed_out() {
                return;
            }
        }
    }
}

impl State {
    fn used_bytes(&self) -> usize {
        self.waiting.text.len() - self.longest_record
    }

    fn count_dropped(&mut self, lines: u64) {
        self.dropped += lines;
        DROPPED.fetch_add(lines, Ordering::Relaxed);
    }

    fn report_dropped(&mut self, report: &dyn LossReport) {
        if self.dropped > 0 {
            let origin = Origin { level: Level::WARN, module: module_path!(), line: line!() };
            self.waiting.push(origin, &report.gap(origin, self.dropped));
            self.dropped = 0;
        }
    }
}
