//! Saves the effects of applied entries in the backup. Owns the threads that do so. `apply` only fills a buffer, and
//! never waits for the target.
//!
//! `recorder` gives entries their times, `writer` turns them into segments, `kinship` finds the timeline for these, and
//! `upkeep` writes bases and prunes. They get clocks and threads from a `BackupHost`, so a simulation can drive them.
//! `docs/internals/backup.md` defines the words, and lists the invariants.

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
pub(crate) use host::{BackupHost, ServerHost};
use monitor::BackupMonitor;
pub(crate) use recorder::{BatchStamp, Recorder, RecorderStart};
pub(crate) use state_file::{BackupState, BackupStateFile, MemberLineage};
pub(crate) use unsaved::UnsavedFile;
pub(crate) use writer::SegmentWriter;

const TICK: Duration = Duration::from_millis(200);
const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);
const CONTACT_INTERVAL: Duration = Duration::from_secs(1);
/// How long a stop waits for the last segment.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error(transparent)]
    Archive(#[from] backup::Error),
    /// This member cannot tell whether its state is the newest. The backup is not at fault.
    #[error(transparent)]
    Consensus(#[from] ConsensusError),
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

/// The parts of a server that its backup needs.
pub(crate) struct BackupWriterParts {
    pub archive: Archive,
    /// How long each moment can be restored.
    pub retention: Duration,
    pub cluster: ClusterId,
    pub lineage: MemberLineage,
    pub host: Arc<dyn BackupHost>,
    pub reader: Reader,
    pub metrics: Metrics,
    pub start: RecorderStart,
    /// Waiting entries and the segment on its way take this many bytes at most, apart from one very large entry.
    pub memory: usize,
}

/// The end of the backup that `apply` holds.
pub(crate) struct BackupWriter {
    pub recorder: Arc<Recorder>,
    monitor: BackupMonitor,
    unsaved: UnsavedFile,
    /// Closes when the thread ends.
    exited: Receiver<()>,
}

impl BackupWriter {
    /// # Errors
    /// A thread cannot start.
    pub fn start(parts: BackupWriterParts, unsaved: UnsavedFile) -> io::Result<Self> {
        let mut writer = SegmentWriter::new(parts);
        let (recorder, monitor) = (writer.recorder().clone(), writer.monitor().clone());
        unsaved.load_into(&recorder.buffer);
        let sampled = monitor.clone();
        // These have their own threads, because a target can hold the writer for ever.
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
        Ok(Self { recorder, monitor, unsaved, exited })
    }

    /// Saves the rest, unless that takes long. Then it is kept for the next start.
    pub fn finish(&self) {
        self.recorder.buffer.close();
        if self.recorder.host.has_diverged() {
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

/// Starts a thread that does some work again and again, until the server stops.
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
