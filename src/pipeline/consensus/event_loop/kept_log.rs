//! The event loop's part in retaining WAL segments for lagging members: it limits how many bytes are retained, and runs
//! the thread that reads the retained segments.

use std::sync::atomic::Ordering;
use std::thread;

use tokio::sync::oneshot::{self, error::TryRecvError};

use super::super::log::{FinishedLogRead, LogRead};
use super::super::node::{Error, KeptLogLimit};
use super::{Loop, LoopOptions};

/// The lowest limit on the bytes of WAL that are retained for lagging members. For a larger store, the limit is the
/// store's size, because sending more entries than that costs more than a snapshot.
const MIN_KEPT_BYTES: u64 = 256 << 20;
/// The default of `--snapshot-catchup-entries`. A lower setting is taken to mean that unreachable members should get a
/// snapshot, so no WAL segments are retained for them.
const DEFAULT_CATCH_UP_ENTRIES: u64 = 5000;

/// How much of the WAL is retained for lagging members, and whether that includes unreachable ones.
pub(super) struct KeptLogRule {
    pub min_bytes: u64,
    pub serves_absent_members: bool,
}

/// Starts a background read of a WAL segment and returns immediately. Dropping the sender reports that the read failed.
pub(crate) type StartRead = Box<dyn FnMut(LogRead, oneshot::Sender<FinishedLogRead>) + Send>;

/// Reads WAL segments for lagging members outside the loop, so that heartbeats and commits never wait for these reads.
pub(super) struct LogReader {
    start: StartRead,
    result: Option<oneshot::Receiver<FinishedLogRead>>,
}

impl KeptLogRule {
    pub fn of(options: &LoopOptions) -> Self {
        let serves_absent_members = options.catch_up_entries >= DEFAULT_CATCH_UP_ENTRIES;
        Self { min_bytes: MIN_KEPT_BYTES, serves_absent_members }
    }
}

impl Default for LogReader {
    fn default() -> Self {
        Self::new(Box::new(read_on_a_thread))
    }
}

impl LogReader {
    pub fn new(start: StartRead) -> Self {
        Self { start, result: None }
    }

    pub fn is_busy(&self) -> bool {
        self.result.is_some()
    }
}

impl Loop {
    /// Truncates the raft log, removing the entries that neither the store nor another member needs.
    pub(super) fn cut_log(&mut self) -> Result<(), Error> {
        let (progress, catch_up) = (&self.progress, self.options.catch_up_entries);
        let bytes =
            if progress.disk_full() { 0 } else { progress.store_bytes().max(self.kept_log.min_bytes) };
        self.node.keep_log(match self.kept_log.serves_absent_members {
            true => KeptLogLimit::for_all(bytes),
            false => KeptLogLimit::for_snapshots(bytes),
        });
        self.node.cut_log(progress.applied().index, progress.flushed(), catch_up)?;
        progress.kept_log_bytes.store(self.node.log().kept_bytes(), Ordering::Relaxed);
        Ok(())
    }

    /// Starts reading a WAL segment if a lagging member is waiting for one.
    pub(super) fn start_log_read(&mut self) {
        let Some(read) = self.node.take_log_read() else { return };
        let (sender, result) = oneshot::channel();
        (self.log_reader.start)(read, sender);
        self.log_reader.result = Some(result);
    }

    pub(super) fn finish_log_read(&mut self) {
        let Some(result) = &mut self.log_reader.result else { return };
        let finished = match result.try_recv() {
            Ok(finished) => Some(finished),
            Err(TryRecvError::Closed) => None,
            Err(TryRecvError::Empty) => return,
        };
        self.log_reader.result = None;
        self.node.finish_log_read(finished);
    }
}

fn read_on_a_thread(read: LogRead, result: oneshot::Sender<FinishedLogRead>) {
    // Ignore a failed send: the loop may have exited before the read finished.
    let run = move || drop(result.send(read.run()));
    if let Err(error) = thread::Builder::new().name("log-reader".to_owned()).spawn(run) {
        tracing::warn!(%error, "cannot start a thread to read the WAL for a lagging member");
    }
}
