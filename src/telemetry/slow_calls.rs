//! Logs slow calls, with etcd's message and field names. The lines are rate-limited, because a stalled disk makes every
//! call slow.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use parking_lot::Mutex;

/// A member logs at most `MAX_LINES` slow calls per window of this length.
const WINDOW: Duration = Duration::from_secs(10);
const MAX_LINES: u32 = 20;

/// The rate-limited logger for slow calls. Cheap to clone.
#[derive(Clone)]
pub(crate) struct SlowCalls {
    /// A call that takes longer than this counts as slow.
    pub threshold: Duration,
    /// The state of the rate limit. Only slow calls take this lock.
    window: Arc<Mutex<Window>>,
}

struct Window {
    started: Instant,
    lines: u32,
    /// The number of slow calls that were skipped since the last logged one.
    skipped: u64,
}

/// The details that are logged for a slow call.
pub(crate) struct SlowCall<'a> {
    pub path: &'a str,
    pub took: Duration,
    pub phases: String,
    pub remote: String,
    pub user: Option<String>,
    /// The keys and options of the request, without values.
    pub content: String,
    pub request_bytes: usize,
    pub response_bytes: usize,
    /// For a range request, the number of keys in the range.
    pub response_count: Option<i64>,
    pub error: Option<&'a str>,
}

impl SlowCalls {
    pub fn new(threshold: Duration) -> Self {
        let window = Window { started: Instant::now(), lines: 0, skipped: 0 };
        Self { threshold, window: Arc::new(Mutex::new(window)) }
    }

    /// Logs a slow call, or only counts it if the rate limit is reached. `details` is called only if the call is
    /// logged.
    pub fn log<'a>(&self, details: impl FnOnce() -> SlowCall<'a>) {
        let Some(skipped) = self.window.lock().admit(Instant::now()) else { return };
        let call = details();
        let started = SystemTime::now().checked_sub(call.took).unwrap_or_else(SystemTime::now);
        tracing::warn!(
            message = "request stats",
            "start time" = %humantime::format_rfc3339_micros(started),
            "time spent" = ?call.took,
            "time spent in" = call.phases,
            remote = call.remote,
            user = call.user,
            "response type" = call.path,
            "request size" = call.request_bytes,
            "response count" = call.response_count,
            "response size" = call.response_bytes,
            "request content" = call.content,
            error = call.error,
            skipped = Some(skipped).filter(|skipped| *skipped > 0),
        );
    }
}

impl Window {
    /// Applies the rate limit to a slow call. Returns the number of calls that were skipped before it, or `None` if
    /// this call is skipped too.
    fn admit(&mut self, now: Instant) -> Option<u64> {
        if now.duration_since(self.started) >= WINDOW {
            (self.started, self.lines) = (now, 0);
        }
        if self.lines == MAX_LINES {
            self.skipped += 1;
            return None;
        }
        self.lines += 1;
        Some(std::mem::take(&mut self.skipped))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_line_counts_the_skipped_calls() {
        let started = Instant::now();
        let mut window = Window { started, lines: 0, skipped: 0 };
        let lines: Vec<_> = (0..1000).filter_map(|_| window.admit(started + WINDOW / 2)).collect();
        assert_eq!(lines, [0; MAX_LINES as usize]);
        assert_eq!([window.admit(started + WINDOW), window.admit(started + WINDOW)], [Some(980), Some(0)]);
    }
}
