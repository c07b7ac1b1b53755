//! The audit log: a JSON line for each write, login and refusal. docs/internals/audit-format.md describes the lines.
//!
//! A call gets its line on the member that received it. The apply thread adds each change that no such line reports,
//! so every revision is in the file. No caller waits for the file, and a `gap` line reports all that is missing.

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

/// How long a server that stops waits for the file.
const LAST_LINES_TIMEOUT: Duration = Duration::from_secs(5);
const NORMAL: Origin = Origin { level: Level::INFO, module: module_path!(), line: 0 };
/// Lines of this level have extra room in a full queue.
const IMPORTANT: Origin = Origin { level: Level::ERROR, ..NORMAL };

/// The queue of the audit log that this process has opened last, for the metrics.
static QUEUE: Mutex<Weak<LineQueue>> = Mutex::new(Weak::new());

/// Whether there is an audit log that cannot be written.
pub(crate) fn is_failing() -> bool {
    QUEUE.lock().upgrade().is_some_and(|queue| queue.is_failing())
}

/// Cheap to clone.
#[derive(Clone)]
pub(crate) struct AuditLog(Arc<Inner>);

struct Inner {
    queue: Arc<LineQueue>,
    logs_reads: bool,
    /// The last line of the previous run.
    previous: Option<String>,
    /// The member had data before this run.
    has_history: bool,
    /// Behind a lock, because the apply thread and the callers of writes meet here.
    unclaimed: Mutex<Unclaimed>,
    /// Behind a lock, because calls end on several threads.
    refusals: Mutex<RefusalLimit>,
}

impl AuditLog {
    /// Opens the output. Nothing is written before `begin`.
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

    /// Writes the first line of a run. It follows a gap, unless the previous run has stopped at this revision.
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

    /// Records that a snapshot has replaced the changes between two revisions.
    pub fn record_snapshot_gap(&self, from: Revision, to: Revision) {
        let reason = "this member has received a snapshot instead of the changes";
        self.write_event(
            "gap",
            &json!({ "reason": reason, "after_revision": from.0, "through_revision": to.0 }),
        );
    }

    /// Writes the last line of a run that has stopped in order. It blocks until then, but not if the output fails.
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

    /// Writes the line of a call without an effect, unless it would take the room of other lines.
    fn write_optional(&self, line: &str, address: &str) {
        if self.0.queue.has_spare_capacity() { self.write(line) } else { self.count_skipped(address) }
    }

    /// The same for a caller without a login, whose lines are also limited over time.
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

/// The lines of one call or change. If its keys need several lines, each has all other fields and the number of its part.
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

/// A line with the present time.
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

/// JSON allows these characters in texts. Some programs end a line at them, and terminals obey them.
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
