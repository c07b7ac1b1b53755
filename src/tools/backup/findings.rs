//! Formats the findings of `decklog backup list` and `decklog backup verify`, as text or JSON.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fmt;

use serde_json::{Value, json};

use super::times::{describe_point, format_rfc3339};
use super::{fail_on_faults, print_line};
use crate::backup::{self, FullBackup, ObjectDefect, RestorePoint, Span, Timeline};
use crate::tools::output::OutputArguments;
use crate::tools::table;

/// The reasons to fail although no damage was found.
#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error("the backup was not fully checked; repeat the command with its keys in --backup-key-file")]
    MissingKey,
    #[error("the backup was not checked; repeat the command without a key file")]
    UnneededKey,
    #[error(
        "the backup is intact, but old: it ends {age} ago, with {}. It can still be restored. If the cluster is \
         running, see the log of its members or backup follower; to check an archive, pass --timeline {timeline}",
        describe_point(end)
    )]
    Old { timeline: u64, end: RestorePoint, age: String },
    #[error(
        "timeline {timeline} is intact, but old: it ends {age} ago, with {}. Timeline {later} is newer, but may \
         be from a drill or a clone. See the log of your members or backup follower; if they write timeline \
         {later}, pass --timeline {later} --max-age 1h",
        describe_point(end)
    )]
    OldBeside { timeline: u64, end: RestorePoint, age: String, later: u64 },
}

pub(super) enum BackupFinding<'a> {
    /// Starts a timeline's section: the findings that follow refer to it.
    Timeline(&'a Timeline),
    /// An unbroken range of restore points.
    Span(&'a Span),
    Remark(RemarkKind, &'a str),
    /// The named object cannot be checked, because its encryption does not match the key file.
    KeyMismatch(&'a str, &'a ObjectDefect),
}

#[derive(Clone, Copy)]
pub(super) enum RemarkKind {
    Fault,
    Key,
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
    /// The key IDs whose mismatch has been reported. `None` stands for unencrypted objects.
    mismatched_keys: RefCell<BTreeSet<Option<String>>>,
}

impl FindingPrinter {
    pub fn new(output: OutputArguments) -> Self {
        Self { output, timelines: RefCell::default(), mismatched_keys: RefCell::default() }
    }

    pub fn add(&self, finding: BackupFinding<'_>) {
        if let BackupFinding::KeyMismatch(_, defect) = finding {
            let key = match defect {
                ObjectDefect::NoKey(key) | ObjectDefect::WrongKey(key) => Some(key.clone()),
                _ => None,
            };
            if !self.mismatched_keys.borrow_mut().insert(key) {
                return;
            }
        }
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
            BackupFinding::Remark(kind, text) => ("remarks", remark_json(kind, text)),
            BackupFinding::KeyMismatch(name, defect) => {
                ("remarks", remark_json(RemarkKind::Key, &format!("{name} {defect}")))
            }
        };
        let items = timelines.last_mut().and_then(|timeline| timeline[list].as_array_mut());
        items.expect("a timeline comes before its findings").push(item);
    }

    /// Fails if `faults` is not zero, or if an object could not be checked with the given keys.
    pub fn verdict(&self, faults: usize) -> Result<(), super::Error> {
        fail_on_faults(faults)?;
        match self.mismatched_keys.borrow().last() {
            Some(Some(_)) => Err(Error::MissingKey.into()),
            Some(None) => Err(Error::UnneededKey.into()),
            None => Ok(()),
        }
    }

    /// Prints the JSON object `report` with the findings added, if JSON was requested, and returns `verdict`.
    pub fn finish(self, verdict: Result<(), super::Error>, mut report: Value) -> Result<(), super::Error> {
        report["ok"] = verdict.is_ok().into();
        report["timelines"] = self.timelines.into_inner().into();
        let printed = super::print(&self.output.render(String::new, || report));
        verdict.and(printed)
    }
}

impl<'a> BackupFinding<'a> {
    /// Returns the finding for `error` if the key file explains it. An unencrypted object in a backup that also has
    /// encrypted ones remains a fault, because a writer without the key may have planted it.
    pub fn key_mismatch(error: &'a backup::Error, timelines: &[Timeline]) -> Option<Self> {
        let backup::Error::Unusable { name, defect } = error else { return None };
        let mut spans = timelines.iter().flat_map(|timeline| &timeline.spans);
        let is_suspect = matches!(defect, ObjectDefect::NotEncrypted)
            && spans.any(|span| newest_full_backup(span).key.is_some());
        (error.is_key_mismatch() && !is_suspect).then_some(Self::KeyMismatch(name, defect))
    }
}

impl RemarkKind {
    pub fn with(self, text: &str) -> BackupFinding<'_> {
        BackupFinding::Remark(self, text)
    }

    fn label(self) -> &'static str {
        match self {
            Self::Fault => "FAULT",
            Self::Key => "KEY",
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
            Self::KeyMismatch(name, defect) => write!(f, "  {}: {name} {defect}", RemarkKind::Key.label()),
        }
    }
}

fn remark_json(kind: RemarkKind, text: &str) -> Value {
    json!({ "kind": kind.label().to_lowercase(), "text": text })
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
