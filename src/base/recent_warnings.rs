//! Limits a warning that would otherwise be logged for each attempt of a retry loop, or for each request.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

const INTERVAL: Duration = Duration::from_secs(60);
/// Callers may choose the subjects, so their number is limited, too.
const MAX_WARNINGS_PER_INTERVAL: usize = 10;

/// The subjects of the warnings in the last interval. It needs a lock, because all threads write to one log.
pub(crate) struct RecentWarnings<T>(Mutex<Vec<(Instant, T)>>);

impl<T: PartialEq> RecentWarnings<T> {
    pub const fn new() -> Self {
        Self(Mutex::new(Vec::new()))
    }

    /// Whether a warning about this subject may be logged now.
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
