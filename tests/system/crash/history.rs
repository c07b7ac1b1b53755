//! Records the events of a watch on all keys across server restarts, and computes the resulting state. A missing or
//! repeated event, or a state that differs from the server's, causes a panic.
//!
//! Each value is derived from a number (`value_of`), so only the numbers are recorded.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

use decklog::internal::wire::etcdserverpb::watch_client::WatchClient;
use decklog::internal::wire::etcdserverpb::watch_request::RequestUnion;
use decklog::internal::wire::etcdserverpb::{RangeRequest, WatchCreateRequest, WatchRequest, WatchResponse};
use decklog::internal::wire::{EventType, KeyValue};
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;

use crate::crash::process::Process;

/// Every value whose number is a multiple of this is large. Large values fill WAL segments.
pub const LARGE_VALUE_INTERVAL: u64 = 16;
const LARGE_BYTES: usize = 64 << 10;
/// Offset of a medium value from the large one before it. A few medium values fill a block.
pub const MEDIUM_VALUE_OFFSET: u64 = 8;
const MEDIUM_BYTES: usize = 5 << 10;
/// Interval between huge values. They are mostly zeros, so that copied files are mostly holes.
pub const HUGE_VALUE_INTERVAL: u64 = 512;
const HUGE_BYTES: usize = 384 << 10;
/// The key and the range end of a range over all keys.
const ALL: &[u8] = &[0];

/// A key that one revision changed, and the number from which `value_of` derives its new value. A deletion has no
/// number.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    pub key: String,
    pub number: Option<u64>,
}

/// The expected value number and metadata of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyState {
    pub number: u64,
    pub created: i64,
    pub modified: i64,
    pub version: i64,
}

/// The changes of each revision, shared between the task that watches and the tasks that check.
#[derive(Clone)]
pub struct History {
    revisions: Arc<Mutex<BTreeMap<i64, Vec<Change>>>>,
    last: watch::Sender<i64>,
}

/// The value for a number. It begins with the number, which also determines its size.
pub fn value_of(number: u64) -> Vec<u8> {
    let mut value = format!("{number}:").into_bytes();
    let digit = b'0' + (number / LARGE_VALUE_INTERVAL % 10) as u8;
    if number.is_multiple_of(HUGE_VALUE_INTERVAL) {
        value.resize(HUGE_BYTES, 0);
        value[HUGE_BYTES / 2..][..LARGE_BYTES / 8].fill(digit);
        value[HUGE_BYTES - 1] = digit;
    } else if number.is_multiple_of(LARGE_VALUE_INTERVAL) {
        value.resize(LARGE_BYTES, digit);
    } else if number % LARGE_VALUE_INTERVAL == MEDIUM_VALUE_OFFSET {
        value.resize(MEDIUM_BYTES, digit);
    }
    value
}

fn number_of(value: &[u8]) -> u64 {
    let digits = value.split(|byte| *byte == b':').next().expect("a split has one part");
    let number = std::str::from_utf8(digits).expect("values begin with digits").parse();
    let number = number.expect("values begin with a number");
    assert!(value == value_of(number), "the value of number {number} differs from the written one");
    number
}

fn key_of(pair: &KeyValue) -> String {
    String::from_utf8(pair.key.to_vec()).expect("keys are UTF-8")
}

impl History {
    /// The history of a new server. Its first change gets revision 2.
    pub fn new() -> Self {
        Self::after(1)
    }

    /// Creates an empty history whose first change follows `revision`.
    pub fn after(revision: i64) -> Self {
        Self { revisions: Arc::default(), last: watch::Sender::new(revision) }
    }

    /// The last revision that a watch has delivered.
    pub fn last(&self) -> i64 {
        *self.last.borrow()
    }

    pub fn revisions(&self) -> MutexGuard<'_, BTreeMap<i64, Vec<Change>>> {
        self.revisions.lock().expect("no thread panics with the lock")
    }

    /// Waits until a watch has delivered `revision`.
    pub async fn wait_for_revision(&self, revision: i64) {
        let mut last = self.last.subscribe();
        last.wait_for(|last| *last >= revision).await.expect("`self` keeps the sender");
    }

    /// Watches the revisions after the last known one, until the server ends.
    pub async fn follow(self, mut watch: WatchClient<Channel>) {
        let create = WatchCreateRequest {
            key: ALL.into(),
            range_end: ALL.into(),
            start_revision: self.last() + 1,
            ..WatchCreateRequest::default()
        };
        let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        // The request stream ends with this task, and ends the watch.
        let (requests, sent) = mpsc::channel(1);
        requests.send(request).await.expect("the channel has space");
        let Ok(responses) = watch.watch(ReceiverStream::new(sent)).await else {
            return;
        };
        let mut responses = responses.into_inner();
        while let Ok(Some(response)) = responses.message().await {
            self.add(&response);
        }
    }

    fn add(&self, response: &WatchResponse) {
        assert!(!response.canceled, "the watch was cancelled: {}", response.cancel_reason);
        let mut revisions = self.revisions();
        let mut last = self.last();
        let before = last;
        for event in &response.events {
            let event = event.decode().expect("a valid event");
            let pair = event.kv.expect("an event has a pair").decode().expect("a valid pair");
            let number = match EventType::try_from(event.r#type) {
                Ok(EventType::Put) => Some(number_of(&pair.value)),
                Ok(EventType::Delete) => None,
                Err(error) => panic!("{error}"),
            };
            let revision = pair.mod_revision;
            let is_next = revision == last + 1 || revision == last && last > before;
            assert!(is_next, "the watch delivered revision {revision} after {last} (known before: {before})");
            last = revision;
            revisions.entry(revision).or_default().push(Change { key: key_of(&pair), number });
        }
        drop(revisions);
        self.last.send_replace(last);
    }

    /// The state at a revision, computed from the events.
    pub fn state_at(&self, revision: i64) -> BTreeMap<String, KeyState> {
        let mut state = BTreeMap::<String, KeyState>::new();
        for (at, changes) in self.revisions().range(..=revision) {
            for Change { key, number } in changes {
                let Some(number) = *number else {
                    assert!(
                        state.remove(key).is_some(),
                        "{key} was deleted at revision {at}, but did not exist"
                    );
                    continue;
                };
                let known = state.get(key);
                let created = known.map_or(*at, |known| known.created);
                let version = known.map_or(0, |known| known.version) + 1;
                state.insert(key.clone(), KeyState { number, created, modified: *at, version });
            }
        }
        state
    }

    /// Reads all keys at a revision, and compares them with the events after these have arrived. Revision 0 is the
    /// current one. Returns the revision in the response's header.
    pub async fn check_state(&self, process: &Process, revision: i64) -> i64 {
        let request =
            RangeRequest { key: ALL.into(), range_end: ALL.into(), revision, ..RangeRequest::default() };
        let response =
            process.kv().range(request).await.expect("a range over all keys succeeds").into_inner();
        let now = response.header.expect("every response has a header").revision;
        let at = if revision == 0 { now } else { revision };
        self.wait_for_revision(at).await;
        let found: BTreeMap<String, KeyState> =
            response.kvs.iter().map(|pair| key_state_of(&pair.decode().expect("a valid pair"))).collect();
        let expected = self.state_at(at);
        for (key, state) in &expected {
            assert_eq!(found.get(key), Some(state), "{key} at revision {at}");
        }
        assert_eq!(found.len(), expected.len(), "the server has keys without events at revision {at}");
        now
    }
}

fn key_state_of(pair: &KeyValue) -> (String, KeyState) {
    let state = KeyState {
        number: number_of(&pair.value),
        created: pair.create_revision,
        modified: pair.mod_revision,
        version: pair.version,
    };
    (key_of(pair), state)
}
