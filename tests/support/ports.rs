//! Ports for servers that a test starts, stops and starts again.

use std::net::TcpListener;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The range lies below the ephemeral ports, so no outgoing connection takes a server's port during a restart. It lies
/// above the fixed ports stored in the data of released versions.
const PORTS: std::ops::Range<u16> = 24_000..32_000;

/// Returns an unused port. A port is reused only after all others, because its server may be down temporarily.
///
/// Under cargo-nextest, each running test has a slot, and takes only the ports of that slot: 666 with 12 threads.
pub fn free_port() -> u16 {
    static COUNT: AtomicUsize = AtomicUsize::new(0);
    let slot = number("NEXTEST_TEST_GLOBAL_SLOT");
    let share = slot.map_or(PORTS.len(), |_| {
        PORTS.len() / number("NEXTEST_TEST_THREADS").expect("cargo-nextest sets the number of threads")
    });
    let lowest = usize::from(PORTS.start) + slot.unwrap_or(0) * share;
    // Separate runs on one machine begin at different ports.
    let first = std::process::id() as usize * 997;
    let mut ports =
        (0..share).map(|_| (lowest + (first + COUNT.fetch_add(1, Ordering::Relaxed)) % share) as u16);
    let free = ports.find(|port| TcpListener::bind(("127.0.0.1", *port)).is_ok());
    free.unwrap_or_else(|| panic!("all {share} ports from {lowest} are in use"))
}

fn number(variable: &str) -> Option<usize> {
    std::env::var(variable).ok().map(|text| text.parse().expect("the variable is a number"))
}
