//! Waits for a condition by polling, with a time limit.

use std::time::Duration;

/// Longer than any step of a test takes, even on a busy machine.
pub const LIMIT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Polls until `probe` returns a value. Returns `None` after `LIMIT`.
pub async fn wait_for<T>(probe: impl AsyncFnMut() -> Option<T>) -> Option<T> {
    wait_for_within(LIMIT, probe).await
}

/// Polls until `probe` returns a value. Returns `None` after `limit`.
pub async fn wait_for_within<T>(limit: Duration, mut probe: impl AsyncFnMut() -> Option<T>) -> Option<T> {
    let mut polls = tokio::time::interval(POLL_INTERVAL);
    let polling = async {
        loop {
            polls.tick().await;
            if let Some(value) = probe().await {
                return value;
            }
        }
    };
    tokio::time::timeout(limit, polling).await.ok()
}

/// Polls until the synchronous `probe` returns a value. Returns `None` after `LIMIT`. The future is `Send`, so that a
/// spawned task can await it.
pub async fn wait_for_sync<T>(mut probe: impl FnMut() -> Option<T>) -> Option<T> {
    let mut polls = tokio::time::interval(POLL_INTERVAL);
    let polling = async {
        loop {
            polls.tick().await;
            if let Some(value) = probe() {
                return value;
            }
        }
    };
    tokio::time::timeout(LIMIT, polling).await.ok()
}

/// Polls until the condition holds. Panics with its description after the time limit.
pub async fn until(condition: &str, holds: impl AsyncFnMut() -> bool) {
    until_within(LIMIT, condition, holds).await;
}

/// Polls until the condition holds. Panics with its description after `limit`.
pub async fn until_within(limit: Duration, condition: &str, mut holds: impl AsyncFnMut() -> bool) {
    let result = wait_for_within(limit, async || holds().await.then_some(())).await;
    assert!(result.is_some(), "the time limit passed before this: {condition}");
}

#[tokio::test]
async fn polling_ends_with_a_value_or_the_limit() {
    let mut polls = 0;
    let third = wait_for(async || {
        polls += 1;
        (polls == 3).then_some(polls)
    });
    assert_eq!(third.await, Some(3));
    assert_eq!(wait_for_within(Duration::ZERO, async || None::<()>).await, None);
    until("now", async || true).await;
}
