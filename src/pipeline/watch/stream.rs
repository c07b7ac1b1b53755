//! A client's side of the hub: requests in and responses out, with a bounded queue each way.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};

use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use super::thread::{HubEvent, Request, StreamCommand};
use super::watcher::{StreamId, StreamState, Unread};
use super::{Delivery, HubStats, QueuedResponse, Stats, WatchCreate, WatchRefusal};
use crate::base::budget::{Account, Permit};
use crate::base::inbox::Sender;
use crate::base::reply_queue::ReplyQueue;

/// Requests of one stream whose responses the client has not taken yet.
const MAX_OPEN_REQUESTS: usize = 64;
/// Bytes that may leave the queue of a stream before the counter is updated.
const MAX_UNRELEASED_BYTES: usize = 64 << 10;

/// The services' handle to the hub. Cheap to clone.
#[derive(Clone)]
pub struct HubHandle {
    pub(super) events: Sender<HubEvent>,
    /// One permit for each request that may wait for the hub.
    pub(super) request_permits: Arc<Semaphore>,
    pub(super) next_stream: Arc<AtomicU64>,
    pub(super) queued_sends: usize,
    pub(super) stats: Stats,
}

/// The hub has ended: the server is stopping.
#[derive(Debug, thiserror::Error)]
#[error("the server is stopping")]
pub struct HubStopped;

impl HubHandle {
    /// Opens a stream without a memory limit. Streams for clients must use `open_for`.
    ///
    /// # Errors
    /// When the server is stopping.
    pub async fn open(&self) -> Result<(StreamRequests, StreamResponses), HubStopped> {
        self.open_for(Account::internal()).await
    }

    /// Opens a stream whose watchers and events are charged to an account.
    pub(crate) async fn open_for(
        &self,
        account: &Account,
    ) -> Result<(StreamRequests, StreamResponses), HubStopped> {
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
        let request = Request { stream, command, stream_permit, _inbox_permit: Some(inbox_permit) };
        self.events.try_send(HubEvent::Request(request)).map_err(|error| {
            tracing::debug!(refused = %error, "the hub does not accept the request");
            HubStopped
        })
    }
}

/// The requests of one stream. Dropping this closes the stream.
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

    /// Sends a refusal to the client, in order with the other responses.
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

    /// Waits while the stream has too many open requests.
    async fn request(&self, command: StreamCommand) -> Result<(), HubStopped> {
        let Ok(stream_permit) = self.open_requests.clone().acquire_owned().await else {
            return Err(HubStopped);
        };
        self.hub.send(self.stream, command, Some(stream_permit)).await
    }
}

impl Drop for StreamRequests {
    /// If the inbox is full, this close request is lost. The hub then closes the stream at a later tick.
    fn drop(&mut self) {
        let close = Request {
            stream: self.stream,
            command: StreamCommand::Close,
            stream_permit: None,
            _inbox_permit: None,
        };
        if let Err(error) = self.hub.events.try_send(HubEvent::Request(close)) {
            tracing::debug!(refused = %error, "cannot tell the hub that a watch stream has closed");
        }
    }
}

/// The responses of one stream, in order.
pub struct StreamResponses {
    receiver: mpsc::Receiver<Delivery>,
    buffered_responses: std::vec::IntoIter<QueuedResponse>,
    /// The memory of `taken`.
    permit: Option<Permit>,
    /// Bytes of taken responses that still count as queued. Updating the shared counter for each response would be
    /// slow.
    unreleased_bytes: usize,
    unread: Arc<Unread>,
}

impl StreamResponses {
    /// The number of responses that `poll_next` returns without polling the queue.
    pub fn buffered(&self) -> usize {
        self.buffered_responses.len()
    }

    /// The next response; `None` when the hub has closed the stream.
    pub fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<Option<QueuedResponse>> {
        self.poll_shared(context).map(|next| next.map(QueuedResponse::unshare))
    }

    /// Like `poll_next`, but events may be shared with other responses.
    pub(crate) fn poll_shared(&mut self, context: &mut Context<'_>) -> Poll<Option<QueuedResponse>> {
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
