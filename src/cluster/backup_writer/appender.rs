//! Turns buffered entries into change log segments. Its owner decides whether this process writes at all, and where in
//! the backup: `SegmentWriter` does that for a member, and `decklog backup follow` for a client.

mod header;

use std::sync::Arc;
use std::time::Duration;

use super::maintenance::Maintenance;
use super::monitor::BackupMonitor;
use super::timeline_match::Continuation;
use super::{BackupHost, BackupState, Error, MemberLineage, Recorder, RecorderStart, SegmentId, micros};
use crate::backup::{self, Archive, RestorePoint, Segment};
use crate::base::ids::ClusterId;
use crate::telemetry::metrics::Metrics;

/// Maximum interval between segments while clients are writing.
pub(crate) const SAVE_INTERVAL: Duration = Duration::from_secs(3);
/// Interval between empty segments while the cluster is idle. They let a restore distinguish a period without writes
/// from one in which the backup had stopped.
pub(super) const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(60);
const MAX_SEGMENT_BYTES: usize = 8 << 20;
/// Each retry against a target that rejects writes costs an upload. The delay between retries is therefore the time
/// since the first rejection divided by this number, up to `MAX_UPLOAD_PAUSE`.
const UPLOAD_BACKOFF_DIVISOR: u32 = 10;
const MAX_UPLOAD_PAUSE: Duration = Duration::from_secs(30);

/// The settings of a `SegmentAppender`. `BackupWriterParts` describes the fields.
pub(crate) struct AppenderParts {
    pub archive: Archive,
    pub retention: Duration,
    pub cluster: ClusterId,
    pub lineage: MemberLineage,
    pub host: Arc<dyn BackupHost>,
    pub metrics: Metrics,
    pub start: RecorderStart,
    pub memory: usize,
}

/// Appends segments to the backup's change log. All its instants are readings of the host's uptime.
pub(crate) struct SegmentAppender {
    pub archive: Archive,
    pub recorder: Arc<Recorder>,
    pub monitor: BackupMonitor,
    pub maintenance: Maintenance,
    /// After a failure, the backup writer pauses until this uptime.
    pub not_before: Duration,
    pub(super) cluster: String,
    pub(super) backup_state: Option<BackupState>,
    pub(super) lineage: MemberLineage,
    retention: Duration,
    segment_bytes: usize,
    last_rejection: Option<Rejection>,
    /// Whether this writer has written `backup_state` to its file. The file is written once after startup even if
    /// unchanged, because a file from an earlier release lacks the fingerprint that detects copies.
    is_state_persisted: bool,
    known_head: KnownHead,
}

/// A segment that the target rejected, and the uptime of its first rejection.
#[derive(Clone, Copy)]
struct Rejection {
    segment: SegmentId,
    since: Duration,
}

/// The newest segment that this writer knows of, and since when. The uptime elapsed since then advances the clock on
/// which the backup's retention period is measured.
#[derive(Default)]
struct KnownHead {
    digest: String,
    /// The uptime at which this writer learned of the segment, or started to write it.
    since: Duration,
}

/// The restore point up to which the buffered entries are to be written as segments.
#[derive(Clone, Copy)]
pub(crate) struct Goal {
    pub point: RestorePoint,
    /// Whether a linearizable read confirmed that this restore point was the cluster's latest state at its timestamp,
    /// and the clock was reliable. Only then does a segment without entries get a reliable timestamp.
    pub is_confirmed: bool,
}

impl SegmentAppender {
    pub fn new(parts: AppenderParts) -> Self {
        let AppenderParts { archive, retention, cluster, lineage, host, metrics, start, memory } = parts;
        let backup_state = host.read_backup_state();
        let segment_bytes = (memory / 8).min(MAX_SEGMENT_BYTES);
        // Reserve three times the segment size for reading a segment: as stored, decrypted and decompressed.
        let recorder = Arc::new(Recorder::new(host.clone(), &start, memory - 3 * segment_bytes));
        let monitor = BackupMonitor::new(recorder.clone(), metrics);
        Self {
            maintenance: Maintenance::new(archive.clone(), retention, host, monitor.clone()),
            archive,
            recorder,
            monitor,
            cluster: format!("{:x}", cluster.0),
            retention,
            segment_bytes,
            not_before: Duration::ZERO,
            last_rejection: None,
            backup_state,
            is_state_persisted: false,
            lineage,
            known_head: KnownHead::default(),
        }
    }

    /// Returns the point up to which to write segments, if one is due `elapsed` after the last. Without unsaved
    /// entries, an empty segment is due after `idle_interval`.
    pub fn due_goal(&self, elapsed: Duration, idle_interval: Duration) -> Result<Option<Goal>, Error> {
        let buffer = &self.recorder.buffer;
        // Save a segment early during a burst of writes, which could overflow the entry buffer before the next regular
        // save.
        let is_filling = buffer.bytes() >= self.segment_bytes / 2;
        if buffer.has_unsaved() {
            Ok((is_filling || elapsed >= SAVE_INTERVAL).then(|| self.buffered_goal()))
        } else {
            (elapsed >= idle_interval).then(|| self.confirmed_goal()).transpose()
        }
    }

    /// Starts the maintenance job that is due, if any, and checks whether a full backup should be written now.
    pub fn needs_full_backup(&mut self, head: &Segment) -> Result<bool, Error> {
        Ok(self.maintenance.needs_full_backup(head, self.running_time(head))?)
    }

    /// Fails if the target directory no longer contains this writer's backup, because its volume is probably not
    /// mounted. Objects written there would fill the wrong disk, and be hidden by the next mount.
    pub fn check_mounted(&self) -> Result<(), Error> {
        match &self.backup_state {
            Some(backup_state) if self.archive.is_backup_missing(backup_state.timeline)? => {
                self.check_key().and(Err(Error::BackupMissing))
            }
            _ => Ok(()),
        }
    }

    /// Fails if this writer has no encryption key although it has seen the backup use one. Only the persisted backup
    /// state can show this, because the target may have been emptied, or a member running an earlier release may have
    /// written the newest segments unencrypted.
    pub fn check_key(&self) -> Result<(), Error> {
        match self.backup_state.as_ref().and_then(|backup_state| backup_state.key.clone()) {
            Some(key) if self.archive.key_id().is_none() => Err(Error::MissingKey(key)),
            _ => Ok(()),
        }
    }

    pub fn buffered_goal(&self) -> Goal {
        Goal { point: self.recorder.buffer.end(), is_confirmed: false }
    }

    /// Catches up with the leader, as a linearizable read does, and returns the cluster's current state as the point up
    /// to which segments are to be written.
    pub fn confirmed_goal(&self) -> Result<Goal, Error> {
        let now = self.recorder.now();
        self.recorder.catch_up()?;
        Ok(Goal {
            point: RestorePoint { time: now.time, ..self.recorder.buffer.end() },
            is_confirmed: now.is_reliable,
        })
    }

    /// Records `segment` as this cluster's newest segment, and persists its timeline and key ID if they have changed.
    /// A failed write is retried at the next call.
    pub fn record_head(&mut self, segment: &Segment) {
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
        if !self.is_state_persisted || has_changed {
            let written = self.recorder.host.write_backup_state(&backup_state);
            if let Err(error) = &written {
                self.monitor.report_failure("cannot record the backup state in the data directory", error);
            }
            self.backup_state = Some(backup_state);
            self.is_state_persisted = written.is_ok();
        }
    }

    /// Writes one or more segments, until one ends at `goal`. Returns the last segment.
    pub fn save(&mut self, mut continuation: Continuation, goal: Goal) -> Result<Segment, Error> {
        loop {
            let previous = continuation.previous();
            let next = continuation.next();
            let SegmentId { timeline, number } = next;
            // Check that the preceding segment still exists. The target may have been emptied, or this writer may have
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
            self.record_saved(&segment, started);
            if segment.header.end.index == goal.point.index {
                return Ok(segment);
            }
            continuation = Continuation::Unbroken(segment);
        }
    }

    /// Records that the target has accepted this writer's `segment`, whose upload began at the uptime `started`.
    pub fn record_saved(&mut self, segment: &Segment, started: Duration) {
        let earlier_timeline = self.backup_state.as_ref().map(|backup_state| backup_state.timeline);
        self.monitor.segment_saved(segment, earlier_timeline);
        self.known_head = KnownHead { digest: segment.digest.clone(), since: started };
        self.record_head(segment);
        self.recorder.buffer.mark_saved_through(segment.header.end.index);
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

    /// Returns the current time on the clock that measures the backup's retention period: the time recorded in
    /// `newest`, plus the uptime since this writer learned of that segment. `newest` must be the segment that was last
    /// passed to `record_head`.
    fn running_time(&self, newest: &Segment) -> i64 {
        let elapsed = self.uptime().saturating_sub(self.known_head.since);
        newest.running_time().saturating_add(micros(elapsed))
    }

    fn uptime(&self) -> Duration {
        self.recorder.host.uptime()
    }
}
