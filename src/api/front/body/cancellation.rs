//! Cancels an open call when the server shuts down, the leader is lost, or the client's deadline passes.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Instant;

use tokio::time::{Sleep, sleep_until};
use tonic::Status;

use crate::api::front::end_signal::EndSignal;
use crate::client_error::ClientError;

/// The conditions under which the server cancels a call: a deadline, and events such as shutdown or leader loss.
#[derive(Default)]
pub struct Cancellation {
    events: Vec<(EndSignal, ClientError)>,
    deadline: Option<Deadline>,
}

/// The client's deadline. A timer is expensive for a short call, so it starts only when the call has to wait.
struct Deadline {
    at: Instant,
    timer: Option<Pin<Box<Sleep>>>,
}

impl Cancellation {
    pub fn at(deadline: Option<Instant>) -> Self {
        Self { events: Vec::new(), deadline: deadline.map(|at| Deadline { at, timer: None }) }
    }

    /// Cancels the call with `error` when `event` fires.
    pub fn add(&mut self, event: EndSignal, error: ClientError) {
        self.events.push((event, error));
    }

    /// Waits for `future`, or returns an error when the deadline passes. Cancellation events, such as shutdown, are not
    /// checked here, because a stream's service sees them as the end of the request body.
    pub async fn before<F: Future>(&mut self, mut future: Pin<&mut F>) -> Result<F::Output, Status> {
        poll_fn(|context| match future.as_mut().poll(context) {
            Poll::Ready(outcome) => Poll::Ready(Ok(outcome)),
            Poll::Pending => self.poll_deadline(context).map(Err),
        })
        .await
    }

    /// Returns the error for the client once a cancellation event, such as shutdown, has occurred. Polling is cheap
    /// until then.
    pub fn poll_events(&mut self, context: &mut Context<'_>) -> Poll<Status> {
        let mut events = self.events.iter_mut();
        if let Some(error) =
            events.find_map(|(event, error)| event.poll(context).is_ready().then_some(*error))
        {
            return Poll::Ready(error.into());
        }
        // A busy stream never waits, and only a waiting call checks its deadline in `poll_deadline`. So check the
        // deadline here too, if its timer is already running.
        if self.deadline.as_ref().is_some_and(|deadline| deadline.timer.is_some()) {
            return self.poll_deadline(context);
        }
        Poll::Pending
    }

    /// Checks the deadline of a call that has to wait, and starts its timer if needed.
    pub fn poll_deadline(&mut self, context: &mut Context<'_>) -> Poll<Status> {
        let Some(Deadline { at, timer }) = &mut self.deadline else {
            return Poll::Pending;
        };
        let timer = timer.get_or_insert_with(|| Box::pin(sleep_until((*at).into())));
        timer.as_mut().poll(context).map(|()| deadline_exceeded())
    }

    /// Returns the error for the client if a cancellation event has occurred, even if the call's task has not been
    /// woken for it yet.
    pub fn has_occurred(&self) -> Option<Status> {
        self.events.iter().find(|(event, _)| event.has_occurred()).map(|(_, error)| (*error).into())
    }
}

/// Returns the error for an expired deadline, with the same text as in grpc-go.
pub fn deadline_exceeded() -> Status {
    Status::deadline_exceeded("context deadline exceeded")
}
