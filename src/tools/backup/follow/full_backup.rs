//! Makes full backups from snapshots of the source. Both steps run in the background, while segments are being saved:
//!
//! 1. Download a snapshot, and record the changes to leases, users and roles that the watch could not see.
//! 2. Write the snapshot and the later segments as a full backup, and compare it with the change log.
//!
//! If the target fails in the second step, the snapshot is kept, so that the retry needs no new download.

mod changes;

use std::sync::Arc;
use std::sync::mpsc::{Receiver, TryRecvError, sync_channel};
use std::thread::Builder;
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::connection::Connection;
use super::download::Download;
use super::feed::Feed;
use super::{Context, Error};
use crate::backup::{
    self, Archive, Bounds, DownloadRecord, FullBackup, Replay, Segment, SnapshotBase, SnapshotOutline,
    records,
};
use crate::cluster::backup_writer::{BackupMonitor, SegmentAppender};
use crate::state::etcd_files::Restore;
use crate::storage::TableWrite;
use crate::wire::etcdserverpb::RangeRequest;
use changes::{LastSnapshot, RequestPause};

/// The minimum interval between reads from the target of the last download's record, or of the last snapshot's outline.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The speed from which a download's duration is estimated in advance. If the process is killed during the download,
/// that estimate determines the pause before the next one.
const ASSUMED_BYTES_PER_MILLI: u64 = 50_000;
/// A snapshot that could not be uploaded is discarded at this age, because its users and roles become outdated.
const MAX_SNAPSHOT_AGE: Duration = Duration::from_hours(6);

pub(super) struct FullBackups {
    context: &'static Context,
    monitor: BackupMonitor,
    stage: Stage,
    next_check: Instant,
    next_read: Instant,
    /// The number of the download record whose pause was last logged.
    logged_pause: Option<u64>,
    last_snapshot: LastSnapshot,
    request_pause: RequestPause,
}

enum Stage {
    Idle,
    /// A download or an upload is running. The channel receives the snapshot if it still has to be uploaded, or an
    /// error that must end the process. Otherwise it closes without a message.
    Busy(Receiver<Result<Box<Snapshot>, Error>>),
    Downloaded(Box<Snapshot>),
}

struct Snapshot {
    base: SnapshotBase,
    /// The previous full backup, if a usable one exists. Replaying the change log from it must produce the same state
    /// as the new full backup.
    previous: Option<FullBackup>,
    record: DownloadRecord,
    downloaded_at: Instant,
}

impl FullBackups {
    pub fn new(context: &'static Context, monitor: BackupMonitor) -> Self {
        Self {
            context,
            monitor,
            stage: Stage::Idle,
            next_check: Instant::now(),
            next_read: Instant::now(),
            logged_pause: None,
            last_snapshot: LastSnapshot::default(),
            request_pause: RequestPause::default(),
        }
    }

    /// Starts a task that compares the cluster with the last snapshot until `feed` is closed. `head` is the segment
    /// that the feed continues without a gap, if there is one.
    pub fn check_for_changes(&mut self, feed: &Arc<Feed>, head: Option<&Segment>) {
        self.context.health.old_users.set(head.is_some_and(Segment::has_old_users).into());
        // Use a new `LastSnapshot`, so that a download that an earlier feed left running cannot update it. That
        // download's snapshot will be discarded.
        self.last_snapshot = LastSnapshot::default();
        self.context
            .runtime
            .spawn(self.last_snapshot.clone().compare_with(feed.clone(), self.monitor.clone()));
    }

    /// Requests a full backup after `head` if the cluster has changed in a way that the change log does not cover.
    pub fn request_after_change(&mut self, head: &Segment) -> Result<(), Error> {
        let now = Instant::now();
        if matches!(self.stage, Stage::Idle)
            && self.last_snapshot.needs_request()
            && self.request_pause.has_ended(now)
        {
            self.context.archive.request_full_backup(head.timeline, head.number)?;
            self.last_snapshot.set_requested();
            self.request_pause.restart(now);
        }
        Ok(())
    }

    /// Collects the result of the running step, and discards a snapshot that cannot become a full backup at `head`.
    pub fn poll(&mut self, head: &Segment) -> Result<(), Error> {
        if let Stage::Busy(result) = &self.stage {
            match result.try_recv() {
                Ok(snapshot) => self.stage = Stage::Downloaded(snapshot?),
                Err(TryRecvError::Disconnected) => self.stage = Stage::Idle,
                Err(TryRecvError::Empty) => {}
            }
        }
        if let Stage::Downloaded(snapshot) = &self.stage {
            // Discard the snapshot after a gap or a reconnect, which changes the author. The entry with the snapshot's
            // row corrections may have been lost, and the change log would then disagree with the full backup.
            let earlier = &snapshot.base.earlier.header;
            let is_unbroken = earlier.run == head.header.run && earlier.author == head.header.author;
            if !is_unbroken || snapshot.downloaded_at.elapsed() >= MAX_SNAPSHOT_AGE {
                self.discard_snapshot();
            }
        }
        match self.last_snapshot.has_old_users() {
            Some(has_old_users) => self.context.health.old_users.set(has_old_users.into()),
            None => self.read_last_snapshot(head)?,
        }
        Ok(())
    }

    /// Loads the last snapshot's outline from the newest full backup before `head`. Until the current feed has
    /// downloaded a snapshot, nothing else shows which users and roles are saved.
    fn read_last_snapshot(&mut self, head: &Segment) -> Result<(), backup::Error> {
        if !matches!(self.stage, Stage::Idle)
            || self.monitor.lacks_full_backup()
            || Instant::now() < self.next_read
        {
            return Ok(());
        }
        self.next_read = Instant::now() + CHECK_INTERVAL;
        let archive = &self.context.archive;
        if let Some(full_backup) = archive.full_backup_before(head)? {
            match archive.outline_of(&full_backup) {
                Ok(outline) => self.last_snapshot.set_saved(outline, head),
                // Ignore a damaged full backup here. The periodic audit finds the damage too, and causes a new one.
                Err(error) => drop(error.into_defect()?),
            }
        }
        Ok(())
    }

    pub fn has_snapshot(&self) -> bool {
        matches!(self.stage, Stage::Downloaded(_))
    }

    pub fn discard_snapshot(&mut self) {
        if self.has_snapshot() {
            self.stage = Stage::Idle;
        }
    }

    /// Returns the record of the last download if a full backup is due and the next download may start now.
    pub fn may_download(
        &mut self,
        appender: &mut SegmentAppender,
        head: &Segment,
    ) -> Result<Option<DownloadRecord>, Error> {
        if !matches!(self.stage, Stage::Idle) || Instant::now() < self.next_check {
            return Ok(None);
        }
        self.next_check = Instant::now() + CHECK_INTERVAL;
        let last = self.context.archive.last_download()?;
        appender.maintenance.snapshot_bytes = last.bytes;
        if !appender.needs_full_backup(head)? {
            return Ok(None);
        }
        let pause = last.remaining_pause(records::now());
        if pause.is_zero() {
            return Ok(Some(last));
        }
        if self.logged_pause.replace(last.number) != Some(last.number) {
            // Another process may have made the last download, and already written the full backup that seems to be
            // due. List the full backups again to find out.
            appender.maintenance.invalidate_inspection();
            tracing::info!(
                seconds = pause.as_secs(),
                failed_attempts = last.attempts,
                hint = (last.attempts > 1)
                    .then_some("once the cause is fixed, delete downloads/ in the target to retry"),
                "delaying the next snapshot download to protect the cluster"
            );
        }
        Ok(None)
    }

    /// Starts a download. `head` is the segment that this process has just written.
    pub fn download(&mut self, feed: Arc<Feed>, head: Segment, last: DownloadRecord) -> Result<(), Error> {
        let (context, monitor) = (self.context, self.monitor.clone());
        let last_snapshot = self.last_snapshot.clone();
        let (sender, result) = sync_channel(1);
        let work = move || {
            feed.track_leases();
            match Snapshot::download(context, &feed, head, last) {
                Ok((snapshot, corrections, outline)) => {
                    feed.correct_rows(corrections);
                    last_snapshot.set_downloaded(outline);
                    drop(sender.send(Ok(Box::new(snapshot))));
                }
                Err(error @ Error::RenamedKeys) => drop(sender.send(Err(error))),
                Err(error) => {
                    feed.correct_rows(Vec::new());
                    monitor.report_failure("cannot download a snapshot for a full backup", &error);
                }
            }
        };
        Builder::new().name("backup-download".to_owned()).spawn(work).map_err(Error::System)?;
        self.stage = Stage::Busy(result);
        Ok(())
    }

    /// Starts writing the downloaded snapshot as a full backup. This process must have written `head` after the
    /// download.
    pub fn upload(&mut self, appender: &mut SegmentAppender, head: &Segment) -> Result<(), Error> {
        let (context, monitor) = (self.context, self.monitor.clone());
        let (sender, result) = sync_channel(1);
        let Stage::Downloaded(snapshot) = std::mem::replace(&mut self.stage, Stage::Busy(result)) else {
            unreachable!("the caller has checked that there is a snapshot")
        };
        let write = move |archive: &Archive, head: &Segment| {
            let written = snapshot.base.write(archive, head);
            match &written {
                Ok(full_backup) => {
                    if let Err(error) = snapshot.finish(context, full_backup) {
                        monitor.report_failure("cannot check the new full backup", &error);
                    }
                }
                Err(error)
                    if error.is_unreadable()
                        || matches!(error, backup::Error::Io { .. } | backup::Error::S3(_)) =>
                {
                    drop(sender.send(Ok(snapshot)));
                }
                // The snapshot or a later segment is damaged, so a retry needs a new snapshot.
                Err(_) => {}
            }
            written
        };
        appender.maintenance.write_full_backup(head, Box::new(write)).map_err(Error::System)
    }
}

impl Snapshot {
    /// Downloads a snapshot that is at least as new as `head`, and waits until `feed` has reached its revision. Also
    /// returns the row changes that make the change log agree with the snapshot, and its outline.
    fn download(
        context: &Context,
        feed: &Arc<Feed>,
        head: Segment,
        last: DownloadRecord,
    ) -> Result<(Self, Vec<TableWrite>, SnapshotOutline), Error> {
        let Context { archive, runtime, .. } = context;
        // Fail early if the download cannot start, because reading the previous full backup may take minutes.
        let bytes = runtime.block_on(Download::prepare(&feed.connection))?.bytes;
        let mut record = DownloadRecord {
            time: records::now(),
            duration_millis: last.duration_millis.max(bytes / ASSUMED_BYTES_PER_MILLI),
            bytes,
            attempts: last.attempts.saturating_add(1),
            ..last
        };
        archive.record_download(&mut record)?;
        let replayed = archive
            .full_backup_before(&head)?
            .map_or(Ok(None), |previous| replay(archive, &previous, head.number))?;
        let (logged_rows, previous) =
            replayed.map(|replay| (replay.logged_rows().collect(), replay.full_backup)).unzip();
        let file = Self::fetch(context, feed, &mut record)?;
        if file.revision().0 < head.header.end.revision {
            return Err(Error::StaleSnapshot);
        }
        let base = SnapshotBase { file, earlier: head };
        let (outline, newest) = base.inspect()?;
        if let Some(newest) = newest {
            runtime.block_on(check_key_name(&feed.connection, newest, base.file.revision().0))?;
        }
        runtime.block_on(feed.catch_up())?;
        let corrections = logged_rows.map(|rows| base.row_corrections(rows)).unwrap_or_default();
        Ok((Self { base, previous, record, downloaded_at: Instant::now() }, corrections, outline))
    }

    /// Runs the download itself, and updates `record` before and after it.
    fn fetch(context: &Context, feed: &Arc<Feed>, record: &mut DownloadRecord) -> Result<Restore, Error> {
        let Context { archive, runtime, health, flags, .. } = context;
        runtime.block_on(feed.catch_up())?;
        let download = runtime.block_on(Download::prepare(&feed.connection))?;
        record.time = records::now();
        archive.record_download(record)?;
        health.downloads.inc();
        tracing::info!(endpoint = feed.connection.endpoint, bytes = download.bytes, "downloading a snapshot");
        let started = Instant::now();
        let file = download.run(runtime, feed.clone(), flags.snapshot_timeout);
        let took = started.elapsed();
        record.time = records::now();
        // The pause before the next download is ten times this duration. Cap it, so that suspending the machine for an
        // hour during a download does not delay the next one by ten hours.
        record.duration_millis = took.min(flags.snapshot_timeout).as_millis() as u64;
        // Keep the snapshot even if this write fails. The record from before the download holds an estimated duration,
        // which still delays the next download.
        if let Err(error) = archive.record_download(record) {
            tracing::warn!(%error, "cannot record the end of the snapshot download");
        }
        let file = Restore::from_open_file(file?, "the snapshot".to_owned()).map_err(backup::Error::from)?;
        tracing::info!(revision = file.revision().0, ?took, "downloaded a snapshot");
        Ok(file)
    }

    /// Records that this snapshot was saved as `full_backup`. Then checks that the change log leads from the previous
    /// full backup to the same state, which detects events that the watch has lost.
    fn finish(self, context: &Context, full_backup: &FullBackup) -> Result<(), backup::Error> {
        let Self { base: SnapshotBase { file, earlier }, previous, record, .. } = self;
        drop(file);
        context.health.set_full_backup(full_backup);
        let archive = &context.archive;
        if let Err(error) = archive.record_download(&mut DownloadRecord { attempts: 0, ..record }) {
            tracing::warn!(%error, "cannot record that the snapshot was saved");
        }
        // A full backup that was requested during the download may be meant for users or roles that the snapshot lacks.
        // Repeat the request, or the new full backup would count as fulfilling it.
        if archive
            .full_backup_requests(earlier.timeline)?
            .iter()
            .any(|segment| (earlier.number..full_backup.number).contains(segment))
        {
            archive.request_full_backup(earlier.timeline, full_backup.number)?;
        }
        let revision = full_backup.header.end.revision;
        let Some(previous) = previous else {
            tracing::info!(
                timeline = full_backup.timeline,
                revision,
                after_gap = full_backup.header.run > 1,
                "the first restore point exists"
            );
            return Ok(());
        };
        let mut replayed = archive.replay(&previous, full_backup.number, Bounds::NONE, &|| ())?;
        replayed.broken_by.take().map_or(Ok(()), Err)?;
        let is_equal = archive.hash_of(&replayed)? == archive.recorded_hash(full_backup)?;
        context.health.mismatch.set((!is_equal).into());
        if is_equal {
            tracing::info!(revision, "the change log matches the full backup");
        } else {
            tracing::error!(
                after_revision = previous.header.end.revision,
                before_revision = revision,
                "the change log differs from the cluster's snapshot, so the restore points between these revisions \
                 may be wrong; compare the members with etcdctl endpoint hashkv"
            );
        }
        Ok(())
    }
}

/// Checks that a key from the snapshot has the same name when it is read through `connection` at the snapshot's
/// `revision`. `written` is the key's modification revision. A proxy with a namespace strips its prefix from watch
/// events but not from snapshots, so the backup would mix two sets of names.
async fn check_key_name(
    connection: &Connection,
    (key, written): (Bytes, i64),
    revision: i64,
) -> Result<(), Error> {
    match connection.call(RangeRequest { key, revision, keys_only: true, ..RangeRequest::default() }).await {
        Ok(response) => {
            let found =
                response.kvs.first().and_then(|pair| pair.decode().ok()).map(|pair| pair.mod_revision);
            if found == Some(written) { Ok(()) } else { Err(Error::RenamedKeys) }
        }
        // The revision may have been compacted during the download, which proves nothing.
        Err(error) => {
            tracing::debug!(%error, "cannot compare a key with the snapshot");
            Ok(())
        }
    }
}

/// Replays the change log from `full_backup` to the segment `last`. Returns `None` if an object is defective, which is
/// one of the reasons for writing a new full backup.
fn replay(archive: &Archive, full_backup: &FullBackup, last: u64) -> Result<Option<Replay>, backup::Error> {
    match archive.replay(full_backup, last, Bounds::NONE, &|| ()) {
        Ok(Replay { broken_by: Some(error), .. }) | Err(error) => {
            let error = error.into_defect()?;
            tracing::warn!(%error, "the next full backup cannot be compared with the change log");
            Ok(None)
        }
        Ok(replay) => Ok(Some(replay)),
    }
}
