//! Finds the full backup from which a timeline's latest state can be restored, and prunes the objects that no retained
//! restore point needs.
//!
//! Pruning finds the newest full backup whose running time is older than `--backup-keep`, and keeps everything from
//! that full backup's segment on. It first reads that full backup to make sure that it is intact. It then deletes the
//! older full backups, oldest first and each starting with its manifest, and finally their segments.
//!
//! The *running time* of a timeline starts at the wall-clock time, and advances only with the uptime of its writers.
//! For objects that do not record it, the timestamp of `end` is used instead.

use bytes::Bytes;

use super::{Archive, Error, FullBackup, Segment, names};

impl Archive {
    /// Returns the newest complete full backup of a timeline. Returns `None` if there is none, or if a segment between
    /// it and the newest segment is missing.
    pub fn current_full_backup(&self, timeline: u64) -> Result<Option<FullBackup>, Error> {
        for number in self.full_backup_numbers(timeline)?.into_iter().rev() {
            if let Some(full_backup) = self.usable_full_backup(timeline, number)? {
                let segments = self.segments_from(timeline, number)?;
                let is_contiguous = (number..).zip(segments).all(|(expected, found)| expected == found);
                return Ok(is_contiguous.then_some(full_backup));
            }
        }
        Ok(None)
    }

    /// Returns the newest complete full backup up to `head` that no gap separates from it. Unlike
    /// `current_full_backup`, this does not list the segments in between.
    pub fn full_backup_before(&self, head: &Segment) -> Result<Option<FullBackup>, Error> {
        let numbers = self.full_backup_numbers(head.timeline)?.into_iter().rev();
        numbers
            .filter(|number| (head.header.run..=head.number).contains(number))
            .find_map(|number| self.usable_full_backup(head.timeline, number).transpose())
            .transpose()
    }

    /// Creates a marker object that asks the member writing this timeline for a new full backup. `last` is the number
    /// of the timeline's newest segment.
    pub fn request_full_backup(&self, timeline: u64, last: u64) -> Result<(), Error> {
        let text = Bytes::from_static(b"A request for a new base, by: decklog backup request-base\n");
        match self.target.create(&names::request(timeline, last), text) {
            Err(Error::Exists(_)) => Ok(()),
            created => created,
        }
    }

    /// Returns the numbers of the segments after which an operator has requested a full backup.
    pub fn full_backup_requests(&self, timeline: u64) -> Result<Vec<u64>, Error> {
        let children = self.target.children(&names::timeline(timeline))?;
        Ok(children.iter().filter_map(|name| names::requested_after(name)).collect())
    }

    /// Checks whether `full_backup` has been pruned rather than lost, which is the case if the timeline's oldest
    /// remaining full backup is newer.
    pub fn is_pruned(&self, full_backup: &FullBackup) -> Result<bool, Error> {
        for number in self.full_backup_numbers(full_backup.timeline)? {
            if self.target.exists(&names::manifest(full_backup.timeline, number))? {
                return Ok(number > full_backup.number);
            }
        }
        Ok(false)
    }

    /// Deletes all objects before the newest full backup that is intact and satisfies `is_expired`. Full backups are
    /// deleted before segments, oldest first, so that after a crash every remaining full backup still has its segments.
    /// Returns the full backup that is now the oldest, if any older one was deleted.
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
            // Also delete temporary files left by a crashed writer. Their names are the segment's name plus an
            // extension.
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
            // Deleting older full backups requires verifying the one that is kept. If that one is the oldest, no full
            // backup is deleted, so skip the verification.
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

    pub(super) fn remove_before(
        &self,
        directory: &str,
        number: fn(&str) -> Option<u64>,
        first: u64,
    ) -> Result<(), Error> {
        let mut old = self.target.children(directory)?;
        let is_empty = old.is_empty();
        old.retain(|name| number(name).is_some_and(|number| number < first));
        // Also remove a directory that is already empty, which a crash may have left behind.
        if is_empty || !old.is_empty() { self.target.remove(directory, &old) } else { Ok(()) }
    }

    fn usable_full_backup(&self, timeline: u64, number: u64) -> Result<Option<FullBackup>, Error> {
        self.full_backup(timeline, number).or_else(|error| {
            warn_about(&error.into_defect()?);
            Ok(None)
        })
    }

    /// Returns the ID of the key that encrypts a full backup, or `None` if it is not encrypted.
    pub fn full_backup_key(&self, timeline: u64, number: u64) -> Result<Option<String>, Error> {
        Ok(self.manifest(timeline, number)?.key().map(str::to_owned))
    }

    /// Returns the key ID of the first encrypted full backup after segment `number` whose manifest is intact, or `None`
    /// if there is none.
    pub fn full_backup_key_after(&self, timeline: u64, number: u64) -> Result<Option<String>, Error> {
        for full_backup in
            self.full_backup_numbers(timeline)?.into_iter().filter(|full_backup| *full_backup > number)
        {
            match self.full_backup_key(timeline, full_backup) {
                Ok(Some(key)) => return Ok(Some(key)),
                Ok(None) => {}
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
