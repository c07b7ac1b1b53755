//! Writes the segments of the backup. It has no thread and waits for no input: its owner calls `step`.
//!
//! Every member has the same committed effects, so any member may write the next segment. Only one can create it.
//! The leader does so. The others look at the backup now and then, and step in when it makes no progress. That covers
//! a leader that runs etcd, has no backup, or cannot reach the target.

use std::sync::Arc;
use std::time::Duration;

use super::buffer::SegmentEntries;
use super::kinship::{Continuation, KinshipCheck};
use super::monitor::BackupMonitor;
use super::upkeep::Upkeep;
use super::{BackupNote, BackupWriterParts, Error, MemberLineage, Recorder, micros};
use crate::backup::{
    self, Archive, Moment, Segment, SegmentHeader, SegmentTimes, TimelineEnd, TimelineOrigin,
};
use crate::state::mvcc::Reader;

/// The longest time between two segments, while there are writes.
const SAVE_INTERVAL: Duration = Duration::from_secs(3);
/// The same without writes. An empty segment tells a restore that the cluster was quiet, and not the backup dead.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(60);
/// The time between two looks of another member. It steps in at the second look, so within twice this time.
const LOOK_INTERVAL: Duration = Duration::from_secs(4);
const QUIET_LOOK_INTERVAL: Duration = Duration::from_secs(90);
/// A copy begins its timeline after this many looks without progress. If only this member was moved, the others
/// continue the old one before that.
const STALLS_FOR_COPY: u32 = 3;
const MAX_SEGMENT_BYTES: usize = 8 << 20;
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// A target that refuses writes costs an upload per attempt. The pause between attempts is therefore this fraction
/// of the time for which they have failed, up to `MAX_UPLOAD_PAUSE`.
const UPLOAD_BACKOFF_DIVISOR: u32 = 10;
const MAX_UPLOAD_PAUSE: Duration = Duration::from_secs(30);

/// One member's part in writing the log. All durations in it are readings of the uptime.
pub(crate) struct SegmentWriter {
    archive: Archive,
    recorder: Arc<Recorder>,
    reader: Reader,
    monitor: BackupMonitor,
    upkeep: Upkeep,
    cluster: String,
    keep: Duration,
    segment_bytes: usize,
    phase: Phase,
    /// The end of the pause after a failure.
    not_before: Duration,
    /// The timeline and number of the last segment that the target has refused, and when it first did.
    refused: Option<((u64, u64), Duration)>,
    note: Option<BackupNote>,
    /// The note is written once after each start, because that of an earlier release does not show a copy.
    is_noted: bool,
    lineage: MemberLineage,
    /// The digest of the newest known segment, and since when it is known.
    known_since: (String, Duration),
}

enum Phase {
    /// The target has not yet shown that it lets only one writer create an object.
    Untested,
    /// Another member writes, or the place of the next segment is unknown. A leader leaves this phase at once.
    Watching(Option<Look>),
    /// This member writes, until it fails or another one is first.
    Writing { head: Segment, saved_at: Duration },
}

/// The result of a look at the backup.
struct Look {
    at: Duration,
    place: Continuation,
    has_unsaved: bool,
    /// The number of looks before it with the same result.
    stalls: u32,
}

/// The moment with which a series of segments ends.
#[derive(Clone, Copy)]
struct Goal {
    moment: Moment,
    /// No later entry was committed at the time of `moment`. This counts if the segment has no entry with its own time.
    is_confirmed: bool,
}

impl SegmentWriter {
    pub fn new(parts: BackupWriterParts) -> Self {
        let BackupWriterParts { archive, keep, cluster, lineage, host, reader, metrics, start, memory } =
            parts;
        let (note, segment_bytes) = (host.read_note(), (memory / 8).min(MAX_SEGMENT_BYTES));
        // Reading a segment takes its size three times: as stored, decrypted, and decompressed.
        let recorder = Arc::new(Recorder::new(host.clone(), &start, memory - 3 * segment_bytes));
        let monitor = BackupMonitor::new(recorder.clone(), metrics);
        Self {
            upkeep: Upkeep::new(archive.clone(), keep, host, monitor.clone()),
            archive,
            recorder,
            reader,
            monitor,
            cluster: format!("{:x}", cluster.0),
            keep,
            segment_bytes,
            phase: Phase::Untested,
            not_before: Duration::ZERO,
            refused: None,
            note,
            is_noted: false,
            lineage,
            known_since: (String::new(), Duration::ZERO),
        }
    }

    pub fn recorder(&self) -> &Arc<Recorder> {
        &self.recorder
    }

    pub(super) fn monitor(&self) -> &BackupMonitor {
        &self.monitor
    }

    /// Does the work that is due. Failures are reported, and the work is repeated later.
    pub fn step(&mut self) {
        if self.uptime() < self.not_before {
            return;
        }
        let is_leader = self.recorder.host.led_term().is_some();
        self.change_phase(|writer, phase| match phase {
            Phase::Untested => writer.test_target(),
            Phase::Watching(look) if is_leader && !writer.lineage.is_copy => {
                let place = writer.find_place(look.as_ref())?;
                writer.take_over(place)
            }
            Phase::Watching(look) => writer.watch(look),
            Phase::Writing { head, saved_at } => writer.write(head, saved_at),
        });
    }

    /// Saves the entries that are left at a stop.
    pub fn finish(&mut self) {
        // If members stop together, another one may win the next segment with fewer entries than this one has. This one
        // then looks again, and saves what is left.
        for _ in 0..4 {
            if self.recorder.buffer.has_unsaved() {
                self.change_phase(Self::save_rest);
            }
        }
        self.upkeep.wait_for_base();
        // A member that stops in its first second has not seen any segment of its cluster yet.
        if self.note.is_none() && self.recorder.buffer.has_unsaved() {
            self.monitor.set_has_base(false);
        }
    }

    fn change_phase(&mut self, work: impl FnOnce(&mut Self, Phase) -> Result<Phase, Error>) {
        if self.recorder.host.has_diverged() {
            return self.upkeep.resign();
        }
        // After a failure, the segment may exist or not, and others may have continued. So the member looks again.
        let after_failure = match self.phase {
            Phase::Untested => Phase::Untested,
            _ => Phase::Watching(None),
        };
        let phase = std::mem::replace(&mut self.phase, after_failure);
        match work(self, phase) {
            Ok(phase) => self.phase = phase,
            // Another member was first.
            Err(Error::Archive(backup::Error::Exists(_))) => {}
            Err(Error::Consensus(error)) => {
                tracing::debug!(%error, "the backup is waiting for the other members");
                self.not_before = self.uptime() + RETRY_PAUSE;
            }
            Err(error) => {
                self.monitor.failed("cannot write the backup; retrying", &error);
                let pause = if matches!(error, Error::MissingKey(_)) { LOOK_INTERVAL } else { RETRY_PAUSE };
                self.not_before = self.not_before.max(self.uptime() + pause);
            }
        }
    }

    /// Called when the target has refused a segment. Delays the next attempt, and prunes in case the target is full.
    fn back_off(&mut self, segment: (u64, u64), previous: &Segment) -> Result<(), Error> {
        let now = self.uptime();
        let since = self.refused.filter(|(refused, _)| *refused == segment).map_or(now, |(_, since)| since);
        let backoff = (now - since) / UPLOAD_BACKOFF_DIVISOR;
        (self.refused, self.not_before) = (Some((segment, since)), now + backoff.min(MAX_UPLOAD_PAUSE));
        let running_time = self.running_time(previous);
        Ok(self.upkeep.make_room(previous, running_time, backoff)?)
    }

    fn test_target(&self) -> Result<Phase, Error> {
        self.check_mounted()?;
        self.archive.check_exclusive()?;
        Ok(Phase::Watching(None))
    }

    /// Refuses a folder that has lost this member's backup, because its volume is probably not mounted. Objects there
    /// would fill the wrong disk, and be hidden by the next mount.
    fn check_mounted(&self) -> Result<(), Error> {
        match &self.note {
            Some(note) if self.archive.has_vanished(note.timeline)? => {
                self.check_key().and(Err(Error::Vanished))
            }
            _ => Ok(()),
        }
    }

    /// Refuses to write without a key if the backup once had one. Only the note can tell: the target may have been
    /// emptied, or a member of an earlier release may have written its newest segments without encryption.
    fn check_key(&self) -> Result<(), Error> {
        match self.note.as_ref().and_then(|note| note.key.clone()) {
            Some(key) if self.archive.key_id().is_none() => Err(Error::MissingKey(key)),
            _ => Ok(()),
        }
    }

    /// Learns what other members have saved. Steps in if none has made progress since the last look.
    fn watch(&mut self, last: Option<Look>) -> Result<Phase, Error> {
        self.upkeep.resign();
        let interval = if self.recorder.buffer.has_unsaved() { LOOK_INTERVAL } else { QUIET_LOOK_INTERVAL };
        let at = self.uptime();
        if last.as_ref().is_some_and(|last| at < last.at + interval) {
            return Ok(Phase::Watching(last));
        }
        let place = self.find_place(last.as_ref())?;
        let has_unsaved = self.recorder.buffer.has_unsaved();
        let same =
            last.filter(|last| (last.place.progress(), last.has_unsaved) == (place.progress(), has_unsaved));
        let stalls = same.map_or(0, |last| last.stalls + 1);
        let waits_for_others = self.lineage.is_copy && !self.lineage.is_alone && place.ancestor().is_some();
        let patience = if waits_for_others { STALLS_FOR_COPY } else { 1 };
        if stalls >= patience {
            return self.take_over(place);
        }
        Ok(Phase::Watching(Some(Look { at, place, has_unsaved, stalls })))
    }

    fn take_over(&mut self, place: Continuation) -> Result<Phase, Error> {
        // Buffered entries are committed, so even a member without a leader may save them. An empty segment or a new
        // run says "this is the state now", which a leader must confirm.
        let has_entries = place.head().is_some() && self.recorder.buffer.has_unsaved();
        let goal = if has_entries { self.newest_entry() } else { self.present()? };
        let saved_at = self.uptime();
        Ok(Phase::Writing { head: self.save(place, goal)?, saved_at })
    }

    fn write(&mut self, mut head: Segment, mut saved_at: Duration) -> Result<Phase, Error> {
        let (buffer, now) = (&self.recorder.buffer, self.uptime());
        // A burst must not overflow the buffer before the next interval.
        let is_filling = buffer.bytes() >= self.segment_bytes / 2;
        let goal = if buffer.has_unsaved() {
            (is_filling || now >= saved_at + SAVE_INTERVAL).then(|| self.newest_entry())
        } else {
            (now >= saved_at + HEARTBEAT_INTERVAL).then(|| self.present()).transpose()?
        };
        if let Some(goal) = goal {
            (head, saved_at) = (self.save(Continuation::Unbroken(head), goal)?, now);
        }
        let running_time = self.running_time(&head);
        if self.upkeep.needs_base(&head, running_time)? {
            // A base is the state at the end of a segment. So the state is captured first, and a segment is cut to end
            // there. Winning that segment also makes this member the only one that writes its base.
            let (present, state) = (self.present()?, self.recorder.host.capture()?);
            let moment = Moment::new(state.position(), state.revisions().0, present.moment.time);
            head = self.save(Continuation::Unbroken(head), Goal { moment, ..present })?;
            self.upkeep.write_base(&head, state)?;
        }
        Ok(Phase::Writing { head, saved_at })
    }

    fn save_rest(&mut self, phase: Phase) -> Result<Phase, Error> {
        let place = match phase {
            Phase::Untested => return self.test_target(),
            Phase::Watching(look) => self.find_place(look.as_ref())?,
            Phase::Writing { head, .. } => Continuation::Unbroken(head),
        };
        // After a gap, the rest is useless without a base.
        if place.head().is_some() && self.recorder.buffer.has_unsaved() {
            self.save(place, self.newest_entry())?;
        }
        Ok(Phase::Watching(None))
    }

    fn newest_entry(&self) -> Goal {
        Goal { moment: self.recorder.buffer.end(), is_confirmed: false }
    }

    /// The state of the cluster now, as the leader confirms it.
    fn present(&self) -> Result<Goal, Error> {
        let now = self.recorder.now();
        self.recorder.catch_up()?;
        Ok(Goal {
            moment: Moment { time: now.time, ..self.recorder.buffer.end() },
            is_confirmed: now.is_sure,
        })
    }

    fn find_place(&mut self, last: Option<&Look>) -> Result<Continuation, Error> {
        self.check_mounted()?;
        let check = KinshipCheck {
            archive: &self.archive,
            recorder: &self.recorder,
            cluster: &self.cluster,
            reader: &self.reader,
            lineage: &self.lineage,
            noted: self.note.as_ref().map(|note| note.timeline),
        };
        let place = check.find(last.and_then(|look| look.place.head()))?;
        if let Some(head) = place.head() {
            self.recorder.buffer.forget_through(head.header.end.index);
        }
        if let Some(previous) = place.previous() {
            self.learn_of(previous);
        }
        self.upkeep.forget();
        self.check_key().map(|()| place)
    }

    /// Notes the newest segment of this cluster.
    fn learn_of(&mut self, segment: &Segment) {
        if self.known_since.0 != segment.digest {
            self.known_since = (segment.digest.clone(), self.uptime());
        }
        let key = segment.key.clone().or_else(|| self.note.as_ref()?.key.clone());
        let note = BackupNote { timeline: segment.timeline, key };
        self.lineage = MemberLineage { founders: self.lineage.founders, ..MemberLineage::default() };
        if !self.is_noted || self.note.as_ref() != Some(&note) {
            if let Err(error) = self.recorder.host.write_note(&note) {
                self.monitor.failed("cannot record the backup state in the data directory", &error);
            }
            (self.note, self.is_noted) = (Some(note), true);
        }
    }

    /// The running time of the timeline now. `newest` is the segment that this member has learned of last.
    fn running_time(&self, newest: &Segment) -> i64 {
        newest.running_time().saturating_add(micros(self.uptime().saturating_sub(self.known_since.1)))
    }

    /// Writes segments, at least one, until one ends with the goal. Returns that one.
    fn save(&mut self, mut place: Continuation, goal: Goal) -> Result<Segment, Error> {
        loop {
            let (previous, (timeline, number)) = (place.previous(), place.next());
            // The target may have been emptied, or this member may have slept until its place was pruned.
            if previous.is_some() && !self.archive.has_segment(timeline, number - 1)? {
                return self.check_mounted().and(Err(Error::Lost(timeline)));
            }
            let (began, held) = (self.uptime(), self.recorder.buffer.held());
            // The run continues only if the buffer begins where the log ends. Otherwise entries were lost in between.
            let run = place.head().filter(|head| head.header.end.index == held.start.index);
            let run = run.map_or(number, |head| head.header.run);
            // A refused segment is retried with the smallest size. Otherwise each attempt would compress and upload more.
            let is_retry = self.refused.is_some_and(|(refused, _)| refused == (timeline, number));
            let entries = held.first(if is_retry { 0 } else { self.segment_bytes }, goal.moment);
            let header = self.header(&place, run, &entries, goal)?;
            let appended = self.archive.append((timeline, number), header, entries.pieces);
            if let Some(previous) = previous
                && matches!(appended, Err(backup::Error::Io { .. } | backup::Error::S3(_)))
            {
                self.back_off((timeline, number), previous)?;
            }
            let segment = appended?;
            self.monitor.saved(&segment, self.note.as_ref().map(|note| note.timeline));
            self.known_since = (segment.digest.clone(), began);
            self.learn_of(&segment);
            self.recorder.buffer.forget_through(segment.header.end.index);
            if segment.header.end.index == goal.moment.index {
                return Ok(segment);
            }
            place = Continuation::Unbroken(segment);
        }
    }

    fn header(
        &self,
        place: &Continuation,
        run: u64,
        entries: &SegmentEntries,
        goal: Goal,
    ) -> Result<SegmentHeader, Error> {
        let previous = place.previous();
        let bytes: usize = entries.pieces.iter().map(|piece| piece.len()).sum();
        let entries_in = previous.map(|segment| segment.header.entries_in.unwrap_or(segment.number));
        Ok(SegmentHeader {
            cluster: self.cluster.clone(),
            run,
            previous: previous.map(|segment| segment.digest.clone()),
            end: entries.end,
            log_bytes: previous.map_or(0, |segment| segment.header.log_bytes).saturating_add(bytes as u64),
            author: self.recorder.host.author(),
            entries_in: entries_in.filter(|_| bytes == 0),
            times: self.times(previous, entries, goal)?,
            origin: previous
                .map_or_else(|| Some(self.origin(place.ancestor())), |it| it.header.origin.clone()),
        })
    }

    fn origin(&self, ancestor: Option<&Segment>) -> TimelineOrigin {
        let mut replaces = self.lineage.replaces.clone();
        if let Some(head) = ancestor {
            replaces.extend(head.header.origin.iter().flat_map(|origin| &origin.replaces));
            replaces.push(TimelineEnd {
                timeline: head.timeline,
                cluster: head.cluster(),
                segment: head.number,
            });
        }
        TimelineOrigin { founders: self.lineage.founders, replaces, is_of_copy: self.lineage.is_copy }
    }

    fn times(
        &self,
        previous: Option<&Segment>,
        entries: &SegmentEntries,
        goal: Goal,
    ) -> Result<SegmentTimes, Error> {
        let running_time = previous.map_or(entries.end.time, |segment| self.running_time(segment));
        let own = SegmentTimes { unsure: entries.unsure.clone(), ..SegmentTimes::default() };
        let is_end_sure =
            if entries.pieces.is_empty() { goal.is_confirmed } else { own.is_sure(entries.end.index) };
        let mut times =
            SegmentTimes { is_end_unsure: !is_end_sure, running_time: Some(running_time), ..own.clone() };
        let sure = entries.moments().filter(|after| own.is_sure(after.index));
        times.follow(previous, sure.chain(is_end_sure.then_some(entries.end)));
        // A setback leaves the list once its segment is pruned, and twice the kept time has passed. It outlasts its
        // segment, because a clock that was set back also gives wrong times to the later ones.
        if let (Some(previous), Some(oldest)) = (previous, times.setbacks.first())
            && running_time.saturating_sub(oldest.running_time) / 2 > micros(self.keep)
            && !self.archive.has_segment(previous.timeline, oldest.segment)?
        {
            times.setbacks.remove(0);
        }
        Ok(times)
    }

    fn uptime(&self) -> Duration {
        self.recorder.host.uptime()
    }
}
