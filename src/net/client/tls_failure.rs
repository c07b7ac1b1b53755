//! Records whether TLS errors have kept this process from connecting to any server. Each tool formats its errors
//! differently, so this process-wide state lets the code that runs the tools suggest this host's certificate files
//! after any tool has failed.

use std::io::{self, ErrorKind};
use std::sync::atomic::{AtomicBool, Ordering};

use rustls::Error as TlsError;

static HAS_FAILED: AtomicBool = AtomicBool::new(false);
static HAS_CONNECTED: AtomicBool = AtomicBool::new(false);

pub(crate) fn record_connection() {
    HAS_CONNECTED.store(true, Ordering::Relaxed);
}

/// Records a failed connection attempt, if different certificates might have prevented the error.
pub(crate) fn record_error(error: &io::Error) {
    let may_help = match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        // The server does not speak TLS, so no certificate would help.
        Some(TlsError::InvalidMessage(_)) => false,
        Some(_) => true,
        // etcd closes the connection if a client connects to a TLS port without TLS. `InvalidData` is the error kind
        // for a rejected certificate and for a TLS alert.
        None => matches!(
            error.kind(),
            ErrorKind::UnexpectedEof
                | ErrorKind::ConnectionReset
                | ErrorKind::BrokenPipe
                | ErrorKind::InvalidData
        ),
    };
    HAS_FAILED.fetch_or(may_help, Ordering::Relaxed);
}

/// Checks whether a connection attempt has failed because of TLS, and no attempt has succeeded.
pub(crate) fn blocked_all_connections() -> bool {
    HAS_FAILED.load(Ordering::Relaxed) && !HAS_CONNECTED.load(Ordering::Relaxed)
}
