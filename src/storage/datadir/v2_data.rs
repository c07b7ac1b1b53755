//! Records that a standby has seen data of etcd's v2 API, which its backup lacks. The standby does not store that data,
//! so it cannot tell when the data is gone, and an operator deletes the file.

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

    /// The message for the operator, if the mark is set.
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

    /// A failure is only logged, because the mark must not stop the backup of the v3 data.
    pub fn set(&self) {
        if !self.directory.join(FILE).exists()
            && let Err(error) = replace_file(&self.directory, &format!("{FILE}.new"), FILE, "")
        {
            tracing::warn!(%error, "cannot record that etcd has v2 data, which the backup does not include");
        }
    }
}
