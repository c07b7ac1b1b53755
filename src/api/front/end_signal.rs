//! A signal that cancels long-lived calls such as watches, for example at shutdown or when the leader is lost.
//!
//! Polling the signal is not always enough, because the waiting tasks are woken one by one: the first task may close
//! another task's stream before that task has been woken. `has_occurred` therefore reads the underlying flag directly.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker, ready};

use tokio::sync::watch;

/// Fires when a watched flag becomes true.
pub struct EndSignal {
    flag: watch::Receiver<bool>,
    /// Completes when the watched flag, such as the one for shutdown, becomes true. `None` once it has completed.
    event: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
    waiting_task: Option<Arc<WaitingTask>>,
}

/// A waker that records whether the task was woken since its last poll. If it was not, it is still registered, and
/// `EndSignal::poll` can return early.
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
            // An error means that the sender was dropped because the server has shut down, which also fires the signal.
            drop(waiting.wait_for(|flag| *flag).await);
        });
        Self { flag, event: Some(event), waiting_task: None }
    }

    pub fn has_occurred(&self) -> bool {
        *self.flag.borrow()
    }

    /// Polls for the signal. A stream calls this for each of its messages, so it must be cheap. It may become ready
    /// slightly later than `has_occurred` becomes true.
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

    /// The flag behind an `EndSignal` may be updated without firing the signal, for example if the leader is lost only
    /// briefly. The task that polled last must still be woken when it does fire.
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
