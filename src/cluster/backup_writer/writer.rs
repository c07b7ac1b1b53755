//! Writes the change log segments of the backup. `SegmentWriter` has no thread of its own and does not wait for new
//! entries: its owner calls `step` periodically.
//!
//! All members compute the same effects from committed entries, so any member may write the next segment, and the
//! target lets only one of them create it. Normally the leader writes. The other members poll the target, and take over
//! when the backup makes no progress. That covers a leader that runs etcd, has no backup configured, or cannot reach
//! the target.

mod header;

use std::sync::Arc;
use std::time::Duration;

use super::maintenance::Maintenance;
use super::monitor::BackupMonitor;
use super::timeline_match::{Continuation, TimelineMatcher};
use super::{BackupState, BackupWriterParts, Error, MemberLineage, Recorder, SegmentId, micros};
use crate::backup::{self, Archive, RestorePoint, Segment};
use crate::state::mvcc::Reader;

/// Maximum interval between segments while clients are writing.
const SAVE_INTERVAL: Duration = Duration::from_secs(3);
/// Interval between empty segments while the cluster is idle. They let a restore distinguish a period without writes
/// from one in which the backup had stopped.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(60);
/// How often a member with entries that are not yet backed up polls the backup target while another member is the
/// writer. It takes over when two consecutive polls find the same newest segment, so within twice this interval.
const POLL_INTERVAL: Duration = Duration::from_secs(4);
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(90);
/// A member whose data directory looks like a copy starts its own timeline only after this many polls of the backup
/// have found no new segment. If the member was merely moved, its peers continue the old timeline before then.
const STALLS_FOR_COPY: u32 = 3;
const MAX_SEGMENT_BYTES: usize = 8 << 20;
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// Each retry against a target that rejects writes costs an upload. The delay between retries is therefore the time
/// since the first rejection divided by this number, up to `MAX_UPLOAD_PAUSE`.
const UPLOAD_BACKOFF_DIVISOR: u32 = 10;
const MAX_UPLOAD_PAUSE: Duration = Duration::from_secs(30);

/// One member's state machine for writing the backup's change log. All its instants are readings of the host's uptime.
pub(crate) struct SegmentWriter {
    archive: Archive,
    recorder: Arc<Recorder>,
    reader: Reader,
    monitor: BackupMonitor,
    maintenance: Maintenance,
    cluster: String,
    retention: Duration,
    segment_bytes: usize,
    phase: Phase,
    /// After a failure, the backup writer pauses until this uptime.
    not_before: Duration,
    last_rejection: Option<Rejection>,
    backup_state: Option<BackupState>,
    /// Whether this member has tried to write the backup state file since startup. The file is written once even if
    /// unchanged, because a file from an earlier release lacks the fingerprint that detects copies.
    has_tried_to_persist: bool,
    lineage: MemberLineage,
    known_head: KnownHead,
}

/// A segment that the target rejected, and the uptime of its first rejection.
#[derive(Clone, Copy)]
struct Rejection {
    segment: SegmentId,
    since: Duration,
}

/// The newest segment that this member knows of, and since when. The uptime elapsed since then advances the clock on
/// which the backup's retention period is measured.
#[derive(Default)]
struct KnownHead {
    digest: String,
    /// The uptime at which this member learned of the segment, or started to write it.
    since: Duration,
}

enum Phase {
    /// This member has not yet verified that the target lets only one writer create an object.
    Untested,
    /// This member polls the backup target, because another member is writing or it does not yet know where the next
    /// segment belongs. A leader leaves this phase immediately, unless its data directory is a copy.
    Polling(Option<PollResult>),
    /// This member writes the segments, until a write fails or another member creates a segment first.
    Writing { head: Segment, saved_at: Duration },
}

/// What a member found when it last polled the backup target.
struct PollResult {
    at: Duration,
    continuation: Continuation,
    has_unsaved: bool,
    /// Number of consecutive earlier polls of the backup target that had the same result, meaning that the backup made
    /// no progress.
    stalls: u32,
}

/// The restore point up to which the buffered entries are to be written as segments.
#[derive(Clone, Copy)]
struct Goal {
    point: RestorePoint,
    /// Whether a linearizable read confirmed that this restore point was the cluster's latest state at its timestamp,
    /// and the clock was reliable. Only then does a segment without entries get a reliable timestamp.
    is_confirmed: bool,
}

impl SegmentWriter {
    pub fn new(parts: BackupWriterParts) -> Self {
        let BackupWriterParts { archive, retention, cluster, lineage, host, reader, metrics, start, memory } =
            parts;
        let backup_state = host.read_backup_state();
        let segment_bytes = (memory / 8).min(MAX_SEGMENT_BYTES);
        // Reserve three times the segment size for reading a segment: as stored, decrypted and decompressed.
        let recorder = Arc::new(Recorder::new(host.clone(), &start, memory - 3 * segment_bytes));
        let monitor = BackupMonitor::new(recorder.clone(), metrics);
        Self {
            maintenance: Maintenance::new(archive.clone(), retention, host, monitor.clone()),
            archive,
            recorder,
            reader,
            monitor,
            cluster: format!("{:x}", cluster.0),
            retention,
            segment_bytes,
            phase: Phase::Untested,
            not_before: Duration::ZERO,
            last_rejection: None,
            backup_state,
            has_tried_to_persist: false,
            lineage,
            known_head: KnownHead::default(),
        }
    }

    pub fn recorder(&self) -> &Arc<Recorder> {
        &self.recorder
    }

    pub(super) fn monitor(&self) -> &BackupMonitor {
        &self.monitor
    }

    /// Performs the backup work that is due. Failures are reported, and the work is retried in a later call.
    pub fn step(&mut self) {
        if self.uptime() < self.not_before {
            return;
        }
        let is_leader = self.recorder.host.leader_term().is_some();
        self.change_phase(|writer, phase| match phase {
            Phase::Untested => writer.test_target(),
            Phase::Polling(last_poll) if is_leader && !writer.lineage.is_copy => {
                let continuation = writer.find_continuation(last_poll.as_ref())?;
                writer.take_over(continuation)
            }
            Phase::Polling(last_poll) => writer.poll(last_poll),
            Phase::Writing { head, saved_at } => writer.write(head, saved_at),
        });
    }

    /// Saves the remaining buffered entries at shutdown, and waits for a full backup that is in progress.
    pub fn finish(&mut self) {
        // If several members shut down together, a peer may create the next segment first, with fewer entries than this
        // member has. In that case, poll again and save the remainder.
        for _ in 0..4 {
            if self.recorder.buffer.has_unsaved() {
                self.change_phase(Self::save_remaining);
            }
        }
        self.maintenance.wait_for_full_backup();
        // A member that shuts down right after its first startup has not yet seen any segment of its cluster, so assume
        // that there is no full backup.
        if self.backup_state.is_none() && self.recorder.buffer.has_unsaved() {
            self.monitor.set_has_full_backup(false);
        }
    }

    fn change_phase(&mut self, work: impl FnOnce(&mut Self, Phase) -> Result<Phase, Error>) {
        if self.recorder.host.has_diverged() {
            return self.maintenance.resign();
        }
        // If `work` fails, the segment that it was writing may or may not exist, and peers may have continued the
        // change log. The member must then poll the backup target again.
        let after_failure = match self.phase {
            Phase::Untested => Phase::Untested,
            _ => Phase::Polling(None),
        };
        let phase = std::mem::replace(&mut self.phase, after_failure);
        match work(self, phase) {
            Ok(phase) => self.phase = phase,
            // Another member created the next segment first. That is not a failure, and this member goes back to
            // polling the backup.
            Err(Error::Archive(backup::Error::Exists(_))) => {}
            Err(Error::Consensus(error)) => {
                tracing::debug!(%error, "the backup is waiting for the other members");
                self.not_before = self.uptime() + RETRY_PAUSE;
            }
            Err(error) => {
                self.monitor.report_failure("cannot write the backup; retrying", &error);
                let pause = if matches!(error, Error::MissingKey(_)) { POLL_INTERVAL } else { RETRY_PAUSE };
                self.not_before = self.not_before.max(self.uptime() + pause);
            }
        }
    }

    /// Handles a segment that the target rejected: delays the next attempt, and prunes in case the target is full.
    fn back_off(&mut self, segment: SegmentId, previous: &Segment) -> Result<(), Error> {
        let now = self.uptime();
        let earlier = self.last_rejection.filter(|rejection| rejection.segment == segment);
        let since = earlier.map_or(now, |rejection| rejection.since);
        let backoff = (now - since) / UPLOAD_BACKOFF_DIVISOR;
        self.last_rejection = Some(Rejection { segment, since });
        self.not_before = now + backoff.min(MAX_UPLOAD_PAUSE);
        let running_time = self.running_time(previous);
        Ok(self.maintenance.free_space(previous, running_time, backoff)?)
    }

    fn test_target(&self) -> Result<Phase, Error> {
        self.check_mounted()?;
        self.archive.check_exclusive()?;
        Ok(Phase::Polling(None))
    }

    /// Fails if the target directory no longer contains this member's backup, because its volume is probably not
    /// mounted. Objects written there would fill the wrong disk, and be hidden by the next mount.
    fn check_mounted(&self) -> Result<(), Error> {
        match &self.backup_state {
            Some(backup_state) if self.archive.is_backup_missing(backup_state.timeline)? => {
                self.check_key().and(Err(Error::BackupMissing))
            }
            _ => Ok(()),
        }
    }

    /// Fails if this member has no encryption key although it has seen the backup use one. Only the persisted backup
    /// state can show this, because the target may have been emptied, or a member running an earlier release may have
    /// written the newest segments unencrypted.
    fn check_key(&self) -> Result<(), Error> {
        match self.backup_state.as_ref().and_then(|backup_state| backup_state.key.clone()) {
            Some(key) if self.archive.key_id().is_none() => Err(Error::MissingKey(key)),
            _ => Ok(()),
        }
    }

    /// Polls the target, if a poll is due, to learn what peers have saved. Takes over as the writer if the backup has
    /// made no progress since the last poll.
    fn poll(&mut self, last: Option<PollResult>) -> Result<Phase, Error> {
        self.maintenance.resign();
        let interval = if self.recorder.buffer.has_unsaved() { POLL_INTERVAL } else { IDLE_POLL_INTERVAL };
        let at = self.uptime();
        if last.as_ref().is_some_and(|last| at < last.at + interval) {
            return Ok(Phase::Polling(last));
        }
        let continuation = self.find_continuation(last.as_ref())?;
        let has_unsaved = self.recorder.buffer.has_unsaved();
        let unchanged_poll = last.filter(|last| {
            last.continuation.progress() == continuation.progress() && last.has_unsaved == has_unsaved
        });
        let stalls = unchanged_poll.map_or(0, |last| last.stalls + 1);
        let waits_for_peers =
            self.lineage.is_copy && !self.lineage.is_single_member && continuation.ancestor().is_some();
        let max_stalls = if waits_for_peers { STALLS_FOR_COPY } else { 1 };
        if stalls >= max_stalls {
            return self.take_over(continuation);
        }
        Ok(Phase::Polling(Some(PollResult { at, continuation, has_unsaved, stalls })))
    }

    fn take_over(&mut self, continuation: Continuation) -> Result<Phase, Error> {
        // Buffered entries are committed, so even a member without a leader may save them. A segment that is empty,
        // follows a gap or starts a timeline asserts that this member's state is current, so the member must first
        // catch up with the leader.
        let has_entries = continuation.head().is_some() && self.recorder.buffer.has_unsaved();
        let goal = if has_entries { self.buffered_goal() } else { self.confirmed_goal()? };
        let saved_at = self.uptime();
        Ok(Phase::Writing { head: self.save(continuation, goal)?, saved_at })
    }

    fn write(&mut self, mut head: Segment, mut saved_at: Duration) -> Result<Phase, Error> {
        let buffer = &self.recorder.buffer;
        let now = self.uptime();
        // Save a segment early during a burst of writes, which could overflow the entry buffer before the next regular
        // save.
        let is_filling = buffer.bytes() >= self.segment_bytes / 2;
        let goal = if buffer.has_unsaved() {
            (is_filling || now >= saved_at + SAVE_INTERVAL).then(|| self.buffered_goal())
        } else {
            (now >= saved_at + HEARTBEAT_INTERVAL).then(|| self.confirmed_goal()).transpose()?
        };
        if let Some(goal) = goal {
            head = self.save(Continuation::Unbroken(head), goal)?;
            saved_at = now;
        }
        let running_time = self.running_time(&head);
        if self.maintenance.needs_full_backup(&head, running_time)? {
            // A full backup must be the state at the exact end of a segment, so capture the state first and then write
            // a segment that ends there. Creating that segment also makes this member the only one that writes its full
            // backup.
            let confirmed = self.confirmed_goal()?;
            let state = self.recorder.host.capture_state()?;
            let (revision, _) = state.revisions();
            let point = RestorePoint::new(state.position(), revision, confirmed.point.time);
            head = self.save(Continuation::Unbroken(head), Goal { point, ..confirmed })?;
            self.maintenance.write_full_backup(&head, state)?;
        }
        Ok(Phase::Writing { head, saved_at })
    }

    fn save_remaining(&mut self, phase: Phase) -> Result<Phase, Error> {
        let continuation = match phase {
            Phase::Untested => return self.test_target(),
            Phase::Polling(last_poll) => self.find_continuation(last_poll.as_ref())?,
            Phase::Writing { head, .. } => Continuation::Unbroken(head),
        };
        // Save only if the change log can be continued without a gap. Entries after a gap cannot be restored without a
        // new full backup.
        if continuation.head().is_some() && self.recorder.buffer.has_unsaved() {
            self.save(continuation, self.buffered_goal())?;
        }
        Ok(Phase::Polling(None))
    }

    fn buffered_goal(&self) -> Goal {
        Goal { point: self.recorder.buffer.end(), is_confirmed: false }
    }

    /// Catches up with the leader, as a linearizable read does, and returns the cluster's current state as the point up
    /// to which segments are to be written.
    fn confirmed_goal(&self) -> Result<Goal, Error> {
        let now = self.recorder.now();
        self.recorder.catch_up()?;
        Ok(Goal {
            point: RestorePoint { time: now.time, ..self.recorder.buffer.end() },
            is_confirmed: now.is_reliable,
        })
    }

    fn find_continuation(&mut self, last: Option<&PollResult>) -> Result<Continuation, Error> {
        self.check_mounted()?;
        let matcher = TimelineMatcher {
            archive: &self.archive,
            recorder: &self.recorder,
            cluster: &self.cluster,
            reader: &self.reader,
            lineage: &self.lineage,
            recorded_timeline: self.backup_state.as_ref().map(|backup_state| backup_state.timeline),
        };
        let continuation = matcher.find(last.and_then(|last_poll| last_poll.continuation.head()))?;
        if let Some(head) = continuation.head() {
            self.recorder.buffer.mark_saved_through(head.header.end.index);
        }
        if let Some(previous) = continuation.previous() {
            self.record_head(previous);
        }
        self.maintenance.invalidate_inspection();
        self.check_key().map(|()| continuation)
    }

    /// Records `segment` as this cluster's newest segment, and persists its timeline and key ID if they have changed.
    fn record_head(&mut self, segment: &Segment) {
        if self.known_head.digest != segment.digest {
            self.known_head = KnownHead { digest: segment.digest.clone(), since: self.uptime() };
        }
        let key = segment.key.clone().or_else(|| self.backup_state.as_ref()?.key.clone());
        let backup_state = BackupState { timeline: segment.timeline, key };
        self.lineage = MemberLineage {
            initial_cluster_hash: self.lineage.initial_cluster_hash,
            ..MemberLineage::default()
        };
        let has_changed = self.backup_state.as_ref() != Some(&backup_state);
        if !self.has_tried_to_persist || has_changed {
            if let Err(error) = self.recorder.host.write_backup_state(&backup_state) {
                self.monitor.report_failure("cannot record the backup state in the data directory", &error);
            }
            self.backup_state = Some(backup_state);
            self.has_tried_to_persist = true;
        }
    }

    /// Returns the current time on the clock that measures the backup's retention period: the time recorded in
    /// `newest`, plus the uptime since this member learned of that segment. `newest` must be the segment that was last
    /// passed to `record_head`.
    fn running_time(&self, newest: &Segment) -> i64 {
        let elapsed = self.uptime().saturating_sub(self.known_head.since);
        newest.running_time().saturating_add(micros(elapsed))
    }

    /// Writes one or more segments, until one ends at `goal`. Returns the last segment.
    fn save(&mut self, mut continuation: Continuation, goal: Goal) -> Result<Segment, Error> {
        loop {
            let previous = continuation.previous();
            let next = continuation.next();
            let SegmentId { timeline, number } = next;
            // Check that the preceding segment still exists. The target may have been emptied, or this member may have
            // been suspended for so long that the segment was pruned.
            if previous.is_some() && !self.archive.has_segment(timeline, number - 1)? {
                return self.check_mounted().and(Err(Error::HeadLost(timeline)));
            }
            let started = self.uptime();
            let buffered = self.recorder.buffer.snapshot();
            // The new segment directly continues the previous one only if the entry buffer starts where the change log
            // ends. If it does not, entries were lost in between, and the segment starts a new run (a sequence of
            // segments without missing entries).
            let adjacent_head =
                continuation.head().filter(|head| head.header.end.index == buffered.start.index);
            let run = adjacent_head.map_or(number, |head| head.header.run);
            // Retry a rejected segment at the minimum size, so that each attempt does not compress and upload more than
            // the last.
            let is_retry = self.last_rejection.is_some_and(|rejection| rejection.segment == next);
            let entries = buffered.into_segment(if is_retry { 0 } else { self.segment_bytes }, goal.point);
            let header = self.header(&continuation, run, &entries, goal)?;
            let appended = self.archive.append((timeline, number), header, entries.chunks);
            let is_rejected = matches!(appended, Err(backup::Error::Io { .. } | backup::Error::S3(_)));
            if is_rejected && let Some(previous) = previous {
                self.back_off(next, previous)?;
            }
            let segment = appended?;
            let earlier_timeline = self.backup_state.as_ref().map(|backup_state| backup_state.timeline);
            self.monitor.segment_saved(&segment, earlier_timeline);
            self.known_head = KnownHead { digest: segment.digest.clone(), since: started };
            self.record_head(&segment);
            self.recorder.buffer.mark_saved_through(segment.header.end.index);
            if segment.header.end.index == goal.point.index {
                return Ok(segment);
            }
            continuation = Continuation::Unbroken(segment);
        }
    }

    fn uptime(&self) -> Duration {
        self.recorder.host.uptime()
    }
}
