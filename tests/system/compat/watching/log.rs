//! Records the responses of one watch stream, by watch. Servers may batch events differently, so batch boundaries are
//! not recorded. A revision that is split across responses, or events out of order, cause an error.

use std::collections::BTreeMap;

use decklog::internal::wire::etcdserverpb::{WatchCreateRequest, WatchResponse};
use decklog::internal::wire::{EncodedEvent, Event};
use tonic::Status;

use super::expected::{delivers, pair};
use crate::compat::resolve::{Resolver, normalize_header};

/// The watch ID in responses that belong to no watch.
const NO_WATCH: i64 = -1;

/// The responses and events of each stream and watch id, in order.
pub type Deliveries = Vec<BTreeMap<i64, Vec<Item>>>;

#[derive(Clone, Debug, PartialEq)]
pub enum Item {
    /// The response to a created or canceled watch, which has no events.
    Status(WatchResponse),
    Event(Event),
}

#[derive(Default)]
pub struct StreamLog {
    items: BTreeMap<i64, Vec<Item>>,
    open: BTreeMap<i64, OpenWatch>,
    /// The watch whose create request still awaits its response.
    pending: Option<OpenWatch>,
    progress_revisions: Vec<i64>,
    /// Progress was requested repeatedly, so progress responses may arrive late, after newer watches have started.
    is_polled: bool,
}

struct OpenWatch {
    request: WatchCreateRequest,
    start: i64,
    /// The server must cancel the watch, because its start is compacted.
    must_cancel: bool,
    delivered: usize,
    last_revision: i64,
    /// The last response was a fragment, and more of its events follow.
    has_more_fragments: bool,
    /// The revision of the last progress response. All events up to that revision have arrived.
    progress: i64,
}

impl StreamLog {
    pub fn add_create_request(&mut self, request: WatchCreateRequest, revision: i64, must_cancel: bool) {
        let start = if request.start_revision == 0 { revision + 1 } else { request.start_revision };
        self.pending = Some(OpenWatch {
            request,
            start,
            must_cancel,
            delivered: 0,
            last_revision: i64::MIN,
            has_more_fragments: false,
            progress: i64::MIN,
        });
    }

    /// Checks whether the last create request has received its response.
    pub fn is_created(&self) -> bool {
        self.pending.is_none()
    }

    pub fn is_open(&self, id: i64) -> bool {
        self.open.contains_key(&id)
    }

    pub fn has_open_watch(&self) -> bool {
        !self.open.is_empty()
    }

    /// Checks whether the server must respond to a progress request when the store is at `revision`.
    pub fn expects_progress_response(&self, revision: i64) -> bool {
        self.has_open_watch() && self.open.values().all(|watch| watch.start <= revision)
    }

    pub fn start_polling(&mut self) {
        self.is_polled = true;
    }

    pub fn progress_revisions(&self) -> &[i64] {
        &self.progress_revisions
    }

    /// Returns all events of all watches. For the reference stream, which has one watch, this is the store's history.
    pub fn history(&self) -> Vec<Event> {
        let items = self.items.values().flatten();
        let events = items.filter_map(|item| match item {
            Item::Event(event) => Some(event.clone()),
            Item::Status(_) => None,
        });
        events.collect()
    }

    /// Whether all events up to `revision` have come. A watch has none before its start.
    pub fn has_reached(&self, revision: i64) -> bool {
        self.open.values().all(|watch| watch.last_revision >= revision || watch.start > revision)
    }

    /// Describes an open watch that has delivered too few or too many events of `history`.
    pub fn undelivered(&self, history: &[Event]) -> Option<String> {
        self.open.iter().find_map(|(id, watch)| {
            if watch.must_cancel {
                return Some(format!("the server must cancel watch {id}: {:?}", watch.request));
            }
            let expected =
                history.iter().filter(|event| delivers(&watch.request, watch.start, event)).count();
            let delivered = watch.delivered;
            (delivered != expected || watch.has_more_fragments).then(|| {
                format!("watch {id} delivered {delivered} of {expected} events: {:?}", watch.request)
            })
        })
    }

    /// # Errors
    /// The response breaks a rule of every watch stream.
    pub fn add(&mut self, mut response: WatchResponse) -> Result<(), Status> {
        let header =
            response.header.as_mut().ok_or_else(|| violation("no header", &WatchResponse::default()))?;
        normalize_header(header);
        let id = response.watch_id;
        if response.created || response.canceled {
            if !response.events.is_empty() {
                return Err(violation("events in a created or canceled answer", &response));
            }
            self.update_watches(&response)?;
            self.items.entry(id).or_default().push(Item::Status(response));
        } else if response.events.is_empty() {
            if id != NO_WATCH || response != progress_of(&response) {
                return Err(violation("an invalid progress answer", &response));
            }
            let progress = header_revision(&response);
            self.progress_revisions.push(progress);
            self.open.values_mut().for_each(|watch| watch.progress = progress);
        } else {
            let events = self.check_events(&response)?;
            self.items.entry(id).or_default().extend(events.into_iter().map(Item::Event));
        }
        Ok(())
    }

    /// Returns the recorded items by watch ID, with placeholders for server-chosen lease IDs.
    pub fn normalize(&self, resolver: &Resolver) -> BTreeMap<i64, Vec<Item>> {
        let mut items = self.items.clone();
        for item in items.values_mut().flatten() {
            if let Item::Event(event) = item {
                *event = resolver.normalize_event(event.clone());
            }
        }
        items
    }

    fn update_watches(&mut self, response: &WatchResponse) -> Result<(), Status> {
        if response.created {
            let watch = self
                .pending
                .take()
                .ok_or_else(|| violation("a created answer without a request", response))?;
            if !response.canceled {
                self.open.insert(response.watch_id, watch);
            }
            return Ok(());
        }
        let canceled = self.open.remove(&response.watch_id);
        canceled
            .map(drop)
            .ok_or_else(|| violation("a canceled answer for a watch that is not open", response))
    }

    fn check_events(&mut self, response: &WatchResponse) -> Result<Vec<Event>, Status> {
        let watch = self.open.get_mut(&response.watch_id);
        let watch = watch.ok_or_else(|| violation("events of a watch that is not open", response))?;
        let events: Result<Vec<Event>, _> = response.events.iter().map(EncodedEvent::decode).collect();
        let events = events.map_err(|error| Status::data_loss(error.to_string()))?;
        let revisions: Vec<i64> = events.iter().map(|event| pair(event).mod_revision).collect();
        let (first, last) = (revisions[0], revisions[revisions.len() - 1]);
        let is_in_order =
            first > watch.last_revision || (watch.has_more_fragments && first == watch.last_revision);
        if !is_in_order || !revisions.is_sorted() {
            return Err(violation("a revision is split or out of order", response));
        }
        if header_revision(response) < last {
            return Err(violation("events newer than the header", response));
        }
        if first <= watch.progress && !self.is_polled {
            return Err(violation("events after the progress answer for their revision", response));
        }
        if response.fragment && !watch.request.fragment {
            return Err(violation("an unrequested fragment", response));
        }
        watch.delivered += events.len();
        watch.last_revision = last;
        watch.has_more_fragments = response.fragment;
        Ok(events)
    }
}

/// The first difference between the deliveries of two sides, as one text for each.
pub fn first_difference(etcd: &Deliveries, decklog: &Deliveries) -> Option<[String; 2]> {
    for (stream, (etcd, decklog)) in etcd.iter().zip(decklog).enumerate() {
        for id in etcd.keys().chain(decklog.keys()) {
            let [etcd, decklog] = [etcd, decklog].map(|side| side.get(id).map_or(&[][..], |items| items));
            if etcd == decklog {
                continue;
            }
            let equal = etcd.iter().zip(decklog).take_while(|(one, two)| one == two).count();
            let text =
                |items: &[Item]| format!("stream {stream}, watch {id}, #{equal}: {:?}", items.get(equal));
            return Some([text(etcd), text(decklog)]);
        }
    }
    None
}

fn header_revision(response: &WatchResponse) -> i64 {
    response.header.as_ref().map_or(0, |header| header.revision)
}

/// Builds a valid progress response with the header of `response`.
fn progress_of(response: &WatchResponse) -> WatchResponse {
    WatchResponse { header: response.header, watch_id: NO_WATCH, ..Default::default() }
}

fn violation(rule: &str, response: &WatchResponse) -> Status {
    Status::failed_precondition(format!("{rule}: {response:?}"))
}
