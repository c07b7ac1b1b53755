//! Schedules the backup writer's maintenance jobs, which run one at a time on another thread so that they do not block
//! segments. The *current* full backup is the one from which the change log leads to the newest segment without a gap.
//! The jobs are:
//!
//! - an *inspection*, which lists objects to find the current full backup;
//! - an *audit*, which also reads that full backup and its segments to verify them;
//! - writing a new full backup;
//! - pruning old objects, which is normally also the last step of the other jobs.
//!
//! Ages are measured in running time (see `Segment::running_time`), so that a wrong system date cannot erase the
//! backup.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, sync_channel};
use std::time::{Duration, Instant};

use super::monitor::BackupMonitor;
use super::{BackupHost, SegmentId, micros};
use crate::backup::{Archive, Error, FullBackup, Segment};

/// A new full backup is written when the current one is this old, or older than `--backup-keep` if that is shorter.
const FULL_BACKUP_INTERVAL: Duration = Duration::from_hours(24);
/// A new full backup is written when the change log since the last full backup exceeds both this size and twice the
/// size of that full backup. This bounds the restore time.
const MIN_LOG_BYTES: u64 = 256 << 20;
const INSPECTION_INTERVAL: Duration = Duration::from_hours(1);
/// Interval between audits, which verify the latest full backup and the segments after it by reading them. An audit is
/// also due after each startup.
const AUDIT_INTERVAL: Duration = Duration::from_hours(6);
const REQUEST_INTERVAL: Duration = Duration::from_secs(10);
const FREE_SPACE_INTERVAL: Duration = Duration::from_secs(10);
const RETRY_PAUSE: Duration = Duration::from_secs(5);
/// Maximum delay before a failed full backup is retried. The delay doubles with each failure, because S3 Object Lock
/// retains the objects uploaded by every attempt.
const MAX_FULL_BACKUP_PAUSE: Duration = Duration::from_secs(900);

/// Writes the state at the end of the given segment as a full backup.
pub(crate) type WriteFullBackup = Box<dyn FnOnce(&Archive, &Segment) -> Result<FullBackup, Error> + Send>;

/// The schedule of the backup's maintenance jobs, and the job that is running. All deadlines are readings of the host's
/// uptime.
pub(crate) struct Maintenance {
    archive: Archive,
    retention: Duration,
    host: Arc<dyn BackupHost>,
    monitor: BackupMonitor,
    running: Option<RunningJob>,
    inspection: Option<Inspection>,
    /// The segment that was the newest when an operator last requested a full backup. Only a full backup at a later
    /// segment satisfies that request.
    requested_after: Option<SegmentId>,
    next_request: Duration,
    next_audit: Duration,
    next_free_space: Duration,
    next_full_backup: Duration,
    /// After a failed job, no job starts before this uptime.
    not_before: Duration,
    full_backup_pause: Duration,
    /// The size of the snapshot that was last downloaded for a full backup, or 0 in a member. A snapshot includes
    /// history and free pages, so it can cost the source far more than the size of the full backup suggests.
    pub snapshot_bytes: u64,
}

/// What the last successful maintenance job found in the backup.
struct Inspection {
    /// The full backup from which the latest state can be restored, if the job found one.
    full_backup: Option<FullBackup>,
    /// The uptime at which this result expires, so that the backup's objects must be listed again.
    valid_until: Duration,
}

/// The kinds of backup maintenance job. Each ends by pruning old objects, unless writing a missing full backup is more
/// urgent.
enum Task {
    Inspect,
    Audit,
    FreeSpace,
    WriteFullBackup(WriteFullBackup),
}

struct RunningJob {
    result: Receiver<Result<JobOutcome, Error>>,
    writes_full_backup: bool,
}

#[derive(Default)]
struct JobOutcome {
    /// The full backup from which the latest state can be restored, if the job found one.
    full_backup: Option<FullBackup>,
    /// Whether the maintenance job has written or read all data of the full backup that it found, as opposed to only
    /// listing its objects.
    is_verified: bool,
}

struct Job {
    archive: Archive,
    monitor: BackupMonitor,
    head: Segment,
    /// Full backups taken up to this time are older than the retention period. It is measured on a clock that advances
    /// only while a member that writes the backup is running.
    retention_cutoff: i64,
}

impl Maintenance {
    pub fn new(
        archive: Archive,
        retention: Duration,
        host: Arc<dyn BackupHost>,
        monitor: BackupMonitor,
    ) -> Self {
        Self {
            archive,
            retention,
            host,
            monitor,
            running: None,
            inspection: None,
            requested_after: None,
            next_request: Duration::ZERO,
            next_audit: Duration::ZERO,
            next_free_space: Duration::ZERO,
            next_full_backup: Duration::ZERO,
            not_before: Duration::ZERO,
            full_backup_pause: RETRY_PAUSE,
            snapshot_bytes: 0,
        }
    }

    /// Checks whether a full backup should be written now. If this member's knowledge of the existing full backups is
    /// out of date, starts a job that lists or verifies them, and returns `false`.
    pub fn needs_full_backup(&mut self, head: &Segment, running_time: i64) -> io::Result<bool> {
        if !self.is_ready() {
            return Ok(false);
        }
        self.read_requests(head);
        let now = self.host.uptime();
        let Some(inspection) = self.inspection.as_ref().filter(|inspection| now < inspection.valid_until)
        else {
            let task = if now >= self.next_audit { Task::Audit } else { Task::Inspect };
            return self.start_job(task, head, running_time).map(|()| false);
        };
        let full_backup = inspection.full_backup.as_ref().filter(|full_backup| leads_to(full_backup, head));
        self.monitor.set_has_full_backup(full_backup.is_some());
        Ok(now >= self.next_full_backup
            && full_backup.is_none_or(|full_backup| self.is_outdated(full_backup, head, running_time)))
    }

    /// Starts a job that writes a full backup at the end of `head`, a segment that this member has just written.
    pub fn write_full_backup(&mut self, head: &Segment, write: WriteFullBackup) -> io::Result<()> {
        self.start_job(Task::WriteFullBackup(write), head, head.running_time())
    }

    /// Starts a pruning job if one is due. Called while segment writes fail, because the target may be full. Pruning
    /// may download a whole full backup, so the interval between these jobs grows with `backoff`.
    pub fn free_space(&mut self, head: &Segment, running_time: i64, backoff: Duration) -> io::Result<()> {
        if self.is_ready() && self.host.uptime() >= self.next_free_space {
            let pause = backoff.clamp(FREE_SPACE_INTERVAL, MAX_FULL_BACKUP_PAUSE).min(self.retention);
            self.next_free_space = self.host.uptime() + pause;
            self.start_job(Task::FreeSpace, head, running_time)?;
        }
        Ok(())
    }

    /// Forgets which full backup the last maintenance job found, because another member may have written a newer one
    /// since.
    pub fn invalidate_inspection(&mut self) {
        self.inspection = None;
    }

    /// Forgets the latest full backup and the backup's progress, which only the member that writes the backup tracks.
    /// Called while this member is not writing it.
    pub fn resign(&mut self) {
        self.monitor.resign();
        self.invalidate_inspection();
    }

    /// Waits for a full backup that is being written, at shutdown. Other jobs can be interrupted without loss.
    pub fn wait_for_full_backup(&mut self) {
        if let Some(Ok(result)) =
            self.running.as_ref().filter(|job| job.writes_full_backup).map(|job| job.result.recv())
        {
            self.finish_job(result);
        }
    }

    fn is_ready(&mut self) -> bool {
        if let Some(Ok(result)) = self.running.as_ref().map(|job| job.result.try_recv()) {
            self.finish_job(result);
        }
        self.running.is_none() && self.host.uptime() >= self.not_before
    }

    fn finish_job(&mut self, result: Result<JobOutcome, Error>) {
        let now = self.host.uptime();
        let job = self.running.take().expect("the result is that of a job");
        match result {
            Ok(JobOutcome { full_backup, is_verified }) => {
                // Postpone the next audit (a complete read of the latest full backup and its segments) only if this job
                // verified a full backup. After an audit finds damage, audits thus stay due until a new full backup is
                // written. A job that only lists objects would accept the damaged one.
                if is_verified && full_backup.is_some() {
                    self.next_audit = now + AUDIT_INTERVAL;
                }
                if job.writes_full_backup && full_backup.is_some() {
                    self.full_backup_pause = RETRY_PAUSE;
                    self.monitor.set_has_full_backup(true);
                }
                let valid_until = now + INSPECTION_INTERVAL.min(self.retention);
                self.inspection = Some(Inspection { full_backup, valid_until });
            }
            Err(error) => {
                self.monitor.report_failure("cannot write or read a full backup; retrying", &error);
                self.not_before = now + RETRY_PAUSE;
                if job.writes_full_backup {
                    self.next_full_backup = now + self.full_backup_pause;
                    self.full_backup_pause = MAX_FULL_BACKUP_PAUSE.min(self.full_backup_pause * 2);
                }
            }
        }
    }

    fn read_requests(&mut self, head: &Segment) {
        if self.host.uptime() < self.next_request {
            return;
        }
        self.next_request = self.host.uptime() + REQUEST_INTERVAL;
        match self.archive.full_backup_requests(head.timeline) {
            Ok(requests) => {
                let newest = requests.into_iter().filter(|segment| *segment <= head.number).max();
                self.requested_after = newest.map(|number| SegmentId { timeline: head.timeline, number });
            }
            Err(error) => self.monitor.report_failure("cannot read the requests for a full backup", &error),
        }
    }

    fn is_outdated(&self, full_backup: &FullBackup, head: &Segment, running_time: i64) -> bool {
        // A negative age means that the full backup is dated in the future, which also counts as outdated.
        let age = running_time.saturating_sub(full_backup.running_time());
        let max_age = micros(FULL_BACKUP_INTERVAL.min(self.retention));
        let is_old = !(0..=max_age).contains(&age) && head.number > full_backup.number;
        let log_bytes = head.header.log_bytes.saturating_sub(full_backup.header.log_bytes);
        let cost_bytes = full_backup.header.bytes.max(self.snapshot_bytes);
        let is_outgrown = log_bytes > MIN_LOG_BYTES.max(cost_bytes.saturating_mul(2));
        let is_requested = self.requested_after.is_some_and(|segment| {
            segment.timeline == full_backup.timeline && segment.number >= full_backup.number
        });
        let has_other_key = full_backup.key.as_deref() != self.archive.key_id();
        is_old || is_outgrown || is_requested || has_other_key
    }

    fn start_job(&mut self, task: Task, head: &Segment, running_time: i64) -> io::Result<()> {
        let job = Job {
            archive: self.archive.clone(),
            monitor: self.monitor.clone(),
            head: head.clone(),
            retention_cutoff: running_time.saturating_sub(micros(self.retention)),
        };
        let writes_full_backup = matches!(task, Task::WriteFullBackup(_));
        let (sender, result) = sync_channel(1);
        // Ignore a failed send: the receiver is gone after a shutdown.
        self.host.spawn(Box::new(move || drop(sender.send(job.run(task)))))?;
        self.running = Some(RunningJob { result, writes_full_backup });
        Ok(())
    }
}

impl Job {
    fn run(&self, task: Task) -> Result<JobOutcome, Error> {
        let needs_space = matches!(task, Task::FreeSpace);
        let current = || self.archive.current_full_backup(self.head.timeline);
        let found = match task {
            Task::Inspect | Task::FreeSpace => {
                current().map(|full_backup| JobOutcome { full_backup, is_verified: false })
            }
            Task::Audit => current().map(|full_backup| self.audit(full_backup)),
            Task::WriteFullBackup(write) => self
                .write_full_backup(write)
                .and_then(|()| Ok(JobOutcome { full_backup: current()?, is_verified: true })),
        };
        // Pruning may take long, and only one job runs at a time. If no full backup can restore the latest state, skip
        // pruning so that a new full backup can start immediately, unless the backup target may be too full for it.
        let lacks_full_backup = found.as_ref().is_ok_and(|found| {
            !found.full_backup.iter().any(|full_backup| leads_to(full_backup, &self.head))
        });
        if needs_space || !lacks_full_backup {
            self.prune();
        }
        found
    }

    fn write_full_backup(&self, write: WriteFullBackup) -> Result<(), Error> {
        let started = Instant::now();
        let full_backup = write(&self.archive, &self.head)?;
        let name = full_backup.name();
        let revision = full_backup.header.end.revision;
        let bytes = full_backup.header.bytes;
        tracing::info!(name, revision, bytes, took = ?started.elapsed(), "wrote a full backup");
        Ok(())
    }

    /// Verifies every object that a restore of the latest state needs: the full backup and the segments after it.
    fn audit(&self, full_backup: Option<FullBackup>) -> JobOutcome {
        let Some(full_backup) = full_backup.filter(|full_backup| leads_to(full_backup, &self.head)) else {
            return JobOutcome::default();
        };
        let checked = self
            .archive
            .check_full_backup(&full_backup)
            .and_then(|()| self.archive.check_change_log(&full_backup, self.head.number));
        match checked {
            Ok(()) => JobOutcome { full_backup: Some(full_backup), is_verified: true },
            Err(defect) if defect.is_defect() => {
                self.monitor.report_failure(
                    "the backup cannot restore the current state; writing a new full backup",
                    &defect,
                );
                JobOutcome::default()
            }
            // A failure to reach the backup target proves nothing about its objects, so return the full backup as
            // unverified, and verify it when the next periodic check is due. Failing the job instead would read the
            // whole full backup again every few seconds, and delay the next full backup.
            Err(error) => {
                self.monitor.report_failure("cannot check the backup objects", &error);
                JobOutcome { full_backup: Some(full_backup), is_verified: false }
            }
        }
    }

    /// Deletes the objects that are older than the retention period. A failure is only reported, because a target that
    /// forbids deletions can still accept a backup.
    fn prune(&self) {
        // A full backup after the newest segment that this member knows was written by another member. This member
        // cannot tell its age, so it never counts as expired.
        let is_expired = |full_backup: &FullBackup| {
            full_backup.number <= self.head.number && full_backup.running_time() <= self.retention_cutoff
        };
        match self.archive.prune(self.head.timeline, &is_expired) {
            Ok(Some(oldest)) => {
                let before = oldest.name();
                let revision = oldest.header.end.revision;
                tracing::info!(before, revision, "removed old backup objects");
            }
            Ok(None) => {}
            Err(error) => self.monitor.report_failure("cannot remove old backup objects", &error),
        }
    }
}

/// Checks whether the change log leads from `full_backup` to the segment `head` without a gap.
fn leads_to(full_backup: &FullBackup, head: &Segment) -> bool {
    full_backup.timeline == head.timeline && full_backup.header.run == head.header.run
}

#[cfg(test)]
mod tests;
