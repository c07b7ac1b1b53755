//! Finds the timeline that has the history of this cluster. Ids do not tell: a restored, emptied or copied cluster may
//! have the same ones. So a member continues a log only if its newest entries are the member's own. In any doubt, it
//! leaves a gap or begins a timeline. Both start from a new base, so a wrong guess cannot spoil a restore.

use std::ops::ControlFlow;
use std::time::Duration;

use bytes::Bytes;

use super::Error;
use super::buffer::{EntryBuffer, HeldEntries};
use crate::archive::records::{self, Effect};
use crate::archive::{Archive, Moment, Segment, block_on};
use crate::pipeline::consensus::{ConsensusError, Handle};
use crate::state::mvcc::{self, Reader};
use crate::storage::StoredChange;
use crate::wire::EncodedKeyValue;

/// A member reads at most this many segments to find an effect that it can compare.
const MAX_COMPARED: u64 = 16;
/// A member asks for this many next segments by name. That costs less than listings.
const MAX_PROBES: u64 = 4;

/// The place of this member's next segment.
pub(super) enum Continuation {
    /// After this segment, which ends with an entry of this member.
    Unbroken(Segment),
    /// After this segment, and a gap.
    AfterGap(Segment),
    /// At the beginning of this timeline.
    First(u64),
}

impl Continuation {
    /// The segment that this member can continue without a gap.
    pub fn head(&self) -> Option<&Segment> {
        self.previous().filter(|_| matches!(self, Self::Unbroken(_)))
    }

    pub fn previous(&self) -> Option<&Segment> {
        match self {
            Self::Unbroken(segment) | Self::AfterGap(segment) => Some(segment),
            Self::First(_) => None,
        }
    }

    /// The timeline and the number of the next segment.
    pub fn next(&self) -> (u64, u64) {
        match self {
            Self::Unbroken(segment) | Self::AfterGap(segment) => (segment.timeline, segment.number + 1),
            Self::First(timeline) => (*timeline, 1),
        }
    }
}

/// Whether a log has the history of this member.
#[derive(PartialEq)]
enum Kinship {
    Proven,
    /// It may be an earlier part of that history.
    Possible,
    Foreign,
}

pub(super) struct KinshipCheck<'a> {
    pub archive: &'a Archive,
    pub buffer: &'a EntryBuffer,
    pub cluster: &'a str,
    pub consensus: &'a Handle,
    pub reader: &'a Reader,
}

impl KinshipCheck<'_> {
    /// `known` is the segment that was the newest before.
    pub fn find(&self, known: Option<&Segment>) -> Result<Continuation, Error> {
        if let Some(known) = known
            && let Some(number) = self.newest_after(known)?
            && let Some((head, Kinship::Proven)) = self.judge(known.timeline, number)?
        {
            return Ok(Continuation::Unbroken(head));
        }
        let (timelines, mut possible) = (self.archive.timelines()?, None);
        let mut free = 1;
        for timeline in timelines.into_iter().rev() {
            // A folder without segments or bases may be that of a member that is writing its first one.
            let Some(number) = self.archive.last_segment(timeline)? else {
                free = free.max(timeline + u64::from(!self.archive.bases(timeline)?.is_empty()));
                continue;
            };
            free = free.max(timeline + 1);
            match self.judge(timeline, number)? {
                Some((head, Kinship::Proven)) => return Ok(Continuation::Unbroken(head)),
                Some((head, Kinship::Possible)) => possible = possible.or(Some(head)),
                Some((_, Kinship::Foreign)) | None => {}
            }
        }
        // A member that is cut off, or has just joined, must not record its old state as the present one.
        self.catch_up()?;
        Ok(possible.map_or(Continuation::First(free), Continuation::AfterGap))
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

    /// `None` if the segment cannot be read.
    fn judge(&self, timeline: u64, number: u64) -> Result<Option<(Segment, Kinship)>, Error> {
        let head = match self.archive.segment(timeline, number) {
            Err(flaw) if flaw.is_flaw() => {
                tracing::warn!(%flaw, "a timeline of the backup cannot be continued");
                return Ok(None);
            }
            head => head?,
        };
        let kinship = self.kinship(&head)?;
        Ok(Some((head, kinship)))
    }

    fn kinship(&self, head: &Segment) -> Result<Kinship, Error> {
        let end = head.header.end;
        if head.header.cluster != self.cluster {
            return Ok(Kinship::Foreign);
        }
        // The segment was read before, so afterwards this member has all entries that its own cluster put there.
        if end.index > self.buffer.end().index && end.index > self.catch_up()? {
            return Ok(Kinship::Foreign);
        }
        let (start, own) = {
            let held = self.buffer.held();
            (held.start, held.from(end.index).next().map(|(after, _)| after))
        };
        if end.index < start.index {
            let is_earlier = end.term <= start.term && end.revision <= start.revision;
            Ok(if is_earlier { Kinship::Possible } else { Kinship::Foreign })
        } else if [Some(start), own].iter().flatten().any(|own| own.is_same_entry(&end)) {
            self.compare(head)
        } else {
            Ok(Kinship::Foreign)
        }
    }

    /// Compares the newest effects that both the log and this member have.
    fn compare(&self, head: &Segment) -> Result<Kinship, Error> {
        let oldest = head.header.run.max(head.number.saturating_sub(MAX_COMPARED));
        for number in (oldest..=head.number).rev() {
            let entries = match self.archive.read_segments(head.timeline, number..=number).next() {
                Some(Ok((_, entries))) => entries,
                Some(Err(error)) if !error.is_flaw() => return Err(error.into()),
                // It is pruned, or has another key.
                _ if number < head.number => break,
                _ => return Ok(Kinship::Possible),
            };
            // Taken after the download, so that a slow target keeps no lost entries in memory.
            let held = self.buffer.held();
            let (earlier, common) =
                entries.split_at(entries.partition_point(|(after, _)| after.index <= held.start.index));
            if let Some(kinship) = compare_with_buffer(common, &held) {
                return Ok(kinship);
            }
            if let Some(put) = earlier.iter().rev().find_map(|(_, effects)| first_put(effects.clone())) {
                return self.compare_with_store(put);
            }
        }
        // The log shows no effect. So this member must have none either.
        let held = self.buffer.held();
        let mut own = held.from(0).take_while(|(after, _)| after.index <= head.header.end.index);
        Ok(if own.all(|(_, effects)| effects.is_empty()) { Kinship::Proven } else { Kinship::Possible })
    }

    /// Clusters that one script has filled may differ only in their values.
    fn compare_with_store(&self, put: StoredChange) -> Result<Kinship, Error> {
        let (mut is_own, pair) = (false, EncodedKeyValue::from_encoded(put.pair));
        let visited = self.reader.snapshot().changes(put.at.main, put.at.main, &mut |own| {
            is_own |= own.at == put.at && own.pair == pair;
            ControlFlow::Continue(())
        });
        match visited {
            Ok(_) => Ok(if is_own { Kinship::Proven } else { Kinship::Foreign }),
            // Index, term and revision are all that is left to compare.
            Err(mvcc::Error::Compacted) => Ok(Kinship::Proven),
            Err(error) => Err(error.into()),
        }
    }

    /// Waits until the buffer has every entry that was committed before this call. Returns the newest index.
    fn catch_up(&self) -> Result<u64, Error> {
        block_on(self.consensus.read_barrier())??;
        let applied = self.consensus.status().applied.index.0;
        // `apply` fills the buffer just after its answers.
        while self.buffer.end().index < applied {
            if !self.buffer.wait(Duration::from_millis(1)) {
                return Err(ConsensusError::Stopped.into());
            }
        }
        Ok(applied)
    }
}

/// `None` if the entries are equal, but have no effect that would prove anything.
fn compare_with_buffer(entries: &[(Moment, Bytes)], held: &HeldEntries) -> Option<Kinship> {
    let mut own = held.from(entries.first()?.0.index);
    for (after, effects) in entries {
        if !own.next().is_some_and(|own| own.0.is_same_entry(after) && own.1 == effects) {
            return Some(Kinship::Foreign);
        }
    }
    entries.iter().any(|(_, effects)| !effects.is_empty()).then_some(Kinship::Proven)
}

fn first_put(mut effects: Bytes) -> Option<StoredChange> {
    std::iter::from_fn(|| records::take_effect(&mut effects).ok()).find_map(|effect| match effect {
        Effect::Change(change) if !change.tombstone => Some(change),
        _ => None,
    })
}
