//! Finds the moment that the user wants. Where the cluster or the moment is in doubt, it names the candidates and stops.

use super::OpenBackup;
use super::times::{self, described};
use crate::backup::{
    self, Bounds, CLOCK_TOLERANCE, Moment, REVISION_STEP, Replay, RestoreChoice, RestorePoint, Setback,
    Timeline,
};
use crate::tools::terminal;

/// The clock of this machine may be this many microseconds behind those of the members.
const OWN_CLOCK_TOLERANCE: i64 = 60 * CLOCK_TOLERANCE;
const BY_REVISION: &str = "find the revision with decklog backup changes, and pass it as --revision";

#[derive(Clone, Copy, Debug)]
pub(super) enum WantedMoment {
    Newest,
    Revision(i64),
    Time(i64),
    Point(RestorePoint),
}

#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error(transparent)]
    Archive(#[from] backup::Error),
    #[error("several clusters have written to this backup; choose one with --timeline:{0}")]
    Several(String),
    #[error("no timeline contains that restore point:{0}")]
    NoTimeline(String),
    #[error("timeline {0} has no usable full backup; run decklog backup list for details")]
    NoBase(u64),
    #[error("that is too early; the oldest restore point in the backup is {}", described(.0))]
    TooEarly(Moment),
    #[error("the backup ends with {}", described(.0))]
    TooLate(Moment),
    #[error("the backup has a gap at that point; {0}")]
    Gap(String),
    #[error("{flaw}; {advice}")]
    Broken { flaw: String, advice: String },
    #[error(
        "that time is in the future; a time without a date means today, so use \"yesterday 23:50\" for the \
         previous day"
    )]
    Future,
    #[error(
        "the backup ends {} before that time, with {}, and may be missing later writes; if the cluster is \
         running, retry in a minute with --time \"{}\"; otherwise, restore the end of the backup with \
         --timeline {timeline} --revision {}",
        times::distance(end.time, *time), described(end), times::shown(*time), end.revision
    )]
    AfterEnd { timeline: u64, end: Moment, time: i64 },
    #[error(
        "the writes around that time have unreliable timestamps because of a member crash, network partition \
         or clock jump; the cluster was at one of the revisions {}; {BY_REVISION}",
        match first { Some(first) => format!("{first} to {last}"), None => format!("up to {last}") }
    )]
    Unsure { first: Option<i64>, last: i64 },
    #[error("{flaw}, so that time may mean {}; {BY_REVISION}", match found {
        Some(found) => format!("revision {found}, or another one"),
        None => "several restore points".to_owned(),
    })]
    WrongClock { flaw: String, found: Option<i64> },
}

/// Tells what is left before a fault.
pub(super) fn last_point(last: Option<&Moment>) -> String {
    match last {
        Some(last) => format!("the last restore point before it is {}", described(last)),
        None => "nothing before it can be restored".to_owned(),
    }
}

/// The candidate, if there is no other one.
pub(super) fn only_one(candidates: Vec<&Timeline>) -> Result<&Timeline, Error> {
    match candidates.as_slice() {
        [only] => Ok(only),
        several => Err(Error::Several(several.iter().map(|timeline| summary(timeline)).collect())),
    }
}

/// The setbacks of a timeline, each with its description. A log that ends in the future has one at its end.
pub(super) fn setbacks(
    backup: &OpenBackup,
    timeline: &Timeline,
) -> Result<Vec<(Setback, String)>, backup::Error> {
    let spinner = terminal::spinner(format!("checking the timestamps of timeline {}", timeline.number));
    let found = backup.archive.setbacks(timeline, &|| spinner.tick());
    spinner.finish_and_clear();
    let is_future = |moment: &Moment| moment.time > backup.now.saturating_add(OWN_CLOCK_TOLERANCE);
    // A time in the future was certainly the wrong one, so it does no harm once it is pruned.
    let matters = |setback: &Setback| setback.segment >= timeline.first || !is_future(&setback.before);
    let described_setback = |setback: Setback| {
        let (before, after) = (described(&setback.before), described(&setback.after));
        (setback, format!("a clock was wrong: {before} is followed by {after}"))
    };
    let mut setbacks: Vec<_> = found?.into_iter().filter(matters).map(described_setback).collect();
    if let Some(before) = timeline.head.as_ref().and_then(|head| head.last_sure()).filter(is_future) {
        let after = Moment { time: backup.now, ..before };
        let setback = Setback { before, after, segment: timeline.last, running_time: backup.now };
        setbacks.push((setback, format!("a clock is wrong: {} is in the future", described(&before))));
    }
    Ok(setbacks)
}

impl WantedMoment {
    /// Reads the backup up to the moment.
    pub fn find(self, backup: &OpenBackup) -> Result<(Replay, RestorePoint), Error> {
        if matches!(self, Self::Time(time) if time > backup.now.saturating_add(CLOCK_TOLERANCE)) {
            return Err(Error::Future);
        }
        let timeline = self.timeline(backup)?;
        let mut replay = self.replay(backup, timeline);
        if let Self::Time(time) = self {
            replay = check_time(time, replay, &setbacks(backup, timeline)?);
        }
        let replay = replay?;
        let point = match self {
            Self::Point(point) => point,
            _ => backup.summary.point(timeline.number, &replay.moment),
        };
        Ok((replay, point))
    }

    fn bounds(self) -> Bounds {
        match self {
            Self::Newest => Bounds::NONE,
            Self::Revision(revision) => Bounds { revision, ..Bounds::NONE },
            Self::Time(time) => Bounds { time, ..Bounds::NONE },
            Self::Point(point) => point.bounds(),
        }
    }

    /// Whether a replay that has not reached a bound ends with this moment.
    fn is_end_of(self, replay: &Replay) -> bool {
        let Moment { index, revision, .. } = replay.moment;
        match self {
            Self::Newest => false,
            Self::Revision(wanted) => revision == wanted,
            Self::Time(time) => replay.last_sure.is_some_and(|sure| sure.time == time),
            Self::Point(point) => (index, revision) == (point.index, point.revision),
        }
    }

    /// A timeline that is quiet, stalled or pruned stays a candidate. Otherwise another cluster would answer for it.
    pub fn timeline(self, backup: &OpenBackup) -> Result<&Timeline, Error> {
        let (chosen, mut candidates): (Vec<&Timeline>, _) = (backup.chosen().collect(), Vec::new());
        for timeline in &chosen {
            let is_candidate = match self {
                Self::Point(point) => timeline.number == point.timeline,
                _ if chosen.len() == 1 => true,
                Self::Newest => return newest_timeline(backup),
                Self::Revision(revision) => may_have_revision(timeline, revision),
                Self::Time(time) => !began_after(timeline, time) || !setbacks(backup, timeline)?.is_empty(),
            };
            candidates.extend(is_candidate.then_some(*timeline));
        }
        if candidates.is_empty() {
            return Err(Error::NoTimeline(chosen.into_iter().map(summary).collect()));
        }
        if let Self::Time(time) = self
            && candidates.len() > 1
            && let Some(timeline) = in_succession_at(backup, &candidates, time)?
        {
            return Ok(timeline);
        }
        only_one(candidates)
    }

    fn replay(self, backup: &OpenBackup, timeline: &Timeline) -> Result<Replay, Error> {
        let bounds = self.bounds();
        let broken = |flaw: &backup::Error, last| Error::Broken {
            flaw: flaw.to_string(),
            advice: advice(backup, timeline, last),
        };
        let reach = timeline.reach(bounds, &|base, last| {
            let bar =
                terminal::progress(base.header.parts + last - base.number, "reading object {pos}/{len}");
            backup.archive.replay(base, last, bounds, &|| bar.inc(1))
        })?;
        let Some((replay, span)) = reach.found else {
            return Err(match (timeline.spans.first(), reach.skipped.first().or(timeline.flaws.first())) {
                (_, Some(flaw)) => broken(flaw, None),
                (Some(oldest), None) => Error::TooEarly(oldest.start()),
                (None, None) => Error::NoBase(timeline.number),
            });
        };
        // The same revision may have other users or leases after a gap. Only a point names one state.
        let is_after_gap =
            timeline.spans.iter().any(|later| later.last > span.last && bounds.include(&later.start()));
        let is_exact = matches!(self, Self::Point(point) if point.is_at(&replay.moment));
        if let Some(flaw) = reach.skipped.first().filter(|_| is_after_gap && !is_exact) {
            return Err(broken(flaw, Some(replay.moment)));
        }
        for flaw in &reach.skipped {
            terminal::print_error(&format!("Warning: {flaw}; using an earlier full backup"));
        }
        let last = replay.moment;
        // A base that cannot be read may be the one that would end the gap.
        let bad_base = timeline.flaws.last().filter(|_| span.last < timeline.last);
        match replay.broken_by.as_ref().or(span.broken_by.as_ref()).or(bad_base) {
            _ if replay.has_reached_bound || self.is_end_of(&replay) => Ok(replay),
            Some(flaw) => Err(broken(flaw, Some(last))),
            None if span.last < timeline.last => Err(Error::Gap(advice(backup, timeline, Some(last)))),
            None => match self {
                Self::Newest => Ok(replay),
                Self::Time(time) => {
                    let known = replay.last_sure.filter(|_| !replay.has_unsure_effects).unwrap_or(last);
                    Err(Error::AfterEnd {
                        timeline: timeline.number,
                        end: Moment { time: known.time, ..last },
                        time,
                    })
                }
                Self::Revision(_) | Self::Point(_) => Err(Error::TooLate(last)),
            },
        }
    }
}

/// The timeline that founders would restore, too.
fn newest_timeline(backup: &OpenBackup) -> Result<&Timeline, Error> {
    let RestoreChoice::Doubt { reasons, .. } = backup.summary.choose(backup.founders, None) else {
        return Ok(backup.timelines.last().expect("an open backup has a timeline"));
    };
    let (mut proven, mut text) = (backup.summary.clone(), String::new());
    let spinner = terminal::spinner("checking the timelines".to_owned());
    for (place, timeline) in backup.timelines.iter().enumerate() {
        proven.timelines[place] = backup.archive.prove(timeline)?;
        text += &summary(timeline);
        if let Some(moment) = proven.timelines[place].restorable {
            let point = proven.point(timeline.number, &moment).bumped(proven.blind_bump());
            text += &format!(
                "\n     --point {point} is {}, and loses {}",
                described(&moment),
                proven.losses(Some(point))
            );
        }
    }
    spinner.finish_and_clear();
    Err(Error::Several(format!("{text}\nThe latest restore point is in doubt: {}", reasons.join("; "))))
}

/// The timeline that has a time, if the candidates are one cluster before and after its recoveries, by the same rule as
/// for the newest moment. `None` leaves the choice to the user.
fn in_succession_at<'a>(
    backup: &OpenBackup,
    candidates: &[&'a Timeline],
    time: i64,
) -> Result<Option<&'a Timeline>, Error> {
    let mut summary = backup.summary.clone();
    summary.timelines.retain(|it| candidates.iter().any(|candidate| candidate.number == it.number));
    if matches!(summary.choose(backup.founders, None), RestoreChoice::Doubt { .. }) {
        return Ok(None);
    }
    let mut covering = Vec::new();
    for (place, timeline) in candidates.iter().enumerate() {
        let Some((first, end)) = timeline.extent() else { return Ok(None) };
        if !setbacks(backup, timeline)?.is_empty() {
            return Ok(None);
        }
        // The newest one may still grow. If it ends too early, its replay says so.
        if first.time <= time && (time <= end.time || place + 1 == candidates.len()) {
            covering.push(*timeline);
        }
    }
    Ok(covering.pop().filter(|_| covering.is_empty()))
}

/// The ways forward from a fault. `last` has been read, so its point works.
fn advice(backup: &OpenBackup, timeline: &Timeline, last: Option<Moment>) -> String {
    let point =
        last.map(|last| backup.summary.point(timeline.number, &last).bumped(backup.summary.blind_bump()));
    let flag = point.map(|point| format!("; use --point {point} to select it")).unwrap_or_default();
    format!("{}{flag}; --rescue skips missing objects", last_point(last.as_ref()))
}

/// A replay has the state at a time only if the sure times on both sides of its end can be trusted, and no write is
/// between them.
fn check_time(
    time: i64,
    replay: Result<Replay, Error>,
    setbacks: &[(Setback, String)],
) -> Result<Replay, Error> {
    let found = replay.as_ref().ok();
    let first = found.and_then(|replay| replay.last_sure).map_or(time, |sure| sure.time);
    let last = found.and_then(|replay| replay.next_sure).map_or(time, |sure| sure.time);
    if let Some((_, flaw)) = setbacks.iter().find(|(setback, _)| setback.touches(first, last)) {
        return Err(Error::WrongClock {
            flaw: flaw.clone(),
            found: found.map(|replay| replay.moment.revision),
        });
    }
    let replay = replay?;
    if replay.has_unsure_effects {
        let first = replay.last_sure.map(|sure| sure.revision);
        return Err(Error::Unsure { first, last: replay.moment.revision });
    }
    Ok(replay)
}

/// Each restore raises the revision into another step, so only there can a timeline have it.
fn may_have_revision(timeline: &Timeline, revision: i64) -> bool {
    timeline.extent().is_none_or(|(first, end)| {
        (first.revision / REVISION_STEP..=end.revision.saturating_add(REVISION_STEP / 2) / REVISION_STEP)
            .contains(&(revision / REVISION_STEP))
    })
}

/// Whether the cluster was new or just restored when its timeline began, and that was after `time`.
fn began_after(timeline: &Timeline, time: i64) -> bool {
    timeline.spans.first().map(|span| &span.bases[0].header).is_some_and(|base| {
        let has_no_writes = base.end.revision == 1 || base.end.revision % REVISION_STEP == 0;
        timeline.first == 1 && has_no_writes && !base.is_end_unsure && base.end.time > time
    })
}

fn summary(timeline: &Timeline) -> String {
    let text = |(first, end): (Moment, Moment)| format!("from {} to {}", described(&first), described(&end));
    let cluster = timeline.head.as_ref().map_or("unknown", |head| &head.header.cluster);
    let extent = timeline.extent().map_or("unreadable".to_owned(), text);
    format!("\n  {}: {extent}, cluster {cluster}", timeline.number)
}
