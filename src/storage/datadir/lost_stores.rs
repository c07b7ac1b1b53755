//! Manages the damaged stores that repairs have moved to `store.lost-N`. They are kept for diagnosis while disk space
//! permits. A store that is a mount point cannot be renamed, so its contents move to a `store.lost-N` directory inside
//! it.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use super::{DataDir, Error, io_error, space_for_member};
use crate::storage::access::{LOST_AND_FOUND, LOST_STORE_PREFIX};
use crate::storage::disk::{fsync_dir, make_directory};

pub(super) const PREFIX: &str = LOST_STORE_PREFIX;
const KEPT_STORES: usize = 2;

impl DataDir {
    /// Moves what is left of a damaged store to a new `store.lost-N` directory, and returns that path. Returns `None`
    /// if there is no store.
    ///
    /// # Errors
    /// `Io`.
    pub fn set_store_aside(&self) -> Result<Option<PathBuf>, Error> {
        let (store, member_dir) = (self.store(), &self.paths.member_dir);
        if !store.exists() {
            return Ok(None);
        }
        let number = self.lost_stores().last().map_or(1, |(newest, _)| u64::from(*newest) + 1);
        let name = format!("{PREFIX}{number}");
        let (aside, moved) = match fs::rename(&store, member_dir.join(&name)) {
            Err(error) if error.kind() == ErrorKind::ResourceBusy => {
                (store.join(&name), move_contents(&store, &store.join(&name)))
            }
            renamed => (member_dir.join(&name), renamed.and_then(|()| fsync_dir(member_dir))),
        };
        moved.map_err(|source| io_error(&aside, source))?;
        Ok(Some(aside))
    }

    /// Deletes the damaged stores that repairs have kept in `store.lost-N` directories, oldest first, until at most two
    /// remain and the member has `bytes` of space.
    ///
    /// # Errors
    /// `Io`.
    pub(crate) fn delete_lost_stores(&self, bytes: u64) -> Result<(), Error> {
        let stores = self.lost_stores();
        for (deleted, (_, path)) in stores.iter().enumerate() {
            // `space_for_member` counts everything inside the store directory as available. For a damaged store that
            // was moved aside within that directory, use the actual free space instead.
            let space =
                if path.starts_with(self.store()) { free_bytes(path) } else { space_for_member(self.root()) };
            let has_space = space.is_none_or(|space| space >= bytes);
            if has_space && stores.len() - deleted <= KEPT_STORES {
                break;
            }
            tracing::warn!(path = %path.display(), "deleting a damaged store, because the cluster has all its writes");
            fs::remove_dir_all(path).map_err(|source| io_error(path, source))?;
        }
        Ok(())
    }

    /// Returns the number and path of each `store.lost-N` directory, oldest first.
    fn lost_stores(&self) -> Vec<(u32, PathBuf)> {
        let numbered = |entry: fs::DirEntry| {
            Some((entry.file_name().to_str()?.strip_prefix(PREFIX)?.parse().ok()?, entry.path()))
        };
        let entries = [&self.paths.member_dir, &self.store()]
            .map(fs::read_dir)
            .into_iter()
            .flatten()
            .flatten()
            .flatten();
        let mut stores: Vec<(u32, PathBuf)> = entries.filter_map(numbered).collect();
        stores.sort_unstable();
        stores
    }
}

/// Moves the contents of a store that is a mount point into `aside`. After a crash partway through, the store is still
/// damaged, and the next repair moves the remaining files.
fn move_contents(store: &Path, aside: &Path) -> io::Result<()> {
    make_directory(aside)?;
    for entry in fs::read_dir(store)?.collect::<io::Result<Vec<_>>>()? {
        let name = entry.file_name();
        if name != LOST_AND_FOUND && !name.to_string_lossy().starts_with(PREFIX) {
            fs::rename(entry.path(), aside.join(name))?;
        }
    }
    fsync_dir(aside).and_then(|()| fsync_dir(store))
}

/// Returns the free space at `path`, or `None` if the file system does not report it.
fn free_bytes(path: &Path) -> Option<u64> {
    let stats = rustix::fs::statvfs(path).ok().filter(|stats| stats.f_blocks > 0)?;
    Some(stats.f_bavail.saturating_mul(stats.f_frsize))
}
