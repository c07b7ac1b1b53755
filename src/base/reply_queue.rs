//! Carries replies from the thread of a pipeline stage to the tasks of a front-end thread. A batch of replies wakes the
//! front-end thread once, which then wakes the individual tasks. Waking each task from the stage's thread would cost
//! one system call per task.
//!
//! The queue has no limit of its own, but its users bound it: a proposal gets one reply, and a watch stream has a
//! bounded channel.

use std::cell::RefCell;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Notify;

type Delivery = Box<dyn FnOnce() + Send>;

#[derive(Default)]
struct Queue {
    waiting: Mutex<Vec<Delivery>>,
    filled: Notify,
}

thread_local! {
    static CURRENT_QUEUE: RefCell<Option<Arc<Queue>>> = const { RefCell::new(None) };
}

/// A handle to the reply queue of one thread. If that thread has no queue, each reply is delivered directly.
#[derive(Clone)]
pub struct ReplyQueue(Option<Arc<Queue>>);

impl std::fmt::Debug for ReplyQueue {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(if self.0.is_some() { "ReplyQueue" } else { "no queue" })
    }
}

impl ReplyQueue {
    /// Returns the queue of the calling thread.
    pub fn current() -> Self {
        Self(CURRENT_QUEUE.with_borrow(Clone::clone))
    }

    /// Creates the queue of the calling thread, and delivers its replies until the future is dropped.
    pub async fn run() {
        let shared = Arc::new(Queue::default());
        CURRENT_QUEUE.set(Some(shared.clone()));
        loop {
            shared.filled.notified().await;
            for delivery in std::mem::take(&mut *shared.waiting.lock()) {
                delivery();
            }
        }
    }
}

/// Replies that the thread of a pipeline stage has collected for tasks on other threads, and has not sent yet.
#[derive(Default)]
pub struct Outbox {
    batches: Vec<(Arc<Queue>, Vec<Delivery>)>,
}

impl Outbox {
    /// Adds a reply. After `send`, `delivery` runs on the thread that owns `to`, in the order of the `push` calls. If
    /// that thread has no queue, `delivery` runs immediately on the calling thread.
    pub fn push(&mut self, to: &ReplyQueue, delivery: impl FnOnce() + Send + 'static) {
        let ReplyQueue(Some(shared)) = to else {
            return delivery();
        };
        self.batch_for(shared).push(Box::new(delivery));
    }

    /// Moves all replies of `other` into this outbox.
    pub(crate) fn append(&mut self, other: &mut Self) {
        for (shared, replies) in &mut other.batches {
            self.batch_for(shared).append(replies);
        }
    }

    fn batch_for(&mut self, shared: &Arc<Queue>) -> &mut Vec<Delivery> {
        let known = self.batches.iter().position(|(known, _)| Arc::ptr_eq(known, shared));
        let index = known.unwrap_or_else(|| {
            self.batches.push((shared.clone(), Vec::new()));
            self.batches.len() - 1
        });
        &mut self.batches[index].1
    }

    /// Sends all collected replies. Each thread is woken once.
    pub fn send(&mut self) {
        for (shared, replies) in self.batches.iter_mut().filter(|(_, replies)| !replies.is_empty()) {
            shared.waiting.lock().append(replies);
            shared.filled.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc;

    use super::*;

    #[test]
    fn replies_arrive_in_order() {
        let (queue_sender, reply_queue) = std::sync::mpsc::sync_channel(1);
        let (sender, mut receiver) = mpsc::channel(1000);
        let thread = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().build().expect("runtime");
            runtime.block_on(async {
                tokio::spawn(ReplyQueue::run());
                tokio::task::yield_now().await;
                queue_sender.send(ReplyQueue::current()).expect("receiver is open");
                let mut got = Vec::new();
                while got.len() < 300 {
                    got.push(receiver.recv().await.expect("sender is open"));
                }
                got
            })
        });
        let reply_queue = reply_queue.recv().expect("thread starts");
        let mut outbox = Outbox::default();
        for batch in 0..30 {
            for number in 0..10 {
                let sender = sender.clone();
                let item = batch * 10 + number;
                outbox.push(&reply_queue, move || sender.try_send(item).expect("channel has room"));
            }
            outbox.send();
        }
        let got = thread.join().expect("thread does not panic");
        assert_eq!(got, (0..300).collect::<Vec<_>>());
    }
}
