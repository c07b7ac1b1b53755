//! Where a data directory is, if no absolute path names it: its default name, and the folder that a relative path
//! refers to. A member must be found where any image has put it, and a new one belongs into the volume meant for it.

use std::ffi::OsString;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf, absolute};

use super::is_initialised;
use super::layout::MEMBER;

/// An image names in this variable the working directory of its earlier versions.
const FORMER_WORKDIR: &str = "DECKLOG_FORMER_WORKDIR";

/// The signs that a path is the intended one, from the weakest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PathUse {
    None,
    /// The path exists, or would be created on a volume.
    Prepared,
    /// `member/` has files, but no complete member. A start there says what is wrong.
    Leftovers,
    Member,
}

impl PathUse {
    /// For a path as seen from the working directory `folder`.
    pub fn of(dir: &Path, path: &Path) -> Self {
        let full = dir.join(path);
        let device = |path: &Path| fs::metadata(path).ok().map(|metadata| metadata.dev());
        if is_initialised(&full) {
            Self::Member
        } else if fs::read_dir(full.join(MEMBER)).is_ok_and(|mut entries| entries.next().is_some()) {
            Self::Leftovers
        } else if full.exists() || (path.is_relative() && full.ancestors().find_map(device) != device(dir)) {
            Self::Prepared
        } else {
            Self::None
        }
    }
}

/// Whether the program runs as `etcd`, `etcdctl` or `etcdutl`. Scripts then expect etcd's names of directories.
pub(crate) fn is_named_like_etcd(binary: &Path) -> bool {
    binary.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"etcd"))
}

/// `NAME.decklog` or `NAME.etcd` in `folder`: the one that is in use, or else that of the program's name.
pub(crate) fn default_directory(binary: &Path, dir: &Path, name: &str) -> PathBuf {
    let [decklog_dir, etcd_dir] = ["decklog", "etcd"].map(|ending| PathBuf::from(format!("{name}.{ending}")));
    let (decklog_use, etcd_use) = (PathUse::of(dir, &decklog_dir), PathUse::of(dir, &etcd_dir));
    let prefers_etcd_dir = match is_named_like_etcd(binary) {
        true => decklog_use != PathUse::Member && etcd_use >= decklog_use,
        false => etcd_use >= PathUse::Leftovers && etcd_use > decklog_use,
    };
    if prefers_etcd_dir { etcd_dir } else { decklog_dir }
}

/// The working directory of earlier images, if this process runs in an image that has changed it.
pub(crate) fn former_working_directory(env: &[(OsString, OsString)]) -> Option<&Path> {
    let (_, dir) = env.iter().find(|(name, _)| name == FORMER_WORKDIR)?;
    Some(Path::new(dir)).filter(|dir| dir.is_absolute())
}

/// A path for messages. It is absolute, because the reader may not know the working directory of a service or an image.
pub(crate) fn full_path(path: &Path) -> String {
    absolute(path).as_deref().unwrap_or(path).display().to_string()
}
