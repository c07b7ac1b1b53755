//! Remembers whether TLS has kept this process from every server. Each tool words its errors in its own way, so this is
//! what lets one place suggest the host's certificates after any of them has failed.

use std::io::{self, ErrorKind};
use std::sync::atomic::{AtomicBool, Ordering};

use rustls::Error as TlsError;

static HAS_FAILED: AtomicBool = AtomicBool::new(false);
static HAS_CONNECTED: AtomicBool = AtomicBool::new(false);

pub(crate) fn record_connection() {
    HAS_CONNECTED.store(true, Ordering::Relaxed);
}

/// Notes the error of an attempt to connect, if other certificates could avoid it.
pub(crate) fn record_error(error: &io::Error) {
    let may_help = match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        // The server has no TLS.
        Some(TlsError::InvalidMessage(_)) => false,
        Some(_) => true,
        // etcd closes a connection without TLS. The last kind is that of a refused certificate, and of a TLS alert.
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

/// Whether an attempt has failed for TLS, and none has succeeded.
pub(crate) fn blocked_all_connections() -> bool {
    HAS_FAILED.load(Ordering::Relaxed) && !HAS_CONNECTED.load(Ordering::Relaxed)
}
