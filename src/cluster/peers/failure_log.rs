//! Decides which failures of a peer link are logged. A link retries every second, so each kind of failure is logged
//! only once until the link has recovered.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

/// Number of distinct connection failures after which new ones are logged only once per minute. An unrelated server at
/// a peer URL may respond differently each time.
const MAX_KINDS: usize = 16;
const PAUSE: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct FailureLog {
    /// The URL and kind of each logged failure, with its time. The newest is last.
    logged: VecDeque<((String, String), Instant)>,
}

impl FailureLog {
    /// Records a failure, and returns whether to log it.
    pub fn should_log(&mut self, url: &str, error: &str) -> bool {
        // Ignore digits, because some errors contain the current time, such as the one for an expired certificate.
        let kind = (url.to_owned(), error.replace(|character: char| character.is_ascii_digit(), ""));
        if self.logged.iter().any(|(known, _)| *known == kind) {
            return false;
        }
        if self.logged.len() == MAX_KINDS {
            if self.logged.back().is_some_and(|(_, time)| time.elapsed() < PAUSE) {
                return false;
            }
            self.logged.pop_front();
        }
        self.logged.push_back((kind, Instant::now()));
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn endless_kinds_are_logged_once_a_minute() {
        let mut log = FailureLog::default();
        assert_eq!((1..100).filter(|length| log.should_log("url", &"x".repeat(*length))).count(), MAX_KINDS);
        tokio::time::advance(PAUSE).await;
        assert!(log.should_log("url", "new"));
        assert!(!log.should_log("url", "newer"));
    }
}
