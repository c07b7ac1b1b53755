//! Tracks which events of the naive model one watcher must receive, and checks its responses against them.

use bytes::Bytes;

use crate::pipeline::watch::{WatchCreate, WatchOptions};
use crate::tests::model::naive::{Event, NaiveModel, in_range, to_pair};
use crate::wire::{EncodedEvent, EventType, KeyValue};

/// Counts of received events. A count of 0 means that the runs did not cover that case.
#[derive(Debug, Default)]
pub struct EventCounts {
    pub events: u64,
    pub with_previous: u64,
    pub without_previous: u64,
}

pub struct Watcher {
    key: Bytes,
    range_end: Bytes,
    pub options: WatchOptions,
    /// The start revision in the create request. 0 means the revision after the current one.
    pub requested_start: i64,
    /// The first watched revision.
    pub start: i64,
    /// The index in `NaiveModel::events` of the next event to consider.
    next: usize,
    /// The revision through which all events have been delivered, according to the received events and progress
    /// notifications.
    pub delivered_through: i64,
}

/// Returns the start key of a watch request. An empty key means the smallest possible key.
pub fn key_of(create: &WatchCreate) -> Bytes {
    if create.key.is_empty() { Bytes::from_static(&[0]) } else { create.key.clone() }
}

/// Returns whether a compaction may have removed `event`, because its key was changed again within the same, compacted
/// revision.
fn may_be_compacted(naive: &NaiveModel, event: &Event) -> bool {
    event.revision <= naive.compacted && naive.is_superseded(event)
}

fn is_same(found: &EncodedEvent, event: &Event) -> bool {
    let found = found.decode().expect("the event is valid");
    let pair = found.kv.as_ref().expect("every event has a pair").decode().expect("the pair is valid");
    let is_put = found.r#type() == EventType::Put;
    (pair.mod_revision, pair.key, is_put) == (event.revision, event.key.clone(), event.row.is_some())
}

impl Watcher {
    pub fn new(create: &WatchCreate, current: i64) -> Self {
        let start = if create.start_revision == 0 { current + 1 } else { create.start_revision };
        Self {
            key: key_of(create),
            range_end: create.range_end.clone(),
            options: create.wants,
            requested_start: create.start_revision,
            start,
            next: 0,
            delivered_through: start - 1,
        }
    }

    fn watches(&self, event: &Event) -> bool {
        let filtered = if event.row.is_some() { self.options.no_put } else { self.options.no_delete };
        !filtered && event.revision >= self.start && in_range(&event.key, &self.key, &self.range_end)
    }

    /// Advances to the next event in the naive model that matches this watcher, and returns it.
    fn expected<'a>(&mut self, naive: &'a NaiveModel) -> Option<&'a Event> {
        while let Some(event) = naive.events.get(self.next) {
            if self.watches(event) {
                return Some(event);
            }
            self.next += 1;
        }
        None
    }

    /// Checks the events of one response.
    pub fn check_events(
        &mut self,
        naive: &NaiveModel,
        revision: i64,
        events: &[EncodedEvent],
        counts: &mut EventCounts,
    ) {
        assert!(!events.is_empty(), "a response without events");
        assert!(revision <= naive.revision());
        for event in events {
            let expected = self.expected_for(naive, event);
            self.check_event(naive, event, expected, counts);
            self.next += 1;
            self.delivered_through = expected.revision;
            counts.events += 1;
        }
        assert!(
            self.delivered_through <= revision,
            "revision {} in a response at revision {revision}",
            self.delivered_through
        );
        let delivered_through = self.delivered_through;
        let is_complete = self.next_required(naive).is_none_or(|next| next.revision > delivered_through);
        assert!(is_complete, "events of revision {delivered_through} are missing");
    }

    /// Returns the naive model's event that corresponds to the received `event`. Skips events that a compaction may
    /// have removed.
    fn expected_for<'a>(&mut self, naive: &'a NaiveModel, event: &EncodedEvent) -> &'a Event {
        loop {
            let expected = self.expected(naive).unwrap_or_else(|| panic!("unexpected event: {event:?}"));
            if !may_be_compacted(naive, expected) || is_same(event, expected) {
                return expected;
            }
            self.next += 1;
        }
    }

    /// Returns the next event that the watcher must still receive, ignoring events that a compaction may have removed.
    pub fn next_required<'a>(&self, naive: &'a NaiveModel) -> Option<&'a Event> {
        let remaining = naive.events.iter().skip(self.next);
        remaining.filter(|event| self.watches(event)).find(|event| !may_be_compacted(naive, event))
    }

    fn check_event(
        &self,
        naive: &NaiveModel,
        event: &EncodedEvent,
        expected: &Event,
        counts: &mut EventCounts,
    ) {
        let decoded = event.decode().expect("the event is valid");
        let (kind, pair) = match &expected.row {
            Some(row) => (EventType::Put, to_pair(&expected.key, row)),
            None => {
                let key = expected.key.clone();
                let deleted = KeyValue { key, mod_revision: expected.revision, ..KeyValue::default() };
                (EventType::Delete, (&deleted).into())
            }
        };
        assert_eq!((decoded.r#type(), decoded.kv), (kind, Some(pair)), "expected {expected:?}");
        let previous = expected.previous.as_ref().filter(|_| self.options.previous);
        let previous = previous.map(|row| to_pair(&expected.key, row));
        match (decoded.prev_kv, previous) {
            // The previous key-value pair may be missing if a compaction has removed it.
            (None, Some(_)) if expected.revision <= naive.compacted => counts.without_previous += 1,
            (found, previous) => {
                counts.with_previous += u64::from(found.is_some());
                assert_eq!(found, previous, "the previous pair of {expected:?}");
            }
        }
    }

    /// Checks that a `Compacted` response is justified: the next revision that this watcher needs is compacted.
    pub fn check_compacted(&self, naive: &NaiveModel, compacted: i64) {
        assert!(compacted <= naive.compacted);
        let next_revision = self.delivered_through + 1;
        assert!(next_revision < compacted, "revision {next_revision} is readable, compacted at {compacted}");
    }

    /// Checks a progress notification: all events through `revision` must have been delivered.
    pub fn check_progress(&mut self, naive: &NaiveModel, revision: i64) {
        assert!(
            self.requested_start <= revision,
            "progress at {revision} before the start at {}",
            self.requested_start
        );
        let missing = self.next_required(naive).filter(|event| event.revision <= revision);
        assert!(missing.is_none(), "progress at {revision} came before {missing:?}");
        self.delivered_through = self.delivered_through.max(revision);
    }
}
