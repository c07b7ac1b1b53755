//! Opens live and staged stores. A snapshot from another member is written to a *staged* store while the live one stays
//! in use. Once the WAL has recorded the snapshot, the staged store replaces the live one.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use parking_lot::Mutex;

use super::super::blocks::Blocks;
use super::super::engine::Engine;
use super::super::{Error, VisitChange};
use super::commit::{StoreWriter, WriteState};
use super::{DiskStore, DiskStoreOptions};
use crate::base::ids::{FullRevision, LogPosition};

impl DiskStore {
    /// Opens the store in a directory. A missing directory is created.
    ///
    /// # Errors
    /// `Damaged`, `Locked`, `Full`, and I/O errors.
    pub fn open(directory: &Path, options: &DiskStoreOptions) -> Result<Self, Error> {
        let engine = Engine::open(directory, options.engine_cache_bytes)?;
        Self::from_engine(directory, engine, options, &mut |_| {})
    }

    /// Creates an empty staged store, for a snapshot, in the directory of the live store. Any earlier staged store is
    /// removed. Until `activate`, the two stores are independent, and the live one can stay in use.
    ///
    /// # Errors
    /// `Damaged`, `Full`, and I/O errors.
    pub fn create_staged(directory: &Path, options: &DiskStoreOptions) -> Result<Self, Error> {
        let engine = Engine::create_staged(directory, options.engine_cache_bytes)?;
        Self::from_engine(directory, engine, options, &mut |_| {})
    }

    /// Opens the store that matches the WAL, and calls `visit` for each of its changes in revision order. If the WAL
    /// starts after a received snapshot, `begins_after` is that snapshot's last entry. If the previous process exited
    /// before the snapshot replaced the live store, this function completes the replacement.
    ///
    /// The caller may still reject the store, so the live store's files stay unchanged until the first write or
    /// `check_space`. These also remove a staged store that the WAL does not need, so one of them must happen before a
    /// new staged store is created.
    ///
    /// # Errors
    /// `Damaged`, including when a snapshot that the WAL needs is missing. `Locked`, `Full`, and I/O errors.
    pub(crate) fn open_unchanged(
        directory: &Path,
        options: &DiskStoreOptions,
        begins_after: Option<LogPosition>,
        visit: &mut VisitChange<'_>,
    ) -> Result<Self, Error> {
        let live = Engine::open_unchanged(directory, options.engine_cache_bytes)?;
        Self::live_or_staged(directory, live, options, begins_after, visit)
    }

    /// Removes a staged store (a received snapshot that never became live) left by an earlier process. Only the first
    /// call has an effect.
    pub(super) fn remove_stale_snapshot(&self, writer: &mut StoreWriter) -> Result<(), Error> {
        if std::mem::take(&mut writer.may_have_stale_snapshot) {
            Engine::remove_staged(&self.directory)?;
        }
        Ok(())
    }

    fn live_or_staged(
        directory: &Path,
        live: Engine,
        options: &DiskStoreOptions,
        begins_after: Option<LogPosition>,
        visit: &mut VisitChange<'_>,
    ) -> Result<Self, Error> {
        let live_applied = live.applied()?.unwrap_or_default().position;
        let Some(begin) = begins_after.filter(|begin| live_applied.index < begin.index) else {
            let store = Self::from_engine(directory, live, options, visit)?;
            store.writer.lock().may_have_stale_snapshot = true;
            return Ok(store);
        };
        let missing = |found: &str| {
            let (begin, live_applied) = (begin.index, live_applied.index);
            let detail = format!(
                "the WAL begins after a received snapshot of entry {begin}, but the store ends with entry \
                 {live_applied}, and {found}"
            );
            Error::Damaged { location: directory.display().to_string(), detail }
        };
        let Some(engine) = Engine::open_staged(directory, options.engine_cache_bytes)? else {
            return Err(missing("the snapshot is missing"));
        };
        let applied = engine.applied()?.unwrap_or_default().position;
        if applied != begin {
            return Err(missing(&format!("the staged snapshot is for entry {}", applied.index)));
        }
        let received = Self::from_engine(directory, engine, options, visit)?;
        received.engine.activate()?;
        tracing::info!(index = begin.index.0, "replaced the store with a received snapshot");
        Ok(received)
    }

    /// Builds the store on an open engine, and calls `visit` for every change in revision order.
    fn from_engine(
        directory: &Path,
        engine: Engine,
        options: &DiskStoreOptions,
        visit: &mut VisitChange<'_>,
    ) -> Result<Self, Error> {
        let applied = engine.applied()?.unwrap_or_default();
        let engine = Arc::new(engine);
        let files = engine.files_directory();
        let blocks = Blocks::open(directory, files, engine.clone(), options.cache_bytes, visit)?;
        let mut writer = StoreWriter::new(WriteState { applied, open: blocks.open_block()? });
        let has_dead_bytes = blocks.usage().values().any(|usage| usage.dead_bytes() > 0);
        writer.cleaner.unverified = has_dead_bytes.then(FullRevision::default);
        let store = Self {
            directory: directory.to_owned(),
            engine,
            blocks,
            writer: Mutex::new(writer),
            in_use: AtomicU64::new(applied.in_use),
            on_disk: AtomicU64::default(),
        };
        store.update_size();
        Ok(store)
    }
}
