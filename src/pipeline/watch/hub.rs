//! The synchronous core of the hub, with all watchers. The caller passes in time and events.

mod catch_up;
mod rounds;
mod watchers;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::atomic::{Ordering, fence};
use std::time::{Duration, Instant};

use super::collected::Grouping;
use super::index::WatcherIndex;
use super::thread::{Request, StreamCommand, WatchBatch};
use super::watcher::{StreamId, StreamState, Watcher, WatcherId};
use super::{ALL_WATCHERS, HubResponse, QueuedResponse, Stats};
use crate::base::ids::Revision;
use crate::base::reply_queue::Outbox;
use crate::state::mvcc::{self, Reader};

/// Number of watchers that can be served in the time that it takes to wake a thread.
const FEW_WATCHERS: usize = 16;

/// Settings of the hub.
#[derive(Clone, Copy, Debug)]
pub struct HubOptions {
    /// Interval of progress notifications for watchers that get no events.
    pub progress_interval: Duration,
    pub limits: HubLimits,
}

/// Limits of queues and of catch-up slices.
#[derive(Clone, Copy, Debug)]
pub struct HubLimits {
    /// Batches that may wait for the hub. If there are more, the hub reads the changes from the store.
    pub queued_batches: usize,
    /// Sends that may wait for the client of a stream. Each can have responses for many watchers. A stream
    /// also gets no more events while 16 MiB of them wait.
    pub queued_sends: usize,
    /// Watchers that read a slice together.
    pub watchers_per_slice: usize,
    /// Limit for the changes in one slice. New events wait while a slice is read.
    pub changes_per_slice: usize,
    /// Limit for the bytes of these changes, and for those of the events that are collected before a send.
    pub bytes_per_slice: usize,
}

impl HubLimits {
    pub const DEFAULT: Self = Self {
        queued_batches: 1024,
        queued_sends: 128,
        watchers_per_slice: 512,
        changes_per_slice: 2000,
        bytes_per_slice: 2 << 20,
    };
}

/// All streams and watchers of a member.
pub struct Hub {
    reader: Reader,
    options: HubOptions,
    stats: Stats,
    /// The watchers in sync have got all changes up to this revision.
    revision: Revision,
    streams: HashMap<StreamId, StreamState>,
    /// Responses for the streams, which `send` sends.
    outbox: Outbox,
    /// The boxes keep an empty slot small. One watcher that stays can keep the slots of a whole burst.
    watchers: Vec<Option<Box<Watcher>>>,
    free_slots: Vec<WatcherId>,
    index: WatcherIndex,
    /// Streams with watchers that read the store.
    lagging_streams: BTreeSet<StreamId>,
    /// Whether the last slice went to the watcher closest to the present, and the stream that last had its turn.
    last_slices: (bool, StreamId),
    /// Watchers of closed streams. They get no events. Removing a great many at once would delay the events of all
    /// other streams, so each tick removes some.
    closing: Vec<WatcherId>,
    /// Streams with responses that found no room.
    blocked_streams: BTreeSet<StreamId>,
    wants_progress: BTreeSet<WatcherId>,
    /// Requests for progress, by the revision that must be delivered before the response.
    progress_requests: BTreeMap<Revision, Vec<Request>>,
    next_progress: Instant,
    /// The number of watchers that got events from the last batch.
    last_batch_watchers: usize,
    /// Set by the first watcher that wants progress notifications. The interval then starts again.
    restarts_progress: bool,
}

impl Hub {
    pub fn new(reader: Reader, options: HubOptions, stats: Stats, now: Instant) -> Self {
        Self {
            revision: reader.revision(),
            reader,
            options,
            stats,
            streams: HashMap::new(),
            outbox: Outbox::default(),
            watchers: Vec::new(),
            free_slots: Vec::new(),
            index: WatcherIndex::default(),
            lagging_streams: BTreeSet::new(),
            last_slices: (true, StreamId(0)),
            closing: Vec::new(),
            blocked_streams: BTreeSet::new(),
            wants_progress: BTreeSet::new(),
            progress_requests: BTreeMap::new(),
            next_progress: now + options.progress_interval,
            last_batch_watchers: 0,
            restarts_progress: false,
        }
    }

    /// Whether a watcher that is behind can read its next slice now.
    pub fn can_catch_up(&self) -> bool {
        self.lagging_streams.iter().any(|stream| self.streams[stream].can_catch_up())
    }

    /// Whether there are watchers, but none of them is in sync.
    pub fn all_are_behind(&self) -> bool {
        !self.lagging_streams.is_empty()
            && self.stats.slow_watchers.load(Ordering::Relaxed)
                == (self.watchers.len() - self.free_slots.len()) as u64
    }

    /// Whether a watcher or a response waits for room in the queue of a stream.
    pub fn is_waiting_for_room(&self) -> bool {
        !self.lagging_streams.is_empty() || !self.blocked_streams.is_empty()
    }

    /// Whether the next tick has watchers to remove.
    pub(super) fn is_closing(&self) -> bool {
        !self.closing.is_empty()
    }

    /// Whether nothing waits, and the last batch had events for few watchers only.
    pub fn is_idle(&self) -> bool {
        !self.is_waiting_for_room() && self.last_batch_watchers <= FEW_WATCHERS
    }

    /// The time of the next progress notifications, if any watcher wants them.
    pub fn next_progress_time(&self) -> Option<Instant> {
        (!self.wants_progress.is_empty()).then_some(self.next_progress)
    }

    /// Delivers changes to the watchers in sync.
    ///
    /// # Errors
    /// A disk error.
    pub fn batch(&mut self, batch: &WatchBatch) -> Result<(), mvcc::Error> {
        // After missed changes, the hub has jumped to the store's revision. Batches from before that are still queued.
        if batch.revision <= self.revision {
            return Ok(());
        }
        if batch.after != self.revision {
            self.handle_missed_changes();
            return Ok(());
        }
        let mut changes = batch.changes.as_slice();
        self.last_batch_watchers = 0;
        while !changes.is_empty() {
            // `collect_events` borrows the whole hub, and a slice passes it an index of its own.
            let mut index = std::mem::take(&mut self.index);
            let round = self.collect_events(&mut index, &mut changes);
            self.index = index;
            let round = round?;
            self.last_batch_watchers += round.watchers();
            for watcher in self.send_round(round, Grouping::ByRevision, StreamId(0)) {
                self.fall_behind(watcher);
            }
        }
        self.revision = batch.revision;
        self.respond_to_progress_requests();
        Ok(())
    }

    /// Handles lost changes. Every watcher in sync now reads them from the store.
    pub fn handle_missed_changes(&mut self) {
        let next = Revision(self.revision.0 + 1);
        let in_sync = self.watchers.iter().enumerate().filter_map(|(slot, watcher)| {
            watcher.as_ref().is_some_and(|watcher| watcher.in_sync).then_some(WatcherId(slot))
        });
        for id in in_sync.collect::<Vec<_>>() {
            let watcher = self.watcher_mut(id);
            watcher.first_unsent = watcher.next.max(next);
            self.fall_behind(id);
        }
        self.revision = self.reader.revision();
        self.respond_to_progress_requests();
    }

    /// Sends the collected responses to the streams.
    pub fn send(&mut self) {
        self.outbox.send();
    }

    /// Like `send`, but `replies` go first.
    pub(super) fn send_after(&mut self, replies: &mut Outbox) {
        replies.append(&mut self.outbox);
        replies.send();
    }

    /// Handles a request of a stream.
    pub fn request(&mut self, request: Request) {
        let Request { stream, command, stream_permit, _inbox_permit } = request;
        if self.watchers.len() == self.free_slots.len() + self.closing.len() {
            // `apply` sends no batches while there is no stream, so the hub's revision may be old. Without watchers,
            // this call only brings it up to date.
            self.handle_missed_changes();
        }
        match command {
            StreamCommand::Open(state) => {
                self.streams.insert(stream, *state);
                self.stats.streams.fetch_add(1, Ordering::Relaxed);
                // The count must be visible before the stream's watchers read the revision. See `HubInput::publish`.
                fence(Ordering::SeqCst);
            }
            StreamCommand::Create(create) => {
                let response = self.create(stream, &create);
                self.push(stream, QueuedResponse::new(response, stream_permit));
            }
            StreamCommand::Refuse(reason) => {
                let response = HubResponse::Refused { reason, revision: self.reader.revision() };
                self.push(stream, QueuedResponse::new(response, stream_permit));
            }
            StreamCommand::Cancel(id) => {
                let was_compacted = self
                    .streams
                    .get_mut(&stream)
                    .is_some_and(|stream_state| stream_state.compacted_ids.remove(&id));
                if was_compacted || self.remove(stream, id) {
                    let response = HubResponse::Canceled { id, revision: self.reader.revision() };
                    self.push(stream, QueuedResponse::new(response, stream_permit));
                }
            }
            StreamCommand::Progress => {
                // The client may have read a revision whose batch is still on its way here. The response waits for that
                // batch, so that it is not older than what the client knows.
                let revision = self.reader.revision().max(self.revision);
                let pending =
                    Request { stream, command: StreamCommand::Progress, stream_permit, _inbox_permit: None };
                self.progress_requests.entry(revision).or_default().push(pending);
                self.respond_to_progress_requests();
            }
            StreamCommand::Close => self.close(stream),
        }
    }

    /// Tries streams that had no room again, and sends periodic progress notifications.
    pub fn tick(&mut self, now: Instant) {
        self.remove_some_closing();
        for stream in std::mem::take(&mut self.blocked_streams) {
            self.flush(stream);
        }
        let is_first_interval = std::mem::take(&mut self.restarts_progress);
        if now < self.next_progress && !is_first_interval {
            return;
        }
        // Adds up to a tenth, so that many servers do not send at the same time.
        let jitter = rand::random_range(0.0..0.1);
        self.next_progress = now + self.options.progress_interval.mul_f64(1.0 + jitter);
        // Streams whose close request found no room in the inbox.
        let disconnected =
            self.streams.iter().filter(|(_, stream)| stream.is_disconnected()).map(|(id, _)| *id);
        for stream in disconnected.collect::<Vec<_>>() {
            self.close(stream);
        }
        if is_first_interval {
            return;
        }
        let mut notifications: BTreeMap<StreamId, Vec<QueuedResponse>> = BTreeMap::new();
        for id in self.wants_progress.clone() {
            let revision = self.revision;
            let watcher = self.watcher_mut(id);
            let quiet = !std::mem::take(&mut watcher.got_events);
            let (stream, response) = (watcher.stream, HubResponse::Progress { id: watcher.id, revision });
            if quiet && self.is_up_to_date(id) {
                notifications.entry(stream).or_default().push(QueuedResponse::new(response, None));
            }
        }
        // One send per stream, because a stream may have more watchers than its queue has room for sends.
        for (stream, responses) in notifications {
            if let Some(stream) = self.streams.get_mut(&stream) {
                // If the stream has no room, the notification is dropped. Its client has responses to read, and the
                // next interval brings another.
                drop(stream.try_send(responses, 0, &mut self.outbox));
            }
        }
    }

    /// Responds to requests for progress whose revision has been delivered. The response speaks for all watchers of the
    /// stream, and a client resumes them after its revision. So the request is dropped if one of them is not up to
    /// date, as in etcd, or if the stream has no room.
    fn respond_to_progress_requests(&mut self) {
        while let Some(entry) = self.progress_requests.first_entry()
            && *entry.key() <= self.revision
        {
            for pending in entry.remove() {
                let Some(stream_state) = self.streams.get(&pending.stream) else {
                    continue;
                };
                // A watcher was created while the request waited, and the response would set it back.
                if stream_state.latest_created > self.revision {
                    self.progress_requests.entry(stream_state.latest_created).or_default().push(pending);
                    continue;
                }
                let Request { stream, stream_permit, .. } = pending;
                // `latest_start` mostly spares a visit to each watcher of the stream.
                let have_started = stream_state.latest_start <= self.revision
                    || stream_state.watchers.values().all(|id| self.is_up_to_date(*id));
                let all_up_to_date = stream_state.behind.is_empty() && have_started;
                if all_up_to_date && !stream_state.watchers.is_empty() && stream_state.has_capacity() {
                    let response = HubResponse::Progress { id: ALL_WATCHERS, revision: self.revision };
                    self.push(stream, QueuedResponse::new(response, stream_permit));
                }
            }
        }
    }

    /// Whether a watcher is in sync and has reached its start revision. A watcher of a future revision gets no progress
    /// notifications.
    fn is_up_to_date(&self, id: WatcherId) -> bool {
        self.watchers[id.0].as_ref().is_some_and(|watcher| watcher.in_sync && watcher.start <= self.revision)
    }

    fn watcher_mut(&mut self, id: WatcherId) -> &mut Watcher {
        self.watchers[id.0].as_mut().expect("the id is that of a live watcher")
    }

    fn push(&mut self, stream: StreamId, queued: QueuedResponse) {
        if let Some(stream_state) = self.streams.get_mut(&stream) {
            stream_state.push(queued, &mut self.outbox);
            self.flush(stream);
        }
    }

    fn flush(&mut self, stream: StreamId) {
        let Some(stream_state) = self.streams.get_mut(&stream) else {
            return;
        };
        stream_state.flush(&mut self.outbox);
        if stream_state.is_disconnected() {
            self.close(stream);
        } else if stream_state.has_pending() {
            self.blocked_streams.insert(stream);
        }
    }
}

#[cfg(test)]
mod tests;
