//! Scans a backup to build the summary from which a restore target is chosen, and replays timelines to determine how
//! far they can really be restored.

use bytes::Bytes;

use super::{
    Archive, BackupSummary, Bounds, Error, FullBackup, Replay, RestoreTarget, Span, Timeline,
    TimelineSummary, names,
};

/// The result of replaying a timeline as far as the given bounds allow.
pub(crate) struct ReplayOutcome<'a> {
    /// The newest restorable state up to the requested index, revision or time, and the unbroken range of restore
    /// points that contains it.
    pub found: Option<(Replay, &'a Span)>,
    /// The errors of the full backups that were tried but could not be replayed, newest first.
    pub skipped: Vec<Error>,
}

impl Timeline {
    /// Replays the timeline from the newest usable full backup within `bounds`, falling back to older ones on defects.
    /// The `replay` callback must replay from the given full backup up to the given segment.
    ///
    /// # Errors
    /// The target cannot be accessed.
    pub fn replay_within(
        &self,
        bounds: Bounds,
        replay: &dyn Fn(&FullBackup, u64) -> Result<Replay, Error>,
    ) -> Result<ReplayOutcome<'_>, Error> {
        let mut skipped = Vec::new();
        for span in self.spans.iter().rev() {
            for full_backup in
                span.full_backups.iter().rev().filter(|full_backup| bounds.contains(&full_backup.header.end))
            {
                match replay(full_backup, span.last_segment) {
                    Ok(replay) => return Ok(ReplayOutcome { found: Some((replay, span)), skipped }),
                    Err(error) => skipped.push(error.into_defect()?),
                }
            }
        }
        Ok(ReplayOutcome { found: None, skipped })
    }

    /// Summarizes the timeline from object names and headers alone.
    fn summary(&self) -> TimelineSummary {
        let head = self.head.as_ref();
        let full_backups = self.spans.iter().flat_map(|span| &span.full_backups);
        let keys = full_backups.map(|full_backup| &full_backup.key).chain(head.map(|head| &head.key));
        TimelineSummary {
            number: self.number,
            key: keys.flatten().next_back().and_then(|key| u64::from_str_radix(key, 16).ok()),
            cluster: head.and_then(|head| head.cluster()),
            last_segment: self.last_segment,
            unread_segments: self.last_segment - head.map_or(0, |head| head.number),
            extent: self.extent(),
            restorable: self.spans.last().map(|span| span.end),
            defect: self.defect_after(self.spans.last(), None),
            origin: head.and_then(|head| head.header.origin.clone()),
        }
    }

    /// Returns why restoring `span` does not reach the end of the timeline, or `None` if it does. `skipped` is the
    /// defect of a later full backup that could not be used.
    fn defect_after(&self, span: Option<&Span>, skipped: Option<&Error>) -> Option<String> {
        let broken_by = span.and_then(|span| span.broken_by.as_ref());
        if broken_by.is_none() && span.is_some_and(|span| span.last_segment == self.last_segment) {
            return None;
        }
        let defect = skipped.or(broken_by).or(self.defects.last());
        Some(defect.map_or("its newest segments have no full backup".to_owned(), ToString::to_string))
    }
}

impl Archive {
    /// Summarizes the backup from a listing of its timelines, without reading more objects. The newest restorable point
    /// of each timeline may therefore be too optimistic; `verified_summary` checks it by reading the objects.
    pub fn summary(&self, timelines: &[Timeline]) -> Result<BackupSummary, Error> {
        let restored_revision =
            self.target.children("")?.iter().filter_map(|name| names::restore_marker_revision(name)).max();
        Ok(BackupSummary {
            timelines: timelines.iter().map(Timeline::summary).collect(),
            restored_revision: restored_revision.unwrap_or(0).cast_signed(),
        })
    }

    /// Summarizes a timeline after reading every object that a restore of its latest state needs.
    pub fn verified_summary(&self, timeline: &Timeline) -> Result<TimelineSummary, Error> {
        let outcome = timeline.replay_within(Bounds::NONE, &|full_backup, last| {
            self.replay(full_backup, last, Bounds::NONE, &|| ())
        })?;
        let (replay, span) = outcome.found.unzip();
        let broken_by = replay.as_ref().and_then(|replay| replay.broken_by.as_ref()).map(ToString::to_string);
        let defect = broken_by.or_else(|| timeline.defect_after(span, outcome.skipped.first()));
        Ok(TimelineSummary { restorable: replay.map(|replay| replay.point), defect, ..timeline.summary() })
    }

    /// Replays the backup to exactly the state that `restore_target` specifies.
    ///
    /// # Errors
    /// `NoRestoreTarget`, the defect that prevents the replay, or an error of the backup target.
    pub fn replay_to(&self, restore_target: RestoreTarget) -> Result<Replay, Error> {
        let (timeline, bounds) = (self.timeline(restore_target.timeline)?, restore_target.bounds());
        let mut outcome = timeline
            .replay_within(bounds, &|full_backup, last| self.replay(full_backup, last, bounds, &|| ()))?;
        match outcome.found {
            Some((replay, _)) if restore_target.is_at(&replay.point) => Ok(replay),
            found => {
                let defect = found.and_then(|(replay, _)| replay.broken_by).or(outcome.skipped.pop());
                Err(defect.unwrap_or(Error::NoRestoreTarget(restore_target)))
            }
        }
    }

    /// Creates a marker object which records that a restored cluster starts at `start_revision`. Even if that cluster
    /// is lost before writing its first segment, the next restore then starts above this revision, and the
    /// `--accept-restore` code with which an operator confirmed this restore cannot be used again.
    pub fn record_restore(&self, start_revision: i64) -> Result<(), Error> {
        let text = Bytes::from_static(b"A restored cluster began at the revision in this name.\n");
        match self.target.create(&names::restore_marker(start_revision), text) {
            Err(Error::Exists(_)) => Ok(()),
            created => created,
        }
    }
}
