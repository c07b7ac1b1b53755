//! Ports for servers that a test starts, stops and starts again.

use std::net::TcpListener;
use std::sync::atomic::{AtomicU16, Ordering};

/// These ports are below those of outgoing connections. No such connection takes one between two starts of a server.
/// They are above the fixed ports in the data of released versions.
const PORTS: std::ops::Range<u16> = 24_000..32_000;

/// Returns an unused port. The same port comes again only after all others, because its server may be down for a while.
pub fn free_port() -> u16 {
    static COUNT: AtomicU16 = AtomicU16::new(0);
    // Test processes that run at the same time begin at different ports.
    let first = std::process::id() as usize * 997;
    loop {
        let index = first + usize::from(COUNT.fetch_add(1, Ordering::Relaxed));
        let port = PORTS.start + (index % PORTS.len()) as u16;
        if TcpListener::bind(("127.0.0.1", port)).is_ok() {
            return port;
        }
    }
}
