//! Reads what the choice needs to know, and finds out how far a timeline can really be restored.

use bytes::Bytes;

use super::{
    Archive, BackupSummary, Bounds, Error, FullBackup, Replay, RestoreTarget, Span, Timeline,
    TimelineSummary, names,
};

/// The result of reading a timeline towards some bounds.
pub(crate) struct ReplayOutcome<'a> {
    /// The newest state within the bounds that can be restored, and its span.
    pub found: Option<(Replay, &'a Span)>,
    /// The flaws of the newer bases that were tried, from the newest.
    pub skipped: Vec<Error>,
}

impl Timeline {
    /// Begins with the newest base that can be used. `replay` reads from a base up to a segment.
    ///
    /// # Errors
    /// Those of the target.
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

    /// As far as names and heads show it.
    fn summary(&self) -> TimelineSummary {
        let head = self.head.as_ref();
        TimelineSummary {
            number: self.number,
            cluster: head.and_then(|head| head.cluster()),
            last_segment: self.last_segment,
            unread_segments: self.last_segment - head.map_or(0, |head| head.number),
            extent: self.extent(),
            restorable: self.spans.last().map(|span| span.end),
            defect: self.defect_after(self.spans.last(), None),
            origin: head.and_then(|head| head.header.origin.clone()),
        }
    }

    /// Why the timeline does not end with this span. `skipped` is the flaw of a later base.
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
    /// Reads no further object, so `restorable` may be too hopeful until `prove` has run.
    pub fn summary(&self, timelines: &[Timeline]) -> Result<BackupSummary, Error> {
        let restored_revision =
            self.target.children("")?.iter().filter_map(|name| names::restore_marker_revision(name)).max();
        Ok(BackupSummary {
            timelines: timelines.iter().map(Timeline::summary).collect(),
            restored_revision: restored_revision.unwrap_or(0).cast_signed(),
        })
    }

    /// The summary of a timeline, after reading all that a restore of its end needs.
    pub fn verified_summary(&self, timeline: &Timeline) -> Result<TimelineSummary, Error> {
        let outcome = timeline.replay_within(Bounds::NONE, &|full_backup, last| {
            self.replay(full_backup, last, Bounds::NONE, &|| ())
        })?;
        let (replay, span) = outcome.found.unzip();
        let broken_by = replay.as_ref().and_then(|replay| replay.broken_by.as_ref()).map(ToString::to_string);
        let defect = broken_by.or_else(|| timeline.defect_after(span, outcome.skipped.first()));
        Ok(TimelineSummary { restorable: replay.map(|replay| replay.point), defect, ..timeline.summary() })
    }

    /// The state of exactly this point.
    ///
    /// # Errors
    /// `NoPoint`; the flaw that is in the way; errors of the target.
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

    /// Notes that a cluster begins at this revision. If it is lost before its first segment, the next restore still
    /// begins above it, and its code is used up.
    pub fn record_restore(&self, start_revision: i64) -> Result<(), Error> {
        let text = Bytes::from_static(b"A restored cluster began at the revision in this name.\n");
        match self.target.create(&names::restore_marker(start_revision), text) {
            Err(Error::Exists(_)) => Ok(()),
            created => created,
        }
    }
}
