//! Adds and removes watchers, and switches them between the states "in sync" and "behind".

use std::sync::atomic::Ordering;

use super::super::collected::CollectedEvents;
use super::super::watcher::{StreamId, Watcher, WatcherId};
use super::super::{HubResponse, WatchCreate, WatchRefusal};
use super::{FEW_WATCHERS, Hub};
use crate::base::budget::Lane;
use crate::base::ids::Revision;

/// The memory that is charged for a watcher, excluding its keys.
const WATCHER_BYTES: usize = 400;
const OUT_OF_MEMORY_TEXT: &str = "decklog: open calls and watchers fill their part of the memory";
/// Removing this many watchers takes about half a millisecond.
const REMOVED_PER_TICK: usize = 1024;

impl Hub {
    pub(super) fn create(&mut self, stream: StreamId, create: &WatchCreate) -> HubResponse {
        let revision = self.reader.revision();
        let refuse = |reason| HubResponse::Refused { reason, revision };
        if create.start_revision < 0 {
            return refuse(WatchRefusal::NegativeStart);
        }
        let Some(range) = create.range() else {
            return refuse(WatchRefusal::EmptyRange);
        };
        let Some(stream_state) = self.streams.get_mut(&stream) else {
            return refuse(WatchRefusal::EmptyRange);
        };
        let id = if create.id == 0 {
            while stream_state.is_id_in_use(stream_state.next_id) {
                stream_state.next_id += 1;
            }
            stream_state.next_id += 1;
            stream_state.next_id - 1
        } else if stream_state.is_id_in_use(create.id) {
            return refuse(WatchRefusal::DuplicateId);
        } else {
            create.id
        };
        let bytes = WATCHER_BYTES + create.key.len() + create.range_end.len();
        let Ok(permit) = stream_state.account.take_now(Lane::Watchers, bytes) else {
            return refuse(WatchRefusal::NotAllowed {
                code: tonic::Code::ResourceExhausted,
                text: OUT_OF_MEMORY_TEXT,
            });
        };
        stream_state.latest_start = stream_state.latest_start.max(Revision(create.start_revision));
        // A watcher without a start revision starts after the store's revision, not the hub's, because the hub may
        // still have older batches to deliver.
        let (start, next) = if create.start_revision == 0 {
            stream_state.latest_created = revision;
            (revision, revision.0 + 1)
        } else {
            (Revision(create.start_revision), create.start_revision)
        };
        let watcher = Watcher {
            stream,
            id,
            range,
            options: create.wants,
            start,
            next: Revision(next),
            in_sync: next > self.revision.0,
            scans_until: Revision(0),
            got_events: false,
            events: CollectedEvents::default(),
            first_unsent: Revision(0),
            _permit: permit,
        };
        let slot = self.add(watcher);
        if let Some(stream_state) = self.streams.get_mut(&stream) {
            stream_state.watchers.insert(id, slot);
        }
        HubResponse::Created { id, revision }
    }

    fn add(&mut self, watcher: Watcher) -> WatcherId {
        let slot = self.free_slots.pop().unwrap_or(WatcherId(self.watchers.len()));
        if watcher.in_sync {
            self.index.insert(&watcher.range, slot);
        } else {
            self.set_behind(watcher.stream, (watcher.next, slot), true);
            self.stats.slow_watchers.fetch_add(1, Ordering::Relaxed);
        }
        if watcher.options.progress {
            self.restarts_progress |= self.wants_progress.is_empty();
            self.wants_progress.insert(slot);
        }
        if slot.0 == self.watchers.len() {
            self.watchers.push(Some(Box::new(watcher)));
        } else {
            self.watchers[slot.0] = Some(Box::new(watcher));
        }
        self.stats.watchers.fetch_add(1, Ordering::Relaxed);
        slot
    }

    /// Removes a watcher. Returns `false` if the stream has no watcher with this ID.
    pub(super) fn remove(&mut self, stream: StreamId, id: i64) -> bool {
        let slot = self.streams.get_mut(&stream).and_then(|stream_state| stream_state.watchers.remove(&id));
        slot.map(|slot| self.free_slot(slot)).is_some()
    }

    fn free_slot(&mut self, slot: WatcherId) {
        let watcher = self.watchers[slot.0].take().expect("the id is that of a live watcher");
        if watcher.in_sync {
            self.index.remove(&watcher.range, slot);
        } else {
            self.set_behind(watcher.stream, (watcher.next, slot), false);
            self.stats.slow_watchers.fetch_sub(1, Ordering::Relaxed);
        }
        self.wants_progress.remove(&slot);
        self.free_slots.push(slot);
        self.stats.watchers.fetch_sub(1, Ordering::Relaxed);
        if self.free_slots.len() == self.watchers.len() {
            // Free the collections once the last watcher is gone. They would otherwise keep their peak capacity, which
            // no memory permit covers any more.
            (self.watchers, self.free_slots, self.index) = Default::default();
        }
    }

    pub(super) fn close(&mut self, stream: StreamId) {
        let Some(stream_state) = self.streams.remove(&stream) else {
            return;
        };
        self.lagging_streams.remove(&stream);
        self.blocked_streams.remove(&stream);
        self.stats.streams.fetch_sub(1, Ordering::Relaxed);
        let is_small = stream_state.watchers.len() <= FEW_WATCHERS;
        for slot in stream_state.watchers.into_values() {
            if is_small {
                self.free_slot(slot);
            } else {
                // The watcher stays in the index until a tick removes it. Make sure that it matches no revision in the
                // meantime.
                self.watcher_mut(slot).next = Revision(i64::MAX);
                self.closing.push(slot);
            }
        }
    }

    pub(super) fn remove_some_closing(&mut self) {
        for slot in self.closing.split_off(self.closing.len().saturating_sub(REMOVED_PER_TICK)) {
            self.free_slot(slot);
        }
        if self.closing.is_empty() {
            self.closing = Vec::new();
        }
    }

    /// Marks an in-sync watcher as behind, so that it reads its undelivered events from the store, starting at its
    /// `first_unsent` revision.
    pub(super) fn fall_behind(&mut self, id: WatcherId) {
        let watcher = self.watchers[id.0].as_mut().expect("the watcher is live");
        watcher.in_sync = false;
        watcher.next = watcher.first_unsent;
        self.index.remove(&watcher.range, id);
        let (stream, next) = (watcher.stream, watcher.next);
        self.set_behind(stream, (next, id), true);
        self.stats.slow_watchers.fetch_add(1, Ordering::Relaxed);
    }

    /// Adds a watcher to its stream's set of watchers that are behind, or removes it from that set. `entry` is the
    /// watcher's next revision and its ID.
    pub(super) fn set_behind(&mut self, stream: StreamId, entry: (Revision, WatcherId), is_behind: bool) {
        let Some(stream_state) = self.streams.get_mut(&stream) else { return };
        if is_behind {
            stream_state.behind.insert(entry);
            self.lagging_streams.insert(stream);
        } else if stream_state.behind.remove(&entry) && stream_state.behind.is_empty() {
            self.lagging_streams.remove(&stream);
        }
    }
}
