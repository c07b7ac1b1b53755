//! `decklog backup verify`, which checks a backup by restoring it. With each full backup, the server recorded a hash of
//! its state. Replaying the previous full backup and the segments in between must produce that hash. The latest restore
//! point is also restored into a real store, and must be recent.

use std::thread;
use std::time::Duration;

use clap::Args;
use serde_json::json;

use super::choice::{self, describe_last_point};
use super::findings::RemarkKind::{Clock, Fault, Note, Passed};
use super::findings::{self, BackupFinding, FindingPrinter};
use super::times::{describe_point, format_interval};
use super::{Error, OpenBackup, Query, list, print_line, scratch};
use crate::backup::{
    self, Archive, Bounds, FullBackup, Replay, RestoreChoice, RestorePoint, Span, Timeline, state_hash,
};
use crate::storage::disk::make_directory;
use crate::tools::temporary::TemporaryDir;
use crate::tools::terminal;

/// A server starts a full backup within a second after a gap in the change log. `decklog backup verify` waits for that
/// full backup until the newest segment is this many seconds old.
const GRACE_SECONDS: i64 = 10;
/// How many times a timeline is checked before giving up, if a running server keeps pruning everything that was listed.
const ATTEMPTS: usize = 4;
/// Even an idle cluster extends its backup every minute, so a backup that is older than this has stopped.
const DEFAULT_MAX_AGE: Duration = Duration::from_hours(1);

#[derive(Args)]
pub(super) struct Flags {
    #[command(flatten)]
    pub query: Query,
    /// Fail if the backup ends longer ago than this. Default: 1h, or no limit with --timeline.
    #[arg(long, value_name = "DURATION", value_parser = parse_age)]
    max_age: Option<Duration>,
}

/// The result of the verification of one timeline.
struct Outcome {
    timeline: u64,
    faults: usize,
    restored: Option<RestoredState>,
}

/// The newest state of a timeline that was restored successfully.
struct RestoredState {
    /// The restore point, with the last time at which the cluster is known to have had this state.
    end: RestorePoint,
    keys: usize,
}

/// The state of the verification of one timeline.
pub(super) struct TimelineCheck<'a> {
    backup: &'a OpenBackup,
    timeline: &'a Timeline,
    emit: &'a dyn Fn(BackupFinding<'_>),
    pub faults: usize,
    /// Whether an object could not be checked, because its encryption does not match the key file.
    pub has_key_mismatch: bool,
    restored: Option<RestoredState>,
    /// The newest state replayed so far, and the `Archive` (with or without keys) that can read it.
    newest: Option<(Archive, Replay)>,
}

pub(super) fn run(backup: &OpenBackup, flags: &Flags) -> Result<(), Error> {
    let output = flags.query.output;
    let printer = FindingPrinter::new(output);
    let mut outcomes = Vec::new();
    for timeline in backup.selected_timelines() {
        outcomes.push(verify(backup, timeline, &|finding| printer.add(finding))?);
    }
    let mut verdict = printer.verdict(outcomes.iter().map(|outcome| outcome.faults).sum());
    let mut report = json!({ "age_seconds": null, "revision": null, "keys": null });
    // Earlier timelines have normally ended on purpose, so only the one that was extended last must be recent. But if a
    // restore would ask for a timeline, that one may be a drill's, and must not hide that the original has stopped.
    let is_in_doubt =
        matches!(backup.summary.choose(backup.initial_cluster_hash, None), RestoreChoice::Doubt { .. });
    let mut restored: Vec<_> =
        outcomes.iter().filter_map(|outcome| Some((outcome.timeline, outcome.restored.as_ref()?))).collect();
    restored.sort_by_key(|(_, state)| state.end.time);
    if let Some((&earliest, &last)) = restored.first().zip(restored.last()) {
        let ((timeline, &RestoredState { end, keys }), (latest, _)) =
            (if is_in_doubt { earliest } else { last }, last);
        let age = Duration::from_micros(backup.now.saturating_sub(end.time).max(0).cast_unsigned());
        report = json!({ "age_seconds": age.as_secs(), "revision": end.revision, "keys": keys });
        let max_age = flags.max_age.or(backup.selected_timeline.is_none().then_some(DEFAULT_MAX_AGE));
        if verdict.is_ok() && max_age.is_some_and(|max_age| age > max_age) {
            let age = format_interval(end.time, backup.now);
            let error = if timeline == latest {
                findings::Error::Old { timeline, end, age }
            } else {
                findings::Error::OldBeside { timeline, end, age, later: latest }
            };
            verdict = Err(error.into());
        }
    }
    if verdict.is_ok() && !output.is_json() {
        print_line("The backup is intact.");
    }
    printer.finish(verdict, report)
}

/// Parses `--max-age`. Case is ignored, because reading `30M` as months would disable the check.
fn parse_age(text: &str) -> Result<Duration, humantime::DurationError> {
    humantime::parse_duration(&text.to_ascii_lowercase())
}

/// Verifies one timeline, and starts over with a new listing if a server prunes it meanwhile.
fn verify(
    backup: &OpenBackup,
    listed: &Timeline,
    emit: &dyn Fn(BackupFinding<'_>),
) -> Result<Outcome, Error> {
    let mut relisted = wait_for_full_backup(backup, listed)?;
    for _ in 0..ATTEMPTS {
        let mut check = TimelineCheck::run(backup, relisted.as_ref().unwrap_or(listed), emit)?;
        if check.restore_newest()? || check.faults > 0 || check.has_key_mismatch {
            return Ok(Outcome { timeline: listed.number, faults: check.faults, restored: check.restored });
        }
        relisted = Some(backup.archive.timeline(listed.number)?);
    }
    Err(Error::PrunedWhileReading(listed.number))
}

/// Waits briefly if a timeline lacks a full backup that a running server may be writing. Returns the new listing, or
/// `None` if it did not list the timeline again.
fn wait_for_full_backup(backup: &OpenBackup, listed: &Timeline) -> Result<Option<Timeline>, Error> {
    let age = listed.head.as_ref().map(|head| backup.now.saturating_sub(head.header.end.time) / 1_000_000);
    let mut relisted = None;
    for _ in age.map_or(0, |age| age.max(0))..GRACE_SECONDS {
        if relisted.as_ref().unwrap_or(listed).lacks_full_backup() {
            with_spinner("a full backup in progress", || thread::park_timeout(Duration::from_secs(1)));
            relisted = Some(backup.archive.timeline(listed.number)?);
        }
    }
    Ok(relisted)
}

impl<'a> TimelineCheck<'a> {
    /// Reads and checks every object of the timeline that a restore could need.
    pub fn run(
        backup: &'a OpenBackup,
        timeline: &'a Timeline,
        emit: &'a dyn Fn(BackupFinding<'_>),
    ) -> Result<Self, Error> {
        let faults = list::show(timeline, emit);
        let mut check =
            Self { backup, timeline, emit, faults, has_key_mismatch: false, restored: None, newest: None };
        for span in &timeline.spans {
            check.check_span(span)?;
        }
        for (_, defect) in choice::clock_regressions(backup, timeline)? {
            emit(Clock.with(&format!(
                "{defect}; these restore points can be selected by --revision, but not by --time"
            )));
        }
        Ok(check)
    }

    fn check_span(&mut self, span: &Span) -> Result<(), Error> {
        let (archive, mut intact) = (list::reader_for(self.backup, self.timeline, span), Vec::new());
        if archive.key_id() != self.backup.archive.key_id() {
            let end = describe_point(&span.end);
            (self.emit)(Note.with(&format!(
                "the restore points up to {end} are not encrypted; restore them without the key file"
            )));
        }
        for full_backup in &span.full_backups {
            let Err(error) = with_spinner(&full_backup.name(), || archive.check_full_backup(full_backup))
            else {
                intact.push(full_backup);
                continue;
            };
            match self.unless_pruned(full_backup, error)? {
                Some(defect) if self.report_key_mismatch(&defect) => {}
                Some(defect) if intact.is_empty() => self.report_defect(full_backup, &defect),
                Some(defect) => {
                    self.report_fault(&format!("{defect}; a restore uses an earlier full backup instead"))
                }
                None => {}
            }
        }
        for (index, full_backup) in intact.iter().enumerate() {
            if let Err(error) =
                self.check_change_log(&archive, full_backup, intact.get(index + 1).copied(), span)
                && let Some(defect) = self.unless_pruned(full_backup, error)?
                && !self.report_key_mismatch(&defect)
            {
                self.report_defect(full_backup, &defect);
            }
        }
        Ok(())
    }

    /// Replays the segments from `full_backup` to the `next` full backup, and compares the result with the hash
    /// recorded in `next`. Without `next`, replays to the end of `span`, the unbroken range of restore points.
    fn check_change_log(
        &mut self,
        archive: &Archive,
        full_backup: &FullBackup,
        next: Option<&FullBackup>,
        span: &Span,
    ) -> Result<(), backup::Error> {
        let (last, name) = (
            next.map_or(span.last_segment, |next| next.number),
            format!("the change log after {}", full_backup.name()),
        );
        let replay = with_spinner(&name, || archive.replay(full_backup, last, Bounds::NONE, &|| ()))?;
        for number in &replay.skipped_holes {
            if let Err(error) = archive.segment(full_backup.timeline, *number)
                && !archive.is_pruned(full_backup)?
            {
                self.report_fault(&format!(
                    "{}; it had no entries, so no write is lost",
                    error.into_defect()?
                ));
            }
        }
        let (_, replay) = self.newest.insert((archive.clone(), replay));
        replay.broken_by.take().map_or(Ok(()), Err)?;
        let (Some(next), description) = (next, describe_point(&replay.point)) else { return Ok(()) };
        if with_spinner(&description, || archive.hash_of(replay))? == archive.recorded_hash(next)? {
            (self.emit)(Passed.with(&format!("the change log matches the server's hash for {description}")));
        } else {
            self.report_fault(&format!(
                "{} and its segments do not match the hash of {}",
                full_backup.name(),
                next.name()
            ));
        }
        Ok(())
    }

    /// Restores the newest replayed state into a temporary store, and compares its hash with the backup's. Returns
    /// `false` if there was no state to restore, or it was pruned meanwhile.
    fn restore_newest(&mut self) -> Result<bool, Error> {
        let Some((archive, replay)) = self.newest.take() else { return Ok(false) };
        // A scheduled job may set `$TMPDIR` to a directory that does not exist yet. If creating it fails, the next
        // statement reports the error.
        make_directory(&std::env::temp_dir()).unwrap_or_default();
        let (directory, description) = (TemporaryDir::for_tool("verify")?, describe_point(&replay.point));
        let start_revision = replay.point.revision.saturating_add(1);
        let restored = scratch::with_state(&directory, (&archive, &replay, start_revision), |state| {
            Ok(state_hash(state)?)
        });
        let hashes = restored
            .and_then(|hash| Ok((hash, with_spinner(&description, || archive.hash_of_restore(&replay))?)));
        let (hash, expected) = match hashes {
            Err(Error::Archive(error)) => {
                return self
                    .unless_pruned(&replay.full_backup, error)?
                    .map_or(Ok(false), |defect| Err(defect.into()));
            }
            hashes => hashes?,
        };
        if hash == expected {
            // The empty segments of an idle cluster extend the timeline without a new restore point.
            let ends = self.timeline.spans.iter().map(|span| span.end);
            let end = ends.rev().find(|end| end.is_same_entry(&replay.point)).unwrap_or(replay.point);
            self.restored = Some(RestoredState { end, keys: replay.keys() });
            (self.emit)(Passed.with(&format!(
                "restored {description}; keys: {}, hash {}",
                replay.keys(),
                &hash[..16]
            )));
        } else {
            self.report_fault(&format!(
                "the hash of the store restored to {description} does not match the backup"
            ));
        }
        Ok(true)
    }

    /// Returns `error` as a defect to report, or `None` if it is explained by a server having pruned `full_backup`
    /// since it was listed. An error that is not a defect of a single object aborts the verification.
    fn unless_pruned(
        &mut self,
        full_backup: &FullBackup,
        error: backup::Error,
    ) -> Result<Option<backup::Error>, Error> {
        let defect = error.into_defect()?;
        if !self.backup.archive.is_pruned(full_backup)? {
            return Ok(Some(defect));
        }
        (self.emit)(Note.with(&format!("{} was pruned during verification", full_backup.name())));
        self.newest = None;
        Ok(None)
    }

    /// Reports a defect in a full backup or in the change log after it, with the last usable restore point.
    fn report_defect(&mut self, full_backup: &FullBackup, defect: &backup::Error) {
        let mut text = format!(
            "{defect}; {}",
            describe_last_point(self.newest.as_ref().map(|(_, replay)| &replay.point))
        );
        let newest = self.timeline.spans.last().and_then(|span| span.full_backups.last());
        if newest.is_some_and(|newest| newest.number == full_backup.number) && !defect.is_key_mismatch() {
            text += &format!("; {}", list::REMEDY);
        }
        self.report_fault(&text);
    }

    /// Reports `defect` if the key file explains it, and returns whether it does.
    fn report_key_mismatch(&mut self, defect: &backup::Error) -> bool {
        let Some(mismatch) = BackupFinding::key_mismatch(defect, &self.backup.timelines) else {
            return false;
        };
        (self.emit)(mismatch);
        self.has_key_mismatch = true;
        true
    }

    fn report_fault(&mut self, text: &str) {
        (self.emit)(Fault.with(text));
        self.faults += 1;
    }
}

fn with_spinner<T>(subject: &str, work: impl FnOnce() -> T) -> T {
    let spinner = terminal::spinner(format!("checking {subject}"));
    let result = work();
    spinner.finish_and_clear();
    result
}
