//! Finds the timeline in the backup that holds this cluster's history. Cluster and member IDs are not enough, because a
//! restored, wiped or copied cluster may have the same ones. The member therefore checks three properties of each
//! timeline's *head* (its newest segment): the member that wrote it, the raft position at which it ends, and the
//! effects of its entries.
//!
//! | the head ends at | the author belongs to this cluster | the author is unknown |
//! | --- | --- | --- |
//! | an entry in this member's buffer | continue | continue if the effects are equal, else after a gap |
//! | an earlier entry | continue after a gap | continue after a gap if the effects are equal or the author was removed |
//!
//! In all other cases, and if any effect differs, the member starts a new timeline. Both a gap and a new timeline are
//! followed by a new full backup, so an uncertain match cannot corrupt a restore.
//!
//! A copied data directory, or a survivor of a forced recovery, shares the history of a timeline whose cluster may
//! still be running. Such a member never continues that timeline, but starts a new one that supersedes it.

use std::ops::ControlFlow;

use bytes::Bytes;

use super::buffer::BufferedEntries;
use super::{Error, MemberHost, MemberLineage, Recorder, SegmentId};
use crate::backup::records::{self, Effect};
use crate::backup::{self, Archive, FetchedSegment, ObjectDefect, REVISION_STEP, RestorePoint, Segment};
use crate::base::ids::Revision;
use crate::state::mvcc::{self, Reader};
use crate::storage::StoredChange;
use crate::wire::EncodedKeyValue;

/// Maximum number of segments that a member reads in search of a backed-up change that it can compare with its own
/// history.
const MAX_COMPARED: u64 = 16;
/// Maximum number of segments after the newest known one that a member looks up by name, which is cheaper than listing
/// the backup.
const MAX_PROBES: u64 = 4;
/// A timeline is continued only if at most this many segments at its end are damaged.
const MAX_DAMAGED: u64 = 4;

/// Where in the backup this member's next segment belongs.
#[derive(Clone)]
pub(crate) enum Continuation {
    /// The next segment directly follows the given one, which ends with an entry that this member has.
    Unbroken(Segment),
    /// The next segment follows the given one, but is marked as coming after a gap, because entries may be missing in
    /// between.
    AfterGap(Segment),
    /// The next segment starts a new timeline. `ancestor` is the newest segment of the timeline that the new one
    /// supersedes, if there is one.
    NewTimeline { timeline: u64, ancestor: Option<Segment> },
}

impl Continuation {
    /// Returns the segment that this member can continue without a gap, if there is one.
    pub fn head(&self) -> Option<&Segment> {
        self.previous().filter(|_| matches!(self, Self::Unbroken(_)))
    }

    pub fn previous(&self) -> Option<&Segment> {
        match self {
            Self::Unbroken(segment) | Self::AfterGap(segment) => Some(segment),
            Self::NewTimeline { .. } => None,
        }
    }

    /// Returns the newest segment of the timeline that a new timeline would supersede.
    pub fn ancestor(&self) -> Option<&Segment> {
        if let Self::NewTimeline { ancestor, .. } = self { ancestor.as_ref() } else { None }
    }

    /// Returns a timeline and segment number that change whenever another member saves a segment of this cluster's
    /// history.
    pub fn progress(&self) -> SegmentId {
        self.ancestor().map_or(self.next(), |head| SegmentId { timeline: head.timeline, number: head.number })
    }

    /// Returns the timeline and number of the segment to write next.
    pub fn next(&self) -> SegmentId {
        match self {
            Self::Unbroken(segment) | Self::AfterGap(segment) => {
                SegmentId { timeline: segment.timeline, number: segment.number + 1 }
            }
            Self::NewTimeline { timeline, .. } => SegmentId { timeline: *timeline, number: 1 },
        }
    }
}

/// Whether a timeline in the backup holds this member's history.
#[derive(Clone, Copy, PartialEq)]
enum TimelineMatch {
    /// The timeline belongs to this cluster and ends with an entry that this member has, so it can be continued without
    /// a gap.
    Proven,
    /// The timeline ends in an earlier part of this member's history, or cannot be compared with it. It can be
    /// continued after a gap.
    Possible,
    /// The timeline may hold this member's history, but is encrypted with a key that this member lacks.
    Locked,
    /// This member descends from the timeline through a copy or a forced recovery. It must not continue the timeline,
    /// because the original cluster may still be writing to it.
    Ancestor,
    Foreign,
}

/// The result of comparing the newest changes (to keys, leases, users or roles) that both a backup timeline and this
/// member have.
#[derive(Clone, Copy, PartialEq)]
enum EffectComparison {
    Equal,
    Different,
    /// The backup and this member have no changes to compare, or those changes are pruned, compacted or unreadable.
    Unknown,
}

pub(super) struct TimelineMatcher<'a> {
    pub archive: &'a Archive,
    pub recorder: &'a Recorder,
    pub host: &'a dyn MemberHost,
    pub cluster: &'a str,
    pub reader: &'a Reader,
    pub lineage: &'a MemberLineage,
    /// The timeline that this member last used, according to its persisted backup state.
    pub recorded_timeline: Option<u64>,
}

impl TimelineMatcher<'_> {
    /// Determines where this member's next segment belongs. `known` is the newest segment of its timeline as of the
    /// previous call.
    ///
    /// # Errors
    /// `MissingKey` if this member lacks the key of an encrypted backup, so that its segments would hide that backup or
    /// expose its data. `Unreadable` if a timeline that may belong to this cluster cannot be read.
    pub fn find(&self, known: Option<&Segment>) -> Result<Continuation, Error> {
        // Fast path: usually another member has just added a few segments to the known timeline, which needs no
        // listing.
        if let Some(known) = known
            && let Some(number) = self.newest_after(known)?
            && let Some((head, TimelineMatch::Proven)) = self.match_timeline(known.timeline, number)?
        {
            return Ok(Continuation::Unbroken(head));
        }
        // Check the timelines from newest to oldest. A proven match ends the search. Without one, the newest possible
        // match is used. `next_timeline` is the number that a new timeline would get.
        let mut next_timeline: u64 = 1;
        let mut candidate = None;
        let mut ancestor = None;
        let mut others = Vec::new();
        for (age, timeline) in self.archive.timelines()?.into_iter().rev().enumerate() {
            let newest = self.archive.last_segment(timeline).map_err(Error::from);
            let outcome =
                newest.and_then(|newest| newest.map(|last| self.match_timeline(timeline, last)).transpose());
            let matched = match outcome {
                Ok(Some(matched)) => matched,
                // The timeline has no segments, but another member may be writing its first one. Unless the timeline
                // has full backups, treat its number as unused, so that both members compete for the same segment
                // instead of starting two timelines.
                Ok(None) => {
                    let has_full_backups = !self.archive.full_backup_numbers(timeline)?.is_empty();
                    next_timeline = next_timeline.max(timeline + u64::from(has_full_backups));
                    others.extend(has_full_backups.then_some((timeline, None)));
                    continue;
                }
                Err(Error::Archive(error)) if error.is_unreadable() => {
                    if self.may_be_local(timeline, age) {
                        return Err(Error::Unreadable(error));
                    }
                    None
                }
                Err(error) => return Err(error),
            };
            next_timeline = next_timeline.max(timeline + 1);
            others.push((timeline, matched.as_ref().map(|(head, _)| head.clone())));
            match matched {
                Some((head, TimelineMatch::Ancestor)) => ancestor = ancestor.or(Some(head)),
                Some((head, TimelineMatch::Proven)) => return Ok(Continuation::Unbroken(head)),
                Some((_, TimelineMatch::Foreign)) => {}
                matched => candidate = candidate.or(matched),
            }
        }
        let continuation = match candidate {
            Some((Segment { key: Some(key), .. }, TimelineMatch::Locked)) => {
                return Err(Error::MissingKey(key));
            }
            Some((head, _)) => Continuation::AfterGap(head),
            None => {
                others
                    .into_iter()
                    .try_for_each(|(timeline, head)| self.check_may_write_beside(timeline, head))?;
                Continuation::NewTimeline { timeline: next_timeline, ancestor }
            }
        };
        // Catch up with the leader first, so that a member that is partitioned or has just joined does not back up its
        // stale state as current.
        self.recorder.catch_up()?;
        Ok(continuation)
    }

    /// Fails if this member has no key although `timeline` is encrypted. This cluster may have been restored from that
    /// timeline, and would save the same data unencrypted. `head` is its newest intact segment, if one was found.
    ///
    /// Damaged segments hide their key, so the restore's record and the timeline's full backups are asked too.
    fn check_may_write_beside(&self, timeline: u64, head: Option<Segment>) -> Result<(), Error> {
        if self.archive.key_id().is_some() {
            return Ok(());
        }
        let recorded =
            self.lineage.replaces.iter().find(|end| end.timeline == timeline).and_then(|end| end.key);
        if let Some(key) = head.map_or(recorded.map(|key| format!("{key:016x}")), |head| head.key) {
            return Err(Error::MissingKey(key));
        }
        for number in self.archive.full_backup_numbers(timeline)?.into_iter().rev() {
            match self.archive.full_backup_key(timeline, number) {
                Ok(Some(key)) => return Err(Error::MissingKey(key)),
                Ok(None) => break,
                Err(error) => drop(error.into_defect()?),
            }
        }
        Ok(())
    }

    /// Checks whether an unreadable timeline may belong to this cluster. If so, the member must wait, because starting
    /// a new timeline would split the cluster's history. A member that has not persisted which timeline it uses
    /// suspects only the newest one. `age` is the number of newer timelines.
    fn may_be_local(&self, timeline: u64, age: usize) -> bool {
        let is_replaced = self.lineage.replaces.iter().any(|end| end.timeline == timeline);
        self.recorded_timeline
            .map_or(age == 0 && !is_replaced, |recorded_timeline| recorded_timeline == timeline)
    }

    /// Returns the number of the newest segment after `known`, found by probing names. Returns `None` if there is no
    /// newer segment, or there are too many to probe.
    fn newest_after(&self, known: &Segment) -> Result<Option<u64>, Error> {
        for number in known.number..known.number + MAX_PROBES {
            if !self.archive.has_segment(known.timeline, number + 1)? {
                return Ok(Some(number).filter(|number| *number > known.number));
            }
        }
        Ok(None)
    }

    /// Compares a timeline with this member's history, based on its last intact segment up to number `newest`. Returns
    /// that segment, renumbered as `newest`, and how well the timeline matches. Returns `None` if the timeline ends in
    /// a newer format, or in too many damaged segments, or has no intact segment.
    fn match_timeline(&self, timeline: u64, newest: u64) -> Result<Option<(Segment, TimelineMatch)>, Error> {
        for number in (newest.saturating_sub(MAX_DAMAGED)..=newest).rev() {
            let fetched = match self.archive.fetch_segment(timeline, number) {
                Ok(fetched) => fetched,
                Err(backup::Error::Unusable { defect: ObjectDefect::NewerFormat(_), .. }) => break,
                Err(error) if error.is_unreadable() => return Err(error.into()),
                Err(error) => {
                    let defect = error.into_defect()?;
                    tracing::debug!(flaw = %defect, "the end of a timeline cannot be read");
                    continue;
                }
            };
            let head = fetched.segment.clone();
            let has_damaged_end = number < newest;
            let verdict = match self.adjust_for_copies(&head, self.match_head(fetched)?) {
                // The timeline's newest segments are damaged, so it can be continued only after a gap.
                TimelineMatch::Proven if has_damaged_end => TimelineMatch::Possible,
                verdict => verdict,
            };
            // Encryption may have been enabled in one of the damaged segments. In that case, only the full backup taken
            // there shows that a key is required.
            if has_damaged_end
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

    /// Adjusts `verdict`, the result of matching a timeline against this member's history, if this member's data
    /// directory is a copy or if a copy started the timeline. A copy and its original have the same IDs and data, so
    /// only their persisted backup state distinguishes them.
    fn adjust_for_copies(&self, head: &Segment, verdict: TimelineMatch) -> TimelineMatch {
        let is_newer_than_recorded = self.recorded_timeline < Some(head.timeline);
        let is_started_by_copy =
            is_newer_than_recorded && head.header.origin.as_ref().is_some_and(|origin| origin.is_from_copy);
        let is_original = !self.lineage.is_copy && self.recorded_timeline.is_some();
        match verdict {
            TimelineMatch::Locked | TimelineMatch::Ancestor | TimelineMatch::Foreign => verdict,
            // This member is the original, and a copy of its data directory started the timeline.
            _ if is_original && is_started_by_copy => TimelineMatch::Foreign,
            _ if !self.lineage.is_copy => verdict,
            // All data directories of the cluster were copied, and another member of the copied cluster has already
            // started this timeline, so this member may continue it.
            _ if is_started_by_copy && head.header.author != self.host.author() => verdict,
            TimelineMatch::Proven => {
                self.recorder.buffer.mark_saved_through(head.header.end.index);
                TimelineMatch::Ancestor
            }
            TimelineMatch::Possible => TimelineMatch::Ancestor,
        }
    }

    /// Compares the newest intact segment of a timeline with this member's history: its cluster ID, author, raft
    /// position and effects.
    fn match_head(&self, fetched: FetchedSegment) -> Result<TimelineMatch, Error> {
        let head = &fetched.segment;
        let is_author_in_cluster = head.header.author.and_then(|author| self.host.is_known_author(author));
        if head.header.cluster != self.cluster || is_author_in_cluster == Some(false) {
            return Ok(TimelineMatch::Foreign);
        }
        let is_known_author = is_author_in_cluster.is_some();
        let buffer = &self.recorder.buffer;
        let end = head.header.end;
        // A segment that ends beyond this member's applied index may only mean that the member lags, so catch up with
        // the leader. That happens after the segment was read, so it delivers every entry that this cluster can have
        // saved there. A segment that is still ahead after that belongs to another cluster.
        let is_ahead = end.index > buffer.end().index && end.index > self.recorder.catch_up()?;
        // This member's revision exceeds the segment's by more than writes can explain, so a forced recovery has bumped
        // it. The members that the recovery left behind may still be writing to that timeline.
        let is_revision_bumped = buffer.end().revision.saturating_sub(end.revision) >= REVISION_STEP / 2;
        if is_revision_bumped {
            return Ok(TimelineMatch::Ancestor);
        }
        if is_ahead {
            return Ok(TimelineMatch::Foreign);
        }
        let buffered = buffer.snapshot();
        let start = buffered.start;
        let local = buffered.entries_from(end.index).next().map(|(after, _)| after);
        // Release the snapshot of the entry buffer, so that it does not keep entries in memory while segments are
        // downloaded.
        drop(buffered);
        let is_buffered = start.is_same_entry(&end) || local.is_some_and(|local| local.is_same_entry(&end));
        let is_earlier = end.index < start.index && end.term <= start.term && end.revision <= start.revision;
        if !is_buffered && !is_earlier {
            return Ok(TimelineMatch::Foreign);
        }
        if head.key.as_ref().is_some_and(|key| !self.archive.has_key(key)) {
            // This member lacks the key to the timeline's newest segment, but a peer wrote it, so the buffered entries
            // up to its end count as backed up.
            if is_known_author && is_buffered {
                buffer.mark_saved_through(end.index);
            }
            return Ok(TimelineMatch::Locked);
        }
        // A restore with a key rejects unencrypted objects, so the first encrypted segment must be marked as following
        // a gap, which triggers a new full backup.
        let starts_encryption = head.key.is_none() && self.archive.key_id().is_some();
        // A replacement member has never had contact with the member that it replaced, and compaction may have removed
        // the changes to compare. If this cluster has removed the member that wrote the segment, they have a common
        // past, but that member's last entries may not be part of this cluster's history. So the removal makes a match
        // possible, but never proves one.
        let is_by_removed_member = head.header.author.is_some_and(|author| self.host.has_removed(author));
        let effects = self.compare_effects(fetched)?;
        let is_same_cluster = is_known_author || effects == EffectComparison::Equal;
        Ok(match effects {
            EffectComparison::Different => TimelineMatch::Foreign,
            _ if is_same_cluster && is_buffered && !starts_encryption => TimelineMatch::Proven,
            _ if is_same_cluster || is_buffered || is_by_removed_member => TimelineMatch::Possible,
            _ => TimelineMatch::Foreign,
        })
    }

    /// Walks back from a segment to the newest backed-up changes that this member also has, in its buffer of recently
    /// applied entries or else in its store, and compares them.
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
            // Take the snapshot of the entry buffer only after downloading the segment, so that a slow download does
            // not keep entries in memory that the buffer has dropped.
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

    /// Compares a put from the backup with this member's store at the same revision. The whole key-value pair is
    /// compared, because clusters filled by the same script have the same keys at the same revisions, and may differ
    /// only in their values.
    fn compare_with_store(&self, put: StoredChange) -> Result<EffectComparison, Error> {
        let mut is_equal = false;
        let pair = EncodedKeyValue::from_encoded(put.pair);
        let snapshot = self.reader.snapshot();
        let visited = snapshot.changes(put.at.main, put.at.main, &mut |local| {
            is_equal |= local.at == put.at && local.pair == pair;
            ControlFlow::Continue(())
        });
        match visited {
            Ok(_) => Ok(if is_equal { EffectComparison::Equal } else { EffectComparison::Different }),
            // The revision is compacted, but the store still has the key-value pair unless the key was changed again
            // before the compaction.
            Err(mvcc::Error::Compacted) => {
                let key = pair.decode().map(|pair| pair.key).unwrap_or_default();
                let kept = snapshot.previous(&key, Revision(put.at.main.0 + 1))?;
                Ok(if kept == Some(pair) { EffectComparison::Equal } else { EffectComparison::Unknown })
            }
            Err(error) => Err(error.into()),
        }
    }
}

/// Compares entries from the backup with the same entries in this member's buffer. Matching entries without effects
/// prove nothing, because any two new clusters share such entries, for example a leader's initial empty entry.
fn compare_with_buffer(entries: &[(RestorePoint, Bytes)], buffered: &BufferedEntries) -> EffectComparison {
    let Some((first, _)) = entries.first() else { return EffectComparison::Unknown };
    let mut local = buffered.entries_from(first.index);
    for (after, effects) in entries {
        let is_equal = local.next().is_some_and(|(local_after, local_effects)| {
            local_after.is_same_entry(after) && local_effects == effects
        });
        if !is_equal {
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
