//! The temporary folder of a copy. It holds the data directory and the socket, and its mode is all that keeps other
//! users out.

use std::os::unix::net::SocketAddr;
use std::path::PathBuf;

use crate::tools::temporary::{TemporaryDir, UnsuitableTempDir};

const SOCKET: &str = "socket";
/// The space that an empty member reserves for its log and its store.
const RESERVED_BYTES: u64 = 200_000_000;

pub(super) struct CopyDirectory(TemporaryDir);

impl CopyDirectory {
    pub fn create() -> Result<Self, UnsuitableTempDir> {
        let directory = TemporaryDir::for_tool("open")?;
        let socket = directory.path().join(SOCKET);
        if SocketAddr::from_pathname(&socket).is_err() {
            return Err(directory.unsuitable("its path is too long for a socket"));
        }
        // The path becomes a part of a URL, of a list of endpoints, and of a line for the shell.
        let is_plain = |letter: char| letter.is_alphanumeric() || "/._-+@".contains(letter);
        if !socket.to_string_lossy().chars().all(is_plain) {
            return Err(
                directory.unsuitable("its path contains characters that are not allowed in a socket URL")
            );
        }
        Ok(Self(directory))
    }

    pub fn data_dir(&self) -> PathBuf {
        self.0.path().join("data")
    }

    pub fn endpoint(&self) -> String {
        format!("unix://{}", self.0.path().join(SOCKET).display())
    }

    /// Refuses a copy whose keys and values would fill the disk.
    pub fn check_space(&self, pair_bytes: u64) -> Result<(), UnsuitableTempDir> {
        self.0.check_space(pair_bytes + pair_bytes / 10 + RESERVED_BYTES)
    }
}
