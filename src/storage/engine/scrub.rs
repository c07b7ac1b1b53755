//! Verifies the database rows on the device by opening a scratch (temporary) copy. If they are corrupt there, the
//! caches may hold the last intact version, so a defragmentation rewrites them.

use std::fs;

use super::super::device::{ReadFrom, drop_page_cache};
use super::super::{Error, RowCheck};
use super::Engine;
use super::database::{check_present, ignore_unless_corrupt, open_copy};
use super::manifest::database_path;
use super::scratch::ScratchCopy;

const SLICE_BYTES: u64 = 1 << 20;

impl Engine {
    /// Verifies the rows on the device, and rewrites them if they are corrupt; see `Store::scrub_rows`. All batches
    /// must be flushed.
    pub fn scrub(&self, on_progress: &dyn Fn()) -> Result<bool, Error> {
        let verified = self.copy_rows(on_progress)();
        let Err(damage) = &verified else { return verified };
        tracing::error!(%damage, "rewriting the store's rows from memory; check the disk");
        let rewritten = self.rewrite(on_progress);
        if matches!(rewritten, Err(Error::Damaged { .. })) {
            // The process is about to exit. Drop the page cache so that the next startup finds the corruption too, and
            // replaces the store.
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

    /// Copies the database from the device, and returns a check that verifies the copy; see `Store::copy_rows`. All
    /// batches must be flushed.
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
