//! Sends notifications to systemd, and explains errors that the restrictions of a systemd unit can cause.

use std::io;
use std::os::unix::net::{SocketAddr, UnixDatagram};

use rustix::io::Errno;

use super::system;

/// Notifies systemd that the service is ready. `socket` is the value of `NOTIFY_SOCKET`.
pub(crate) fn notify_ready(socket: &str) -> io::Result<()> {
    send(&UnixDatagram::unbound()?, socket, "READY=1")
}

/// Sets the status line of `systemctl status`. An empty text removes the line. This never blocks: if the receiver's
/// queue is full, the update is dropped.
pub(crate) fn show_status(socket: &str, status: &str) {
    // In the `sd_notify` protocol, a line break would start another variable assignment.
    send_without_blocking(socket, &format!("STATUS={}", status.replace('\n', " ")));
}

/// Tells systemd's watchdog that the process is running. This never blocks.
pub(crate) fn reset_watchdog(socket: &str) {
    send_without_blocking(socket, "WATCHDOG=1");
}

/// Returns advice for the operator if `message` reports a read-only file system. With `ProtectSystem=strict`, as in the
/// shipped unit, a healthy disk gives the same error as one that the kernel has remounted after a fault.
///
/// The check uses the message text, because many errors carry their cause only as text.
pub(crate) fn read_only_remedy(message: &str) -> Option<&'static str> {
    message.contains(&io::Error::from(Errno::ROFS).to_string()).then_some(
        "if systemd restricts the service, add the directory to ReadWritePaths= in its unit; otherwise check the disk",
    )
}

fn send_without_blocking(socket: &str, message: &str) {
    let sent = UnixDatagram::unbound().and_then(|sender| {
        sender.set_nonblocking(true)?;
        send(&sender, socket, message)
    });
    if let Err(error) = sent {
        tracing::debug!(%error, "cannot send the status to systemd");
    }
}

fn send(sender: &UnixDatagram, socket: &str, message: &str) -> io::Result<()> {
    let address = match socket.strip_prefix('@') {
        Some(name) => system::abstract_address(name)?,
        None => SocketAddr::from_pathname(socket)?,
    };
    sender.send_to_addr(message.as_bytes(), &address).map(drop)
}
