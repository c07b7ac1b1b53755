//! `decklog backup list`, which shows the available restore points as determined from object names and headers.

use serde_json::json;

use super::choice::describe_last_point;
use super::findings::RemarkKind::{Fault, Gap, Note};
use super::findings::{BackupFinding, FindingPrinter};
use super::{Error, OpenBackup};
use crate::backup::{Archive, Span, Timeline};
use crate::tools::output::OutputArguments;

/// Advice appended to a fault that prevents restoring the newest writes.
pub(super) const REMEDY: &str = "to protect the running cluster again, run decklog backup request-base";

pub(super) fn run(backup: &OpenBackup, output: OutputArguments) -> Result<(), Error> {
    let printer = FindingPrinter::new(output);
    let mut faults = 0;
    for timeline in backup.selected_timelines() {
        faults += show(timeline, &|finding| printer.add(finding)) + check_keys(backup, timeline, &printer)?;
    }
    let verdict = printer.verdict(faults);
    printer.finish(verdict, json!({}))
}

/// Passes a timeline's ranges of restore points, gaps and faults to `emit`. Returns the number of faults.
pub(super) fn show(timeline: &Timeline, emit: &dyn Fn(BackupFinding<'_>)) -> usize {
    emit(BackupFinding::Timeline(timeline));
    let mut faults = timeline.defects.len();
    for (index, span) in timeline.spans.iter().enumerate() {
        emit(BackupFinding::Span(span));
        if let Some(defect) = &span.broken_by {
            let remedy =
                if index + 1 == timeline.spans.len() { format!("; {REMEDY}") } else { String::new() };
            emit(Fault.with(&format!("{defect}; {}{remedy}", describe_last_point(Some(&span.end)))));
            faults += 1;
        } else if span.last_segment < timeline.last_segment {
            emit(Gap.with("the period from here to the next full backup cannot be restored"));
        }
    }
    timeline.defects.iter().for_each(|defect| emit(Fault.with(&defect.to_string())));
    for manifest in &timeline.unfinished {
        emit(
            Note.with(&format!("{manifest} is missing; that full backup is in progress or was interrupted")),
        );
    }
    if timeline.lacks_full_backup() {
        let loss = match timeline.spans.is_empty() {
            true => "it has no completed full backup, so nothing can be restored",
            false => {
                "no base follows the gap, so the latest writes cannot be restored without a new full backup"
            }
        };
        emit(Fault.with(&format!(
            "{loss}; unless a full backup is in progress, check the members' logs for the cause"
        )));
        faults += 1;
    }
    faults
}

/// Returns the backup handle with which to read `span`, a range of restore points. A handle with a key file rejects
/// unencrypted objects, because a writer without the key could have planted them. A range from before encryption was
/// enabled is therefore read without the key file, as a restore of it must be.
pub(super) fn reader_for(backup: &OpenBackup, timeline: &Timeline, span: &Span) -> Archive {
    let is_encrypted = |span: &Span| span.full_backups[0].key.is_some();
    let is_before_key = match timeline.spans.iter().find(|other| is_encrypted(other)) {
        Some(encrypted) => span.last_segment < encrypted.last_segment,
        None => {
            let later = backup.timelines.iter().filter(|other| other.number > timeline.number);
            later.flat_map(|other| &other.spans).any(is_encrypted)
        }
    };
    if is_before_key { backup.archive.without_keys() } else { backup.archive.clone() }
}

/// If a key file was given, checks that it decrypts the manifest of each span's newest full backup. Returns the number
/// of faults.
fn check_keys(backup: &OpenBackup, timeline: &Timeline, printer: &FindingPrinter) -> Result<usize, Error> {
    let mut faults = 0;
    for span in timeline.spans.iter().filter(|_| backup.archive.key_id().is_some()) {
        if let Err(error) =
            reader_for(backup, timeline, span).recorded_hash(&span.full_backups[span.full_backups.len() - 1])
        {
            if let Some(mismatch) = BackupFinding::key_mismatch(&error, &backup.timelines) {
                printer.add(mismatch);
            } else {
                printer.add(Fault.with(&error.into_defect()?.to_string()));
                faults += 1;
            }
        }
    }
    Ok(faults)
}
