//! The events of a response that several watchers get. They are encoded once, so that a further watcher costs one copy.

use std::sync::OnceLock;

use super::Events;
use super::collected::encoded_bytes;
use crate::wire::WatchPiece;

#[derive(Debug)]
pub(crate) struct SharedEvents {
    pub(super) events: Events,
    pub(super) bytes: usize,
    fields: OnceLock<Vec<u8>>,
}

impl SharedEvents {
    pub(super) fn new(events: Events) -> Self {
        Self { bytes: encoded_bytes(&events), events, fields: OnceLock::new() }
    }

    /// The events as the fields of a response.
    pub fn fields(&self) -> &[u8] {
        self.fields.get_or_init(|| WatchPiece::event_fields(&self.events))
    }
}
