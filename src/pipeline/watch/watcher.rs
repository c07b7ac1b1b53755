//! The hub's data for a watcher and for a stream.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::sync::OwnedSemaphorePermit;
use tokio::sync::mpsc::Sender;
use tokio::sync::mpsc::error::TrySendError;

use super::collected::{CollectedEvents, Grouping, encoded_bytes};
use super::{Delivery, Events, HubResponse, QueuedResponse, SharedEvents, WatchOptions};
use crate::base::budget::{Account, Lane, Permit};
use crate::base::ids::Revision;
use crate::base::reply_queue::{Outbox, ReplyQueue};
use crate::state::mvcc::{ChangeKind, KeyRange};
use crate::wire::EncodedEvent;

/// Limit for the events in the queue of one stream, in bytes.
const MAX_QUEUED_BYTES: usize = 16 << 20;
/// With more unread responses, the watchers of a stream fall behind. They then get several revisions in one response,
/// which costs both server and client much less.
const MAX_QUEUED_RESPONSES: usize = 1024;
/// A stream with at most this many bytes of events is light.
const LIGHT_BYTES: usize = 64 << 10;
/// Watchers share the bytes of an event. Their stream holds at most this many copies at once.
const MAX_COPIES: usize = 3;

/// The index of a watcher in the hub.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct WatcherId(pub usize);

/// The number of a stream. It is never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct StreamId(pub u64);

pub(super) struct Watcher {
    pub stream: StreamId,
    /// The id on the stream.
    pub id: i64,
    pub range: KeyRange,
    pub options: WatchOptions,
    /// The requested start revision, or else the revision of `Created`. No progress notification names a lower one.
    pub start: Revision,
    /// Changes below this revision are delivered or not wanted. For a watcher in sync this is only a lower bound: it
    /// has got everything up to the hub's revision.
    pub next: Revision,
    pub in_sync: bool,
    /// The watcher got events since the last periodic progress notification.
    pub got_events: bool,
    /// Events of the current batch.
    pub events: CollectedEvents,
    /// The revision of the first of these events.
    pub first_unsent: Revision,
    pub _permit: Permit,
}

impl Watcher {
    pub fn wants(&self, kind: ChangeKind, revision: Revision) -> bool {
        let filtered = match kind {
            ChangeKind::Put => self.options.no_put,
            ChangeKind::Delete => self.options.no_delete,
        };
        !filtered && revision >= self.next
    }

    /// Moves the collected events into responses.
    pub fn take_events(&mut self, grouping: Grouping, responses: &mut Vec<QueuedResponse>) {
        let (id, fragments) = (self.id, self.options.fragments);
        self.events.take(grouping, |revision, events| {
            let response = HubResponse::Events { id, revision, events, fragments };
            responses.push(QueuedResponse::new(response, None));
        });
    }

    /// A response with events that other watchers get, too.
    pub fn shared_response(&self, revision: Revision, events: &Arc<SharedEvents>) -> QueuedResponse {
        let (id, fragments) = (self.id, self.options.fragments);
        let response = HubResponse::Events { id, revision, events: Events::new(), fragments };
        QueuedResponse { answer: response, shared: Some(events.clone()), _permit: None }
    }
}

/// The content of a stream's queue.
#[derive(Default)]
pub(super) struct Unread {
    /// Of events.
    pub bytes: AtomicUsize,
    pub responses: AtomicUsize,
}

/// Limit for the ids of ended watchers that a stream remembers.
const MAX_COMPACTED_IDS: usize = 1 << 16;

pub(super) struct StreamState {
    pub watchers: BTreeMap<i64, WatcherId>,
    /// Ids of watchers that a compaction has ended. As in etcd, an id stays in use until the client cancels it.
    pub compacted_ids: BTreeSet<i64>,
    pub next_id: i64,
    /// Watchers that read the store, by the revision they need next.
    pub behind: BTreeSet<(Revision, WatcherId)>,
    /// No watcher has requested a later start.
    pub latest_start: Revision,
    /// The revision of the last `Created` for a watcher without a start revision. The hub may not have reached it yet.
    pub latest_created: Revision,
    pub account: Account,
    /// Whether its last events were small, and were sent. Such a stream may catch up even while others have filled the
    /// memory for events, so that clients that read nothing do not hold up one that reads.
    pub is_light: bool,
    sender: Sender<Delivery>,
    /// Responses to requests that found no room in the queue. Their number is limited by the request permits and by the
    /// number of watchers.
    pending: VecDeque<QueuedResponse>,
    unread: Arc<Unread>,
    /// Delivers responses on the thread that serves the stream. All responses use it, which keeps them in order.
    reply_queue: ReplyQueue,
}

impl StreamState {
    pub fn new(
        sender: Sender<Delivery>,
        unread: Arc<Unread>,
        reply_queue: ReplyQueue,
        account: Account,
    ) -> Self {
        Self {
            watchers: BTreeMap::new(),
            compacted_ids: BTreeSet::new(),
            next_id: 0,
            behind: BTreeSet::new(),
            latest_start: Revision(0),
            latest_created: Revision(0),
            account,
            is_light: true,
            sender,
            pending: VecDeque::new(),
            unread,
            reply_queue,
        }
    }

    pub fn is_id_in_use(&self, id: i64) -> bool {
        self.watchers.contains_key(&id) || self.compacted_ids.contains(&id)
    }

    /// Remembers a watcher that a compaction has ended. Above the limit the smallest id is dropped.
    pub fn record_compacted(&mut self, id: i64) {
        self.compacted_ids.insert(id);
        if self.compacted_ids.len() > MAX_COMPACTED_IDS {
            self.compacted_ids.pop_first();
        }
    }

    pub fn has_pending(&self) -> bool {
        !self.pending.is_empty()
    }

    pub fn is_disconnected(&self) -> bool {
        self.sender.is_closed()
    }

    /// Queues a response that must not be lost, after all earlier ones.
    pub fn push(&mut self, queued: QueuedResponse, outbox: &mut Outbox) {
        self.pending.push_back(queued);
        self.flush(outbox);
    }

    /// Sends all pending responses if the queue has room.
    pub fn flush(&mut self, outbox: &mut Outbox) {
        if self.pending.is_empty() {
            return;
        }
        match self.sender.clone().try_reserve_owned() {
            Ok(slot) => {
                self.unread.responses.fetch_add(self.pending.len(), Ordering::Relaxed);
                let delivery = Delivery { responses: self.pending.drain(..).collect(), permit: None };
                outbox.push(&self.reply_queue, move || drop(slot.send(delivery)));
            }
            Err(TrySendError::Full(_)) => {}
            // The client has disconnected. The request to close the stream will follow.
            Err(TrySendError::Closed(_)) => self.pending.clear(),
        }
    }

    /// Whether the queue has room for events. It has none while responses are pending, because a watcher's events must
    /// not overtake its `Created`.
    pub fn has_capacity(&self) -> bool {
        let max_bytes = MAX_QUEUED_BYTES.min(self.account.share_bytes(Lane::Events));
        self.pending.is_empty()
            && self.sender.capacity() > 0
            && self.unread.responses.load(Ordering::Relaxed) < MAX_QUEUED_RESPONSES
            && self.unread.bytes.load(Ordering::Relaxed) < max_bytes
    }

    /// Whether there is room for a slice of changes, in the queue and in memory.
    pub fn can_catch_up(&self) -> bool {
        self.has_capacity() && (self.is_light || self.account.has_capacity_for_events())
    }

    /// Sends events if there is room, and returns their number. All of them together share `shared_bytes`.
    pub fn try_send(
        &mut self,
        responses: Vec<QueuedResponse>,
        shared_bytes: usize,
        outbox: &mut Outbox,
    ) -> Result<usize, Full> {
        if !self.has_capacity() {
            return Err(Full);
        }
        let (mut events, mut unshared_events, mut bytes) = (0, 0, 0);
        for response in &responses {
            if let HubResponse::Events { events: unshared, .. } = &response.answer {
                events += response.shared.as_ref().map_or(unshared.len(), |shared| shared.events.len());
                unshared_events += unshared.len();
                bytes += response.bytes();
            }
        }
        let memory = bytes.min(MAX_COPIES * shared_bytes)
            + unshared_events * size_of::<EncodedEvent>()
            + size_of_val(&responses[..]);
        let is_light = memory + self.unread.bytes.load(Ordering::Relaxed) <= LIGHT_BYTES;
        let permit = self.account.take_for_events(memory, is_light);
        self.is_light = is_light && permit.is_some();
        let permit = Some(permit.ok_or(Full)?);
        match self.sender.clone().try_reserve_owned() {
            Ok(slot) => {
                self.unread.bytes.fetch_add(bytes, Ordering::Relaxed);
                self.unread.responses.fetch_add(responses.len(), Ordering::Relaxed);
                outbox.push(&self.reply_queue, move || drop(slot.send(Delivery { responses, permit })));
                Ok(events)
            }
            Err(TrySendError::Full(_)) => Err(Full),
            Err(TrySendError::Closed(_)) => Ok(events),
        }
    }
}

/// A stream's queue, or the memory for events, has no room.
pub(super) struct Full;

impl QueuedResponse {
    pub(super) fn new(response: HubResponse, permit: Option<OwnedSemaphorePermit>) -> Self {
        Self { answer: response, shared: None, _permit: permit }
    }

    /// Puts the shared events into the answer.
    pub(crate) fn unshare(mut self) -> Self {
        if let (Some(shared), HubResponse::Events { events, .. }) = (self.shared.take(), &mut self.answer) {
            events.clone_from(&shared.events);
        }
        self
    }

    /// Bytes of its events.
    pub(super) fn bytes(&self) -> usize {
        match (&self.shared, &self.answer) {
            (Some(shared), _) => shared.bytes,
            (None, HubResponse::Events { events, .. }) => encoded_bytes(events),
            _ => 0,
        }
    }
}
