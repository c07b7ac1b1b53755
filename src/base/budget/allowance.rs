//! A number of bytes that callers take and return, with a queue for those that must wait. Unlike a semaphore, it can
//! be overdrawn: some memory exists before its size is known.

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::SeqCst;

use tokio::sync::{Mutex, MutexGuard, Notify};

pub(super) struct Allowance {
    pub capacity: usize,
    used: AtomicUsize,
    /// The number of `QueuePlace`s.
    waiting: AtomicUsize,
    /// The first waiter holds this lock, which serves the others in order.
    head: Mutex<()>,
    returned: Notify,
}

/// A place in the queue.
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

    /// Takes bytes if they fit, and no other caller waits.
    pub fn try_take(&self, bytes: usize) -> bool {
        !self.has_waiters() && self.add_if(bytes, |used| used + bytes <= self.capacity)
    }

    /// Waits in the queue, and takes bytes. The next waiter moves up when the returned place is dropped.
    /// An allowance that is nearly unused gives any amount.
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
        self.used.fetch_update(SeqCst, SeqCst, |used| fits(used).then_some(used + bytes)).is_ok()
    }
}

impl Drop for QueueSlot<'_> {
    fn drop(&mut self) {
        self.allowance.waiting.fetch_sub(1, SeqCst);
    }
}
