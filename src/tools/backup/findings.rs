//! Formats the findings of `decklog backup list` and `decklog backup verify`, as text or JSON.

use std::cell::RefCell;
use std::fmt;

use serde_json::{Value, json};

use super::times::{describe_point, format_rfc3339};
use super::{Error, fail_on_faults, print_line};
use crate::backup::{FullBackup, RestorePoint, Span, Timeline};
use crate::tools::output::OutputArguments;
use crate::tools::table;

pub(super) enum BackupFinding<'a> {
    /// Starts a timeline's section: the findings that follow refer to it.
    Timeline(&'a Timeline),
    /// An unbroken range of restore points.
    Span(&'a Span),
    Remark(RemarkKind, &'a str),
}

#[derive(Clone, Copy)]
pub(super) enum RemarkKind {
    Fault,
    Gap,
    Clock,
    Note,
    Passed,
}

/// Prints findings. Text is printed immediately, because a check may take long, while JSON is collected and printed at
/// the end.
pub(super) struct FindingPrinter {
    output: OutputArguments,
    timelines: RefCell<Vec<Value>>,
}

impl FindingPrinter {
    pub fn new(output: OutputArguments) -> Self {
        Self { output, timelines: RefCell::default() }
    }

    pub fn add(&self, finding: BackupFinding<'_>) {
        if !self.output.is_json() {
            return print_line(&finding.to_string());
        }
        let mut timelines = self.timelines.borrow_mut();
        let (list, item) = match finding {
            BackupFinding::Timeline(timeline) => {
                // Replace any earlier findings for the same timeline, because `decklog backup verify` starts over if a
                // server prunes the timeline while it is being verified.
                timelines.pop_if(|last| last["timeline"] == timeline.number);
                let (number, cluster) = (timeline.number, cluster_of(timeline));
                return timelines
                    .push(json!({ "timeline": number, "cluster": cluster, "spans": [], "remarks": [] }));
            }
            BackupFinding::Span(span) => ("spans", span_json(span)),
            BackupFinding::Remark(kind, text) => {
                ("remarks", json!({ "kind": kind.label().to_lowercase(), "text": text }))
            }
        };
        let items = timelines.last_mut().and_then(|timeline| timeline[list].as_array_mut());
        items.expect("a timeline comes before its findings").push(item);
    }

    /// Prints the collected JSON, if requested, and fails if `faults` is not zero.
    pub fn finish(self, faults: usize) -> Result<(), Error> {
        let report = json!({ "ok": faults == 0, "timelines": self.timelines.into_inner() });
        let printed = super::print(&self.output.render(String::new, || report));
        fail_on_faults(faults).and(printed)
    }
}

impl RemarkKind {
    pub fn with(self, text: &str) -> BackupFinding<'_> {
        BackupFinding::Remark(self, text)
    }

    fn label(self) -> &'static str {
        match self {
            Self::Fault => "FAULT",
            Self::Gap => "GAP",
            Self::Clock => "CLOCK",
            Self::Note => "note",
            Self::Passed => "ok",
        }
    }
}

impl fmt::Display for BackupFinding<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Timeline(timeline) => {
                write!(
                    f,
                    "timeline {}, cluster {}",
                    timeline.number,
                    cluster_of(timeline).unwrap_or("unknown")
                )
            }
            Self::Span(span) => {
                let (newest, full_backups, segments) =
                    (newest_full_backup(span), span.full_backups.len(), segments(span));
                let key = newest.key.as_ref().map_or("not encrypted".to_owned(), |id| format!("key {id}"));
                let size = table::size(newest.header.bytes);
                writeln!(
                    f,
                    "  from {}\n  to   {}",
                    describe_point(&span.start()),
                    describe_point(&span.end)
                )?;
                write!(
                    f,
                    "       full backups: {full_backups}, segments: {segments}, last full backup: {size}, {key}"
                )
            }
            Self::Remark(kind, text) => write!(f, "  {}: {text}", kind.label()),
        }
    }
}

fn span_json(span: &Span) -> Value {
    let point =
        |point: &RestorePoint| json!({ "revision": point.revision, "time": format_rfc3339(point.time) });
    json!({
        "from": point(&span.start()),
        "to": point(&span.end),
        "bases": span.full_backups.len(),
        "segments": segments(span),
        "data_bytes": newest_full_backup(span).header.bytes,
        "key_id": newest_full_backup(span).key,
    })
}

fn cluster_of(timeline: &Timeline) -> Option<&str> {
    timeline.head.as_ref().map(|head| head.header.cluster.as_str())
}

fn newest_full_backup(span: &Span) -> &FullBackup {
    &span.full_backups[span.full_backups.len() - 1]
}

fn segments(span: &Span) -> u64 {
    span.last_segment - span.full_backups[0].number
}
