//! The hub's data for a watcher and for a stream.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::sync::mpsc::Sender;
use tokio::sync::mpsc::error::TrySendError;

use super::collected::{CollectedEvents, Grouping, bytes_of};
use super::{HubResponse, QueuedResponse, WatchOptions};
use crate::base::ids::Revision;
use crate::base::reply_queue::{Outbox, ReplyQueue};
use crate::state::mvcc::{ChangeKind, KeyRange};

/// Limit for the events in the queue of one stream, in bytes.
const MAX_QUEUED_BYTES: usize = 16 << 20;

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
    pub wants: WatchOptions,
    /// The requested start revision; 0 for the next change.
    pub start: Revision,
    /// Changes below this revision are delivered or not wanted. For a watcher in sync this is only a lower bound: it
    /// has got everything up to the hub's revision.
    pub next: Revision,
    pub in_sync: bool,
    /// The watcher got events since the last periodic progress notification.
    pub fed: bool,
    /// Events of the current batch.
    pub events: CollectedEvents,
    /// The revision of the first of these events.
    pub first: Revision,
}

impl Watcher {
    pub fn wants(&self, kind: ChangeKind, revision: Revision) -> bool {
        let filtered = match kind {
            ChangeKind::Put => self.wants.no_put,
            ChangeKind::Delete => self.wants.no_delete,
        };
        !filtered && revision >= self.next
    }

    /// Moves the collected events into responses.
    pub fn take_events(&mut self, grouping: Grouping, answers: &mut Vec<QueuedResponse>) {
        let (id, fragments) = (self.id, self.wants.fragments);
        self.events.take(grouping, |revision, events| {
            let answer = HubResponse::Events { id, revision, events, fragments };
            answers.push(QueuedResponse { answer, _permit: None });
        });
    }
}

/// Limit for the ids of ended watchers that a stream remembers.
const MAX_ENDED: usize = 1 << 16;

pub(super) struct StreamState {
    pub watchers: BTreeMap<i64, WatcherId>,
    /// Ids of watchers that a compaction has ended. As in etcd, an id stays in use until the client cancels it.
    pub ended: BTreeSet<i64>,
    pub next_id: i64,
    sender: Sender<Vec<QueuedResponse>>,
    /// Responses to requests that found no room in the queue. Their number is limited by the request permits and by the
    /// number of watchers.
    pending: VecDeque<QueuedResponse>,
    queued_bytes: Arc<AtomicUsize>,
    /// Delivers responses on the thread that serves the stream. All responses use it, which keeps them in order.
    reply_queue: ReplyQueue,
}

impl StreamState {
    pub fn new(
        sender: Sender<Vec<QueuedResponse>>,
        queued_bytes: Arc<AtomicUsize>,
        reply_queue: ReplyQueue,
    ) -> Self {
        let (watchers, pending) = (BTreeMap::new(), VecDeque::new());
        Self { watchers, ended: BTreeSet::new(), next_id: 0, sender, pending, queued_bytes, reply_queue }
    }

    pub fn is_taken(&self, id: i64) -> bool {
        self.watchers.contains_key(&id) || self.ended.contains(&id)
    }

    /// Remembers a watcher that a compaction has ended. Above the limit the smallest id is dropped.
    pub fn ended(&mut self, id: i64) {
        self.ended.insert(id);
        if self.ended.len() > MAX_ENDED {
            self.ended.pop_first();
        }
    }

    pub fn has_pending(&self) -> bool {
        !self.pending.is_empty()
    }

    pub fn is_gone(&self) -> bool {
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
                let answers = self.pending.drain(..).collect();
                outbox.push(&self.reply_queue, move || drop(slot.send(answers)));
            }
            Err(TrySendError::Full(_)) => {}
            // The client has disconnected. The request to close the stream will follow.
            Err(TrySendError::Closed(_)) => self.pending.clear(),
        }
    }

    /// Whether events may be sent now.
    pub fn has_room(&self) -> bool {
        self.pending.is_empty()
            && self.sender.capacity() > 0
            && self.queued_bytes.load(Ordering::Relaxed) < MAX_QUEUED_BYTES
    }

    /// Sends events if the queue has room.
    pub fn try_send(&mut self, answers: Vec<QueuedResponse>, outbox: &mut Outbox) -> Result<(), Full> {
        if !self.has_room() {
            return Err(Full);
        }
        let bytes: usize = answers.iter().map(QueuedResponse::bytes).sum();
        match self.sender.clone().try_reserve_owned() {
            Ok(slot) => {
                self.queued_bytes.fetch_add(bytes, Ordering::Relaxed);
                outbox.push(&self.reply_queue, move || drop(slot.send(answers)));
                Ok(())
            }
            Err(TrySendError::Full(_)) => Err(Full),
            Err(TrySendError::Closed(_)) => Ok(()),
        }
    }
}

/// A stream's queue has no room.
pub(super) struct Full;

impl QueuedResponse {
    /// Bytes of its events.
    pub(super) fn bytes(&self) -> usize {
        match &self.answer {
            HubResponse::Events { events, .. } => bytes_of(events),
            _ => 0,
        }
    }

    pub(super) fn events(&self) -> usize {
        match &self.answer {
            HubResponse::Events { events, .. } => events.len(),
            _ => 0,
        }
    }
}
