//! One step of the search for a part of a name: the comparison, and the limits. A member offers it the keys of its
//! index. `decklog ui` offers it the keys of etcd's ranges.

use std::time::{Duration, Instant};

use bytes::Bytes;
use tonic::Status;

use crate::wire::console::{SearchRequest, SearchResponse};

/// The key that reaches a limit of bytes still counts, so that each step makes progress.
pub(crate) const MAX_FOUND_BYTES: usize = 256 << 10;
const MAX_OFFERED_BYTES: usize = 16 << 20;
const MAX_OFFERED_KEYS: usize = 100_000;
const MAX_TIME: Duration = Duration::from_millis(250);
const MAX_PART_BYTES: usize = 1 << 10;
const DEFAULT_LIMIT: usize = 100;
const MAX_LIMIT: usize = 1000;

pub(crate) struct NameSearch {
    part: String,
    /// The buffer for the name that is compared.
    name: String,
    limit: usize,
    started: Instant,
    offered_keys: usize,
    offered_bytes: usize,
    found_bytes: usize,
    response: SearchResponse,
}

impl NameSearch {
    pub(crate) fn new(request: &SearchRequest) -> Result<Self, Status> {
        if !(1..=MAX_PART_BYTES).contains(&request.part.len()) {
            let text = format!("decklog: the search string must be 1 to {MAX_PART_BYTES} bytes long");
            return Err(Status::invalid_argument(text));
        }
        let limit = usize::try_from(request.limit).ok().filter(|limit| *limit > 0);
        Ok(Self {
            part: lowercase_chars(&request.part).collect(),
            name: String::new(),
            limit: limit.unwrap_or(DEFAULT_LIMIT).min(MAX_LIMIT),
            started: Instant::now(),
            offered_keys: 0,
            offered_bytes: 0,
            found_bytes: 0,
            response: SearchResponse::default(),
        })
    }

    /// Whether another key may be offered.
    pub(crate) fn has_capacity(&self) -> bool {
        self.response.keys.len() < self.limit
            && self.found_bytes < MAX_FOUND_BYTES
            && self.offered_keys < MAX_OFFERED_KEYS
            && self.offered_bytes < MAX_OFFERED_BYTES
    }

    /// Whether more keys may be fetched. The first one always may.
    pub(crate) fn has_time(&self) -> bool {
        self.offered_keys == 0 || self.started.elapsed() < MAX_TIME
    }

    /// A deleted key is never found, but it counts as work.
    pub(crate) fn offer(&mut self, key: &[u8], exists: bool) {
        self.offered_keys += 1;
        if !exists {
            return;
        }
        self.offered_bytes += key.len();
        self.response.examined += 1;
        self.name.clear();
        self.name.extend(lowercase_chars(key));
        if self.name.contains(&self.part) {
            self.found_bytes += key.len();
            self.response.keys.push(Bytes::copy_from_slice(key));
        }
    }

    /// `next` is where the keys continue that were not offered.
    pub(crate) fn finish(self, next: Option<&[u8]>) -> SearchResponse {
        SearchResponse { next: next.map(Bytes::copy_from_slice).unwrap_or_default(), ..self.response }
    }
}

/// One character for each byte. The standard library searches in linear time, but only in text.
fn lowercase_chars(bytes: &[u8]) -> impl Iterator<Item = char> {
    bytes.iter().map(|byte| char::from(byte.to_ascii_lowercase()))
}
