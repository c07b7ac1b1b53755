//! The soak test, which simulates months of service in minutes. It counts operations instead of hours, and advances the
//! members' clock. All members have TLS, users, a backup and an audit log. `.ci/nightly soak` runs the test, and its
//! charts are written to `target/soak`.
//!
//! ```sh
//! cargo --config .cargo/optimized.toml test --bench soak -- --nocapture [TEST]
//! ```
//!
//! `DECKLOG_SOAK_KIND` chooses one kind of churn, such as `leases`. `DECKLOG_SOAK_DAYS` and `DECKLOG_SOAK_OPERATIONS`
//! change the length of a run; with far fewer operations, caches that are still filling count as leaks.
//! `DECKLOG_PROGRAM` selects another binary, which must be linked dynamically.

mod chart;
mod churn;
mod clock;
#[expect(dead_code, reason = "the tests use the rest")]
#[path = "../../tests/support/launch.rs"]
mod launch;
mod level;
mod long_leases;
mod members;
mod operations;
#[path = "../../tests/support/ports.rs"]
mod ports;
mod year;

use std::time::{Duration, Instant};

/// The timeout for every wait. It is longer than any single step takes, even on a busy machine.
const LIMIT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().unwrap_or_else(|_| panic!("{name} is no number")))
}

/// Repeats an attempt until it succeeds, because an election may fail a call. Panics with the last error after `LIMIT`.
async fn retry<T, E: std::fmt::Debug, F: Future<Output = Result<T, E>>>(mut attempt: impl FnMut() -> F) -> T {
    let started = Instant::now();
    loop {
        match tokio::time::timeout(LIMIT, attempt()).await.expect("an attempt ends") {
            Ok(done) => return done,
            Err(error) => assert!(started.elapsed() < LIMIT, "{error:#?}"),
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
