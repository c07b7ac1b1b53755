//! Decides when the member that writes the log also writes a base, and prunes. That work has a thread of its own, so
//! that segments continue meanwhile.

use std::io;
use std::sync::Arc;
use std::thread::{Builder, JoinHandle};
use std::time::{Duration, Instant};

use super::monitor::BackupMonitor;
use crate::archive::{Archive, Base, Error, Segment, records};
use crate::state::snapshot::SnapshotSource;

/// A newer base is written after this time, or after the time that moments are kept.
const BASE_INTERVAL: Duration = Duration::from_secs(24 * 3600);
/// It is also written when the log has twice the size of the base, and at least this one. That bounds a restore.
const MIN_LOG_BYTES: u64 = 256 << 20;
const INSPECTION_INTERVAL: Duration = Duration::from_secs(3600);
const ROOM_INTERVAL: Duration = Duration::from_secs(10);
const RETRY_PAUSE: Duration = Duration::from_secs(5);

/// See the module.
pub(super) struct Upkeep {
    archive: Arc<Archive>,
    keep: Duration,
    monitor: BackupMonitor,
    running: Option<JoinHandle<Result<Option<Base>, Error>>>,
    /// The result of the last inspection, and its time.
    inspected: Option<(Option<Base>, Instant)>,
    made_room: Option<Instant>,
    not_before: Instant,
}

impl Upkeep {
    pub fn new(archive: Arc<Archive>, keep: Duration, monitor: BackupMonitor) -> Self {
        Self {
            archive,
            keep,
            monitor,
            running: None,
            inspected: None,
            made_room: None,
            not_before: Instant::now(),
        }
    }

    /// Whether a base should be written now. Begins an inspection if the answer needs one.
    pub fn needs_base(&mut self, head: &Segment) -> io::Result<bool> {
        if !self.is_ready() {
            return Ok(false);
        }
        let is_recent = |(_, at): &&(_, Instant)| at.elapsed() < INSPECTION_INTERVAL.min(self.keep);
        let Some((base, _)) = self.inspected.as_ref().filter(is_recent) else {
            return self.begin(head.timeline, |_| Ok(())).map(|()| false);
        };
        let is_of_run = |base: &&Base| (base.timeline, base.header.run) == (head.timeline, head.header.run);
        let base = base.as_ref().filter(is_of_run);
        self.monitor.set_has_base(base.is_some());
        Ok(base.is_none_or(|base| self.is_outdated(base, head)))
    }

    /// `state` is that at the end of `head`, which this member wrote.
    pub fn write_base(&mut self, head: Segment, state: SnapshotSource) -> io::Result<()> {
        self.begin(head.timeline, move |archive| {
            let (began, base) = (Instant::now(), archive.write_base(&head, state)?);
            let (name, revision, bytes) = (base.name(), base.header.end.revision, base.header.bytes);
            tracing::info!(name, revision, bytes, took = ?began.elapsed(), "wrote a base of the backup");
            Ok(())
        })
    }

    /// Prunes now and then while segments fail, because the target may be full.
    pub fn make_room(&mut self, timeline: u64) -> io::Result<()> {
        if self.is_ready() && self.made_room.is_none_or(|at| at.elapsed() >= ROOM_INTERVAL) {
            self.made_room = Some(Instant::now());
            self.begin(timeline, |_| Ok(()))?;
        }
        Ok(())
    }

    /// Another member may have written a base.
    pub fn forget(&mut self) {
        self.inspected = None;
    }

    /// Another member writes the log now, and reports a missing base.
    pub fn resign(&mut self) {
        self.monitor.set_has_base(true);
        self.forget();
    }

    /// Waits for the running work.
    pub fn wait(&mut self) {
        match self.running.take().map(|thread| thread.join().expect("a panic ends the process")) {
            Some(Ok(base)) => self.inspected = Some((base, Instant::now())),
            Some(Err(error)) => {
                self.monitor.failed("cannot write or read a base of the backup; trying again", &error);
                self.not_before = Instant::now() + RETRY_PAUSE;
            }
            None => {}
        }
    }

    fn is_ready(&mut self) -> bool {
        if self.running.as_ref().is_some_and(JoinHandle::is_finished) {
            self.wait();
        }
        self.running.is_none() && Instant::now() >= self.not_before
    }

    fn is_outdated(&self, base: &Base, head: &Segment) -> bool {
        let log_bytes = head.header.log_bytes.saturating_sub(base.header.log_bytes);
        let is_old =
            records::now().saturating_sub(base.header.end.time) > micros(BASE_INTERVAL.min(self.keep));
        let is_outgrown = log_bytes > MIN_LOG_BYTES.max(base.header.bytes.saturating_mul(2));
        (is_old && log_bytes > 0) || is_outgrown || base.key.as_deref() != self.archive.key_id()
    }

    /// Does some work, prunes, and inspects the timeline.
    fn begin(
        &mut self,
        timeline: u64,
        work: impl FnOnce(&Archive) -> Result<(), Error> + Send + 'static,
    ) -> io::Result<()> {
        let (archive, keep, monitor) = (self.archive.clone(), self.keep, self.monitor.clone());
        self.running = Some(Builder::new().name("backup-base".to_owned()).spawn(move || {
            let done = work(&archive);
            // A full target needs this most. One that forbids removals can still take a backup.
            if let Err(error) = archive.prune(timeline, records::now().saturating_sub(micros(keep))) {
                monitor.failed("cannot remove old objects of the backup", &error);
            }
            done.and_then(|()| archive.current_base(timeline))
        })?);
        Ok(())
    }
}

fn micros(time: Duration) -> i64 {
    i64::try_from(time.as_micros()).unwrap_or(i64::MAX)
}
