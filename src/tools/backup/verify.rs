//! `decklog backup verify`: proves a backup by restoring it. The server recorded the hash of its state with each base.
//! The base before it and the segments between must give that hash. The newest moment goes into a real store, too.

use std::thread;
use std::time::Duration;

use super::choice::{self, last_point};
use super::findings::RemarkKind::{Clock, Fault, Note, Passed};
use super::findings::{BackupFinding, FindingPrinter};
use super::times::described;
use super::{Error, OpenBackup, list, say, scratch};
use crate::backup::{self, Archive, Base, Bounds, Replay, Span, Timeline, state_hash};
use crate::storage::disk::make_directory;
use crate::tools::output::OutputArguments;
use crate::tools::temporary::TemporaryFolder;
use crate::tools::terminal;

/// A server begins a base within a second after a gap. `verify` waits this many seconds for it.
const GRACE_SECONDS: i64 = 10;
/// A timeline is checked this often at most, if a running server prunes all that was listed.
const ATTEMPTS: usize = 4;

/// The check of one timeline.
pub(super) struct TimelineCheck<'a> {
    backup: &'a OpenBackup,
    timeline: &'a Timeline,
    say: &'a dyn Fn(BackupFinding<'_>),
    pub faults: usize,
    /// The newest state so far, and the way to read it.
    newest: Option<(Archive, Replay)>,
}

pub(super) fn run(backup: &OpenBackup, output: OutputArguments) -> Result<(), Error> {
    let printer = FindingPrinter::new(output);
    let mut faults = 0;
    for timeline in backup.chosen() {
        faults += verify(backup, timeline, &|finding| printer.add(finding))?;
    }
    if faults == 0 && !output.is_json() {
        say("The backup is intact.");
    }
    printer.finish(faults)
}

/// Returns the number of faults.
fn verify(backup: &OpenBackup, listed: &Timeline, say: &dyn Fn(BackupFinding<'_>)) -> Result<usize, Error> {
    let mut relisted = wait_for_base(backup, listed)?;
    for _ in 0..ATTEMPTS {
        let mut check = TimelineCheck::run(backup, relisted.as_ref().unwrap_or(listed), say)?;
        if check.restore_newest()? || check.faults > 0 {
            return Ok(check.faults);
        }
        relisted = Some(backup.archive.timeline(listed.number)?);
    }
    Err(Error::Overtaken(listed.number))
}

/// Lists a timeline again, while it lacks a base that a running server may be writing.
fn wait_for_base(backup: &OpenBackup, listed: &Timeline) -> Result<Option<Timeline>, Error> {
    let age = listed.head.as_ref().map(|head| backup.now.saturating_sub(head.header.end.time) / 1_000_000);
    let mut relisted = None;
    for _ in age.map_or(0, |age| age.max(0))..GRACE_SECONDS {
        if relisted.as_ref().unwrap_or(listed).lacks_base() {
            while_showing("a full backup in progress", || thread::park_timeout(Duration::from_secs(1)));
            relisted = Some(backup.archive.timeline(listed.number)?);
        }
    }
    Ok(relisted)
}

impl<'a> TimelineCheck<'a> {
    /// Reads all objects that a restore could need.
    pub fn run(
        backup: &'a OpenBackup,
        timeline: &'a Timeline,
        say: &'a dyn Fn(BackupFinding<'_>),
    ) -> Result<Self, Error> {
        let mut check = Self { backup, timeline, say, faults: list::show(timeline, say), newest: None };
        for span in &timeline.spans {
            check.span(span)?;
        }
        for (_, flaw) in choice::setbacks(backup, timeline)? {
            say(Clock.with(&format!(
                "{flaw}; these restore points can be selected by --revision, but not by --time"
            )));
        }
        Ok(check)
    }

    fn span(&mut self, span: &Span) -> Result<(), Error> {
        let (archive, mut bases) = (list::reader_of(self.backup, self.timeline, span), Vec::new());
        if archive.key_id() != self.backup.archive.key_id() {
            let end = described(&span.end);
            (self.say)(Note.with(&format!(
                "the restore points up to {end} are not encrypted; restore them without the key file"
            )));
        }
        for base in &span.bases {
            let Err(error) = while_showing(&base.name(), || archive.check_base(base)) else {
                bases.push(base);
                continue;
            };
            match self.unless_pruned(base, error)? {
                Some(flaw) if bases.is_empty() => self.flaw(base, &flaw),
                Some(flaw) => self.fault(&format!("{flaw}; a restore uses an earlier full backup instead")),
                None => {}
            }
        }
        for (place, base) in bases.iter().enumerate() {
            if let Err(error) = self.log(&archive, base, bases.get(place + 1).copied(), span)
                && let Some(flaw) = self.unless_pruned(base, error)?
            {
                self.flaw(base, &flaw);
            }
        }
        Ok(())
    }

    /// Checks the segments from a base to the next one, or to the end of the span.
    fn log(
        &mut self,
        archive: &Archive,
        base: &Base,
        next: Option<&Base>,
        span: &Span,
    ) -> Result<(), backup::Error> {
        let (last, name) =
            (next.map_or(span.last, |next| next.number), format!("the change log after {}", base.name()));
        let replay = while_showing(&name, || archive.replay(base, last, Bounds::NONE, &|| ()))?;
        for number in &replay.bridged {
            if let Err(error) = archive.segment(base.timeline, *number)
                && !archive.is_pruned(base)?
            {
                self.fault(&format!("{}; it had no entries, so no write is lost", error.into_flaw()?));
            }
        }
        let (_, replay) = self.newest.insert((archive.clone(), replay));
        replay.broken_by.take().map_or(Ok(()), Err)?;
        let (Some(next), moment) = (next, described(&replay.moment)) else { return Ok(()) };
        if while_showing(&moment, || archive.hash_of(replay))? == archive.recorded_hash(next)? {
            (self.say)(Passed.with(&format!("the change log matches the server's hash for {moment}")));
        } else {
            self.fault(&format!("{} and its segments do not match the hash of {}", base.name(), next.name()));
        }
        Ok(())
    }

    /// Returns whether there was a moment to restore.
    fn restore_newest(&mut self) -> Result<bool, Error> {
        let Some((archive, replay)) = self.newest.take() else { return Ok(false) };
        // Scheduled jobs may name a `$TMPDIR` that does not exist yet. The next step reports a failure.
        make_directory(&std::env::temp_dir()).unwrap_or_default();
        let (folder, moment) = (TemporaryFolder::of_tool("verify")?, described(&replay.moment));
        let raised = replay.moment.revision.saturating_add(1);
        let restored =
            scratch::with_state(&folder, (&archive, &replay, raised), |state| Ok(state_hash(state)?));
        let hashes =
            restored.and_then(|hash| Ok((hash, while_showing(&moment, || archive.hash_of(&replay))?)));
        let (hash, expected) = match hashes {
            Err(Error::Archive(error)) => {
                return self.unless_pruned(&replay.base, error)?.map_or(Ok(false), |flaw| Err(flaw.into()));
            }
            hashes => hashes?,
        };
        if hash == expected {
            (self.say)(Passed.with(&format!(
                "restored {moment}; keys: {}, hash {}",
                replay.keys(),
                &hash[..16]
            )));
        } else {
            self.fault(&format!("the hash of the store restored to {moment} does not match the backup"));
        }
        Ok(true)
    }

    /// The flaw of a base or its log, unless that base was pruned since the listing. Any other error ends the check.
    fn unless_pruned(&mut self, base: &Base, error: backup::Error) -> Result<Option<backup::Error>, Error> {
        let flaw = error.into_flaw()?;
        if !self.backup.archive.is_pruned(base)? {
            return Ok(Some(flaw));
        }
        (self.say)(Note.with(&format!("{} was pruned during verification", base.name())));
        self.newest = None;
        Ok(None)
    }

    /// Reports a flaw of a base, or of its log.
    fn flaw(&mut self, base: &Base, flaw: &backup::Error) {
        let mut text =
            format!("{flaw}; {}", last_point(self.newest.as_ref().map(|(_, replay)| &replay.moment)));
        let newest = self.timeline.spans.last().and_then(|span| span.bases.last());
        if newest.is_some_and(|newest| newest.number == base.number) && !flaw.is_about_keys() {
            text += &format!("; {}", list::REMEDY);
        }
        self.fault(&text);
    }

    fn fault(&mut self, text: &str) {
        (self.say)(Fault.with(text));
        self.faults += 1;
    }
}

fn while_showing<T>(subject: &str, work: impl FnOnce() -> T) -> T {
    let spinner = terminal::spinner(format!("checking {subject}"));
    let done = work();
    spinner.finish_and_clear();
    done
}
