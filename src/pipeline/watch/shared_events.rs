//! Events that several watchers receive in identical responses. They are encoded once, so each additional watcher costs
//! at most one copy.

use std::sync::OnceLock;

use bytes::Bytes;

use super::Events;
use super::collected::encoded_bytes;
use crate::wire::WatchChunk;

#[derive(Debug)]
pub(crate) struct SharedEvents {
    pub(super) events: Events,
    pub(super) bytes: usize,
    fields: OnceLock<Bytes>,
}

impl SharedEvents {
    pub(super) fn new(events: Events) -> Self {
        Self { bytes: encoded_bytes(&events), events, fields: OnceLock::new() }
    }

    /// Returns the events encoded as the protobuf `events` fields of a watch response.
    pub fn fields(&self) -> &Bytes {
        self.fields.get_or_init(|| WatchChunk::event_fields(&self.events))
    }
}
