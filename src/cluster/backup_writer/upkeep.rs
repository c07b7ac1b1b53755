//! Decides when the member that writes the log also writes a base, reads the backup again, and prunes. That work runs
//! as a job on another thread, so that segments continue meanwhile. Ages are measured by `Segment::running_time`.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, sync_channel};
use std::time::{Duration, Instant};

use super::monitor::BackupMonitor;
use super::{BackupHost, micros};
use crate::backup::{Archive, Base, Error, Segment};
use crate::state::snapshot::SnapshotSource;

/// A newer base is written after this time, or after the time that moments are kept.
const BASE_INTERVAL: Duration = Duration::from_secs(24 * 3600);
/// It is also written when the log has twice the size of the base, and at least this one. That bounds a restore.
const MIN_LOG_BYTES: u64 = 256 << 20;
const INSPECTION_INTERVAL: Duration = Duration::from_secs(3600);
/// The current base and its segments are read this often, and after each start.
const AUDIT_INTERVAL: Duration = Duration::from_secs(6 * 3600);
const REQUEST_INTERVAL: Duration = Duration::from_secs(10);
const ROOM_INTERVAL: Duration = Duration::from_secs(10);
const RETRY_PAUSE: Duration = Duration::from_secs(5);
/// The pause doubles with each base that fails, because Object Lock keeps the parts of every attempt.
const MAX_BASE_PAUSE: Duration = Duration::from_secs(900);

/// The schedule of the jobs, and the one that runs. Its points in time are readings of the uptime.
pub(super) struct Upkeep {
    archive: Archive,
    keep: Duration,
    host: Arc<dyn BackupHost>,
    monitor: BackupMonitor,
    running: Option<RunningJob>,
    /// The base that protects the present, and the time until which that is believed.
    inspected: Option<(Option<Base>, Duration)>,
    /// The newest segment after which an operator has requested a base.
    requested_after: Option<(u64, u64)>,
    next_request: Duration,
    next_audit: Duration,
    next_room: Duration,
    next_base: Duration,
    /// The end of the pause after a failure.
    not_before: Duration,
    base_pause: Duration,
}

/// Each task ends with pruning.
enum Task {
    Inspect,
    Audit,
    MakeRoom,
    WriteBase(SnapshotSource),
}

struct RunningJob {
    result: Receiver<Result<Finding, Error>>,
    writes_base: bool,
}

#[derive(Default)]
struct Finding {
    /// The base that protects the present.
    base: Option<Base>,
    /// The job has written or read all of it.
    is_verified: bool,
}

struct Job {
    archive: Archive,
    monitor: BackupMonitor,
    head: Segment,
    /// Bases up to this running time are older than all moments that are kept.
    old_through: i64,
}

impl Upkeep {
    pub fn new(archive: Archive, keep: Duration, host: Arc<dyn BackupHost>, monitor: BackupMonitor) -> Self {
        Self {
            archive,
            keep,
            host,
            monitor,
            running: None,
            inspected: None,
            requested_after: None,
            next_request: Duration::ZERO,
            next_audit: Duration::ZERO,
            next_room: Duration::ZERO,
            next_base: Duration::ZERO,
            not_before: Duration::ZERO,
            base_pause: RETRY_PAUSE,
        }
    }

    /// Whether a base should be written now. Begins an inspection if the answer needs one.
    pub fn needs_base(&mut self, head: &Segment, running_time: i64) -> io::Result<bool> {
        if !self.is_ready() {
            return Ok(false);
        }
        self.read_requests(head);
        let now = self.host.uptime();
        let Some((base, _)) = self.inspected.as_ref().filter(|(_, until)| now < *until) else {
            let task = if now >= self.next_audit { Task::Audit } else { Task::Inspect };
            return self.begin(task, head, running_time).map(|()| false);
        };
        let base = base.as_ref().filter(|base| protects(base, head));
        self.monitor.set_has_base(base.is_some());
        Ok(now >= self.next_base && base.is_none_or(|base| self.is_outdated(base, head, running_time)))
    }

    /// `state` is that at the end of `head`, which this member has just written.
    pub fn write_base(&mut self, head: &Segment, state: SnapshotSource) -> io::Result<()> {
        self.begin(Task::WriteBase(state), head, head.running_time())
    }

    /// Prunes now and then while segments fail, because the target may be full. Pruning may download a whole base, so
    /// the pause after it grows with `backoff`.
    pub fn make_room(&mut self, head: &Segment, running_time: i64, backoff: Duration) -> io::Result<()> {
        if self.is_ready() && self.host.uptime() >= self.next_room {
            let pause = backoff.clamp(ROOM_INTERVAL, MAX_BASE_PAUSE).min(self.keep);
            self.next_room = self.host.uptime() + pause;
            self.begin(Task::MakeRoom, head, running_time)?;
        }
        Ok(())
    }

    /// Another member may have written a base.
    pub fn forget(&mut self) {
        self.inspected = None;
    }

    /// Another member writes the log now.
    pub fn resign(&mut self) {
        self.monitor.resign();
        self.forget();
    }

    /// Waits for a base that is being written. Other work can be interrupted without a loss.
    pub fn wait_for_base(&mut self) {
        if let Some(Ok(result)) =
            self.running.as_ref().filter(|job| job.writes_base).map(|job| job.result.recv())
        {
            self.end_job(result);
        }
    }

    fn is_ready(&mut self) -> bool {
        if let Some(Ok(result)) = self.running.as_ref().map(|job| job.result.try_recv()) {
            self.end_job(result);
        }
        self.running.is_none() && self.host.uptime() >= self.not_before
    }

    fn end_job(&mut self, result: Result<Finding, Error>) {
        let (now, job) = (self.host.uptime(), self.running.take().expect("the result is that of a job"));
        match result {
            Ok(Finding { base, is_verified }) => {
                // An inspection only lists objects, and would take a damaged base for good. So after damage the audit
                // stays due, until a new base is written.
                if is_verified && base.is_some() {
                    self.next_audit = now + AUDIT_INTERVAL;
                }
                if job.writes_base && base.is_some() {
                    self.base_pause = RETRY_PAUSE;
                    self.monitor.set_has_base(true);
                }
                self.inspected = Some((base, now + INSPECTION_INTERVAL.min(self.keep)));
            }
            Err(error) => {
                self.monitor.failed("cannot write or read a full backup; retrying", &error);
                self.not_before = now + RETRY_PAUSE;
                if job.writes_base {
                    self.next_base = now + self.base_pause;
                    self.base_pause = MAX_BASE_PAUSE.min(self.base_pause * 2);
                }
            }
        }
    }

    fn read_requests(&mut self, head: &Segment) {
        if self.host.uptime() < self.next_request {
            return;
        }
        self.next_request = self.host.uptime() + REQUEST_INTERVAL;
        match self.archive.requests(head.timeline) {
            Ok(requests) => {
                let newest = requests.into_iter().filter(|segment| *segment <= head.number).max();
                self.requested_after = newest.map(|segment| (head.timeline, segment));
            }
            Err(error) => self.monitor.failed("cannot read the requests for a full backup", &error),
        }
    }

    fn is_outdated(&self, base: &Base, head: &Segment, running_time: i64) -> bool {
        // A base from the future has a negative age.
        let age = running_time.saturating_sub(base.running_time());
        let is_old = !(0..=micros(BASE_INTERVAL.min(self.keep))).contains(&age) && head.number > base.number;
        let log_bytes = head.header.log_bytes.saturating_sub(base.header.log_bytes);
        let is_outgrown = log_bytes > MIN_LOG_BYTES.max(base.header.bytes.saturating_mul(2));
        let is_requested = self
            .requested_after
            .is_some_and(|(timeline, last)| timeline == base.timeline && last >= base.number);
        is_old || is_outgrown || is_requested || base.key.as_deref() != self.archive.key_id()
    }

    fn begin(&mut self, task: Task, head: &Segment, running_time: i64) -> io::Result<()> {
        let job = Job {
            archive: self.archive.clone(),
            monitor: self.monitor.clone(),
            head: head.clone(),
            old_through: running_time.saturating_sub(micros(self.keep)),
        };
        let writes_base = matches!(task, Task::WriteBase(_));
        let (sender, result) = sync_channel(1);
        // The receiver is gone after a stop.
        self.host.spawn(Box::new(move || drop(sender.send(job.run(task)))))?;
        self.running = Some(RunningJob { result, writes_base });
        Ok(())
    }
}

impl Job {
    fn run(&self, task: Task) -> Result<Finding, Error> {
        let needs_room = matches!(task, Task::MakeRoom);
        let current = || self.archive.current_base(self.head.timeline);
        let found = match task {
            Task::Inspect | Task::MakeRoom => current().map(|base| Finding { base, is_verified: false }),
            Task::Audit => current().map(|base| self.audit(base)),
            Task::WriteBase(state) => {
                self.write_base(state).and_then(|()| Ok(Finding { base: current()?, is_verified: true }))
            }
        };
        // Pruning may take long, and only one job runs at a time. While the present has no base, it is skipped so that
        // the base begins at once, unless the target may be too full for one.
        let lacks_base =
            found.as_ref().is_ok_and(|found| !found.base.iter().any(|base| protects(base, &self.head)));
        if needs_room || !lacks_base {
            self.prune();
        }
        found
    }

    fn write_base(&self, state: SnapshotSource) -> Result<(), Error> {
        let (began, base) = (Instant::now(), self.archive.write_base(&self.head, state)?);
        let (name, revision, bytes) = (base.name(), base.header.end.revision, base.header.bytes);
        tracing::info!(name, revision, bytes, took = ?began.elapsed(), "wrote a full backup");
        Ok(())
    }

    /// Reads all that a restore of the present needs.
    fn audit(&self, base: Option<Base>) -> Finding {
        let Some(base) = base.filter(|base| protects(base, &self.head)) else { return Finding::default() };
        match self.archive.check_base(&base).and_then(|()| self.archive.check_log(&base, self.head.number)) {
            Ok(()) => Finding { base: Some(base), is_verified: true },
            Err(flaw) if flaw.is_flaw() => {
                self.monitor
                    .failed("the backup cannot restore the current state; writing a new full backup", &flaw);
                Finding::default()
            }
            // A target that fails proves nothing about its objects, so the next inspection repeats the audit. Failing
            // the job would read the whole base again every few seconds, and hold up the next base.
            Err(error) => {
                self.monitor.failed("cannot check the backup objects", &error);
                Finding { base: Some(base), is_verified: false }
            }
        }
    }

    /// A failure is only reported, because a target that forbids removals can still take a backup.
    fn prune(&self) {
        // A base after `head` is another member's, whose running time this one has not seen.
        let is_old = |base: &Base| base.number <= self.head.number && base.running_time() <= self.old_through;
        match self.archive.prune(self.head.timeline, &is_old) {
            Ok(Some(oldest)) => {
                let (before, revision) = (oldest.name(), oldest.header.end.revision);
                tracing::info!(before, revision, "removed old backup objects");
            }
            Ok(None) => {}
            Err(error) => self.monitor.failed("cannot remove old backup objects", &error),
        }
    }
}

/// Whether the log leads from a base to this segment without a gap.
fn protects(base: &Base, head: &Segment) -> bool {
    (base.timeline, base.header.run) == (head.timeline, head.header.run)
}

#[cfg(test)]
mod tests;
