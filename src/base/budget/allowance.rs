//! A byte quota that callers take from and return to, with a first-in, first-out queue for callers that must wait.
//! Unlike a semaphore, it can be overdrawn, because some memory is allocated before its size is known.

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::SeqCst;

use tokio::sync::{Mutex, MutexGuard, Notify};

pub(super) struct Allowance {
    pub capacity: usize,
    used: AtomicUsize,
    /// The number of callers in the wait queue, each of which holds a `QueueSlot`.
    waiting: AtomicUsize,
    /// Held by the waiter at the head of the queue. The lock is fair, so the other waiters get it in arrival order.
    head: Mutex<()>,
    returned: Notify,
}

/// A caller's position in the wait queue of an `Allowance`. Dropping the slot leaves the queue.
pub(super) struct QueueSlot<'a> {
    allowance: &'a Allowance,
    head: Option<MutexGuard<'a, ()>>,
}

impl Allowance {
    pub fn new(capacity: usize) -> Self {
        let (used, waiting) = Default::default();
        Self { capacity, used, waiting, head: Mutex::new(()), returned: Notify::new() }
    }

    pub fn used(&self) -> usize {
        self.used.load(SeqCst)
    }

    pub fn has_waiters(&self) -> bool {
        self.waiting.load(SeqCst) > 0
    }

    /// Takes `bytes` if they fit and no other caller is waiting. Returns whether they were taken.
    pub fn try_take(&self, bytes: usize) -> bool {
        !self.has_waiters() && self.add_if(bytes, |used| used + bytes <= self.capacity)
    }

    /// Waits in the queue, then takes `bytes`. The next waiter proceeds only when the returned slot is dropped. If at
    /// most an eighth of the capacity is in use, any amount is granted, so that an oversized request can run.
    pub async fn take(&self, bytes: usize) -> QueueSlot<'_> {
        self.waiting.fetch_add(1, SeqCst);
        let mut slot = QueueSlot { allowance: self, head: None };
        slot.head = Some(self.head.lock().await);
        while !self.add_if(bytes, |used| used + bytes <= self.capacity || used <= self.capacity / 8) {
            self.returned.notified().await;
        }
        slot
    }

    pub fn overdraw(&self, bytes: usize) {
        self.used.fetch_add(bytes, SeqCst);
    }

    pub fn give_back(&self, bytes: usize) {
        self.used.fetch_sub(bytes, SeqCst);
        if self.has_waiters() {
            self.returned.notify_one();
        }
    }

    fn add_if(&self, bytes: usize, fits: impl Fn(usize) -> bool) -> bool {
        self.used.try_update(SeqCst, SeqCst, |used| fits(used).then_some(used + bytes)).is_ok()
    }
}

impl Drop for QueueSlot<'_> {
    fn drop(&mut self) {
        self.allowance.waiting.fetch_sub(1, SeqCst);
    }
}
