//! `decklog backup verify`: proves a backup by restoring it. The server recorded the hash of its state with each base.
//! The base before it and the segments between must give that hash. The newest moment goes into a real store, too.

use super::choice::last_point;
use super::times::described;
use super::{Error, OpenBackup, list, no_faults, say, scratch};
use crate::archive::{self, Archive, Base, Bounds, Replay, Span, state_hash};
use crate::tools::console;

pub(super) fn run(backup: &OpenBackup) -> Result<(), Error> {
    let mut check = Check { archive: &backup.archive, faults: 0, newest: None };
    for timeline in backup.chosen() {
        check.faults += list::show(timeline);
        for span in &timeline.spans {
            check.span(span)?;
        }
        check.restore_newest()?;
    }
    no_faults(check.faults).inspect(|()| say("The backup is intact."))
}

struct Check<'a> {
    archive: &'a Archive,
    faults: usize,
    /// The newest state of this timeline so far.
    newest: Option<Replay>,
}

impl Check<'_> {
    fn span(&mut self, span: &Span) -> Result<(), Error> {
        let mut bases = Vec::new();
        for base in &span.bases {
            match while_showing(&base.name(), || self.archive.check_base(base)) {
                Ok(()) => bases.push(base),
                Err(flaw) if flaw.is_flaw() && !bases.is_empty() => {
                    self.fault(&format!("{flaw}; a restore uses an earlier base instead"));
                }
                Err(error) => self.flaw(error)?,
            }
        }
        for (place, base) in bases.iter().enumerate() {
            let next = bases.get(place + 1).copied();
            let (last, name) =
                (next.map_or(span.last, |next| next.number), format!("the log after {}", base.name()));
            match while_showing(&name, || self.archive.replay(base, last, Bounds::NONE, &|| ())) {
                Ok(replay) => self.compare(replay, next)?,
                Err(error) => self.flaw(error)?,
            }
        }
        Ok(())
    }

    fn compare(&mut self, replay: Replay, next: Option<&Base>) -> Result<(), Error> {
        let replay = self.newest.insert(replay);
        let (from, moment) = (replay.base.name(), described(&replay.moment));
        if let Some(flaw) = replay.broken_by.take() {
            self.flaw(flaw)?;
        } else if let Some(next) = next {
            if while_showing(&moment, || self.archive.hash_of(replay))? == self.archive.recorded_hash(next)? {
                say(&format!("  ok: the log gives the hash of the server for {moment}"));
            } else {
                self.fault(&format!("{from} and its segments do not give the hash of {}", next.name()));
            }
        }
        Ok(())
    }

    fn restore_newest(&mut self) -> Result<(), Error> {
        let Some(replay) = self.newest.take() else { return Ok(()) };
        let place = std::env::temp_dir().join("decklog-verify");
        let raised = replay.moment.revision.saturating_add(1);
        let hash =
            scratch::with_state(&place, (self.archive, &replay, raised), |state| Ok(state_hash(state)?))?;
        let moment = described(&replay.moment);
        if hash == while_showing(&moment, || self.archive.hash_of(&replay))? {
            say(&format!("  ok: restored {moment}; keys: {}, hash {}", replay.keys(), &hash[..16]));
        } else {
            self.fault(&format!("the restored store of {moment} has another hash than the backup"));
        }
        Ok(())
    }

    /// Reports a flaw of an object. Any other error ends the check.
    fn flaw(&mut self, error: archive::Error) -> Result<(), Error> {
        if !error.is_flaw() {
            return Err(error.into());
        }
        self.fault(&format!("{error}; {}", last_point(self.newest.as_ref().map(|replay| &replay.moment))));
        Ok(())
    }

    fn fault(&mut self, text: &str) {
        say(&format!("  FAULT: {text}"));
        self.faults += 1;
    }
}

fn while_showing<T>(subject: &str, work: impl FnOnce() -> T) -> T {
    let spinner = console::spinner(format!("checking {subject}"));
    let done = work();
    spinner.finish_and_clear();
    done
}
