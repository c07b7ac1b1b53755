//! The synchronous core of the hub, with all watchers. The caller passes in time and events.

mod catch_up;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::atomic::{Ordering, fence};
use std::time::{Duration, Instant};

use super::collected::{CollectedEvents, Grouping};
use super::index::WatcherIndex;
use super::lazy_event::LazyEvent;
use super::thread::{Request, StreamCommand, WatchBatch};
use super::watcher::{StreamId, StreamState, Watcher, WatcherId};
use super::{ALL_WATCHERS, HubResponse, QueuedResponse, Stats, WatchCreate, WatchRefusal};
use crate::base::ids::Revision;
use crate::base::reply_queue::Outbox;
use crate::state::mvcc::{self, Change, Reader};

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
    /// Limit for the bytes of these changes, with the previous pairs if a watcher wants them.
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

/// See the module.
pub struct Hub {
    reader: Reader,
    options: HubOptions,
    stats: Stats,
    /// The watchers in sync have got all changes up to this revision.
    revision: Revision,
    streams: HashMap<StreamId, StreamState>,
    /// Responses for the streams, which `send` sends.
    outbox: Outbox,
    watchers: Vec<Option<Watcher>>,
    free: Vec<WatcherId>,
    index: WatcherIndex,
    /// Watchers that read the store, by the revision they need next.
    behind: BTreeSet<(Revision, WatcherId)>,
    /// Streams with responses that found no room.
    waiting: BTreeSet<StreamId>,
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
            free: Vec::new(),
            index: WatcherIndex::default(),
            behind: BTreeSet::new(),
            waiting: BTreeSet::new(),
            wants_progress: BTreeSet::new(),
            progress_requests: BTreeMap::new(),
            next_progress: now + options.progress_interval,
            last_batch_watchers: 0,
            restarts_progress: false,
        }
    }

    /// Whether a watcher that is behind can read its next slice now.
    pub fn can_catch_up(&self) -> bool {
        self.behind.iter().any(|(_, watcher)| self.has_room(*watcher))
    }

    /// Whether there are watchers, but none of them is in sync.
    pub fn all_are_behind(&self) -> bool {
        !self.behind.is_empty() && self.behind.len() == self.watchers.len() - self.free.len()
    }

    /// Whether a watcher or a response waits for room in the queue of a stream.
    pub fn is_waiting_for_room(&self) -> bool {
        !self.behind.is_empty() || !self.waiting.is_empty()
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
        if batch.revision <= self.revision {
            return Ok(());
        }
        if batch.after != self.revision {
            self.handle_missed_changes();
            return Ok(());
        }
        let mut index = std::mem::take(&mut self.index);
        let fed = self.collect_events(&mut index, &batch.changes);
        self.index = index;
        self.revision = batch.revision;
        let fed = fed?;
        self.last_batch_watchers = fed.len();
        for watcher in self.send_collected_events(fed, Grouping::ByRevision) {
            self.fall_behind(watcher);
        }
        self.answer_progress();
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
            watcher.first = watcher.next.max(next);
            self.fall_behind(id);
        }
        self.revision = self.reader.revision();
        self.answer_progress();
    }

    /// Sends the collected responses to the streams.
    pub fn send(&mut self) {
        self.outbox.send();
    }

    /// Handles a request of a stream.
    pub fn request(&mut self, request: Request) {
        let Request { stream, command, slot, _inbox_permit } = request;
        if self.watchers.len() == self.free.len() {
            // Without watchers, the hub may have missed changes.
            self.handle_missed_changes();
        }
        match command {
            StreamCommand::Open { sender, queued_bytes, reply_queue } => {
                self.streams.insert(stream, StreamState::new(sender, queued_bytes, reply_queue));
                self.stats.streams.fetch_add(1, Ordering::Relaxed);
                // The count must be visible before the stream's watchers read the revision. See `HubInput::publish`.
                fence(Ordering::SeqCst);
            }
            StreamCommand::Create(create) => {
                let answer = self.create(stream, &create);
                self.push(stream, QueuedResponse { answer, _permit: slot });
            }
            StreamCommand::Refuse(reason) => {
                let answer = HubResponse::Refused { reason, revision: self.reader.revision() };
                self.push(stream, QueuedResponse { answer, _permit: slot });
            }
            StreamCommand::Cancel(id) => {
                let had_ended = self.streams.get_mut(&stream).is_some_and(|owner| owner.ended.remove(&id));
                if had_ended || self.remove(stream, id) {
                    let answer = HubResponse::Canceled { id, revision: self.reader.revision() };
                    self.push(stream, QueuedResponse { answer, _permit: slot });
                }
            }
            StreamCommand::Progress => {
                let revision = self.reader.revision().max(self.revision);
                let asked = Request { stream, command: StreamCommand::Progress, slot, _inbox_permit: None };
                self.progress_requests.entry(revision).or_default().push(asked);
                self.answer_progress();
            }
            StreamCommand::Close => self.close(stream),
        }
    }

    /// Tries streams that had no room again, and sends periodic progress notifications.
    pub fn tick(&mut self, now: Instant) {
        for stream in std::mem::take(&mut self.waiting) {
            self.flush(stream);
        }
        let begins = std::mem::take(&mut self.restarts_progress);
        if now < self.next_progress && !begins {
            return;
        }
        // Adds up to a tenth, so that many servers do not send at the same time.
        let jitter = rand::random_range(0.0..0.1);
        self.next_progress = now + self.options.progress_interval.mul_f64(1.0 + jitter);
        // Streams whose close request found no room in the inbox.
        let gone = self.streams.iter().filter(|(_, stream)| stream.is_gone()).map(|(id, _)| *id);
        for stream in gone.collect::<Vec<_>>() {
            self.close(stream);
        }
        if begins {
            return;
        }
        let mut told: BTreeMap<StreamId, Vec<QueuedResponse>> = BTreeMap::new();
        for id in self.wants_progress.clone() {
            let revision = self.revision;
            let watcher = self.watcher_mut(id);
            let quiet = !std::mem::take(&mut watcher.fed);
            let (stream, answer) = (watcher.stream, HubResponse::Progress { id: watcher.id, revision });
            if quiet && self.is_up_to_date(id) {
                told.entry(stream).or_default().push(QueuedResponse { answer, _permit: None });
            }
        }
        // One send per stream, because a stream may have more watchers than its queue has room for sends.
        for (stream, answers) in told {
            if let Some(stream) = self.streams.get_mut(&stream) {
                // A stream without room has unread responses anyway.
                drop(stream.try_send(answers, &mut self.outbox));
            }
        }
    }

    fn create(&mut self, stream: StreamId, create: &WatchCreate) -> HubResponse {
        let revision = self.reader.revision();
        let refuse = |reason| HubResponse::Refused { reason, revision };
        if create.start_revision < 0 {
            return refuse(WatchRefusal::NegativeStart);
        }
        let Some(range) = create.range() else {
            return refuse(WatchRefusal::EmptyRange);
        };
        let Some(owner) = self.streams.get_mut(&stream) else {
            return refuse(WatchRefusal::EmptyRange);
        };
        let id = if create.id == 0 {
            while owner.is_taken(owner.next_id) {
                owner.next_id += 1;
            }
            owner.next_id += 1;
            owner.next_id - 1
        } else if owner.is_taken(create.id) {
            return refuse(WatchRefusal::DuplicateId);
        } else {
            create.id
        };
        let next = if create.start_revision == 0 { revision.0 + 1 } else { create.start_revision };
        let watcher = Watcher {
            stream,
            id,
            range,
            wants: create.wants,
            start: Revision(create.start_revision),
            next: Revision(next),
            in_sync: next > self.revision.0,
            fed: false,
            events: CollectedEvents::default(),
            first: Revision(0),
        };
        let slot = self.add(watcher);
        if let Some(owner) = self.streams.get_mut(&stream) {
            owner.watchers.insert(id, slot);
        }
        HubResponse::Created { id, revision }
    }

    fn add(&mut self, watcher: Watcher) -> WatcherId {
        let slot = self.free.pop().unwrap_or(WatcherId(self.watchers.len()));
        if watcher.in_sync {
            self.index.insert(&watcher.range, slot);
        } else {
            self.behind.insert((watcher.next, slot));
            self.stats.slow_watchers.fetch_add(1, Ordering::Relaxed);
        }
        if watcher.wants.progress {
            self.restarts_progress |= self.wants_progress.is_empty();
            self.wants_progress.insert(slot);
        }
        if slot.0 == self.watchers.len() {
            self.watchers.push(Some(watcher));
        } else {
            self.watchers[slot.0] = Some(watcher);
        }
        self.stats.watchers.fetch_add(1, Ordering::Relaxed);
        slot
    }

    /// Removes a watcher. Returns `false` if the stream has none with this id.
    fn remove(&mut self, stream: StreamId, id: i64) -> bool {
        let Some(slot) = self.streams.get_mut(&stream).and_then(|owner| owner.watchers.remove(&id)) else {
            return false;
        };
        let Some(watcher) = self.watchers[slot.0].take() else {
            return false;
        };
        if watcher.in_sync {
            self.index.remove(&watcher.range, slot);
        } else {
            self.behind.remove(&(watcher.next, slot));
            self.stats.slow_watchers.fetch_sub(1, Ordering::Relaxed);
        }
        self.wants_progress.remove(&slot);
        self.free.push(slot);
        self.stats.watchers.fetch_sub(1, Ordering::Relaxed);
        true
    }

    fn close(&mut self, stream: StreamId) {
        let Some(owner) = self.streams.get(&stream) else {
            return;
        };
        for id in owner.watchers.keys().copied().collect::<Vec<_>>() {
            self.remove(stream, id);
        }
        self.streams.remove(&stream);
        self.waiting.remove(&stream);
        self.stats.streams.fetch_sub(1, Ordering::Relaxed);
    }

    /// Adds the events of `changes` to the watchers in `index`. Returns the watchers that got events.
    fn collect_events(
        &mut self,
        index: &mut WatcherIndex,
        changes: &[Change],
    ) -> Result<Vec<WatcherId>, mvcc::Error> {
        let snapshot = self.reader.snapshot();
        let (mut fed, mut failed) = (Vec::new(), None);
        for change in changes {
            let mut lazy_event = LazyEvent::new(change);
            index.matching(&change.key, |id| {
                let watcher = self.watchers[id.0].as_mut().expect("the index has only live watchers");
                if !watcher.wants(change.kind, change.at.main) {
                    return;
                }
                match lazy_event.event(watcher.wants.previous, &snapshot) {
                    Ok(event) => {
                        if watcher.events.is_empty() {
                            watcher.first = change.at.main;
                            fed.push(id);
                        }
                        watcher.events.push(change.at.main, event);
                    }
                    Err(fault) => failed = Some(fault),
                }
            });
        }
        failed.map_or(Ok(fed), Err)
    }

    /// Sends the collected events, with one send per stream. Returns the watchers whose stream had no room.
    fn send_collected_events(&mut self, mut fed: Vec<WatcherId>, grouping: Grouping) -> Vec<WatcherId> {
        let stream_of = |hub: &Self, id: WatcherId| hub.watchers[id.0].as_ref().map(|watcher| watcher.stream);
        if fed.len() > 1 {
            fed.sort_by_key(|id| stream_of(self, *id));
        }
        let mut refused = Vec::new();
        let mut rest = fed.as_slice();
        while let Some(first) = rest.first() {
            let stream = stream_of(self, *first);
            let (group, others) = rest.split_at(rest.partition_point(|id| stream_of(self, *id) == stream));
            rest = others;
            let has_room =
                stream.and_then(|stream| self.streams.get(&stream)).is_some_and(|stream| stream.has_room());
            let mut answers = Vec::with_capacity(group.len());
            for id in group {
                let watcher = self.watcher_mut(*id);
                watcher.take_events(grouping, &mut answers);
                watcher.fed |= has_room;
            }
            let events: usize = answers.iter().map(QueuedResponse::events).sum();
            let sent = has_room
                && stream
                    .and_then(|stream| self.streams.get_mut(&stream))
                    .is_some_and(|stream| stream.try_send(answers, &mut self.outbox).is_ok());
            if sent {
                self.stats.events_sent.fetch_add(events as u64, Ordering::Relaxed);
            } else {
                refused.extend_from_slice(group);
            }
        }
        refused
    }

    /// Lets a watcher in sync read its undelivered events from the store, beginning with revision `first`.
    fn fall_behind(&mut self, id: WatcherId) {
        let watcher = self.watchers[id.0].as_mut().expect("the watcher is live");
        watcher.in_sync = false;
        watcher.next = watcher.first;
        self.index.remove(&watcher.range, id);
        self.behind.insert((watcher.next, id));
        self.stats.slow_watchers.fetch_add(1, Ordering::Relaxed);
    }

    /// Responds to requests for progress whose revision has been delivered. A stream gets a response only if it has
    /// room and all its watchers are up to date.
    fn answer_progress(&mut self) {
        while let Some(entry) = self.progress_requests.first_entry()
            && *entry.key() <= self.revision
        {
            for Request { stream, slot, .. } in entry.remove() {
                let Some(owner) = self.streams.get(&stream) else {
                    continue;
                };
                let complete = owner.watchers.values().all(|id| self.is_up_to_date(*id));
                if complete && !owner.watchers.is_empty() && owner.has_room() {
                    let answer = HubResponse::Progress { id: ALL_WATCHERS, revision: self.revision };
                    self.push(stream, QueuedResponse { answer, _permit: slot });
                }
            }
        }
    }

    /// Whether a watcher is in sync and has reached its start revision. A watcher of a future revision gets no progress
    /// notifications.
    fn is_up_to_date(&self, id: WatcherId) -> bool {
        self.watchers[id.0].as_ref().is_some_and(|watcher| watcher.in_sync && watcher.start <= self.revision)
    }

    fn has_room(&self, id: WatcherId) -> bool {
        let stream = self.watchers[id.0].as_ref().and_then(|watcher| self.streams.get(&watcher.stream));
        stream.is_some_and(StreamState::has_room)
    }

    fn watcher_mut(&mut self, id: WatcherId) -> &mut Watcher {
        self.watchers[id.0].as_mut().expect("the id is that of a live watcher")
    }

    fn push(&mut self, stream: StreamId, queued: QueuedResponse) {
        if let Some(owner) = self.streams.get_mut(&stream) {
            owner.push(queued, &mut self.outbox);
            self.flush(stream);
        }
    }

    fn flush(&mut self, stream: StreamId) {
        let Some(owner) = self.streams.get_mut(&stream) else {
            return;
        };
        owner.flush(&mut self.outbox);
        if owner.is_gone() {
            self.close(stream);
        } else if owner.has_pending() {
            self.waiting.insert(stream);
        }
    }
}

#[cfg(test)]
mod tests;
