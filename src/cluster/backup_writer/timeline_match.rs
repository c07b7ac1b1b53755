//! Finds the timeline that has the history of this cluster. Ids do not tell: a restored, emptied or copied cluster may
//! have the same ones. Three things do: the author of the newest segment, its position, and its effects.
//!
//! | position | author is of this cluster | author is unknown |
//! | --- | --- | --- |
//! | an entry that this member has | continue | continue if effects are equal, else after a gap |
//! | earlier | continue after a gap | continue after a gap if effects are equal, or the author was removed |
//!
//! In all other cases, and if any effect differs, the member begins a timeline. A gap and a timeline both start from a
//! new base, so doubt cannot spoil a restore.
//!
//! A copied directory and a forced survivor have the history of a timeline whose cluster may still run. They never
//! continue it, but begin one that replaces it.

use std::ops::ControlFlow;

use bytes::Bytes;

use super::buffer::BufferedEntries;
use super::{Error, MemberLineage, Recorder};
use crate::backup::records::{self, Effect};
use crate::backup::{self, Archive, FetchedSegment, ObjectDefect, REVISION_STEP, RestorePoint, Segment};
use crate::base::ids::Revision;
use crate::state::mvcc::{self, Reader};
use crate::storage::StoredChange;
use crate::wire::EncodedKeyValue;

/// A member reads at most this many segments to find an effect that it can compare.
const MAX_COMPARED: u64 = 16;
/// A member asks for this many next segments by name. That costs less than listings.
const MAX_PROBES: u64 = 4;
/// A timeline is continued after at most this many damaged segments.
const MAX_DAMAGED: u64 = 4;

/// The place of this member's next segment.
pub(super) enum Continuation {
    /// After this segment, which ends with an entry of this member.
    Unbroken(Segment),
    /// After this segment, and a gap.
    AfterGap(Segment),
    /// At the beginning of this timeline. The segment is the newest one of the timeline that it replaces.
    NewTimeline(u64, Option<Segment>),
}

impl Continuation {
    /// The segment that this member can continue without a gap.
    pub fn head(&self) -> Option<&Segment> {
        self.previous().filter(|_| matches!(self, Self::Unbroken(_)))
    }

    pub fn previous(&self) -> Option<&Segment> {
        match self {
            Self::Unbroken(segment) | Self::AfterGap(segment) => Some(segment),
            Self::NewTimeline(..) => None,
        }
    }

    pub fn ancestor(&self) -> Option<&Segment> {
        if let Self::NewTimeline(_, ancestor) = self { ancestor.as_ref() } else { None }
    }

    /// Changes when another member saves a segment of this history.
    pub fn progress(&self) -> (u64, u64) {
        self.ancestor().map_or(self.next(), |head| (head.timeline, head.number))
    }

    /// The timeline and the number of the next segment.
    pub fn next(&self) -> (u64, u64) {
        match self {
            Self::Unbroken(segment) | Self::AfterGap(segment) => (segment.timeline, segment.number + 1),
            Self::NewTimeline(timeline, _) => (*timeline, 1),
        }
    }
}

/// Whether a log has the history of this member.
#[derive(Clone, Copy, PartialEq)]
enum TimelineMatch {
    Proven,
    /// It is an earlier part of that history, or cannot be compared.
    Possible,
    /// It may have that history, and has a key that this member lacks.
    Locked,
    /// This member comes from that history, and must not continue it.
    Ancestor,
    Foreign,
}

/// The result of comparing the newest effects that both a log and this member have.
#[derive(Clone, Copy, PartialEq)]
enum EffectComparison {
    Equal,
    Different,
    /// They are pruned, compacted or unreadable, or there are none.
    Unknown,
}

pub(super) struct TimelineMatcher<'a> {
    pub archive: &'a Archive,
    pub recorder: &'a Recorder,
    pub cluster: &'a str,
    pub reader: &'a Reader,
    pub lineage: &'a MemberLineage,
    /// The timeline in the note of this member.
    pub recorded_timeline: Option<u64>,
}

impl TimelineMatcher<'_> {
    /// `known` is the segment that was the newest before.
    ///
    /// # Errors
    /// `MissingKey` if a segment of this member would hide an encrypted backup, or reveal its data.
    pub fn find(&self, known: Option<&Segment>) -> Result<Continuation, Error> {
        // Usually another member has just added a few segments to the known timeline, and no listing is needed.
        if let Some(known) = known
            && let Some(number) = self.newest_after(known)?
            && let Some((head, TimelineMatch::Proven)) = self.match_timeline(known.timeline, number)?
        {
            return Ok(Continuation::Unbroken(head));
        }
        // From the newest timeline to the oldest. A proven one ends the search; otherwise the newest possible one is
        // taken. `free` is the number that a new timeline would get.
        let (mut next_timeline, mut candidate, mut ancestor, mut any_key) = (1, None, None, None);
        for (age, timeline) in self.archive.timelines()?.into_iter().rev().enumerate() {
            let newest = self.archive.last_segment(timeline).map_err(Error::from);
            let matched = match newest
                .and_then(|newest| newest.map(|last| self.match_timeline(timeline, last)).transpose())
            {
                Ok(Some(matched)) => matched,
                // Another member may be writing the first segment of this folder. Unless it has bases, its number
                // counts as free, so that both compete for one segment instead of beginning two timelines.
                Ok(None) => {
                    next_timeline = next_timeline
                        .max(timeline + u64::from(!self.archive.full_backup_numbers(timeline)?.is_empty()));
                    continue;
                }
                Err(Error::Archive(error)) if error.is_unreadable() => match self.may_be_local(timeline, age)
                {
                    true => return Err(Error::Unreadable(error)),
                    false => None,
                },
                Err(error) => return Err(error),
            };
            next_timeline = next_timeline.max(timeline + 1);
            match matched {
                Some((head, TimelineMatch::Ancestor)) => {
                    (any_key, ancestor) = (any_key.or(head.key.clone()), ancestor.or(Some(head)))
                }
                Some((head, TimelineMatch::Proven)) => return Ok(Continuation::Unbroken(head)),
                Some((head, TimelineMatch::Foreign)) => any_key = any_key.or(head.key),
                matched => candidate = candidate.or(matched),
            }
        }
        let continuation = match (candidate, any_key) {
            (Some((Segment { key: Some(key), .. }, TimelineMatch::Locked)), _) => {
                return Err(Error::MissingKey(key));
            }
            (Some((head, _)), _) => Continuation::AfterGap(head),
            // Another timeline is encrypted, and this cluster may have been restored from it. Without a key, this
            // member would save the same data in plain text.
            (None, Some(key)) if self.archive.key_id().is_none() => return Err(Error::MissingKey(key)),
            (None, _) => Continuation::NewTimeline(next_timeline, ancestor),
        };
        // A member that is cut off, or has just joined, must not record its old state as the present one.
        self.recorder.catch_up()?;
        Ok(continuation)
    }

    /// Whether an unreadable timeline may be this cluster's. Then the member waits, because a new one would split its
    /// history. Without a note, only the newest is suspected. `age` is the number of newer ones.
    fn may_be_local(&self, timeline: u64, age: usize) -> bool {
        let is_replaced = self.lineage.replaces.iter().any(|end| end.timeline == timeline);
        self.recorded_timeline
            .map_or(age == 0 && !is_replaced, |recorded_timeline| recorded_timeline == timeline)
    }

    /// `None` if there are no newer segments, or many.
    fn newest_after(&self, known: &Segment) -> Result<Option<u64>, Error> {
        for number in known.number..known.number + MAX_PROBES {
            if !self.archive.has_segment(known.timeline, number + 1)? {
                return Ok(Some(number).filter(|number| *number > known.number));
            }
        }
        Ok(None)
    }

    /// Judges a timeline by its newest segment. `None` if its end cannot be read.
    fn match_timeline(&self, timeline: u64, newest: u64) -> Result<Option<(Segment, TimelineMatch)>, Error> {
        for number in (newest.saturating_sub(MAX_DAMAGED)..=newest).rev() {
            let (head, fetched) = match self.archive.fetch_segment(timeline, number) {
                Ok(fetched) => (fetched.segment.clone(), fetched),
                Err(backup::Error::Unusable { defect: ObjectDefect::NewerFormat(_), .. }) => break,
                Err(error) if error.is_unreadable() => return Err(error.into()),
                Err(error) => {
                    let defect = error.into_defect()?;
                    tracing::debug!(flaw = %defect, "the end of a timeline cannot be read");
                    continue;
                }
            };
            let verdict = match self.adjust_for_copies(&head, self.match_head(fetched)?) {
                // The next segment follows the damaged ones, and begins a run.
                TimelineMatch::Proven if number < newest => TimelineMatch::Possible,
                verdict => verdict,
            };
            // The encryption may have begun in the damaged segments. Then only their base tells so.
            if number < newest
                && !matches!(verdict, TimelineMatch::Foreign)
                && let Some(key) = self.archive.full_backup_key_after(timeline, number)?
                && !self.archive.has_key(&key)
            {
                return Ok(Some((Segment { number: newest, key: Some(key), ..head }, TimelineMatch::Locked)));
            }
            return Ok(Some((Segment { number: newest, ..head }, verdict)));
        }
        Ok(None)
    }

    /// A copy and its original have the same authors and effects, so only their notes keep them apart.
    fn adjust_for_copies(&self, head: &Segment, verdict: TimelineMatch) -> TimelineMatch {
        let is_from_copy = head.header.origin.as_ref().is_some_and(|origin| origin.is_from_copy)
            && self.recorded_timeline < Some(head.timeline);
        match verdict {
            TimelineMatch::Locked | TimelineMatch::Ancestor | TimelineMatch::Foreign => verdict,
            // This member is the original, and a copy of it has begun that timeline.
            _ if !self.lineage.is_copy && is_from_copy && self.recorded_timeline.is_some() => {
                TimelineMatch::Foreign
            }
            _ if !self.lineage.is_copy => verdict,
            // Another member of a cluster that was copied as a whole has begun it.
            _ if is_from_copy && head.header.author != self.recorder.host.author() => verdict,
            TimelineMatch::Proven => {
                self.recorder.buffer.mark_saved_through(head.header.end.index);
                TimelineMatch::Ancestor
            }
            TimelineMatch::Possible => TimelineMatch::Ancestor,
        }
    }

    fn match_head(&self, fetched: FetchedSegment) -> Result<TimelineMatch, Error> {
        let head = &fetched.segment;
        let is_known_author =
            head.header.author.and_then(|author| self.recorder.host.is_known_author(author));
        if head.header.cluster != self.cluster || is_known_author == Some(false) {
            return Ok(TimelineMatch::Foreign);
        }
        let (is_known_author, buffer, end) =
            (is_known_author.is_some(), &self.recorder.buffer, head.header.end);
        // A segment beyond this member's log may only mean that the member lags. The barrier begins after the segment
        // was read, so it brings every entry that this cluster can have saved there. What is still ahead is foreign.
        let is_ahead = end.index > buffer.end().index && end.index > self.recorder.catch_up()?;
        // This member is further above the segment than writes can explain, so a forced start has raised its revision.
        // The members that it left behind may still write to that timeline.
        if buffer.end().revision.saturating_sub(end.revision) >= REVISION_STEP / 2 {
            return Ok(TimelineMatch::Ancestor);
        }
        if is_ahead {
            return Ok(TimelineMatch::Foreign);
        }
        let (start, local) = {
            let buffered = buffer.snapshot();
            (buffered.start, buffered.entries_from(end.index).next().map(|(after, _)| after))
        };
        let is_buffered = [Some(start), local].iter().flatten().any(|local| local.is_same_entry(&end));
        let is_earlier = end.index < start.index && end.term <= start.term && end.revision <= start.revision;
        if !is_buffered && !is_earlier {
            return Ok(TimelineMatch::Foreign);
        }
        if head.key.as_ref().is_some_and(|key| !self.archive.has_key(key)) {
            // These entries are saved, so they must not count as a backlog of this member.
            if is_known_author && is_buffered {
                buffer.mark_saved_through(end.index);
            }
            return Ok(TimelineMatch::Locked);
        }
        // A restore with a key refuses objects without encryption, so the first encrypted segment begins a run.
        let starts_encryption = head.key.is_none() && self.archive.key_id().is_some();
        // A member never meets the one that it replaces, and a compaction may have removed the effects. The removal shows
        // a common past, but not that the author's last entries belong to it. So it never proves kinship.
        let is_by_removed_member =
            head.header.author.is_some_and(|author| self.recorder.host.has_removed(author));
        let effects = self.compare_effects(fetched)?;
        let is_same_cluster = is_known_author || effects == EffectComparison::Equal;
        Ok(match effects {
            EffectComparison::Different => TimelineMatch::Foreign,
            _ if is_same_cluster && is_buffered && !starts_encryption => TimelineMatch::Proven,
            _ if is_same_cluster || is_buffered || is_by_removed_member => TimelineMatch::Possible,
            _ => TimelineMatch::Foreign,
        })
    }

    /// Walks back from a segment until it finds effects that this member has, too: in its buffer, or else in its store.
    fn compare_effects(&self, fetched: FetchedSegment) -> Result<EffectComparison, Error> {
        let head = fetched.segment.clone();
        let archive = if head.key.is_some() { self.archive.clone() } else { self.archive.without_keys() };
        let mut number = head.header.entries_in.unwrap_or(head.number);
        let mut prefetched = (number == head.number).then_some(fetched);
        for _ in 0..MAX_COMPARED {
            let fetched = prefetched.take().map_or_else(|| archive.fetch_segment(head.timeline, number), Ok);
            let (segment, entries) = match fetched.and_then(|fetched| archive.unpack(fetched)) {
                Ok(read) => read,
                Err(error) => return Ok(error.into_defect().map(|_| EffectComparison::Unknown)?),
            };
            // Taken after the download, so that a slow target keeps no lost entries in memory.
            let buffered = self.recorder.buffer.snapshot();
            let (earlier, common) =
                entries.split_at(entries.partition_point(|(after, _)| after.index <= buffered.start.index));
            let effects = compare_with_buffer(common, &buffered);
            if effects != EffectComparison::Unknown {
                return Ok(effects);
            }
            if let Some(put) = earlier.iter().rev().find_map(|(_, effects)| first_put(effects.clone())) {
                return self.compare_with_store(put);
            }
            number = segment.header.entries_in.unwrap_or(number.saturating_sub(1));
        }
        Ok(EffectComparison::Unknown)
    }

    /// Compares the whole pair. Clusters that one script has filled have the same keys at the same revisions, and may
    /// differ only in their values.
    fn compare_with_store(&self, put: StoredChange) -> Result<EffectComparison, Error> {
        let (mut is_equal, pair) = (false, EncodedKeyValue::from_encoded(put.pair));
        let snapshot = self.reader.snapshot();
        let visited = snapshot.changes(put.at.main, put.at.main, &mut |local| {
            is_equal |= local.at == put.at && local.pair == pair;
            ControlFlow::Continue(())
        });
        match visited {
            Ok(_) => Ok(if is_equal { EffectComparison::Equal } else { EffectComparison::Different }),
            // A compaction keeps the pair, unless its key has changed since.
            Err(mvcc::Error::Compacted) => {
                let key = pair.decode().map(|pair| pair.key).unwrap_or_default();
                let kept = snapshot.previous(&key, Revision(put.at.main.0 + 1))?;
                Ok(if kept == Some(pair) { EffectComparison::Equal } else { EffectComparison::Unknown })
            }
            Err(error) => Err(error.into()),
        }
    }
}

/// Entries without effects prove nothing, because any two young clusters have the same ones, such as a leader's first.
fn compare_with_buffer(entries: &[(RestorePoint, Bytes)], buffered: &BufferedEntries) -> EffectComparison {
    let Some((first, _)) = entries.first() else { return EffectComparison::Unknown };
    let mut local = buffered.entries_from(first.index);
    for (after, effects) in entries {
        if !local.next().is_some_and(|local| local.0.is_same_entry(after) && local.1 == effects) {
            return EffectComparison::Different;
        }
    }
    if entries.iter().all(|(_, effects)| effects.is_empty()) {
        EffectComparison::Unknown
    } else {
        EffectComparison::Equal
    }
}

fn first_put(mut effects: Bytes) -> Option<StoredChange> {
    std::iter::from_fn(|| records::take_effect(&mut effects).ok()).find_map(|effect| match effect {
        Effect::Change(change) if !change.tombstone => Some(change),
        _ => None,
    })
}
