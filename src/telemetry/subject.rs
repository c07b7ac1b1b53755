//! The *subject* of a request: its keys, and the lease, user, role or member that it refers to. Logs and traces get the
//! contents of requests only through this module. Fields are copied individually, so that values, passwords and tokens
//! cannot leak.

mod requests;

use std::borrow::Cow;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use serde::ser::{Serialize, SerializeMap, Serializer};
use serde_json::Value;

use crate::state::command::{Kind, Outcome};
use crate::wire::etcdserverpb as pb;
use crate::wire::etcdserverpb::request_op::Request as Operation;
use crate::wire::etcdserverpb::response_op::Response as OpResponse;

/// Keys and strings that are longer than this are truncated.
const MAX_TEXT_BYTES: usize = 1 << 10;
/// The maximum number of keys in one log line. Further keys are only counted, except for changed keys, which continue
/// on additional lines.
const MAX_KEYS: usize = 1000;
const MAX_KEY_BYTES: usize = 256 << 10;
/// The number of keys that are kept when a request's logged keys are abbreviated. Each is truncated to
/// `BRIEF_KEY_BYTES` bytes.
const BRIEF_KEYS: usize = 4;
const BRIEF_KEY_BYTES: usize = 256;

/// The keys, IDs and options that a call refers to. Serialized as the fields of a JSON object.
#[derive(Clone, Default)]
pub(crate) struct CallSubject {
    keys: Vec<KeyUse>,
    key_bytes: usize,
    omitted_keys: usize,
    fields: Vec<(&'static str, Value)>,
    /// Whether the call includes a put, or a deletion that may have removed keys.
    pub changes_keys: bool,
    /// Whether the call's operations have been executed. If so, the keys that they changed are all logged, regardless
    /// of the limits on the number and size of keys.
    is_outcome: bool,
}

/// One operation on a key or a range.
#[derive(Clone, Default)]
struct KeyUse {
    operation: &'static str,
    key: Bytes,
    range_end: Bytes,
    lease: i64,
    deleted: Option<i64>,
    /// Whether `key` or `range_end` has been truncated.
    is_truncated: bool,
}

impl CallSubject {
    /// Adds an operation on a key, or on a range if `range_end` is not empty.
    pub fn with_range(mut self, operation: &'static str, key: &Bytes, range_end: &Bytes) -> Self {
        self.add_range(operation, key, range_end);
        self
    }

    pub fn with(mut self, name: &'static str, value: impl Into<Value>) -> Self {
        self.fields.push(match value.into() {
            Value::String(text) => (name, shortened(&text).into()),
            value => (name, value),
        });
        self
    }

    /// Adds the ID of a lease or member, in hexadecimal as etcdctl shows it. An ID of 0 is omitted.
    pub fn with_id<T: std::fmt::LowerHex + Default + PartialEq>(self, name: &'static str, id: T) -> Self {
        if id == T::default() { self } else { self.with(name, format!("{id:x}")) }
    }

    pub fn add_deleted_key(&mut self, key: &Bytes) {
        self.keys.push(KeyUse { operation: "delete", key: key.clone(), ..KeyUse::default() });
    }

    /// Returns the operations that a command executed. For a transaction, only the branches that were taken are
    /// included.
    pub fn of_outcome(kind: &Kind, outcome: &Outcome) -> Self {
        let mut subject = Self { is_outcome: true, ..Self::default() };
        let (txn, response) = match (kind, outcome) {
            (Kind::Txn(txn), Outcome::Txn(response)) => (txn, response),
            (Kind::Txn(txn), Outcome::TxnWithUnreadRanges(unread)) => (txn, &unread.0),
            (Kind::DeleteRange(delete), Outcome::DeleteRange(response)) => {
                subject.add_deletion(delete, Some(response.deleted));
                return subject;
            }
            _ => return Self::of_command(kind),
        };
        subject.add_executed(txn, response);
        if subject.keys.is_empty() {
            subject.add_compares(txn);
        }
        subject.with("succeeded", response.succeeded)
    }

    /// Returns the first key and its range end as truncated, human-readable text.
    pub fn first_range(&self) -> Option<(Cow<'_, str>, Cow<'_, str>)> {
        let first = self.keys.first()?;
        Some((
            String::from_utf8_lossy(truncated(&first.key)),
            String::from_utf8_lossy(truncated(&first.range_end)),
        ))
    }

    /// Returns an abbreviated copy with only the first few keys, each truncated.
    pub fn brief(&self) -> Self {
        let keys: Vec<_> = self.keys.iter().take(BRIEF_KEYS).map(KeyUse::brief).collect();
        let omitted_keys = self.omitted_keys + self.keys.len() - keys.len();
        Self { keys, omitted_keys, fields: self.fields.clone(), ..*self }
    }

    /// Returns the call's first few keys, each truncated, and its IDs and options as JSON.
    pub fn summary(&self) -> String {
        serde_json::to_string(&self.brief()).expect("all names are texts")
    }

    /// Splits a call's logged keys into parts that each fit in one log line. Returns at least one part.
    pub fn into_parts(mut self) -> Vec<Self> {
        let (mut parts, mut bytes) = (Vec::new(), 0);
        for used in std::mem::take(&mut self.keys) {
            if self.keys.len() == MAX_KEYS || bytes + used.bytes() > MAX_KEY_BYTES {
                let next = Self { fields: self.fields.clone(), ..Self::default() };
                parts.push(std::mem::replace(&mut self, next));
                bytes = 0;
            }
            bytes += used.bytes();
            self.keys.push(used);
        }
        parts.push(self);
        parts
    }

    fn add(&mut self, used: KeyUse) {
        self.key_bytes += used.bytes();
        let has_changed = self.is_outcome && (used.operation == "put" || used.deleted > Some(0));
        if has_changed || (self.keys.len() < MAX_KEYS && self.key_bytes <= MAX_KEY_BYTES) {
            self.keys.push(used);
        } else {
            self.omitted_keys += 1;
        }
    }

    fn add_range(&mut self, operation: &'static str, key: &Bytes, range_end: &Bytes) {
        self.add(KeyUse { operation, key: key.clone(), range_end: range_end.clone(), ..KeyUse::default() });
    }

    fn add_put(&mut self, put: &pb::PutRequest) {
        self.changes_keys = true;
        self.add(KeyUse { operation: "put", key: put.key.clone(), lease: put.lease, ..KeyUse::default() });
    }

    fn add_deletion(&mut self, delete: &pb::DeleteRangeRequest, deleted: Option<i64>) {
        self.changes_keys |= deleted != Some(0);
        let (key, range_end) = (delete.key.clone(), delete.range_end.clone());
        self.add(KeyUse { operation: "delete", key, range_end, deleted, ..KeyUse::default() });
    }

    fn add_compares(&mut self, txn: &pb::TxnRequest) {
        for compare in &txn.compare {
            self.add_range("compare", &compare.key, &compare.range_end);
        }
    }

    fn add_operation(&mut self, operation: &Operation) {
        match operation {
            Operation::RequestRange(range) => self.add_range("get", &range.key, &range.range_end),
            Operation::RequestPut(put) => self.add_put(put),
            Operation::RequestDeleteRange(delete) => self.add_deletion(delete, None),
            Operation::RequestTxn(nested) => self.add_txn(nested),
        }
    }

    /// Adds the operations of both branches of a transaction, and its comparisons.
    fn add_txn(&mut self, txn: &pb::TxnRequest) {
        for operation in txn.success.iter().chain(&txn.failure).filter_map(|op| op.request.as_ref()) {
            self.add_operation(operation);
        }
        self.add_compares(txn);
    }

    fn add_executed(&mut self, txn: &pb::TxnRequest, response: &pb::TxnResponse) {
        let branch = if response.succeeded { &txn.success } else { &txn.failure };
        for (operation, op_response) in branch.iter().zip(&response.responses) {
            match (&operation.request, &op_response.response) {
                (Some(Operation::RequestTxn(nested)), Some(OpResponse::ResponseTxn(response))) => {
                    self.add_executed(nested, response);
                }
                (
                    Some(Operation::RequestDeleteRange(delete)),
                    Some(OpResponse::ResponseDeleteRange(response)),
                ) => {
                    self.add_deletion(delete, Some(response.deleted));
                }
                (Some(operation), _) => self.add_operation(operation),
                (None, _) => {}
            }
        }
    }
}

impl KeyUse {
    fn bytes(&self) -> usize {
        truncated(&self.key).len() + truncated(&self.range_end).len()
    }

    fn brief(&self) -> Self {
        let beginning = |bytes: &Bytes| match std::str::from_utf8(bytes) {
            Ok(text) => bytes.slice(..first_bytes(text, BRIEF_KEY_BYTES).len()),
            Err(_) => bytes.slice(..bytes.len().min(BRIEF_KEY_BYTES)),
        };
        let is_truncated = self.key.len().max(self.range_end.len()) > BRIEF_KEY_BYTES;
        Self { key: beginning(&self.key), range_end: beginning(&self.range_end), is_truncated, ..*self }
    }
}

impl Serialize for CallSubject {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        if !self.keys.is_empty() {
            map.serialize_entry("keys", &self.keys)?;
        }
        if self.omitted_keys > 0 {
            map.serialize_entry("omitted_keys", &self.omitted_keys)?;
        }
        for (name, value) in &self.fields {
            map.serialize_entry(name, value)?;
        }
        map.end()
    }
}

impl Serialize for KeyUse {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        map.serialize_entry("op", self.operation)?;
        let range_end =
            Some(("range_end", "range_end_base64", &self.range_end)).filter(|end| !end.2.is_empty());
        for (name, other_name, bytes) in std::iter::once(("key", "key_base64", &self.key)).chain(range_end) {
            match std::str::from_utf8(bytes) {
                Ok(text) => map.serialize_entry(name, shortened(text))?,
                Err(_) => map.serialize_entry(other_name, &BASE64_STANDARD.encode(truncated(bytes)))?,
            }
        }
        if self.is_truncated || self.key.len().max(self.range_end.len()) > MAX_TEXT_BYTES {
            map.serialize_entry("truncated", &true)?;
        }
        if self.lease != 0 {
            map.serialize_entry("lease", &format!("{:x}", self.lease))?;
        }
        if let Some(deleted) = self.deleted {
            map.serialize_entry("deleted", &deleted)?;
        }
        map.end()
    }
}

/// Truncates a client-supplied string to at most `MAX_TEXT_BYTES`, at a character boundary.
pub(crate) fn shortened(text: &str) -> &str {
    first_bytes(text, MAX_TEXT_BYTES)
}

fn first_bytes(text: &str, max_bytes: usize) -> &str {
    (0..=max_bytes.min(text.len())).rev().find_map(|end| text.get(..end)).unwrap_or_default()
}

fn truncated(key: &[u8]) -> &[u8] {
    &key[..key.len().min(MAX_TEXT_BYTES)]
}
