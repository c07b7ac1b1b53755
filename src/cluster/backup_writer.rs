//! The backup writer, which saves the effects of applied entries (their changes to keys, leases, users and roles) to
//! the continuous backup. It runs on its own threads: `apply` only fills a buffer, and never waits for the backup
//! target.
//!
//! - `recorder` timestamps the applied entries and buffers them.
//! - `writer` decides whether this member writes, and `appender` turns buffered entries into change log segments.
//! - `timeline_match` finds the timeline, the part of the backup with this cluster's history, to which the segments
//!   belong.
//! - `maintenance` writes full backups, verifies them and prunes old objects.
//!
//! These modules get their clocks and threads from a `BackupHost`, so that a simulation can drive them.
//! `docs/internals/backup.md` defines the terms and lists the invariants.

mod appender;
mod buffer;
mod clock;
mod host;
mod maintenance;
mod monitor;
mod recorder;
mod state_file;
mod timeline_match;
mod unsaved;
mod writer;

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::thread::{self, Builder};
use std::time::Duration;

use crate::backup::{self, Archive};
use crate::base::ids::ClusterId;
use crate::pipeline::consensus::ConsensusError;
use crate::state::mvcc::{self, Reader};
use crate::telemetry::metrics::Metrics;
pub(crate) use appender::{AppenderParts, Goal, SAVE_INTERVAL, SegmentAppender};
pub(crate) use host::{BackupHost, MemberHost, ServerHost, uptime};
pub(crate) use monitor::BackupMonitor;
pub(crate) use recorder::{BatchStamp, Recorder, RecorderStart};
pub(crate) use state_file::{BackupState, BackupStateFile, MemberLineage};
pub(crate) use timeline_match::Continuation;
pub(crate) use unsaved::UnsavedFile;
pub(crate) use writer::SegmentWriter;

pub(crate) const TICK: Duration = Duration::from_millis(200);
const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);
const CONTACT_INTERVAL: Duration = Duration::from_secs(1);
/// How long a shutdown waits for the remaining entries to be written to the backup.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error(transparent)]
    Archive(#[from] backup::Error),
    /// This member cannot confirm that its state is current, for example because it has no leader. The backup target is
    /// not at fault.
    #[error(transparent)]
    Consensus(#[from] ConsensusError),
    /// `decklog backup follow` cannot confirm that it has all writes. The backup target is not at fault.
    #[error("the watch has ended")]
    WatchEnded,
    #[error(transparent)]
    Store(#[from] mvcc::Error),
    #[error("cannot start a thread: {0}")]
    Thread(#[from] io::Error),
    #[error(
        "the backup is encrypted with the key {0}, which this member lacks; give all members the same \
         --backup-key-file, or start a new backup with another --backup-to"
    )]
    MissingKey(String),
    #[error("the newest segment of timeline {0} is gone; check that the target is mounted")]
    HeadLost(u64),
    #[error(
        "the directory no longer contains this member's backup; check that the target is mounted. If the backup is \
         lost, create an empty file named decklog-backup in the directory to start a new one"
    )]
    BackupMissing,
    #[error(
        "{0}; that timeline may belong to this cluster, so make it readable, or choose another --backup-to"
    )]
    Unreadable(backup::Error),
}

/// Identifies a change log segment, which need not exist yet.
#[derive(Clone, Copy, PartialEq)]
pub(crate) struct SegmentId {
    pub timeline: u64,
    pub number: u64,
}

/// The settings and server components that the backup writer needs.
pub(crate) struct BackupWriterParts {
    pub archive: Archive,
    /// How long each restore point is kept (`--backup-keep`).
    pub retention: Duration,
    pub cluster: ClusterId,
    pub lineage: MemberLineage,
    pub host: Arc<dyn MemberHost>,
    pub reader: Reader,
    pub metrics: Metrics,
    pub start: RecorderStart,
    /// Memory limit in bytes for the entries that wait to be backed up, plus the segment being uploaded or downloaded.
    /// One very large entry may exceed it.
    pub memory: usize,
}

/// The handle through which the apply thread feeds the backup writer and shuts it down.
pub(crate) struct BackupWriter {
    pub recorder: Arc<Recorder>,
    host: Arc<dyn MemberHost>,
    monitor: BackupMonitor,
    unsaved: UnsavedFile,
    /// A channel that disconnects when the backup writer's thread exits, so that a shutdown can wait for it.
    exited: Receiver<()>,
}

impl BackupWriter {
    /// Starts the backup writer's threads, after loading the entries that the last shutdown left in the `unsaved` file.
    ///
    /// # Errors
    /// A thread cannot start.
    pub fn start(parts: BackupWriterParts, unsaved: UnsavedFile) -> io::Result<Self> {
        let host = parts.host.clone();
        let mut writer = SegmentWriter::new(parts);
        let recorder = writer.recorder().clone();
        let monitor = writer.monitor().clone();
        unsaved.load_into(&recorder.buffer);
        let sampled = monitor.clone();
        // Updating metrics and confirming contact with the leader each get their own thread, because an unresponsive
        // backup target can block the writer thread indefinitely.
        spawn_periodic("backup-monitor", SAMPLE_INTERVAL, recorder.clone(), move |_| sampled.sample())?;
        spawn_periodic("backup-contact", CONTACT_INTERVAL, recorder.clone(), Recorder::confirm_contact)?;
        let (alive, exited) = sync_channel(0);
        Builder::new().name("backup".to_owned()).spawn(move || {
            while writer.recorder().buffer.wait(TICK) {
                writer.step();
            }
            writer.finish();
            drop(alive);
        })?;
        Ok(Self { recorder, host, monitor, unsaved, exited })
    }

    /// Shuts the backup writer down, and waits up to `SHUTDOWN_TIMEOUT` for it to save the remaining entries. Entries
    /// that are still unsaved are written to a local file for the next startup.
    pub fn finish(&self) {
        self.recorder.buffer.close();
        if self.host.has_diverged() {
            return;
        }
        if self.exited.recv_timeout(SHUTDOWN_TIMEOUT) == Err(RecvTimeoutError::Timeout) {
            tracing::warn!("stopping before the backup is complete");
        }
        match self.unsaved.save(&self.recorder.buffer) {
            Ok(true) => tracing::warn!(
                "the backup may lack the newest writes; this member keeps them for its next start"
            ),
            Ok(false) => {}
            Err(error) => tracing::warn!(%error, "cannot save the writes that are not yet backed up"),
        }
        if self.monitor.lacks_full_backup() {
            tracing::warn!(
                "stopping before a full backup exists; the newest writes cannot be restored until a member writes \
                 one"
            );
        }
    }
}

/// Starts a thread that calls `work` repeatedly, pausing for `interval` between calls, until the backup writer shuts
/// down.
fn spawn_periodic(
    name: &str,
    interval: Duration,
    recorder: Arc<Recorder>,
    work: impl Fn(&Recorder) + Send + 'static,
) -> io::Result<()> {
    let run = move || {
        while !recorder.buffer.is_closed() {
            work(&recorder);
            thread::park_timeout(interval);
        }
    };
    Builder::new().name(name.to_owned()).spawn(run).map(drop)
}

fn micros(time: Duration) -> i64 {
    i64::try_from(time.as_micros()).unwrap_or(i64::MAX)
}
