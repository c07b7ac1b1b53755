//! Limits how often a faulty standby (a permanent learner) makes etcd send a snapshot. After a failed transfer, an etcd
//! leader resends its whole database as soon as the member responds to a heartbeat. The standby therefore sends no raft
//! messages for an exponentially growing time.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

const FIRST_PAUSE: Duration = Duration::from_secs(5);
const MAX_PAUSE: Duration = Duration::from_secs(600);

/// The start time and duration of the last pause in sending raft messages, which follows a failed snapshot from etcd.
/// Behind a mutex, because a request handler sets it and the consensus thread reads it.
#[derive(Default)]
pub(super) struct SnapshotPause(Mutex<Option<(Instant, Duration)>>);

/// A snapshot transfer in progress. Dropping it without calling `succeed` counts as a failure, because a broken
/// connection simply drops the request's future.
pub(super) struct SnapshotAttempt<'a> {
    pause: &'a SnapshotPause,
    has_succeeded: bool,
}

impl SnapshotPause {
    pub fn is_active(&self) -> bool {
        self.0.lock().is_some_and(|(start, length)| start.elapsed() < length)
    }

    pub fn attempt(&self) -> SnapshotAttempt<'_> {
        SnapshotAttempt { pause: self, has_succeeded: false }
    }
}

impl SnapshotAttempt<'_> {
    pub fn succeed(mut self) {
        self.has_succeeded = true;
    }
}

impl Drop for SnapshotAttempt<'_> {
    fn drop(&mut self) {
        let mut pause = self.pause.0.lock();
        let length = pause.take().map_or(FIRST_PAUSE, |(_, length)| (2 * length).min(MAX_PAUSE));
        if !self.has_succeeded {
            *pause = Some((Instant::now(), length));
            tracing::warn!(
                seconds = length.as_secs(),
                "this standby is backing off before it requests another snapshot from etcd"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn seconds_after_a_failure(pause: &SnapshotPause) -> u64 {
        drop(pause.attempt());
        let start = Instant::now();
        while pause.is_active() {
            tokio::time::advance(Duration::from_secs(1)).await;
        }
        start.elapsed().as_secs()
    }

    #[tokio::test(start_paused = true)]
    async fn the_pause_doubles_until_a_snapshot_succeeds() {
        let pause = SnapshotPause::default();
        for expected in [5, 10, 20, 40, 80, 160, 320, 600, 600] {
            assert_eq!(seconds_after_a_failure(&pause).await, expected);
        }
        drop(pause.attempt());
        pause.attempt().succeed();
        assert!(!pause.is_active());
        assert_eq!(seconds_after_a_failure(&pause).await, 5);
    }
}
