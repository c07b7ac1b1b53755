//! The loop's part in the log that is kept on disk for lagging members: its limit, and the thread that reads it.

use std::sync::atomic::Ordering;
use std::thread;

use tokio::sync::oneshot::{self, error::TryRecvError};

use super::super::log::{FinishedLogRead, LogRead};
use super::super::node::{Error, KeptLogLimit};
use super::{Loop, LoopOptions};

/// The limit for a small store. For a larger one it is the size of the store, because more entries than that cost more
/// than a snapshot.
const MIN_KEPT_BYTES: u64 = 256 << 20;
/// The default of `--snapshot-catchup-entries`. An operator who sets less wants absent members to get a snapshot soon.
const DEFAULT_CATCH_UP_ENTRIES: u64 = 5000;

/// How much of the log stays on disk, and for whom.
pub(super) struct KeptLogRule {
    pub min_bytes: u64,
    pub serves_absent_members: bool,
}

/// Starts a read and returns at once. Dropping the sender reports that the read has failed.
pub(crate) type StartRead = Box<dyn FnMut(LogRead, oneshot::Sender<FinishedLogRead>) + Send>;

/// Runs the reads for lagging members outside the loop, so that heartbeats and commits never wait for them.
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
    /// Removes the entries that neither the store nor another member needs.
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

    /// Starts the read that a lagging member waits for.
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
    // The loop may have ended before the read.
    let run = move || drop(result.send(read.run()));
    if let Err(error) = thread::Builder::new().name("log-reader".to_owned()).spawn(run) {
        tracing::warn!(%error, "cannot start a thread to read the WAL for a lagging member");
    }
}
