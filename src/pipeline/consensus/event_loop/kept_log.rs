//! The loop's part in the log that is kept on disk for lagging members: its limit, and the thread that reads it.

use std::sync::atomic::Ordering;
use std::thread;

use super::super::node::{Error, KeptLogLimit};
use super::Loop;

/// The limit for a small store. For a larger one it is the size of the store, because more entries than that cost more
/// than a snapshot.
const MIN_KEPT_BYTES: u64 = 256 << 20;
/// The default of `--snapshot-catchup-entries`. An operator who sets less wants absent members to get a snapshot soon.
const DEFAULT_CATCH_UP_ENTRIES: u64 = 5000;

impl Loop {
    /// Removes the entries that neither the store nor another member needs.
    pub(super) fn cut_log(&mut self) -> Result<(), Error> {
        let (progress, catch_up) = (&self.progress, self.options.catch_up_entries);
        let bytes = if progress.disk_full() { 0 } else { progress.store_bytes().max(MIN_KEPT_BYTES) };
        self.node.keep_log(match catch_up < DEFAULT_CATCH_UP_ENTRIES {
            true => KeptLogLimit::for_snapshots(bytes),
            false => KeptLogLimit::for_all(bytes),
        });
        self.node.cut_log(progress.applied().index, progress.flushed(), catch_up)?;
        progress.kept_log_bytes.store(self.node.log().kept_bytes(), Ordering::Relaxed);
        Ok(())
    }

    /// Starts the read that a lagging member waits for. It gets a thread, so that heartbeats and commits never wait.
    pub(super) fn start_log_read(&mut self) {
        let Some(read) = self.node.take_log_read() else { return };
        match thread::Builder::new().name("log-reader".to_owned()).spawn(|| read.run()) {
            Ok(reader) => self.log_reader = Some(reader),
            Err(error) => {
                tracing::warn!(%error, "cannot start a thread that reads the log for a lagging member");
                self.node.finish_log_read(None);
            }
        }
    }

    pub(super) fn finish_log_read(&mut self) {
        if let Some(reader) = self.log_reader.take_if(|reader| reader.is_finished()) {
            self.node.finish_log_read(reader.join().ok());
        }
    }
}
