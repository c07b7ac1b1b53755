//! The upkeep of a timeline: finds the base that protects the present, and removes what no wanted moment needs.
//!
//! A cluster finds its newest base whose `running_time` is older than `--backup-keep`, and keeps everything from that
//! base's segment on. It first reads that base, to be sure that it is intact. Then it removes the older bases, from the
//! oldest, each beginning with its manifest, and finally their segments.
//!
//! `running_time` begins at the time of day, and advances only by the uptime of the writers. Where it is missing, the
//! time of `end` counts.

use bytes::Bytes;

use super::{Archive, Error, FullBackup, names};

impl Archive {
    /// The newest complete base, if no later segment is missing.
    pub fn current_full_backup(&self, timeline: u64) -> Result<Option<FullBackup>, Error> {
        for number in self.full_backup_numbers(timeline)?.into_iter().rev() {
            if let Some(full_backup) = self.usable_full_backup(timeline, number)? {
                let segments = self.segments_from(timeline, number)?;
                let is_contiguous = (number..).zip(segments).all(|(expected, found)| expected == found);
                return Ok(Some(full_backup).filter(|_| is_contiguous));
            }
        }
        Ok(None)
    }

    /// Asks the writer of a timeline for a base after the segment `last`.
    pub fn request_full_backup(&self, timeline: u64, last: u64) -> Result<(), Error> {
        let text = Bytes::from_static(b"A request for a new base, by: decklog backup request-base\n");
        match self.target.create(&names::request(timeline, last), text) {
            Err(Error::Exists(_)) => Ok(()),
            created => created,
        }
    }

    /// The segments after which a base was requested.
    pub fn full_backup_requests(&self, timeline: u64) -> Result<Vec<u64>, Error> {
        let children = self.target.children(&names::timeline(timeline))?;
        Ok(children.iter().filter_map(|name| names::requested_after(name)).collect())
    }

    /// Whether a base is gone because a newer one has become the oldest.
    pub fn is_pruned(&self, full_backup: &FullBackup) -> Result<bool, Error> {
        for number in self.full_backup_numbers(full_backup.timeline)? {
            if self.target.exists(&names::manifest(full_backup.timeline, number))? {
                return Ok(number > full_backup.number);
            }
        }
        Ok(false)
    }

    /// Removes all before the newest base that `is_old` and intact. Bases go first, from the oldest. So after a crash,
    /// every base that is left has its segments. Returns the base that is now the oldest, if it has replaced any.
    pub fn prune(
        &self,
        timeline: u64,
        is_expired: &dyn Fn(&FullBackup) -> bool,
    ) -> Result<Option<FullBackup>, Error> {
        let full_backups = self.full_backup_numbers(timeline)?;
        let Some(kept) = self.oldest_needed(timeline, &full_backups, is_expired)? else { return Ok(None) };
        for number in full_backups.iter().take_while(|number| **number < kept.number) {
            self.remove_full_backup(timeline, *number)?;
        }
        let groups = self.list_numbers(&names::change_log_dir(timeline))?;
        for group in groups.into_iter().take_while(|group| *group <= names::group_of(kept.number)) {
            // A writer that crashed may have left a draft. Its name begins with that of the segment.
            let number = |name: &str| name.split('.').next().and_then(names::number);
            self.remove_before(&names::group(timeline, group), number, kept.number)?;
        }
        self.remove_before(&names::timeline(timeline), names::requested_after, kept.number)?;
        Ok(Some(kept).filter(|kept| full_backups[0] < kept.number))
    }

    fn oldest_needed(
        &self,
        timeline: u64,
        full_backups: &[u64],
        is_expired: &dyn Fn(&FullBackup) -> bool,
    ) -> Result<Option<FullBackup>, Error> {
        for number in full_backups.iter().rev() {
            let Some(full_backup) = self.usable_full_backup(timeline, *number)?.filter(is_expired) else {
                continue;
            };
            // The oldest base replaces no other one, so it need not be read.
            let checked = if *number == full_backups[0] {
                Ok(())
            } else {
                self.reader_for(&full_backup).check_full_backup(&full_backup)
            };
            match checked {
                Ok(()) => return Ok(Some(full_backup)),
                Err(error) => warn_about(&error.into_defect()?),
            }
        }
        Ok(None)
    }

    fn reader_for(&self, full_backup: &FullBackup) -> Self {
        if full_backup.key.is_some() { self.clone() } else { self.without_keys() }
    }

    fn remove_before(
        &self,
        directory: &str,
        number: fn(&str) -> Option<u64>,
        first: u64,
    ) -> Result<(), Error> {
        let mut old = self.target.children(directory)?;
        let is_empty = old.is_empty();
        old.retain(|name| number(name).is_some_and(|number| number < first));
        // A crash may have left an empty folder.
        if is_empty || !old.is_empty() { self.target.remove(directory, &old) } else { Ok(()) }
    }

    fn usable_full_backup(&self, timeline: u64, number: u64) -> Result<Option<FullBackup>, Error> {
        self.full_backup(timeline, number).or_else(|error| {
            warn_about(&error.into_defect()?);
            Ok(None)
        })
    }

    /// The id of the key of a base after segment `number`, if an encrypted one has a readable manifest.
    pub fn full_backup_key_after(&self, timeline: u64, number: u64) -> Result<Option<String>, Error> {
        for full_backup in
            self.full_backup_numbers(timeline)?.into_iter().filter(|full_backup| *full_backup > number)
        {
            match self.manifest(timeline, full_backup) {
                Ok(manifest) if manifest.key().is_some() => return Ok(manifest.key().map(str::to_owned)),
                Ok(_) => {}
                Err(error) if error.is_unreadable() => return Err(error),
                Err(error) => warn_about(&error.into_defect()?),
            }
        }
        Ok(None)
    }
}

fn warn_about(error: &Error) {
    tracing::warn!(%error, "a full backup is unusable");
}
