//! Changes the owner of files that root creates in a data directory to the user who runs the service. Operators restore
//! and convert with sudo, and the service could not start on files that belong to root.

use std::fs::{self, File};
use std::io;
use std::ops::RangeInclusive;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, absolute};

use rustix::fs::{CWD, Dir, FileType, Gid, Mode, OFlags, Uid, fchown, fstat, openat};
use rustix::io::Errno;

use super::{Error, io_error};

/// The user IDs that `useradd` assigns to people. Services have lower IDs, or higher ones under systemd and in
/// containers.
const HUMAN_UIDS: RangeInclusive<u32> = 1000..=60_000;

/// The user who will run the server on a data directory, if that differs from this process's user.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ServiceUser {
    pub uid: u32,
    gid: u32,
}

impl ServiceUser {
    /// Returns the owner of the directory. For a missing directory, returns the owner of the nearest existing ancestor,
    /// unless that is a person, because a restore below a home directory must not expose the data. Returns `None` if
    /// that owner is root, or if this process does not run as root.
    pub fn of(root: &Path) -> Option<Self> {
        if !rustix::process::geteuid().is_root() {
            return None;
        }
        let root = absolute(root).ok()?;
        let (levels_above, metadata) =
            root.ancestors().enumerate().find_map(|(level, path)| Some((level, fs::metadata(path).ok()?)))?;
        let is_service = metadata.uid() != 0 && (levels_above == 0 || !HUMAN_UIDS.contains(&metadata.uid()));
        is_service.then(|| Self { uid: metadata.uid(), gid: metadata.gid() })
    }

    /// Durably makes this user the owner of `path` and everything below it that belongs to root.
    ///
    /// # Errors
    /// `Io`.
    pub fn chown_tree(self, path: &Path) -> Result<(), Error> {
        self.chown_entry(CWD, path).map_err(|source| io_error(path, source))
    }

    /// Changes the owner of one entry, recursively. The service user may modify the directory meanwhile, and must not
    /// be able to gain ownership of other files. This function therefore works on open file descriptors, follows no
    /// symbolic links, and skips files with several hard links.
    fn chown_entry(self, dir: BorrowedFd<'_>, name: impl rustix::path::Arg) -> io::Result<()> {
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let file = match openat(dir, name, flags, Mode::empty()) {
            Err(Errno::LOOP | Errno::NOENT) => return Ok(()),
            opened => opened?,
        };
        let metadata = fstat(&file)?;
        match FileType::from_raw_mode(metadata.st_mode) {
            FileType::RegularFile if metadata.st_nlink == 1 => {}
            FileType::Directory => {
                for entry in Dir::read_from(&file)? {
                    let entry = entry?;
                    if ![c".", c".."].contains(&entry.file_name()) {
                        self.chown_entry(file.as_fd(), entry.file_name())?;
                    }
                }
            }
            _ => return Ok(()),
        }
        if metadata.st_uid == 0 {
            fchown(&file, Some(Uid::from_raw(self.uid)), Some(Gid::from_raw(self.gid)))?;
            File::from(file).sync_all()?;
        }
        Ok(())
    }
}
