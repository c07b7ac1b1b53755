//! Gives the files that root creates in a data directory to the user of its service. Operators restore and convert
//! with sudo, and the service could not start on root's files.

use std::fs::{self, File};
use std::io;
use std::ops::RangeInclusive;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, absolute};

use rustix::fs::{CWD, Dir, FileType, Gid, Mode, OFlags, Uid, fchown, fstat, openat};
use rustix::io::Errno;

use super::{Error, io_error};

/// The ids that `useradd` gives to people. Services have lower ones, or higher ones under systemd and in images.
const HUMAN_UIDS: RangeInclusive<u32> = 1000..=60_000;

/// The user who will run the server on a data directory, where that is not this process's user.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ServiceUser {
    pub uid: u32,
    gid: u32,
}

impl ServiceUser {
    /// The owner of the directory. For a missing directory it is the owner of the nearest folder above, unless that is
    /// a person: a restore in a home directory must not reveal the data. `None` unless this process is root's.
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

    /// Durably gives this user the path, and all files and folders of root below it.
    ///
    /// # Errors
    /// `Io`.
    pub fn chown_tree(self, path: &Path) -> Result<(), Error> {
        self.chown_entry(CWD, path).map_err(|source| io_error(path, source))
    }

    /// The user may change the directory meanwhile. So this works on open files, follows no symbolic link, and skips
    /// files with a second name.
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
