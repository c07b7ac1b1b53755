//! The upkeep of a timeline: finds the base that protects the present, and removes what no wanted moment needs.
//!
//! A cluster finds its newest base whose `running_time` is older than `--backup-keep`, and keeps everything from that
//! base's segment on. It first reads that base, to be sure that it is intact. Then it removes the older bases, from the
//! oldest, each beginning with its manifest, and finally their segments.
//!
//! `running_time` begins at the time of day, and advances only by the uptime of the writers. Where it is missing, the
//! time of `end` counts.

use bytes::Bytes;

use super::{Archive, Base, Error, names};

impl Archive {
    /// The newest complete base, if no later segment is missing.
    pub fn current_base(&self, timeline: u64) -> Result<Option<Base>, Error> {
        for number in self.bases(timeline)?.into_iter().rev() {
            if let Some(base) = self.base_unless_flawed(timeline, number)? {
                let segments = self.segments_from(timeline, number)?;
                let is_whole = (number..).zip(segments).all(|(expected, found)| expected == found);
                return Ok(Some(base).filter(|_| is_whole));
            }
        }
        Ok(None)
    }

    /// Asks the writer of a timeline for a base after the segment `last`.
    pub fn request_base(&self, timeline: u64, last: u64) -> Result<(), Error> {
        let text = Bytes::from_static(b"A request for a new base, by: decklog backup request-base\n");
        match self.target.create(&names::request(timeline, last), text) {
            Err(Error::Exists(_)) => Ok(()),
            created => created,
        }
    }

    /// The segments after which a base was requested.
    pub fn requests(&self, timeline: u64) -> Result<Vec<u64>, Error> {
        let children = self.target.children(&names::timeline(timeline))?;
        Ok(children.iter().filter_map(|name| names::requested_after(name)).collect())
    }

    /// Whether a base is gone because a newer one has become the oldest.
    pub fn is_pruned(&self, base: &Base) -> Result<bool, Error> {
        for number in self.bases(base.timeline)? {
            if self.target.exists(&names::manifest(base.timeline, number))? {
                return Ok(number > base.number);
            }
        }
        Ok(false)
    }

    /// Removes all before the newest base that `is_old` and intact. Bases go first, from the oldest. So after a crash,
    /// every base that is left has its segments. Returns the base that is now the oldest, if it has replaced any.
    pub fn prune(&self, timeline: u64, is_old: &dyn Fn(&Base) -> bool) -> Result<Option<Base>, Error> {
        let bases = self.bases(timeline)?;
        let Some(kept) = self.oldest_needed(timeline, &bases, is_old)? else { return Ok(None) };
        for number in bases.iter().take_while(|number| **number < kept.number) {
            self.remove_base(timeline, *number)?;
        }
        let groups = self.numbers(&names::log(timeline))?;
        for group in groups.into_iter().take_while(|group| *group <= names::group_of(kept.number)) {
            // A writer that crashed may have left a draft. Its name begins with that of the segment.
            let number = |name: &str| name.split('.').next().and_then(names::number);
            self.remove_before(&names::group(timeline, group), number, kept.number)?;
        }
        self.remove_before(&names::timeline(timeline), names::requested_after, kept.number)?;
        Ok(Some(kept).filter(|kept| bases[0] < kept.number))
    }

    fn oldest_needed(
        &self,
        timeline: u64,
        bases: &[u64],
        is_old: &dyn Fn(&Base) -> bool,
    ) -> Result<Option<Base>, Error> {
        for number in bases.iter().rev() {
            let Some(base) = self.base_unless_flawed(timeline, *number)?.filter(is_old) else { continue };
            // The oldest base replaces no other one, so it need not be read.
            let checked =
                if *number == bases[0] { Ok(()) } else { self.able_to_read(&base).check_base(&base) };
            match checked {
                Ok(()) => return Ok(Some(base)),
                Err(error) => warn_about(&error.into_flaw()?),
            }
        }
        Ok(None)
    }

    fn able_to_read(&self, base: &Base) -> Self {
        if base.key.is_some() { self.clone() } else { self.without_keys() }
    }

    fn remove_before(&self, folder: &str, number: fn(&str) -> Option<u64>, first: u64) -> Result<(), Error> {
        let mut old = self.target.children(folder)?;
        let is_empty = old.is_empty();
        old.retain(|name| number(name).is_some_and(|number| number < first));
        // A crash may have left an empty folder.
        if is_empty || !old.is_empty() { self.target.remove(folder, &old) } else { Ok(()) }
    }

    fn base_unless_flawed(&self, timeline: u64, number: u64) -> Result<Option<Base>, Error> {
        self.base(timeline, number).or_else(|error| {
            warn_about(&error.into_flaw()?);
            Ok(None)
        })
    }

    /// The id of the key of a base after segment `number`, if an encrypted one has a readable manifest.
    pub fn key_after(&self, timeline: u64, number: u64) -> Result<Option<String>, Error> {
        for base in self.bases(timeline)?.into_iter().filter(|base| *base > number) {
            match self.manifest(timeline, base) {
                Ok(manifest) if manifest.key().is_some() => return Ok(manifest.key().map(str::to_owned)),
                Ok(_) => {}
                Err(error) if error.is_unreadable() => return Err(error),
                Err(error) => warn_about(&error.into_flaw()?),
            }
        }
        Ok(None)
    }
}

fn warn_about(error: &Error) {
    tracing::warn!(%error, "a full backup is unusable");
}
