//! The clock that consensus and the WAL use. A server uses the system clock, while a simulation advances a manual one.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Poll;
use std::time::{Duration, Instant};

/// A monotonic clock. The default, `None`, reads the system clock. A manual clock stores its start time and the
/// nanoseconds elapsed since then, which all its clones share.
#[derive(Clone, Debug, Default)]
pub(crate) struct Clock(Option<Arc<(Instant, AtomicU64)>>);

impl Clock {
    pub fn now(&self) -> Instant {
        match self.0.as_deref() {
            None => Instant::now(),
            Some((start, nanoseconds)) => *start + Duration::from_nanos(nanoseconds.load(Ordering::Relaxed)),
        }
    }

    /// Sleeps for `time`. A manual clock has no timer, so the future wakes itself repeatedly until the clock has
    /// advanced far enough.
    pub async fn sleep(&self, time: Duration) {
        if self.0.is_none() {
            return tokio::time::sleep(time).await;
        }
        let until = self.now() + time;
        let has_passed = poll_fn(|context| {
            context.waker().wake_by_ref();
            if self.now() < until { Poll::Pending } else { Poll::Ready(()) }
        });
        has_passed.await;
    }
}

#[cfg(test)]
impl Clock {
    /// Returns a clock that moves only when `advance` is called.
    pub fn manual() -> Self {
        Self(Some(Arc::new((Instant::now(), AtomicU64::new(0)))))
    }

    pub fn advance(&self, time: Duration) {
        let (_, nanoseconds) = self.0.as_deref().expect("the clock is a manual one");
        nanoseconds.fetch_add(u64::try_from(time.as_nanos()).expect("the time fits"), Ordering::Relaxed);
    }
}
