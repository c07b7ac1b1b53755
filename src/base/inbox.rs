//! A bounded input queue for the thread of a pipeline stage. It has many senders, and one receiver that takes all
//! queued items at once.
//!
//! A batch of items costs one wake-up, or none while the receiver is busy, and no thread spins. The receiver either
//! blocks its thread, or waits as an async task if its thread has other work.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::Instant;

use parking_lot::{Condvar, Mutex, MutexGuard};

/// Why the inbox rejected an item. The item is dropped, so a sender that retries must be able to build it again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refused {
    #[error("the inbox is full")]
    Full,
    #[error("the stage has stopped")]
    Closed,
}

/// The result of waiting for items.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WaitResult {
    Items,
    TimedOut,
    /// The inbox is empty and has no sender left.
    Closed,
}

struct Shared<T> {
    state: Mutex<State<T>>,
    filled: Condvar,
    capacity: usize,
}

struct State<T> {
    items: VecDeque<T>,
    senders: usize,
    has_receiver: bool,
    wakes_for: WakesFor,
    /// Set while the receiver waits as an async task. Any item wakes that task, urgent or not.
    waker: Option<Waker>,
}

/// Which new items wake the receiver while it blocks its thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WakesFor {
    /// The receiver is not blocked.
    Nothing,
    Urgent,
    Anything,
}

/// A sending end of an inbox. The receiver gets `Closed` after the last sender is dropped.
pub struct Sender<T>(Arc<Shared<T>>);

/// The receiving end of an inbox.
pub struct Receiver<T>(Arc<Shared<T>>);

/// Creates an inbox for `capacity` items. Items that the receiver has taken do not count.
pub fn bounded<T>(capacity: usize) -> (Sender<T>, Receiver<T>) {
    let state = State {
        items: VecDeque::new(),
        senders: 1,
        has_receiver: true,
        wakes_for: WakesFor::Nothing,
        waker: None,
    };
    let shared = Arc::new(Shared { state: Mutex::new(state), filled: Condvar::new(), capacity });
    (Sender(shared.clone()), Receiver(shared))
}

impl<T> Sender<T> {
    /// Sends an item without waiting.
    ///
    /// # Errors
    /// See `Refused`.
    pub fn try_send(&self, item: T) -> Result<(), Refused> {
        self.try_send_below(self.0.capacity, item)
    }

    /// Sends an item without waiting, if fewer than `capacity` items are queued. By passing a lower capacity for some
    /// kinds of items, a caller reserves space for the other kinds.
    ///
    /// # Errors
    /// See `Refused`.
    pub fn try_send_below(&self, capacity: usize, item: T) -> Result<(), Refused> {
        self.send(capacity, item, true)
    }

    /// Sends a non-urgent item without waiting, if fewer than `capacity` items are queued. The item does not wake a
    /// receiver that waits only for urgent items in `wait_for_item`.
    ///
    /// # Errors
    /// See `Refused`.
    pub fn try_send_quietly_below(&self, capacity: usize, item: T) -> Result<(), Refused> {
        self.send(capacity, item, false)
    }

    fn send(&self, capacity: usize, item: T, is_urgent: bool) -> Result<(), Refused> {
        let mut state = self.0.state.lock();
        if !state.has_receiver {
            return Err(Refused::Closed);
        }
        if state.items.len() >= capacity {
            return Err(Refused::Full);
        }
        state.items.push_back(item);
        let wake = match state.wakes_for {
            WakesFor::Nothing => false,
            WakesFor::Urgent => is_urgent,
            WakesFor::Anything => true,
        };
        if wake {
            state.wakes_for = WakesFor::Nothing;
        }
        let task = state.waker.take();
        drop(state);
        if wake {
            self.0.filled.notify_one();
        }
        task.into_iter().for_each(Waker::wake);
        Ok(())
    }

    /// Sends an item even if the inbox is full. This is for rare items that must not be lost, such as a shutdown
    /// request. If the receiver is gone, the item is dropped.
    pub fn send_unbounded(&self, item: T) {
        if let Err(refused) = self.try_send_below(usize::MAX, item) {
            tracing::debug!(%refused, "item dropped: the stage has stopped");
        }
    }

    pub fn is_empty(&self) -> bool {
        self.0.state.lock().items.is_empty()
    }

    /// Returns whether the inbox is below its capacity.
    pub fn has_capacity(&self) -> bool {
        self.0.state.lock().items.len() < self.0.capacity
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        self.0.state.lock().senders += 1;
        Self(self.0.clone())
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.senders -= 1;
        if state.senders == 0 {
            self.0.filled.notify_one();
            state.waker.take().into_iter().for_each(Waker::wake);
        }
    }
}

impl<T> Receiver<T> {
    /// Appends all queued items to `items` without waiting. Also discards the waker left by an earlier asynchronous
    /// wait (`filled`), so later items do not wake that task.
    pub fn take_now(&self, items: &mut VecDeque<T>) {
        let mut state = self.0.state.lock();
        state.waker = None;
        items.append(&mut state.items);
    }

    pub fn is_empty(&self) -> bool {
        self.0.state.lock().items.is_empty()
    }

    /// Waits asynchronously until there is an item, or no sender is left.
    pub async fn filled(&self) {
        poll_fn(|context| {
            let mut state = self.0.state.lock();
            if !state.items.is_empty() || state.senders == 0 {
                return Poll::Ready(());
            }
            state.waker = Some(context.waker().clone());
            Poll::Pending
        })
        .await;
    }

    /// Moves the items for which `is_wanted` is true to `items`. The other items stay queued, in order.
    pub fn take_matching(&self, items: &mut VecDeque<T>, is_wanted: impl Fn(&T) -> bool) {
        let mut state = self.0.state.lock();
        for item in std::mem::take(&mut state.items) {
            if is_wanted(&item) { items.push_back(item) } else { state.items.push_back(item) }
        }
    }

    /// Waits for items and appends all of them to `items`. Waits no longer than `until`, if it is given.
    pub fn take(&self, items: &mut VecDeque<T>, until: Option<Instant>) -> WaitResult {
        let (mut state, result) = self.wait(until, WakesFor::Anything);
        if items.is_empty() {
            std::mem::swap(items, &mut state.items);
        } else {
            items.append(&mut state.items);
        }
        result
    }

    /// Waits for an item without taking it. With `urgent_only`, items sent by `try_send_quietly_below` do not wake the
    /// receiver.
    pub fn wait_for_item(&self, until: Instant, urgent_only: bool) -> WaitResult {
        self.wait(Some(until), if urgent_only { WakesFor::Urgent } else { WakesFor::Anything }).1
    }

    fn wait(&self, until: Option<Instant>, wakes_for: WakesFor) -> (MutexGuard<'_, State<T>>, WaitResult) {
        let mut state = self.0.state.lock();
        loop {
            if !state.items.is_empty() {
                return (state, WaitResult::Items);
            }
            if state.senders == 0 {
                return (state, WaitResult::Closed);
            }
            state.wakes_for = wakes_for;
            let timed_out = match until {
                Some(until) => self.0.filled.wait_until(&mut state, until).timed_out(),
                None => {
                    self.0.filled.wait(&mut state);
                    false
                }
            };
            state.wakes_for = WakesFor::Nothing;
            if timed_out && state.items.is_empty() {
                return (state, WaitResult::TimedOut);
            }
        }
    }
}

impl<T> Drop for Receiver<T> {
    /// Drops the queued items, so that tasks waiting for replies to them learn that the receiver is gone.
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.has_receiver = false;
        let left = std::mem::take(&mut state.items);
        drop(state);
        drop(left);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn everything_arrives_in_order_through_a_small_inbox() {
        let (sender, receiver) = bounded(3);
        let senders: Vec<_> = (0..4u64)
            .map(|number| {
                let sender = sender.clone();
                std::thread::spawn(move || {
                    for item in 0..1000 {
                        while sender.try_send((number, item)).is_err() {
                            std::thread::yield_now();
                        }
                    }
                })
            })
            .collect();
        drop(sender);
        let mut next = [0; 4];
        let mut items = VecDeque::new();
        while receiver.take(&mut items, None) == WaitResult::Items {
            assert!(items.len() <= 3);
            for (sender, item) in items.drain(..) {
                assert_eq!(next[usize::try_from(sender).expect("sender number is small")], item);
                next[usize::try_from(sender).expect("sender number is small")] += 1;
            }
        }
        assert_eq!(next, [1000; 4]);
        for sender in senders {
            sender.join().expect("thread does not panic");
        }
    }

    #[test]
    fn quiet_items_do_not_wake_an_urgent_only_receiver() {
        let (sender, receiver) = bounded(2);
        let shared = sender.0.clone();
        let thread = std::thread::spawn(move || {
            let mut items = VecDeque::new();
            receiver.wait_for_item(Instant::now() + Duration::from_secs(600), true);
            receiver.take_now(&mut items);
            items
        });
        while shared.state.lock().wakes_for == WakesFor::Nothing {
            std::thread::yield_now();
        }
        sender.try_send_quietly_below(2, 1).expect("inbox has room");
        assert_eq!(shared.state.lock().wakes_for, WakesFor::Urgent, "receiver still waits");
        sender.try_send(2).expect("inbox has room");
        assert_eq!(thread.join().expect("thread does not panic"), [1, 2]);
    }

    #[test]
    fn both_ends_notice_when_the_other_closes() {
        let (sender, receiver) = bounded(2);
        sender.try_send(1).expect("inbox has room");
        sender.try_send(2).expect("inbox has room");
        assert_eq!(sender.try_send(3), Err(Refused::Full));
        let mut items = VecDeque::new();
        assert_eq!(receiver.take(&mut items, None), WaitResult::Items);
        let soon = Instant::now() + Duration::from_millis(1);
        assert_eq!(receiver.take(&mut items, Some(soon)), WaitResult::TimedOut);
        assert_eq!(items, [1, 2]);
        drop(receiver);
        assert_eq!(sender.try_send(4), Err(Refused::Closed));
        let (sender, receiver) = bounded::<u8>(1);
        drop(sender);
        assert_eq!(receiver.take(&mut VecDeque::new(), None), WaitResult::Closed);
    }
}
