//! Rate-limits the audit log lines of unauthenticated calls that change nothing. Without a limit, anyone could fill the
//! disk, or push important lines out of the rotated files. A `gap` line counts the omitted calls.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// The burst size of the rate limit, which is about a thousand lines.
const BURST_BYTES: u32 = 256 << 10;
/// The time in which the rate limit regains one byte. This allows about 5 MiB per day.
const BYTE_TIME: Duration = Duration::from_millis(16);
const REPORT_INTERVAL: Duration = Duration::from_secs(60);
/// The number of client hosts that the audit log lists when it reports calls omitted by the rate limit. Calls from
/// further hosts are only included in the total.
const MAX_HOSTS: usize = 8;

#[derive(Default)]
pub(super) struct RefusalLimit {
    /// The time at which the rate limit's full burst size will be available again.
    refilled_at: Option<Instant>,
    reported_at: Option<Instant>,
    skipped: SkippedCalls,
}

/// The calls whose audit log lines were omitted, and that no `gap` line has reported yet.
#[derive(Default)]
pub(super) struct SkippedCalls {
    pub calls: u64,
    pub hosts: BTreeMap<String, u64>,
}

impl RefusalLimit {
    /// Returns whether a line of `bytes` bytes fits within the rate limit, and charges the limit if so.
    pub fn admit(&mut self, bytes: usize, now: Instant) -> bool {
        let cost = BYTE_TIME * u32::try_from(bytes).unwrap_or(u32::MAX);
        let refilled_at = self.refilled_at.map_or(now, |refilled_at| refilled_at.max(now)) + cost;
        let fits = refilled_at <= now + BYTE_TIME * BURST_BYTES;
        if fits {
            self.refilled_at = Some(refilled_at);
        }
        fits
    }

    /// Counts a call whose line is omitted.
    pub fn skip(&mut self, address: &str) {
        let host = address.rsplit_once(':').map_or(address, |(host, _port)| host);
        let SkippedCalls { calls, hosts } = &mut self.skipped;
        *calls += 1;
        if hosts.len() < MAX_HOSTS || hosts.contains_key(host) {
            *hosts.entry(host.to_owned()).or_default() += 1;
        }
    }

    /// Takes the calls whose audit log lines were omitted, so that a `gap` line can report them, at most once per
    /// `REPORT_INTERVAL`. The first omitted call is reported immediately, so that the file shows the gap even after a
    /// crash.
    pub fn take_if_due(&mut self, now: Instant) -> Option<SkippedCalls> {
        if self.reported_at.is_some_and(|reported_at| now < reported_at + REPORT_INTERVAL) {
            return None;
        }
        self.take().inspect(|_| self.reported_at = Some(now))
    }

    pub fn take(&mut self) -> Option<SkippedCalls> {
        (self.skipped.calls > 0).then(|| std::mem::take(&mut self.skipped))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_day_of_refusals_writes_a_few_mebibytes() {
        let (mut limit, started) = (RefusalLimit::default(), Instant::now());
        let (mut lines, mut counted, mut reports) = (0, 0, 0);
        for second in 0..86_400 {
            let now = started + Duration::from_secs(second);
            if limit.admit(1024, now) {
                lines += 1;
            } else {
                limit.skip(&format!("10.0.0.{}:1", second % 100));
            }
            if let Some(skipped) = limit.take_if_due(now) {
                assert!(skipped.hosts.len() <= MAX_HOSTS);
                (counted, reports) = (counted + skipped.calls, reports + 1);
            }
        }
        assert!((5 << 10..6 << 10).contains(&lines) && reports <= 24 * 60, "{lines} {reports}");
        assert_eq!(lines + counted + limit.take().unwrap_or_default().calls, 86_400);
    }
}
