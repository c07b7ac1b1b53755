//! Reads what the choice needs to know, and finds out how far a timeline can really be restored.

use bytes::Bytes;

use super::{
    Archive, BackupSummary, Base, Bounds, Error, Replay, RestorePoint, Span, Timeline, TimelineSummary, names,
};

/// The result of reading a timeline towards some bounds.
pub(crate) struct TimelineReach<'a> {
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
    pub fn reach(
        &self,
        bounds: Bounds,
        replay: &dyn Fn(&Base, u64) -> Result<Replay, Error>,
    ) -> Result<TimelineReach<'_>, Error> {
        let mut skipped = Vec::new();
        for span in self.spans.iter().rev() {
            for base in span.bases.iter().rev().filter(|base| bounds.include(&base.header.end)) {
                match replay(base, span.last) {
                    Ok(replay) => return Ok(TimelineReach { found: Some((replay, span)), skipped }),
                    Err(error) => skipped.push(error.into_flaw()?),
                }
            }
        }
        Ok(TimelineReach { found: None, skipped })
    }

    /// As far as names and heads show it.
    fn summary(&self) -> TimelineSummary {
        let head = self.head.as_ref();
        TimelineSummary {
            number: self.number,
            cluster: head.and_then(|head| head.cluster()),
            last_segment: self.last,
            unread_segments: self.last - head.map_or(0, |head| head.number),
            extent: self.extent(),
            restorable: self.spans.last().map(|span| span.end),
            flaw: self.flaw_after(self.spans.last(), None),
            origin: head.and_then(|head| head.header.origin.clone()),
        }
    }

    /// Why the timeline does not end with this span. `skipped` is the flaw of a later base.
    fn flaw_after(&self, span: Option<&Span>, skipped: Option<&Error>) -> Option<String> {
        let broken_by = span.and_then(|span| span.broken_by.as_ref());
        if broken_by.is_none() && span.is_some_and(|span| span.last == self.last) {
            return None;
        }
        let flaw = skipped.or(broken_by).or(self.flaws.last());
        Some(flaw.map_or("its newest segments have no full backup".to_owned(), ToString::to_string))
    }
}

impl Archive {
    /// Reads no further object, so `restorable` may be too hopeful until `prove` has run.
    pub fn summary(&self, timelines: &[Timeline]) -> Result<BackupSummary, Error> {
        let restored = self.target.children("")?.iter().filter_map(|name| names::restored_at(name)).max();
        Ok(BackupSummary {
            timelines: timelines.iter().map(Timeline::summary).collect(),
            restored: restored.unwrap_or(0).cast_signed(),
        })
    }

    /// The summary of a timeline, after reading all that a restore of its end needs.
    pub fn prove(&self, timeline: &Timeline) -> Result<TimelineSummary, Error> {
        let reach =
            timeline.reach(Bounds::NONE, &|base, last| self.replay(base, last, Bounds::NONE, &|| ()))?;
        let (replay, span) = reach.found.unzip();
        let broken_by = replay.as_ref().and_then(|replay| replay.broken_by.as_ref()).map(ToString::to_string);
        let flaw = broken_by.or_else(|| timeline.flaw_after(span, reach.skipped.first()));
        Ok(TimelineSummary { restorable: replay.map(|replay| replay.moment), flaw, ..timeline.summary() })
    }

    /// The state of exactly this point.
    ///
    /// # Errors
    /// `NoPoint`; the flaw that is in the way; errors of the target.
    pub fn replay_point(&self, point: RestorePoint) -> Result<Replay, Error> {
        let (timeline, bounds) = (self.timeline(point.timeline)?, point.bounds());
        let mut reach = timeline.reach(bounds, &|base, last| self.replay(base, last, bounds, &|| ()))?;
        match reach.found {
            Some((replay, _)) if point.is_at(&replay.moment) => Ok(replay),
            found => {
                let flaw = found.and_then(|(replay, _)| replay.broken_by).or(reach.skipped.pop());
                Err(flaw.unwrap_or(Error::NoPoint(point)))
            }
        }
    }

    /// Notes that a cluster begins at this revision. If it is lost before its first segment, the next restore still
    /// begins above it, and its code is used up.
    pub fn note_restore(&self, raised: i64) -> Result<(), Error> {
        let text = Bytes::from_static(b"A restored cluster began at the revision in this name.\n");
        match self.target.create(&names::restored(raised), text) {
            Err(Error::Exists(_)) => Ok(()),
            created => created,
        }
    }
}
