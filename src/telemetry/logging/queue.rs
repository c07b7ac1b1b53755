//! The queue of log lines for one output. Logging threads add lines, and the output's own thread, the *writer*, takes
//! them.
//!
//! The queue of tracing-appender is unsuitable. It is bounded by lines instead of bytes, and when a disk is full, it
//! leaves a partial line and does not report the missing lines.

use std::io;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use tracing::Level;

use super::line::Origin;

/// The capacity of a queue. Lines that do not fit are dropped.
const MAX_BYTES: usize = 4 << 20;
/// Extra capacity that is reserved for errors, such as the line that explains why the process exits.
const ERROR_BYTES: usize = 64 << 10;
/// Low-priority lines are refused once the queue holds this many bytes, which leaves the remaining capacity for other
/// lines.
const OPTIONAL_BYTES: usize = MAX_BYTES / 4;
/// An output counts as stuck if it takes longer than this to write one batch of lines.
const STUCK_AFTER: Duration = Duration::from_secs(10);
/// The buffer capacity that an empty queue retains.
const SPARE_BYTES: usize = 64 << 10;

/// The number of lines that all queues of this process have dropped.
static DROPPED: AtomicU64 = AtomicU64::new(0);

/// Returns the number of dropped lines. A line counts once for each output that missed it.
pub fn dropped_lines() -> u64 {
    DROPPED.load(Ordering::Relaxed)
}

/// Reports an output's dropped lines and write failures.
pub trait LossReport: Send + Sync {
    /// Returns the line that is written in place of `lines` dropped lines.
    fn gap(&self, origin: Origin, lines: u64) -> String;
    /// Called when the output starts to fail. New lines are still queued until the queue is full.
    fn failure(&self, error: &io::Error);
}

/// A batch of complete lines, in order.
#[derive(Default)]
pub struct Lines {
    text: String,
    /// The offset in `text` at which each line ends, and that line's origin.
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
    /// Wakes the writer thread when there are lines to take.
    filled: Condvar,
    /// Wakes `finish` when the writer thread completes a batch or fails. Also wakes a paused writer thread when the
    /// process exits.
    finishing: Condvar,
    /// The number of lines that the writer thread has taken but not yet written.
    taken_lines: AtomicUsize,
}

#[derive(Default)]
struct State {
    waiting: Lines,
    /// The number of lines dropped since the last queued line.
    dropped: u64,
    /// The length of the longest queued record (a group of lines that must be queued or dropped together). It does not
    /// count against the queue's capacity, so a record of any length can be written.
    longest_record: usize,
    /// When the writer thread took its current batch, or `None` if it is idle.
    writing_since: Option<Instant>,
    /// Whether a write has failed since the writer thread took its current batch.
    is_retrying: bool,
    /// Whether a write to the output has failed since the exiting process started to wait for its last lines.
    failed: bool,
}

impl LineQueue {
    pub fn new(report: Box<dyn LossReport>) -> Self {
        let (filled, finishing) = (Condvar::new(), Condvar::new());
        Self { report, state: Mutex::default(), filled, finishing, taken_lines: AtomicUsize::new(0) }
    }

    /// Queues a line without waiting for the output. Once the queue is full, further lines are dropped until the writer
    /// thread takes the queued ones. The output thus has a single gap, marked by a line that counts the missing lines.
    /// Errors can use some reserved capacity.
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

    /// Queues the lines of one record without waiting for the output. Either all of them are queued, or all are
    /// dropped.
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

    /// Returns whether a low-priority line would leave enough capacity for other lines.
    pub fn has_spare_capacity(&self) -> bool {
        let state = self.state.lock();
        state.dropped == 0 && state.used_bytes() < OPTIONAL_BYTES
    }

    /// Returns whether the output is failing or stuck.
    pub fn is_failing(&self) -> bool {
        let state = self.state.lock();
        state.is_retrying || state.writing_since.is_some_and(|since| since.elapsed() > STUCK_AFTER)
    }

    /// Returns the number of lines that would be lost if the process exited now.
    pub fn unwritten_lines(&self) -> u64 {
        let state = self.state.lock();
        (self.taken_lines.load(Ordering::Relaxed) + state.waiting.ends.len()) as u64 + state.dropped
    }

    /// Called by the writer thread after it has written one line of its batch.
    pub fn count_written(&self) {
        self.taken_lines.fetch_sub(1, Ordering::Relaxed);
    }

    /// Replaces the writer thread's finished batch, `written`, with all queued lines. Blocks until there is at least
    /// one.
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

    /// Pauses the writer thread before it retries. The pause is cut short when the process starts to exit.
    pub fn pause(&self, time: Duration) {
        self.finishing.wait_for(&mut self.state.lock(), time);
    }

    /// Called by the writer thread after a failed write, so that an exiting process does not wait for this output.
    pub fn fail(&self) {
        let mut state = self.state.lock();
        (state.failed, state.is_retrying) = (true, true);
        self.finishing.notify_all();
    }

    /// Waits until all lines are written, the output fails, or `deadline` passes.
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
