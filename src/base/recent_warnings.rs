//! Rate-limits warnings that would otherwise be logged for every attempt of a retry loop, or for every request.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

const INTERVAL: Duration = Duration::from_secs(60);
/// Limits the number of distinct subjects per interval, because remote callers may control the subjects.
const MAX_WARNINGS_PER_INTERVAL: usize = 10;

/// The subjects of the warnings logged in the last interval, each with its time. The lock lets all threads share one
/// limit, because they write to the same log output.
pub(crate) struct RecentWarnings<T>(Mutex<Vec<(Instant, T)>>);

impl<T: PartialEq> RecentWarnings<T> {
    pub const fn new() -> Self {
        Self(Mutex::new(Vec::new()))
    }

    /// Returns whether a warning about `subject` may be logged now, and if so, records it as logged.
    pub fn admit(&self, subject: T) -> bool {
        let (now, mut recent) = (Instant::now(), self.0.lock());
        recent.retain(|(at, _)| now < *at + INTERVAL);
        let is_due =
            recent.len() < MAX_WARNINGS_PER_INTERVAL && recent.iter().all(|(_, logged)| *logged != subject);
        if is_due {
            recent.push((now, subject));
        }
        is_due
    }
}
