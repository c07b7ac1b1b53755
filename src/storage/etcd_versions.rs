//! Records the etcd versions that a member has encountered, or that its operator has specified. etcd's files and raft
//! entries reveal only the minor version, but some of its behaviour depends on the patch version. Each version is
//! stored as the name of an empty file.

use std::path::{Path, PathBuf};
use std::{fs, io};

use super::Error;
use super::disk::{fsync_parent, make_directory, private_file};

const DIRECTORY: &str = "etcd-versions";

#[derive(Clone, Debug)]
pub(crate) struct EtcdVersions {
    directory: PathBuf,
}

impl EtcdVersions {
    /// Returns the version list of the member whose store is in the directory `store`.
    pub fn next_to(store: &Path) -> Self {
        Self { directory: store.with_file_name(DIRECTORY) }
    }

    /// Parses the minor and patch numbers from a version such as "3.5.30".
    pub fn parse(version: &str) -> Option<(u32, u32)> {
        let (minor, patch) = version.strip_prefix("3.")?.split_once('.')?;
        Some((minor.parse().ok()?, patch.parse().ok()?))
    }

    /// Returns all recorded versions as (minor, patch).
    ///
    /// # Errors
    /// `Io`.
    pub fn list(&self) -> Result<Vec<(u32, u32)>, Error> {
        let files = match fs::read_dir(&self.directory).and_then(Iterator::collect::<io::Result<Vec<_>>>) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            files => files.map_err(|source| self.error(source))?,
        };
        Ok(files.iter().filter_map(|file| Self::parse(file.file_name().to_str()?)).collect())
    }

    /// Records a version durably. A string that is not a release version, such as that of a development build, is
    /// ignored.
    ///
    /// # Errors
    /// `Io`.
    pub fn add(&self, version: &str) -> Result<(), Error> {
        let Some((minor, patch)) = Self::parse(version) else { return Ok(()) };
        let path = self.directory.join(format!("3.{minor}.{patch}"));
        if path.exists() {
            return Ok(());
        }
        let create = || {
            make_directory(&self.directory)?;
            private_file().open(&path)?;
            fsync_parent(&path)
        };
        create().map_err(|source| self.error(source))
    }

    /// Replaces all recorded versions with `version`.
    ///
    /// # Errors
    /// `Io`.
    pub fn set(&self, version: &str) -> Result<(), Error> {
        if self.directory.exists() {
            fs::remove_dir_all(&self.directory).map_err(|source| self.error(source))?;
        }
        self.add(version)
    }

    fn error(&self, source: io::Error) -> Error {
        Error::Io { path: self.directory.display().to_string(), source }
    }
}
