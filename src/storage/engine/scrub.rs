//! Verifies the rows as the device has them, by opening a scratch copy. If they are damaged there, the
//! caches may hold the last sound copy. So a defragmentation writes them again.

use std::fs;

use super::super::device::{ReadFrom, drop_page_cache};
use super::super::{Error, RowCheck};
use super::Engine;
use super::database::{check_present, ignore_unless_corrupt, open_copy};
use super::manifest::database_path;
use super::scratch::ScratchCopy;

const SLICE_BYTES: u64 = 1 << 20;

impl Engine {
    /// See `Store::scrub_rows`. All batches must be flushed.
    pub fn scrub(&self, on_progress: &dyn Fn()) -> Result<bool, Error> {
        let verified = self.copy_rows(on_progress)();
        let Err(damage) = &verified else { return verified };
        tracing::error!(%damage, "rewriting the store's rows from memory; check the disk");
        let rewritten = self.rewrite(on_progress);
        if matches!(rewritten, Err(Error::Damaged { .. })) {
            // The process ends. The next start must find the damage, so that it replaces the store.
            let files = fs::read_dir(database_path(&self.directory, self.live.load().number));
            files.into_iter().flatten().flatten().for_each(|file| drop_page_cache(&file.path()));
        }
        rewritten
    }

    fn rewrite(&self, on_progress: &dyn Fn()) -> Result<bool, Error> {
        while self.defragment(SLICE_BYTES)? {
            on_progress();
        }
        self.copy_rows(on_progress)()
    }

    /// See `Store::copy_rows`. All batches must be flushed.
    pub fn copy_rows(&self, on_progress: &dyn Fn()) -> RowCheck {
        let writing = self.writing.lock();
        let path = database_path(&self.directory, self.live.load().number);
        let copy =
            check_present(&path).and_then(|()| ScratchCopy::create(&path, ReadFrom::Device, on_progress));
        let (expected, outdated) = (writing.checksum, self.damaged("the device lacks its newest rows"));
        Box::new(move || match ignore_unless_corrupt(copy.and_then(|copy| open_copy(&path, copy)))? {
            Some((_, checksum)) if checksum != expected => Err(outdated),
            copy => Ok(copy.is_some()),
        })
    }
}
