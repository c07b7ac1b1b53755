//! Decides when a member writes the backup. `SegmentWriter` has no thread of its own and does not wait for new
//! entries: its owner calls `step` periodically.
//!
//! All members compute the same effects from committed entries, so any member may write the next segment, and the
//! target lets only one of them create it. Normally the leader writes. The other members poll the target, and take over
//! when the backup makes no progress. That covers a leader that runs etcd, has no backup configured, or cannot reach
//! the target.

use std::sync::Arc;
use std::time::Duration;

use super::appender::{AppenderParts, Goal, HEARTBEAT_INTERVAL, SegmentAppender};
use super::monitor::BackupMonitor;
use super::timeline_match::{Continuation, TimelineMatcher};
use super::{BackupWriterParts, Error, MemberHost, Recorder};
use crate::backup::{self, RestorePoint, Segment};
use crate::state::mvcc::Reader;

/// How often a member with entries that are not yet backed up polls the backup target while another member is the
/// writer. It takes over when two consecutive polls find the same newest segment, so within twice this interval.
const POLL_INTERVAL: Duration = Duration::from_secs(4);
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(90);
/// A member whose data directory looks like a copy starts its own timeline only after this many polls of the backup
/// have found no new segment. If the member was merely moved, its peers continue the old timeline before then.
const STALLS_FOR_COPY: u32 = 3;
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// One member's state machine for writing the backup's change log. All its instants are readings of the host's uptime.
pub(crate) struct SegmentWriter {
    appender: SegmentAppender,
    host: Arc<dyn MemberHost>,
    reader: Reader,
    phase: Phase,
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

impl SegmentWriter {
    pub fn new(parts: BackupWriterParts) -> Self {
        let BackupWriterParts { archive, retention, cluster, lineage, host, reader, metrics, start, memory } =
            parts;
        let parts = AppenderParts {
            archive,
            retention,
            cluster,
            lineage,
            host: host.clone(),
            metrics,
            start,
            memory,
        };
        Self { appender: SegmentAppender::new(parts), host, reader, phase: Phase::Untested }
    }

    pub fn recorder(&self) -> &Arc<Recorder> {
        &self.appender.recorder
    }

    pub(super) fn monitor(&self) -> &BackupMonitor {
        &self.appender.monitor
    }

    /// Performs the backup work that is due. Failures are reported, and the work is retried in a later call.
    pub fn step(&mut self) {
        if self.host.uptime() < self.appender.not_before {
            return;
        }
        let is_leader = self.host.leader_term().is_some();
        self.change_phase(|writer, phase| match phase {
            Phase::Untested => writer.test_target(),
            Phase::Polling(last_poll) if is_leader && !writer.appender.lineage.is_copy => {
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
            if self.appender.recorder.buffer.has_unsaved() {
                self.change_phase(Self::save_remaining);
            }
        }
        self.appender.maintenance.wait_for_full_backup();
        // A member that shuts down right after its first startup has not yet seen any segment of its cluster, so assume
        // that there is no full backup.
        if self.appender.backup_state.is_none() && self.appender.recorder.buffer.has_unsaved() {
            self.appender.monitor.set_has_full_backup(false);
        }
    }

    fn change_phase(&mut self, work: impl FnOnce(&mut Self, Phase) -> Result<Phase, Error>) {
        if self.host.has_diverged() {
            return self.appender.maintenance.resign();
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
                self.appender.not_before = self.host.uptime() + RETRY_PAUSE;
            }
            Err(error) => {
                self.appender.monitor.report_failure("cannot write the backup; retrying", &error);
                let pause = if matches!(error, Error::MissingKey(_)) { POLL_INTERVAL } else { RETRY_PAUSE };
                self.appender.not_before = self.appender.not_before.max(self.host.uptime() + pause);
            }
        }
    }

    fn test_target(&self) -> Result<Phase, Error> {
        self.appender.check_mounted()?;
        self.appender.archive.check_exclusive()?;
        Ok(Phase::Polling(None))
    }

    /// Polls the target, if a poll is due, to learn what peers have saved. Takes over as the writer if the backup has
    /// made no progress since the last poll.
    fn poll(&mut self, last: Option<PollResult>) -> Result<Phase, Error> {
        self.appender.maintenance.resign();
        let interval =
            if self.appender.recorder.buffer.has_unsaved() { POLL_INTERVAL } else { IDLE_POLL_INTERVAL };
        let at = self.host.uptime();
        if last.as_ref().is_some_and(|last| at < last.at + interval) {
            return Ok(Phase::Polling(last));
        }
        let continuation = self.find_continuation(last.as_ref())?;
        let has_unsaved = self.appender.recorder.buffer.has_unsaved();
        let unchanged_poll = last.filter(|last| {
            last.continuation.progress() == continuation.progress() && last.has_unsaved == has_unsaved
        });
        let stalls = unchanged_poll.map_or(0, |last| last.stalls + 1);
        let waits_for_peers = self.appender.lineage.is_copy
            && !self.appender.lineage.is_single_member
            && continuation.ancestor().is_some();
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
        let has_entries = continuation.head().is_some() && self.appender.recorder.buffer.has_unsaved();
        let goal =
            if has_entries { self.appender.buffered_goal() } else { self.appender.confirmed_goal()? };
        let saved_at = self.host.uptime();
        Ok(Phase::Writing { head: self.appender.save(continuation, goal)?, saved_at })
    }

    fn write(&mut self, mut head: Segment, mut saved_at: Duration) -> Result<Phase, Error> {
        let now = self.host.uptime();
        if let Some(goal) = self.appender.due_goal(now - saved_at, HEARTBEAT_INTERVAL)? {
            head = self.appender.save(Continuation::Unbroken(head), goal)?;
            saved_at = now;
        }
        if self.appender.needs_full_backup(&head)? {
            // A full backup must be the state at the exact end of a segment, so capture the state first and then write
            // a segment that ends there. Creating that segment also makes this member the only one that writes its full
            // backup.
            let confirmed = self.appender.confirmed_goal()?;
            let state = self.host.capture_state()?;
            let (revision, _) = state.revisions();
            let point = RestorePoint::new(state.position(), revision, confirmed.point.time);
            head = self.appender.save(Continuation::Unbroken(head), Goal { point, ..confirmed })?;
            self.appender
                .maintenance
                .write_full_backup(&head, Box::new(|archive, head| archive.write_full_backup(head, state)))?;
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
        if continuation.head().is_some() && self.appender.recorder.buffer.has_unsaved() {
            self.appender.save(continuation, self.appender.buffered_goal())?;
        }
        Ok(Phase::Polling(None))
    }

    fn find_continuation(&mut self, last: Option<&PollResult>) -> Result<Continuation, Error> {
        self.appender.check_mounted()?;
        let matcher = TimelineMatcher {
            archive: &self.appender.archive,
            recorder: &self.appender.recorder,
            cluster: &self.appender.cluster,
            host: &*self.host,
            reader: &self.reader,
            lineage: &self.appender.lineage,
            recorded_timeline: self.appender.backup_state.as_ref().map(|backup_state| backup_state.timeline),
        };
        let continuation = matcher.find(last.and_then(|last_poll| last_poll.continuation.head()))?;
        if let Some(head) = continuation.head() {
            self.appender.recorder.buffer.mark_saved_through(head.header.end.index);
        }
        if let Some(previous) = continuation.previous() {
            self.appender.record_head(previous);
        }
        self.appender.maintenance.invalidate_inspection();
        self.appender.check_key().map(|()| continuation)
    }
}
