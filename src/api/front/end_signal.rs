//! An event that ends calls which have no end of their own. Examples are the server's stop, and the loss of the leader.
//! `has_occurred` reads the event's value, because a future alone is not enough. Tasks are woken one after the other. The
//! first one may end another one's stream before that one has learned the reason.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker, ready};

use tokio::sync::watch;

pub struct EndSignal {
    flag: watch::Receiver<bool>,
    /// `None` after the event.
    event: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
    waiting_task: Option<Arc<WaitingTask>>,
}

/// The waiting task, and whether it was woken since its last poll. If it was not, it need not register again.
struct WaitingTask {
    task: Waker,
    was_woken: AtomicBool,
}

impl Wake for WaitingTask {
    fn wake(self: Arc<Self>) {
        self.was_woken.store(true, Ordering::Release);
        self.task.wake_by_ref();
    }
}

impl EndSignal {
    pub fn new(flag: watch::Receiver<bool>) -> Self {
        let mut waiting = flag.clone();
        let event = Box::pin(async move {
            // An error means that the sender is gone, because the server has stopped.
            drop(waiting.wait_for(|flag| *flag).await);
        });
        Self { flag, event: Some(event), waiting_task: None }
    }

    pub fn has_occurred(&self) -> bool {
        *self.flag.borrow()
    }

    /// A stream polls this with each of its messages, so it must be cheap. It may be ready a little later than
    /// `has_occurred`.
    pub fn poll(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let Some(event) = &mut self.event else {
            return Poll::Ready(());
        };
        let is_registered = |waiting_task: &Arc<WaitingTask>| {
            !waiting_task.was_woken.load(Ordering::Acquire) && waiting_task.task.will_wake(context.waker())
        };
        if self.waiting_task.as_ref().is_some_and(is_registered) {
            return Poll::Pending;
        }
        let waiting_task =
            Arc::new(WaitingTask { task: context.waker().clone(), was_woken: AtomicBool::new(false) });
        self.waiting_task = Some(waiting_task.clone());
        ready!(event.as_mut().poll(&mut Context::from_waker(&waiting_task.into())));
        self.event = None;
        Poll::Ready(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;

    use super::*;

    #[derive(Default)]
    struct Task(AtomicUsize);

    impl Wake for Task {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// The value may change without an event, for example while the leader is lost only briefly.
    #[test]
    fn the_last_task_to_poll_is_woken() {
        let (sender, receiver) = watch::channel(false);
        let mut end_signal = EndSignal::new(receiver);
        let tasks = [(); 2].map(|()| Arc::new(Task::default()));
        let mut poll = |task: usize| end_signal.poll(&mut Context::from_waker(&tasks[task].clone().into()));
        let woken = || tasks.each_ref().map(|task| task.0.load(Ordering::Relaxed));
        assert_eq!([poll(0), poll(0), poll(1)], [Poll::Pending; 3]);
        sender.send_replace(false);
        assert_eq!(woken(), [0, 1]);
        assert_eq!([poll(1), poll(1)], [Poll::Pending; 2]);
        sender.send_replace(true);
        assert_eq!(woken(), [0, 2]);
        assert_eq!([poll(1), poll(1), poll(0)], [Poll::Ready(()); 3]);
    }
}
