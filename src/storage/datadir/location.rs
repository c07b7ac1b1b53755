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
    Remains,
    Member,
}

impl PathUse {
    /// For a path as seen from the working directory `folder`.
    pub fn of(folder: &Path, path: &Path) -> Self {
        let whole = folder.join(path);
        let device = |path: &Path| fs::metadata(path).ok().map(|found| found.dev());
        if is_initialised(&whole) {
            Self::Member
        } else if fs::read_dir(whole.join(MEMBER)).is_ok_and(|mut entries| entries.next().is_some()) {
            Self::Remains
        } else if whole.exists()
            || (path.is_relative() && whole.ancestors().find_map(device) != device(folder))
        {
            Self::Prepared
        } else {
            Self::None
        }
    }
}

/// Whether the program runs as `etcd`, `etcdctl` or `etcdutl`. Scripts then expect etcd's names of directories.
pub(crate) fn has_name_of_etcd(program: &Path) -> bool {
    program.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"etcd"))
}

/// `NAME.decklog` or `NAME.etcd` in `folder`: the one that is in use, or else that of the program's name.
pub(crate) fn default_directory(program: &Path, folder: &Path, name: &str) -> PathBuf {
    let [own, of_etcd] = ["decklog", "etcd"].map(|ending| PathBuf::from(format!("{name}.{ending}")));
    let (own_use, use_of_etcd) = (PathUse::of(folder, &own), PathUse::of(folder, &of_etcd));
    let takes_that_of_etcd = match has_name_of_etcd(program) {
        true => own_use != PathUse::Member && use_of_etcd >= own_use,
        false => use_of_etcd >= PathUse::Remains && use_of_etcd > own_use,
    };
    if takes_that_of_etcd { of_etcd } else { own }
}

/// The working directory of earlier images, if this process runs in an image that has changed it.
pub(crate) fn former_working_directory(env: &[(OsString, OsString)]) -> Option<&Path> {
    let (_, folder) = env.iter().find(|(name, _)| name == FORMER_WORKDIR)?;
    Some(Path::new(folder)).filter(|folder| folder.is_absolute())
}

/// A path for messages. It is absolute, because the reader may not know the working directory of a service or an image.
pub(crate) fn full_path(path: &Path) -> String {
    absolute(path).as_deref().unwrap_or(path).display().to_string()
}
