//! Verifies the rows as the device has them, by opening a scratch copy as a start would. If they are damaged there, the
//! caches may hold the last sound copy. So a defragmentation writes them again.

use std::fs;

use super::super::Error;
use super::super::device::{ReadFrom, forget_cached};
use super::Engine;
use super::database::open_copy;
use super::manifest::database;

const SLICE_BYTES: u64 = 1 << 20;

impl Engine {
    /// See `Store::scrub_rows`. All batches must be flushed.
    pub fn scrub(&self, on_progress: &dyn Fn()) -> Result<bool, Error> {
        let verified = self.verify_on_device(on_progress);
        let Err(damage) = &verified else { return verified };
        tracing::error!(%damage, "rewriting the rows of the store from memory; check the disk");
        let rewritten = self.rewrite(on_progress);
        if matches!(rewritten, Err(Error::Damaged { .. })) {
            // The process ends. The next start must find the damage, so that it replaces the store.
            let files = fs::read_dir(database(&self.directory, self.live.load().number));
            files.into_iter().flatten().flatten().for_each(|file| forget_cached(&file.path()));
        }
        rewritten
    }

    fn rewrite(&self, on_progress: &dyn Fn()) -> Result<bool, Error> {
        while self.defragment(SLICE_BYTES)? {
            on_progress();
        }
        self.verify_on_device(on_progress)
    }

    /// Returns whether there was room for the copy.
    ///
    /// # Errors
    /// `Damaged`.
    fn verify_on_device(&self, on_progress: &dyn Fn()) -> Result<bool, Error> {
        let writing = self.writing.lock();
        let path = database(&self.directory, self.live.load().number);
        match open_copy(&path, ReadFrom::Device, on_progress)? {
            Some((_, sum)) if sum != writing.sum => Err(self.damaged("the device lacks its newest rows")),
            copy => Ok(copy.is_some()),
        }
    }
}
