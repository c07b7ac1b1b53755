//! The client-facing side of a watch stream. It sends requests to the hub, which owns all watchers, and receives
//! responses, through a bounded queue in each direction.

use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use super::hub::Hub;
use super::thread::{HubEvent, Request, StreamCommand};
use super::watcher::{StreamId, StreamState, Unread};
use super::{Delivery, HubStats, QueuedResponse, Stats, WatchCreate, WatchRefusal};
use crate::base::budget::{Account, Permit};
use crate::base::inbox::Sender;
use crate::base::reply_queue::ReplyQueue;

/// The maximum number of requests per stream whose responses the client has not received yet.
const MAX_OPEN_REQUESTS: usize = 64;
/// How many event bytes may be read from a stream's queue before the shared count of unread bytes is updated.
const MAX_UNRELEASED_BYTES: usize = 64 << 10;

/// The handle through which the RPC services open watch streams. Cheap to clone.
#[derive(Clone)]
pub struct HubHandle {
    /// The hub itself, for requests that find it idle. The reference is weak, because streams end when the hub is
    /// dropped.
    pub(super) hub: Weak<Mutex<Hub>>,
    pub(super) events: Sender<HubEvent>,
    /// Limits the number of requests from all streams in the hub's inbox.
    pub(super) request_permits: Arc<Semaphore>,
    pub(super) next_stream: Arc<AtomicU64>,
    pub(super) queued_sends: usize,
    pub(super) stats: Stats,
}

/// Watch requests are no longer accepted, because the server is shutting down.
#[derive(Debug, thiserror::Error)]
#[error("the server is stopping")]
pub struct HubStopped;

impl HubHandle {
    /// Opens a stream whose watchers and events are charged to `account` in the memory budget.
    ///
    /// # Errors
    /// When the server is stopping.
    pub async fn open(&self, account: &Account) -> Result<(StreamRequests, StreamResponses), HubStopped> {
        let id = StreamId(self.next_stream.fetch_add(1, Ordering::Relaxed));
        let (sender, receiver) = mpsc::channel(self.queued_sends);
        let unread = Arc::new(Unread::default());
        let open_requests = Arc::new(Semaphore::new(MAX_OPEN_REQUESTS));
        let requests = StreamRequests { hub: self.clone(), stream: id, open_requests };
        let state = StreamState::new(sender, unread.clone(), ReplyQueue::current(), account.clone());
        let command = StreamCommand::Open(Box::new(state));
        self.send(id, command, None).await?;
        let buffered_responses = Vec::new().into_iter();
        Ok((
            requests,
            StreamResponses { receiver, buffered_responses, permit: None, unreleased_bytes: 0, unread },
        ))
    }

    pub fn stats(&self) -> &HubStats {
        &self.stats
    }

    async fn send(
        &self,
        stream: StreamId,
        command: StreamCommand,
        stream_permit: Option<OwnedSemaphorePermit>,
    ) -> Result<(), HubStopped> {
        let Ok(inbox_permit) = self.request_permits.clone().acquire_owned().await else {
            return Err(HubStopped);
        };
        self.submit(Request { stream, command, stream_permit, _inbox_permit: Some(inbox_permit) })
    }

    fn submit(&self, request: Request) -> Result<(), HubStopped> {
        // Handling the request here is cheaper than waking the hub's thread. The inbox must be empty, so that the
        // request does not overtake an earlier one of its stream.
        if let Some(hub) = self.hub.upgrade()
            && let Some(mut hub) = hub.try_lock()
            && self.events.is_empty()
            && hub.is_idle()
            && hub.is_quick(&request)
        {
            hub.request(request);
            hub.send();
            if hub.needs_tick() {
                self.events.send_unbounded(HubEvent::Wake);
            }
            return Ok(());
        }
        self.events.try_send(HubEvent::Request(request)).map_err(|error| {
            tracing::debug!(refused = %error, "the hub does not accept the request");
            HubStopped
        })
    }
}

/// Sends the requests of one watch stream to the hub. Dropping it closes the stream.
pub struct StreamRequests {
    hub: HubHandle,
    stream: StreamId,
    open_requests: Arc<Semaphore>,
}

impl StreamRequests {
    /// # Errors
    /// When the server is stopping.
    pub async fn create(&self, create: WatchCreate) -> Result<(), HubStopped> {
        self.request(StreamCommand::Create(create)).await
    }

    /// Creates a watcher that ends when `user` may no longer read its keys. The name is empty for a client that has not
    /// logged in, which is allowed only while authentication is disabled.
    pub(crate) async fn create_for(&self, user: String, create: WatchCreate) -> Result<(), HubStopped> {
        self.request(StreamCommand::CreateFor(user, create)).await
    }

    /// Queues the rejection of a create request, so that the client receives it in order with the other responses.
    ///
    /// # Errors
    /// When the server is stopping.
    pub async fn refuse(&self, reason: WatchRefusal) -> Result<(), HubStopped> {
        self.request(StreamCommand::Refuse(reason)).await
    }

    /// # Errors
    /// When the server is stopping.
    pub async fn cancel(&self, id: i64) -> Result<(), HubStopped> {
        self.request(StreamCommand::Cancel(id)).await
    }

    /// # Errors
    /// When the server is stopping.
    pub async fn progress(&self) -> Result<(), HubStopped> {
        self.request(StreamCommand::Progress).await
    }

    /// Sends a request to the hub. Waits first if the stream already has `MAX_OPEN_REQUESTS` outstanding requests.
    async fn request(&self, command: StreamCommand) -> Result<(), HubStopped> {
        let Ok(stream_permit) = self.open_requests.clone().acquire_owned().await else {
            return Err(HubStopped);
        };
        self.hub.send(self.stream, command, Some(stream_permit)).await
    }
}

impl Drop for StreamRequests {
    /// Asks the hub to close the stream. If the hub's inbox is full, the request is lost, and the hub closes the stream
    /// at a later tick.
    fn drop(&mut self) {
        let close = Request {
            stream: self.stream,
            command: StreamCommand::Close,
            stream_permit: None,
            _inbox_permit: None,
        };
        if let Err(error) = self.hub.submit(close) {
            tracing::debug!(%error, "cannot tell the hub that a watch stream has closed");
        }
    }
}

/// Receives the responses of one watch stream, in order.
pub struct StreamResponses {
    receiver: mpsc::Receiver<Delivery>,
    buffered_responses: std::vec::IntoIter<QueuedResponse>,
    /// The memory budget permit for the events in `buffered_responses`.
    permit: Option<Permit>,
    /// Event bytes that were already returned to the caller, but are still counted in `unread`. Updating that shared
    /// counter for every response would be slow.
    unreleased_bytes: usize,
    unread: Arc<Unread>,
}

impl StreamResponses {
    /// Returns the number of responses that `poll_next` can return without polling the queue.
    pub fn buffered(&self) -> usize {
        self.buffered_responses.len()
    }

    /// Polls for the next response. Returns `None` once the hub has closed the stream.
    pub fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<Option<QueuedResponse>> {
        loop {
            let next = self.buffered_responses.next();
            self.unreleased_bytes += next.as_ref().map_or(0, QueuedResponse::bytes);
            if self.unreleased_bytes >= MAX_UNRELEASED_BYTES || (next.is_none() && self.unreleased_bytes > 0)
            {
                self.unread.bytes.fetch_sub(std::mem::take(&mut self.unreleased_bytes), Ordering::Relaxed);
            }
            if next.is_some() {
                return Poll::Ready(next);
            }
            self.permit = None;
            match Pin::new(&mut self.receiver).poll_recv(context) {
                Poll::Ready(Some(Delivery { responses, permit })) => {
                    self.unread.responses.fetch_sub(responses.len(), Ordering::Relaxed);
                    (self.buffered_responses, self.permit) = (responses.into_iter(), permit)
                }
                Poll::Ready(None) => return Poll::Ready(None),
                Poll::Pending => return Poll::Pending,
            }
        }
    }
}
