//! A marker file that records that a standby (a permanent learner) has seen writes to etcd's v2 API, which its backup
//! does not include. The standby does not store v2 data and cannot tell when it is gone, so an operator must delete the
//! file.

use std::path::{Path, PathBuf};

use super::{DataDirPaths, replace_file};

pub(super) const FILE: &str = "v2-data";

#[derive(Clone)]
pub(crate) struct V2DataMark {
    directory: PathBuf,
}

impl V2DataMark {
    pub fn of(root: &Path) -> Self {
        Self { directory: DataDirPaths::of(root, None).member_dir }
    }

    /// Returns a message for the operator if a marker file records that this member has seen writes to etcd's v2 API.
    pub fn reason(&self) -> Option<String> {
        let path = self.directory.join(FILE);
        path.exists().then(|| {
            format!(
                "clients have written to etcd's v2 API, and the backup does not include that data; once it is \
                 migrated or no longer needed, delete {}",
                path.display()
            )
        })
    }

    /// Creates the file that records that writes to etcd's v2 API were seen. A failure is only logged, because it must
    /// not stop the backup of the v3 data.
    pub fn set(&self) {
        if !self.directory.join(FILE).exists()
            && let Err(error) = replace_file(&self.directory, &format!("{FILE}.new"), FILE, "")
        {
            tracing::warn!(%error, "cannot record that etcd has v2 data, which the backup does not include");
        }
    }
}
