//! A marker file that records that the data of a standby (a permanent learner) differs from the voters'. A restart may
//! not compare the data again or may find no voter, so without the marker it would put the diverged data back into
//! service. The file is deleted together with the member's data.

use std::path::{Path, PathBuf};

use super::{DataDirPaths, Error, io_error, replace_file};

pub(super) const FILE: &str = "diverged";

pub(crate) struct DivergedMark {
    directory: PathBuf,
}

impl DivergedMark {
    pub fn of(root: &Path) -> Self {
        Self { directory: DataDirPaths::of(root, None).member_dir }
    }

    /// Returns a message for the operator if a marker file records that this member's data differs from the voters'.
    pub fn reason(&self) -> Option<String> {
        let path = self.directory.join(FILE);
        path.exists().then(|| {
            format!(
                "this standby's data differs from the voters', as {} records; see docs/standby.md#if-its-data-diverges",
                path.display()
            )
        })
    }

    /// Creates the file that marks this member's data as different from the voters'. `details` is written to it for the
    /// operator, and is never parsed.
    pub fn set(&self, details: &str) -> Result<(), Error> {
        replace_file(&self.directory, &format!("{FILE}.new"), FILE, details)
            .map_err(|source| io_error(&self.directory.join(FILE), source))
    }
}
