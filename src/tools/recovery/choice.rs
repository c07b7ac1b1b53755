//! Finds the moment that the user wants. It never guesses a timeline, and never takes an earlier moment in silence.

use std::fmt;
use std::str::FromStr;

use super::OpenBackup;
use super::times::{self, described};
use crate::archive::{self, Archive, Bounds, Moment, Replay, Span, Timeline};
use crate::tools::console;

/// A restored cluster begins at a multiple of this revision, and at least this far above all saved ones.
const REVISION_STEP: i64 = 1_000_000_000;
/// Leaves room for all revisions that a cluster can ever write.
const MAX_REVISION: i64 = 1 << 61;

#[derive(Clone, Copy)]
pub(super) enum WantedMoment {
    Newest,
    Revision(i64),
    Time(i64),
    Point(RestorePoint),
}

/// Everything that decides the result of a restore. It stays the same while the backup grows.
#[derive(Clone, Copy, Debug)]
pub(super) struct RestorePoint {
    timeline: u64,
    index: u64,
    revision: i64,
    /// The revision of the restored cluster.
    pub raised: i64,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error(transparent)]
    Archive(#[from] archive::Error),
    #[error("several clusters have written to this backup; choose one with --timeline:{0}")]
    Several(String),
    #[error("no timeline has that moment; decklog backup list shows what can be restored")]
    NoTimeline,
    #[error("timeline {0} has no usable base; decklog backup list tells more")]
    NoBase(u64),
    #[error("that is too early; the oldest moment in the backup is {}", described(.0))]
    TooEarly(Moment),
    #[error("the backup ends with {}", described(.0))]
    TooLate(Moment),
    #[error("the backup has a gap there; {}", last_point(Some(.0)))]
    Gap(Moment),
    #[error("{flaw}; {}", last_point(last.as_ref()))]
    Broken { flaw: String, last: Option<Moment> },
}

/// Tells what is left before a fault.
pub(super) fn last_point(last: Option<&Moment>) -> String {
    match last {
        Some(last) => format!("the last point that can be restored before it is {}", described(last)),
        None => "nothing before it can be restored".to_owned(),
    }
}

impl WantedMoment {
    /// Reads the backup up to the moment.
    pub fn find(self, backup: &OpenBackup) -> Result<(Replay, RestorePoint), Error> {
        let replay = self.replay(&backup.archive, self.timeline(backup)?)?;
        let ends = backup.timelines.iter().filter_map(|timeline| Some(extent(timeline)?.1.revision));
        let highest = ends.fold(replay.moment.revision, i64::max).min(MAX_REVISION);
        // The rounding gives all members the same number, even if the old cluster still writes.
        let raised = match self {
            Self::Point(point) => point.raised,
            _ => (highest / REVISION_STEP + 2) * REVISION_STEP,
        };
        let Moment { index, revision, .. } = replay.moment;
        let point = RestorePoint { timeline: replay.base.timeline, index, revision, raised };
        Ok((replay, point))
    }

    fn bounds(self) -> Bounds {
        match self {
            Self::Newest => Bounds::NONE,
            Self::Revision(revision) => Bounds { revision, ..Bounds::NONE },
            Self::Time(time) => Bounds { time, ..Bounds::NONE },
            Self::Point(RestorePoint { index, revision, .. }) => Bounds { index, revision, ..Bounds::NONE },
        }
    }

    fn is(self, moment: &Moment) -> bool {
        match self {
            Self::Newest => false,
            Self::Revision(revision) => moment.revision == revision,
            Self::Time(time) => moment.time == time,
            Self::Point(point) => (moment.index, moment.revision) == (point.index, point.revision),
        }
    }

    fn timeline(self, backup: &OpenBackup) -> Result<&Timeline, Error> {
        let mut candidates: Vec<&Timeline> = backup.chosen().collect();
        if let Self::Point(point) = self {
            candidates.retain(|timeline| timeline.number == point.timeline);
        } else if candidates.len() > 1 {
            let (all, bounds) = (candidates.clone(), self.bounds());
            candidates.retain(|timeline| match (self, extent(timeline)) {
                (_, None) => true,
                (Self::Newest, Some(_)) => !all.iter().any(|later| succeeds(later, timeline)),
                (_, Some((first, end))) if !bounds.include(&end) || self.is(&end) => bounds.include(&first),
                // It has ended by then. It may be idle, unless another one has taken its place.
                (Self::Time(time), Some(_)) => {
                    let is_at_work =
                        |other: &Timeline| extent(other).is_some_and(|(_, end)| end.time >= time);
                    !all.iter().any(|later| succeeds(later, timeline) || is_at_work(later))
                }
                (_, Some(_)) => false,
            });
        }
        match candidates.as_slice() {
            [] => Err(Error::NoTimeline),
            [only] => Ok(only),
            several => Err(Error::Several(several.iter().map(|timeline| summary(timeline)).collect())),
        }
    }

    fn replay(self, archive: &Archive, timeline: &Timeline) -> Result<Replay, Error> {
        let Some(place) = timeline.spans.iter().rposition(|span| self.bounds().include(&span.start())) else {
            return Err(match (timeline.spans.first(), timeline.flaws.first()) {
                (_, Some(flaw)) => Error::Broken { flaw: flaw.to_string(), last: None },
                (Some(oldest), None) => Error::TooEarly(oldest.start()),
                (None, None) => Error::NoBase(timeline.number),
            });
        };
        let span = &timeline.spans[place];
        let replay = match self.replay_span(archive, span) {
            Err(flaw) if flaw.is_flaw() => {
                let last = timeline.spans[..place].last().map(|earlier| earlier.end);
                return Err(Error::Broken { flaw: flaw.to_string(), last });
            }
            replay => replay?,
        };
        let last = replay.moment;
        // A base that cannot be read may be the one that would end the gap.
        let bad_base = timeline.flaws.last().filter(|_| span.last < timeline.last);
        match replay.broken_by.as_ref().or(span.broken_by.as_ref()).or(bad_base) {
            _ if replay.has_reached_bound || self.is(&last) => Ok(replay),
            Some(flaw) => Err(Error::Broken { flaw: flaw.to_string(), last: Some(last) }),
            None if span.last < timeline.last => Err(Error::Gap(last)),
            None if matches!(self, Self::Newest | Self::Time(_)) => Ok(replay),
            None => Err(Error::TooLate(last)),
        }
    }

    /// Begins with the newest base that can be used.
    fn replay_span(self, archive: &Archive, span: &Span) -> Result<Replay, archive::Error> {
        let bounds = self.bounds();
        let mut bases = span.bases.iter().rev().filter(|base| bounds.include(&base.header.end)).peekable();
        loop {
            let base = bases.next().expect("the first base of the span is early enough");
            let bar =
                console::progress(base.header.parts + span.last - base.number, "reading object {pos}/{len}");
            match archive.replay(base, span.last, bounds, &|| bar.inc(1)) {
                Err(flaw) if flaw.is_flaw() && bases.peek().is_some() => {
                    console::print_error(&format!("Warning: {flaw}; trying an earlier base"));
                }
                replay => return replay,
            }
        }
    }
}

/// The first and the last moment of a timeline. `None` if none of its objects can be read.
fn extent(timeline: &Timeline) -> Option<(Moment, Moment)> {
    let head = timeline.head.as_ref().map(|head| head.header.end);
    let end =
        head.into_iter().chain(timeline.spans.last().map(|span| span.end)).max_by_key(|end| end.index)?;
    Some((timeline.spans.first().map_or(end, Span::start), end))
}

/// Whether `later` took the place of `earlier`, as after a restore. A cluster that began again without data does not.
fn succeeds(later: &Timeline, earlier: &Timeline) -> bool {
    let follows = |((first, _), (_, end)): ((Moment, _), (_, Moment))| {
        first.time >= end.time && first.revision >= end.revision
    };
    later.number > earlier.number && extent(later).zip(extent(earlier)).is_some_and(follows)
}

fn summary(timeline: &Timeline) -> String {
    let text = |(first, end): (Moment, Moment)| {
        format!("from {} to {}", times::described(&first), times::described(&end))
    };
    format!("\n  {}: {}", timeline.number, extent(timeline).map_or("unreadable".to_owned(), text))
}

impl fmt::Display for RestorePoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}-{}-{}", self.timeline, self.index, self.revision, self.raised)
    }
}

impl FromStr for RestorePoint {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let numbers: Option<Vec<i64>> = text.trim().split('-').map(|number| number.parse().ok()).collect();
        match numbers.as_deref() {
            Some(&[timeline, index, revision, raised]) if revision < raised && raised < MAX_REVISION => {
                Ok(Self {
                    timeline: timeline.cast_unsigned(),
                    index: index.cast_unsigned(),
                    revision,
                    raised,
                })
            }
            _ => Err("copy it from the output of decklog restore"),
        }
    }
}
