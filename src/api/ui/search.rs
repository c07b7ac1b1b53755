//! The console's substring search on key names. Each request runs one bounded step of the search, and this module
//! implements the matching and the limits of a step. The caller *offers* the candidate keys: a member takes them from
//! its index, and `decklog ui` from range requests to etcd.

use std::time::{Duration, Instant};

use bytes::Bytes;
use tonic::Status;

use crate::wire::console::{SearchRequest, SearchResponse};

/// The maximum total size of the matching keys that one search request returns. The key that crosses a byte limit is
/// still included, so that every request makes progress.
pub(crate) const MAX_FOUND_BYTES: usize = 256 << 10;
const MAX_OFFERED_BYTES: usize = 16 << 20;
const MAX_OFFERED_KEYS: usize = 100_000;
const MAX_TIME: Duration = Duration::from_millis(250);
const MAX_PART_BYTES: usize = 1 << 10;
const DEFAULT_LIMIT: usize = 100;
const MAX_LIMIT: usize = 1000;

pub(crate) struct NameSearch {
    part: String,
    /// A reusable buffer for the key name that is being compared.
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

    /// Returns whether this search request is still below its key and byte limits, so that another key may be examined.
    pub(crate) fn has_capacity(&self) -> bool {
        self.response.keys.len() < self.limit
            && self.found_bytes < MAX_FOUND_BYTES
            && self.offered_keys < MAX_OFFERED_KEYS
            && self.offered_bytes < MAX_OFFERED_BYTES
    }

    /// Returns whether this search request has time left to fetch more keys. The first key may always be fetched.
    pub(crate) fn has_time(&self) -> bool {
        self.offered_keys == 0 || self.started.elapsed() < MAX_TIME
    }

    /// Adds `key` to the results if it contains the search string. A deleted key never matches, but counts towards the
    /// limit on keys examined per request.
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

    /// Builds the response to this search request. `next` is the key at which the following request resumes, or `None`
    /// if the search is complete.
    pub(crate) fn finish(self, next: Option<&[u8]>) -> SearchResponse {
        SearchResponse { next: next.map(Bytes::copy_from_slice).unwrap_or_default(), ..self.response }
    }
}

/// Maps each byte to one character, with ASCII letters in lowercase. The standard library has a linear-time substring
/// search only for strings, not for bytes.
fn lowercase_chars(bytes: &[u8]) -> impl Iterator<Item = char> {
    bytes.iter().map(|byte| char::from(byte.to_ascii_lowercase()))
}
