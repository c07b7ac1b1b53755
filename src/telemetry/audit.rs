//! The audit log, which has a JSON line for each write, login and denied request. docs/internals/audit-format.md
//! describes the lines.
//!
//! The member that receives a call writes a `call` line for it. The apply thread writes an `applied` line for each
//! change that no local `call` line reports, so every revision appears in the file. Callers never wait for the file. If
//! anything is missing, a `gap` line reports it.

mod applied;
mod call;
mod ending;
mod refusals;
mod unclaimed;

use std::fmt::Write;
use std::io;
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant, SystemTime};

use parking_lot::Mutex;
use serde::Serialize;
use serde_json::{Value, json};
use tracing::Level;

use crate::base::ids::{MemberId, Revision};
use crate::base::version::DECKLOG_VERSION;
use crate::config::{AuditConfig, RotationConfig};
use crate::telemetry::logging::{FileAccess, LineQueue, LogFile, LogOutput, LossReport, Origin};
use crate::telemetry::subject::CallSubject;
use refusals::{RefusalLimit, SkippedCalls};
use unclaimed::Unclaimed;

pub(crate) use applied::AppliedChanges;
pub(crate) use call::{AuditLevel, AuditedCall, AuditedWrite, CallOrigin};
pub(crate) use ending::CallEnding;

/// How long shutdown waits for the last audit log lines to be written.
const LAST_LINES_TIMEOUT: Duration = Duration::from_secs(5);
const NORMAL: Origin = Origin { level: Level::INFO, module: module_path!(), line: 0 };
/// The log level and source for the audit log's `start`, `stop` and `gap` lines. At level ERROR, they can use the
/// capacity that a full output queue reserves for errors.
const IMPORTANT: Origin = Origin { level: Level::ERROR, ..NORMAL };

/// The queue of the audit log that this process opened most recently. Used for the metrics.
static QUEUE: Mutex<Weak<LineQueue>> = Mutex::new(Weak::new());

/// Returns whether an audit log is open and its output is failing or stuck.
pub(crate) fn is_failing() -> bool {
    QUEUE.lock().upgrade().is_some_and(|queue| queue.is_failing())
}

/// A handle to the audit log. Cheap to clone.
#[derive(Clone)]
pub(crate) struct AuditLog(Arc<Inner>);

struct Inner {
    queue: Arc<LineQueue>,
    logs_reads: bool,
    /// The last line that the previous run wrote to the file, if it could be read.
    previous: Option<String>,
    /// Whether the member already had data before this run.
    has_history: bool,
    /// The `applied` lines (the apply thread's reports of changes) that may still be replaced by the `call` line of the
    /// client that made the change. Locked, because both the apply thread and the tasks that serve writes use it.
    unclaimed: Mutex<Unclaimed>,
    /// The rate limit for the lines of unauthenticated calls. Locked, because calls finish on several threads.
    refusals: Mutex<RefusalLimit>,
}

impl AuditLog {
    /// Opens the audit log's output. Nothing is written until `begin` is called.
    pub fn open(
        config: &AuditConfig,
        rotation: Option<RotationConfig>,
        has_history: bool,
    ) -> io::Result<Self> {
        let (previous, output) = match config.output.as_str() {
            "stdout" => (None, LogOutput::Stdout(io::stdout())),
            "stderr" => (None, LogOutput::Stderr(io::stderr())),
            path => {
                let file = LogFile::open(Path::new(path), FileAccess::Owner, rotation)?;
                (file.last_line(), LogOutput::File(file))
            }
        };
        let queue = output.start(AuditLoss)?;
        *QUEUE.lock() = Arc::downgrade(&queue);
        Ok(Self(Arc::new(Inner {
            queue,
            logs_reads: config.includes_reads,
            previous,
            has_history,
            unclaimed: Mutex::default(),
            refusals: Mutex::default(),
        })))
    }

    /// Writes the `start` line of a server run. A `gap` line, which reports missing records, precedes it if the member
    /// has run before and the file does not show a clean stop at `revision`.
    pub fn begin(&self, member: MemberId, revision: Revision) {
        let previous = self.0.previous.as_ref().map(|line| serde_json::from_str(line).unwrap_or(Value::Null));
        let gap = match previous {
            None if self.0.has_history => Some("this output does not show how the previous run ended"),
            Some(line) if line["event"] != "stop" => Some("the previous run did not write its last lines"),
            Some(line) if line["revision"] != revision.0 => Some("the data has changed since the last line"),
            _ => None,
        };
        if let Some(reason) = gap {
            self.write_event("gap", &json!({ "reason": reason }));
        }
        let (member, reads) = (format!("{:x}", member.0), self.0.logs_reads);
        let start =
            json!({ "member": member, "revision": revision.0, "reads": reads, "version": DECKLOG_VERSION });
        self.write_event("start", &start);
    }

    /// Writes a `gap` line, which reports missing records, for the revisions that this member skipped by installing a
    /// snapshot.
    pub fn record_snapshot_gap(&self, from: Revision, to: Revision) {
        let reason = "this member has received a snapshot instead of the changes";
        self.write_event(
            "gap",
            &json!({ "reason": reason, "after_revision": from.0, "through_revision": to.0 }),
        );
    }

    /// Writes the `stop` line of a clean shutdown. Blocks until it is written, the output fails or a short timeout
    /// (`LAST_LINES_TIMEOUT`) passes.
    pub fn finish(&self, revision: Revision) {
        self.0.unclaimed.lock().release_all(|line| self.write(line));
        self.report_skipped(self.0.refusals.lock().take());
        self.write_event("stop", &json!({ "revision": revision.0 }));
        self.0.queue.finish(Instant::now() + LAST_LINES_TIMEOUT);
        if let lines @ 1.. = self.0.queue.unwritten_lines() {
            tracing::error!(
                lines,
                "dropping the last audit log lines because the output is failing or too slow"
            );
        }
    }

    fn write_event(&self, event: &'static str, fields: &Value) {
        self.0.queue.push(IMPORTANT, &line(event, fields));
    }

    fn write(&self, record: &str) {
        self.report_skipped(self.0.refusals.lock().take_if_due(Instant::now()));
        self.0.queue.push_record(NORMAL, record);
    }

    /// Writes the line of a call that had no effect, unless the remaining queue capacity is needed for more important
    /// lines.
    fn write_optional(&self, line: &str, address: &str) {
        if self.0.queue.has_spare_capacity() { self.write(line) } else { self.count_skipped(address) }
    }

    /// Writes the line of an unauthenticated call that had no effect, if both the rate limit and the queue capacity
    /// allow it.
    fn write_limited(&self, line: &str, address: &str) {
        let is_admitted = self.0.refusals.lock().admit(line.len(), Instant::now());
        if is_admitted { self.write_optional(line, address) } else { self.count_skipped(address) }
    }

    fn count_skipped(&self, address: &str) {
        let mut refusals = self.0.refusals.lock();
        refusals.skip(address);
        self.report_skipped(refusals.take_if_due(Instant::now()));
    }

    fn report_skipped(&self, skipped: Option<SkippedCalls>) {
        if let Some(SkippedCalls { calls, hosts }) = skipped {
            let reason = "there were too many calls without an effect";
            self.write_event("gap", &json!({ "reason": reason, "calls": calls, "hosts": hosts }));
        }
    }
}

struct AuditLoss;

impl LossReport for AuditLoss {
    fn gap(&self, _: Origin, lines: u64) -> String {
        line("gap", &json!({ "reason": "this output was too slow, or failed", "lines": lines }))
    }

    fn failure(&self, error: &io::Error) {
        tracing::error!(%error, "cannot write the audit log; lines are dropped once its queue is full");
    }
}

/// Formats the lines for one call or change. If its keys need several lines, each line repeats all other fields and has
/// a `part` number.
fn record(event: &'static str, head: &impl Serialize, subject: CallSubject, tail: &impl Serialize) -> String {
    #[derive(Serialize)]
    struct Part<'a, H, T> {
        #[serde(flatten)]
        head: &'a H,
        #[serde(flatten)]
        subject: CallSubject,
        #[serde(flatten)]
        tail: &'a T,
        #[serde(skip_serializing_if = "Option::is_none")]
        part: Option<usize>,
    }
    let parts = subject.into_parts();
    let is_split = parts.len() > 1;
    let part = |(number, subject)| Part { head, subject, tail, part: is_split.then_some(number) };
    (1..).zip(parts).map(|numbered| line(event, &part(numbered))).collect()
}

/// Formats one audit log line, with the current time.
fn line(event: &'static str, fields: &impl Serialize) -> String {
    #[derive(Serialize)]
    struct Line<'a, T> {
        time: String,
        event: &'static str,
        #[serde(flatten)]
        fields: &'a T,
    }
    let time = humantime::format_rfc3339_micros(SystemTime::now()).to_string();
    let json = serde_json::to_string(&Line { time, event, fields }).expect("all names are texts");
    if json.is_ascii() { json + "\n" } else { escape_rare_controls(&json) + "\n" }
}

/// Escapes the control characters and Unicode line separators that JSON allows in strings. Some tools treat them as
/// line breaks, and terminals interpret them.
fn escape_rare_controls(json: &str) -> String {
    let mut escaped = String::with_capacity(json.len());
    for character in json.chars() {
        if character.is_control() || matches!(character, '\u{2028}' | '\u{2029}') {
            write!(escaped, "\\u{:04x}", u32::from(character)).unwrap_or_default();
        } else {
            escaped.push(character);
        }
    }
    escaped
}

#[cfg(test)]
mod golden_tests;
