//! Writes log lines to systemd's journal. As in etcd, the whole formatted line becomes the entry's message.

use std::io;
use std::os::unix::net::UnixDatagram;
use std::path::Path;

use tracing::Level;

use super::line::{Origin, escape};

pub const SOCKET: &str = "/run/systemd/journal/socket";

pub struct Journal {
    socket: UnixDatagram,
    /// The name of the binary, for `journalctl --identifier`.
    identifier: String,
    /// The fallback output for lines that cannot be sent to the journal.
    pub stderr: io::Stderr,
}

impl Journal {
    /// # Errors
    /// When there is no journal.
    pub fn open() -> io::Result<Self> {
        UnixDatagram::unbound()?.connect(SOCKET)?;
        let binary = std::env::args_os().next().unwrap_or_default();
        let name = Path::new(&binary).file_name().unwrap_or_default();
        // Use an unconnected socket, because a connected one would stop working when the journal restarts.
        let socket = UnixDatagram::unbound()?;
        Ok(Self { socket, identifier: escape(&name.to_string_lossy()), stderr: io::stderr() })
    }

    /// # Errors
    /// When the journal is gone, or the line is too long for one message.
    pub fn send(&self, origin: Origin, line: &str) -> io::Result<()> {
        self.socket.send_to(entry(&self.identifier, origin, line).as_bytes(), SOCKET).map(drop)
    }
}

/// Formats a journal entry with one field per line. This simple form suffices, because a log line contains no line
/// break except at its end.
fn entry(identifier: &str, origin: Origin, line: &str) -> String {
    // Map the level to a syslog priority.
    let priority = match origin.level {
        Level::ERROR => 3,
        Level::WARN => 4,
        Level::INFO => 6,
        _ => 7,
    };
    let module = origin.module;
    format!("PRIORITY={priority}\nPACKAGE={module}\nSYSLOG_IDENTIFIER={identifier}\nMESSAGE={line}")
}
