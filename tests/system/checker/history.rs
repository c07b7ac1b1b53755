//! The format of a history: the requests of one cluster's clients and their responses, timed by a single clock. Tests
//! record a history, and `check` verifies it. External checkers can read its JSON form.
//!
//! A history must contain every write, because each revision needs a cause. Keys and values are text. A write of
//! unknown outcome is easy to identify if its value is written only once.

use serde::{Deserialize, Serialize};

/// The history of a cluster that began empty, at revision 1.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct History {
    /// The operations of all clients, in any order.
    pub operations: Vec<Operation>,
    pub watchers: Vec<Watcher>,
}

/// One request of a client.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Operation {
    pub client: u64,
    pub member: u64,
    /// `start_ns` is taken before the request is sent, and `end_ns` after the response arrives or the client gives up.
    pub start_ns: u64,
    pub end_ns: u64,
    pub request: Request,
    pub outcome: Outcome,
}

/// A request. A transaction holds puts, deletes, ranges at revision 0, and transactions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    Put { key: String, value: String, lease: i64, prev_kv: bool },
    Delete { keys: Keys, prev_kv: bool },
    Txn { compares: Vec<Compare>, success: Vec<Request>, failure: Vec<Request> },
    Range(RangeRequest),
    LeaseGrant { id: i64, ttl_seconds: i64 },
    LeaseRevoke { id: i64 },
    LeaseKeepAlive { id: i64 },
    Compact { revision: i64 },
}

/// A key or a range, as in the API. `end` is empty for one key, and "\0" for all keys from `key` on.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Keys {
    pub key: String,
    pub end: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RangeRequest {
    pub keys: Keys,
    /// The revision to read, or 0 for the latest.
    pub revision: i64,
    pub serializable: bool,
    /// 0 for no limit.
    pub limit: i64,
    pub count_only: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Compare {
    pub keys: Keys,
    pub target: Target,
    pub result: Relation,
}

/// The field that a comparison tests, and the operand that it is compared with.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Target {
    Value(String),
    Version(i64),
    Create(i64),
    Mod(i64),
    Lease(i64),
}

/// The required relation of the stored value to the given one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Relation {
    Equal,
    NotEqual,
    Greater,
    Less,
}

/// The outcome of a request, as far as the client knows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// The request succeeded. `revision` comes from the response header.
    Ok { revision: i64, response: Response },
    /// The request had no effect and will have none.
    Failed,
    /// The request may have taken effect, may still do so, or never will.
    Unknown,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Response {
    Put {
        prev: Option<Pair>,
    },
    Delete {
        deleted: i64,
        prev: Vec<Pair>,
    },
    Txn {
        succeeded: bool,
        responses: Vec<Response>,
    },
    Range {
        pairs: Vec<Pair>,
        more: bool,
        count: i64,
    },
    /// `id` is the requested lease ID, or the one that the server chose.
    LeaseGrant {
        id: i64,
        ttl_seconds: i64,
    },
    LeaseRevoke,
    /// `ttl_seconds` is 0 or less when the lease does not exist.
    LeaseKeepAlive {
        ttl_seconds: i64,
    },
    Compact,
}

/// A key with its value and metadata. The event of a deletion has only `key` and `modified`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Pair {
    pub key: String,
    pub value: String,
    pub created: i64,
    pub modified: i64,
    pub version: i64,
    pub lease: i64,
}

/// One client's watch. It continues after the loss of a stream or a member.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Watcher {
    pub client: u64,
    pub sessions: Vec<Session>,
}

/// A part of a watch, from a create request to its cancellation or the end of its stream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Session {
    pub member: u64,
    pub start_ns: u64,
    pub request: WatchRequest,
    pub responses: Vec<WatchResponse>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchRequest {
    pub keys: Keys,
    /// The first revision to deliver, or 0 to start with the next change.
    pub start_revision: i64,
    pub no_put: bool,
    pub no_delete: bool,
    pub prev_kv: bool,
}

/// One response of a watch; `revision` is the header's.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchResponse {
    pub at_ns: u64,
    pub revision: i64,
    pub content: WatchContent,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WatchContent {
    Created,
    /// `has_more`: the next response has another fragment of the same revision.
    Events {
        events: Vec<Event>,
        has_more: bool,
    },
    /// All events up to the header's revision are delivered.
    Progress,
    /// The server canceled the watch. `compacted` is the compacted revision if a compaction was the reason, or else 0.
    Canceled {
        compacted: i64,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    pub is_delete: bool,
    pub pair: Pair,
    pub prev: Option<Pair>,
}

impl History {
    /// The JSON form, on one line.
    pub fn to_json(&self) -> String {
        serde_json::to_string(self).expect("every history has a JSON form")
    }

    /// # Errors
    /// The text is not a history.
    pub fn from_json(text: &str) -> Result<Self, serde_json::Error> {
        serde_json::from_str(text)
    }
}

impl Keys {
    pub fn one(key: &str) -> Self {
        Self { key: key.to_owned(), end: String::new() }
    }

    pub fn all() -> Self {
        Self { key: "\0".to_owned(), end: "\0".to_owned() }
    }

    pub fn contains(&self, key: &str) -> bool {
        match self.end.as_str() {
            "" => key == self.key,
            "\0" => key >= self.key.as_str(),
            end => key >= self.key.as_str() && key < end,
        }
    }
}

impl Watcher {
    /// The revision to resume from: the first that is not delivered. 0 before the first response.
    pub fn next_revision(&self) -> i64 {
        self.sessions.iter().rev().find_map(Session::next_revision).unwrap_or(0)
    }
}

impl Session {
    /// The first revision to deliver: the requested one, or the one after the created response. `None` when neither is
    /// known.
    pub fn first_revision(&self) -> Option<i64> {
        if self.request.start_revision > 0 {
            return Some(self.request.start_revision);
        }
        let created = self.responses.iter().find(|response| response.content == WatchContent::Created);
        created.map(|response| response.revision + 1)
    }

    /// Returns the revision through which the client knows that it has received all events, or 0 if there is none.
    pub fn last_delivered(&self) -> i64 {
        self.responses.iter().filter_map(WatchResponse::delivered_through).max().unwrap_or(0)
    }

    fn next_revision(&self) -> Option<i64> {
        Some(self.first_revision()?.max(self.last_delivered() + 1))
    }
}

impl WatchResponse {
    /// Returns the revision through which this response completes the delivery of events, if it shows one.
    pub fn delivered_through(&self) -> Option<i64> {
        match &self.content {
            WatchContent::Events { events, has_more } => {
                events.last().map(|last| last.pair.modified - i64::from(*has_more))
            }
            WatchContent::Progress => Some(self.revision),
            WatchContent::Created | WatchContent::Canceled { .. } => None,
        }
    }
}
