//! The temporary directory of `decklog open`, which holds the copy's data directory and socket. Its file mode is the
//! only protection against access by other users.

use std::os::unix::net::SocketAddr;
use std::path::PathBuf;

use crate::tools::temporary::{TemporaryDir, UnsuitableTempDir};

const SOCKET: &str = "socket";
/// The disk space that an empty member reserves for its WAL and store.
const RESERVED_BYTES: u64 = 200_000_000;

pub(super) struct CopyDirectory(TemporaryDir);

impl CopyDirectory {
    pub fn create() -> Result<Self, UnsuitableTempDir> {
        let directory = TemporaryDir::for_tool("open")?;
        let socket = directory.path().join(SOCKET);
        if SocketAddr::from_pathname(&socket).is_err() {
            return Err(directory.unsuitable("its path is too long for a socket"));
        }
        // Allow only characters that need no quoting in a URL, a list of endpoints or a shell command, all of which
        // will contain the socket's path.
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

    /// Fails if the disk has too little free space for a temporary member with `pair_bytes` of keys and values.
    pub fn check_space(&self, pair_bytes: u64) -> Result<(), UnsuitableTempDir> {
        self.0.check_space(pair_bytes + pair_bytes / 10 + RESERVED_BYTES)
    }
}
