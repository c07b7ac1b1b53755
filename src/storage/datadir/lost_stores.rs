//! The damaged stores that repairs have set aside. They stay for a diagnosis while there is room.

use std::fs::{self, File};
use std::path::PathBuf;

use super::{DataDir, Error, io_error, room_for_member};

pub(super) const PREFIX: &str = "store.lost-";
const KEPT_STORES: usize = 2;

impl DataDir {
    /// Renames what is left of a store, and returns its new path. `None` without a store.
    ///
    /// # Errors
    /// `Io`.
    pub fn set_store_aside(&self) -> Result<Option<PathBuf>, Error> {
        let (store, home) = (self.store(), &self.places.home);
        if !store.exists() {
            return Ok(None);
        }
        let number = self.lost_stores().last().map_or(1, |(newest, _)| u64::from(*newest) + 1);
        let aside = home.join(format!("{PREFIX}{number}"));
        let renamed = fs::rename(&store, &aside).and_then(|()| File::open(home)?.sync_all());
        renamed.map_err(|source| io_error(&aside, source))?;
        Ok(Some(aside))
    }

    /// Deletes such stores, from the oldest, until few are left and the member has room for `bytes`.
    ///
    /// # Errors
    /// `Io`.
    pub(crate) fn delete_lost_stores(&self, bytes: u64) -> Result<(), Error> {
        let stores = self.lost_stores();
        for (deleted, (_, path)) in stores.iter().enumerate() {
            let has_room = room_for_member(self.root()).is_none_or(|room| room >= bytes);
            if has_room && stores.len() - deleted <= KEPT_STORES {
                break;
            }
            tracing::warn!(path = %path.display(), "deleting a damaged store, whose writes the cluster has");
            fs::remove_dir_all(path).map_err(|source| io_error(path, source))?;
        }
        Ok(())
    }

    /// With their numbers, from the oldest.
    fn lost_stores(&self) -> Vec<(u32, PathBuf)> {
        let numbered = |entry: fs::DirEntry| {
            Some((entry.file_name().to_str()?.strip_prefix(PREFIX)?.parse().ok()?, entry.path()))
        };
        let entries = fs::read_dir(&self.places.home).into_iter().flatten().flatten();
        let mut stores: Vec<(u32, PathBuf)> = entries.filter_map(numbered).collect();
        stores.sort_unstable();
        stores
    }
}
