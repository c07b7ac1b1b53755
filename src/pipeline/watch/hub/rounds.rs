//! Collects events for watchers and sends them in *rounds* of limited size. Every watcher may match every change, so
//! the events of a whole batch might not fit in memory.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::super::SharedEvents;
use super::super::collected::{CollectedEvents, Grouping};
use super::super::index::WatcherIndex;
use super::super::lazy_event::LazyEvent;
use super::super::watcher::{StreamId, Watcher, WatcherId};
use super::Hub;
use crate::base::ids::Revision;
use crate::base::memory;
use crate::state::mvcc::{self, Change};

/// The bounds for the number of events that are collected before a send (one *round*). Within them, the limit is one
/// event per `MEMORY_PER_EVENT` bytes of the memory limit. A round that reaches its limit ends after the current
/// revision. Larger rounds put more revisions into each response to a watcher that is behind, which saves CPU.
const EVENTS_PER_ROUND: RangeInclusive<usize> = 32 << 10..=256 << 10;
const MEMORY_PER_EVENT: usize = 16 << 10;
/// A revision is never split, so a huge one can exceed the limit on the events collected before a send. At this
/// multiple of the limit, only a few watchers keep collecting, which ensures progress. Any other watcher that matches a
/// further event drops its events and catches up later.
const HARD_LIMIT_FACTOR: usize = 4;
const UNLIMITED_WATCHERS: usize = 4;

/// Tracks the events that the hub has collected from one batch or store read, but not yet sent.
#[derive(Default)]
pub(super) struct Round {
    /// The watchers for which events were collected.
    recipients: Vec<WatcherId>,
    /// The watchers that had to drop their events because too many were collected for one send. They read them from the
    /// store later.
    deferred: Vec<WatcherId>,
    /// The few watchers that keep collecting events, however many have been collected for this send.
    unlimited: Vec<WatcherId>,
    /// For watchers that share their events with others: the header revision and the events of each response.
    shared: BTreeMap<WatcherId, Vec<(Revision, Arc<SharedEvents>)>>,
    events: usize,
    max_events: usize,
    /// The total size of the encoded events, counting shared events once.
    bytes: usize,
}

impl Round {
    pub fn watchers(&self) -> usize {
        self.recipients.len()
    }

    /// Decides whether a watcher may collect one more event, and counts the event. If the round is too large, drops the
    /// watcher's events and marks it as deferred instead.
    fn admits(&mut self, id: WatcherId, watcher: &mut Watcher, change: &Change) -> bool {
        if watcher.events.is_empty() {
            watcher.first_unsent = change.at.main;
            self.recipients.push(id);
        } else if self.events >= HARD_LIMIT_FACTOR * self.max_events && !self.unlimited.contains(&id) {
            if self.unlimited.len() == UNLIMITED_WATCHERS {
                watcher.events = CollectedEvents::default();
                self.deferred.push(id);
                return false;
            }
            self.unlimited.push(id);
        }
        self.events += 1;
        true
    }
}

impl Hub {
    /// Consumes whole revisions from the start of `changes` until the round is full, and adds their events to the
    /// matching watchers in `index`. Watchers that had to drop their events are removed from `index`.
    pub(super) fn collect_events(
        &mut self,
        index: &mut WatcherIndex,
        changes: &mut &[Change],
    ) -> Result<Round, mvcc::Error> {
        let snapshot = self.reader.snapshot();
        let max_events = (memory::limit().unwrap_or(0) / MEMORY_PER_EVENT)
            .clamp(*EVENTS_PER_ROUND.start(), *EVENTS_PER_ROUND.end());
        let (mut round, mut failed) = (Round { max_events, ..Round::default() }, None);
        while let Some(change) = changes.split_off_first() {
            let (mut lazy_event, deferred) = (LazyEvent::new(change), round.deferred.len());
            index.matching(&change.key, |id| {
                let watcher = self.watchers[id.0].as_mut().expect("the index has only live watchers");
                if watcher.wants(change.kind, change.at.main) && round.admits(id, watcher, change) {
                    match lazy_event.event(watcher.options.previous, &snapshot) {
                        Ok(event) => watcher.events.push(change.at.main, event),
                        Err(error) => failed = Some(error),
                    }
                }
            });
            // A watcher that was deferred because the round is too large has dropped the events that it collected.
            // Remove it from the key index, or it would collect the next change and deliver only the rest of a
            // revision.
            for id in &round.deferred[deferred..] {
                index.remove(&self.watcher_mut(*id).range, *id);
            }
            round.bytes += lazy_event.bytes();
            let is_full = round.events >= max_events || round.bytes >= self.options.limits.bytes_per_slice;
            if is_full && changes.first().is_some_and(|next| next.at.main != change.at.main) {
                break;
            }
        }
        failed.map_or(Ok(round), Err)
    }

    /// Shares the events that the watcher `collector` has collected in this round with the watchers `others`.
    pub(super) fn share_events(
        &mut self,
        round: &mut Round,
        grouping: Grouping,
        collector: WatcherId,
        others: &[WatcherId],
    ) {
        let (watcher, mut responses) = (self.watcher_mut(collector), Vec::new());
        let from = watcher.first_unsent;
        if watcher.events.is_empty() {
            // Either no change matched, or `collector` dropped its events. In the second case, `others` must also read
            // them again later.
            if round.deferred.contains(&collector) {
                round.deferred.extend(others);
            }
        } else {
            watcher.events.take(grouping, |revision, events| {
                responses.push((revision, Arc::new(SharedEvents::new(events))))
            });
            round.recipients.extend(others);
            round.shared.extend(others.iter().chain([&collector]).map(|id| (*id, responses.clone())));
        }
        others.iter().for_each(|id| self.watcher_mut(*id).first_unsent = from);
    }

    /// Sends the collected events, with one send per stream. `first_stream` is served first, so it has priority for the
    /// memory budget. Returns the watchers whose events were not sent.
    pub(super) fn send_round(
        &mut self,
        round: Round,
        grouping: Grouping,
        first_stream: StreamId,
    ) -> Vec<WatcherId> {
        let Round { mut recipients, deferred: mut unsent, shared, bytes, .. } = round;
        if !unsent.is_empty() {
            recipients.retain(|id| shared.contains_key(id) || !self.watcher_mut(*id).events.is_empty());
        }
        let stream_of = |hub: &Self, id: WatcherId| {
            hub.watchers[id.0].as_ref().map_or(first_stream, |watcher| watcher.stream)
        };
        // Group the watchers by stream. The wrapping subtraction sorts `first_stream` to the start.
        if recipients.len() > 1 {
            recipients.sort_by_key(|id| stream_of(self, *id).0.wrapping_sub(first_stream.0));
        }
        let mut rest = recipients.as_slice();
        while let Some(next) = rest.first() {
            let stream = stream_of(self, *next);
            let (group, others) = rest.split_at(rest.partition_point(|id| stream_of(self, *id) == stream));
            rest = others;
            let mut responses = Vec::with_capacity(group.len());
            for id in group {
                let watcher = self.watcher_mut(*id);
                match shared.get(id) {
                    Some(shared) => responses
                        .extend(shared.iter().map(|(at, events)| watcher.shared_response(*at, events))),
                    None => watcher.take_events(grouping, &mut responses),
                }
                watcher.got_events = true;
            }
            let stream_state = self.streams.get_mut(&stream);
            if let Some(Ok(events)) =
                stream_state.map(|stream_state| stream_state.try_send(responses, bytes, &mut self.outbox))
            {
                self.stats.events_sent.fetch_add(events as u64, Ordering::Relaxed);
            } else {
                unsent.extend_from_slice(group);
            }
        }
        unsent
    }
}
