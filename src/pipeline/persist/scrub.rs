//! The daily scrub, which reads all values, table rows and the WAL from the device in small steps and verifies them.
//! Clients and compactions read only part of the data, so corruption elsewhere could go unnoticed until this member
//! holds the last copy.

#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use super::Persist;
use crate::base::ids::FullRevision;
use crate::storage::device::SECOND_READ_DELAY;
use crate::storage::wal::scrub_segment;
use crate::storage::{Error, Store};

const SCRUB_INTERVAL: Duration = Duration::from_secs(24 * 60 * 60);
/// The pause before verifying the table rows again after there was not enough disk space to copy them.
const RETRY_PAUSE: Duration = Duration::from_secs(60 * 60);
const STEP_BYTES: u64 = 1 << 20;
/// The longest pause between scrub steps. The pause depends on the store's size, which may grow quickly, so it is
/// recomputed at least this often.
const MAX_PAUSE: Duration = Duration::from_secs(5 * 60);

pub(crate) struct Scrub {
    next_value: FullRevision,
    /// Whether the previous step failed to read its values. A second failure in a row is fatal.
    values_failed: bool,
    /// When the next verification of the table rows starts. That also starts a pass over the WAL.
    rows_due: Instant,
    row_check: Option<JoinHandle<Result<bool, Error>>>,
    /// The directory of the WAL to verify, if any.
    wal_dir: Option<PathBuf>,
    next_segment: Option<u64>,
    /// The location of the WAL corruption that the previous step found, if any.
    wal_damage: Option<String>,
    /// When the next scrub step should run.
    pub due: Instant,
}

impl Persist {
    /// Adds the WAL in `directory` to the daily scrub.
    pub(crate) fn with_wal_dir(mut self, directory: &Path) -> Self {
        self.scrub.wal_dir = Some(directory.to_owned());
        self
    }
}

impl Scrub {
    pub fn new() -> Self {
        Self {
            next_value: FullRevision::default(),
            values_failed: false,
            // Store writes block while the rows are copied, so the time is random. Members that start together then do
            // not stall together.
            rows_due: Instant::now() + SCRUB_INTERVAL.mul_f64(rand::random()),
            row_check: None,
            wal_dir: None,
            next_segment: None,
            wal_damage: None,
            due: Instant::now() + MAX_PAUSE,
        }
    }

    /// Verifies the next part of the data, and wraps around after the last part. `on_progress` is called periodically
    /// during a long step.
    ///
    /// # Errors
    /// `Damaged`; I/O errors.
    pub fn step(&mut self, store: &dyn Store, on_progress: &dyn Fn()) -> Result<(), Error> {
        let is_second_read = std::mem::take(&mut self.values_failed);
        match store.scrub(self.next_value, STEP_BYTES) {
            Err(damage @ Error::Damaged { .. }) if !is_second_read => {
                tracing::warn!(%damage, "cannot verify the store's values; retrying");
                (self.values_failed, self.due) = (true, Instant::now() + SECOND_READ_DELAY);
                return Ok(());
            }
            next => self.next_value = next?.unwrap_or_default(),
        }
        match self.step_rows(store, on_progress) {
            Ok(true) => {}
            Ok(false) | Err(Error::Full { .. }) => {
                tracing::warn!("not enough space to verify the store's rows; retrying in an hour");
                self.rows_due = Instant::now() + RETRY_PAUSE;
            }
            Err(error) => return Err(error),
        }
        self.step_wal()?;
        let steps = u32::try_from(store.sizes().in_use / STEP_BYTES).unwrap_or(u32::MAX);
        let pause =
            if self.wal_damage.is_some() { MAX_PAUSE } else { MAX_PAUSE.min(SCRUB_INTERVAL / steps.max(1)) };
        self.due = Instant::now() + pause;
        Ok(())
    }

    /// Starts a verification of the table rows if one is due, or collects its result. Store writes block only while the
    /// rows are copied, because another thread verifies the copy. Returns `false` if disk space was insufficient or the
    /// thread could not start.
    fn step_rows(&mut self, store: &dyn Store, on_progress: &dyn Fn()) -> Result<bool, Error> {
        if let Some(check) = self.row_check.take_if(|check| check.is_finished()) {
            let is_verified =
                check.join().expect("panics of the database become errors").or_else(|damage| {
                    tracing::warn!(%damage, "cannot verify the store's rows; retrying");
                    store.scrub_rows(on_progress)
                })?;
            if is_verified {
                tracing::info!("verified the store's rows");
            }
            return Ok(is_verified);
        }
        if self.rows_due <= Instant::now() && self.row_check.is_none() {
            (self.rows_due, self.next_segment) = (Instant::now() + SCRUB_INTERVAL, Some(0));
            let check =
                thread::Builder::new().name("store-check".to_owned()).spawn(store.copy_rows(on_progress)?);
            self.row_check = check.inspect_err(|error| tracing::warn!(%error, "cannot start a thread")).ok();
            return Ok(self.row_check.is_some());
        }
        Ok(true)
    }

    /// Verifies the next WAL segment. Corruption is an error only if the following step finds it again: startup would
    /// reject a corrupt segment, but a busy member soon purges it.
    fn step_wal(&mut self) -> Result<(), Error> {
        let (Some(wal_dir), Some(from)) = (&self.wal_dir, self.next_segment) else { return Ok(()) };
        let previous_damage = self.wal_damage.take();
        match scrub_segment(wal_dir, from) {
            Err(Error::Damaged { location, detail }) if previous_damage.as_ref() != Some(&location) => {
                tracing::error!(
                    place = location,
                    detail,
                    "the WAL is damaged; this member will stop unless that segment is purged soon"
                );
                self.wal_damage = Some(location);
            }
            Err(error @ Error::Io { .. }) => {
                tracing::warn!(%error, "cannot verify the WAL");
                self.next_segment = None;
            }
            next => self.next_segment = next?,
        }
        Ok(())
    }
}
