//! The subject of a request: its keys, and the lease, user, role or member that it names. Logs and traces learn about
//! requests only from here. Fields are copied one by one, so that values, passwords and tokens cannot appear.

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
use crate::wire::etcdserverpb::response_op::Response as Answer;

/// Longer keys and texts are cut.
const MAX_TEXT_BYTES: usize = 1 << 10;
/// Further keys are only counted.
const MAX_KEYS: usize = 1000;
const MAX_KEY_BYTES: usize = 256 << 10;

/// See the module. It is serialized as the fields of a JSON object.
#[derive(Clone, Default)]
pub(crate) struct CallSubject {
    keys: Vec<KeyUse>,
    key_bytes: usize,
    omitted_keys: usize,
    fields: Vec<(&'static str, Value)>,
    /// It has a put, or a deletion that is not known to be empty.
    pub changes_keys: bool,
}

/// One operation on a key or a range.
#[derive(Clone, Default)]
struct KeyUse {
    operation: &'static str,
    key: Bytes,
    range_end: Bytes,
    lease: i64,
    deleted: Option<i64>,
}

impl CallSubject {
    /// Adds an operation on a key, or on a range if it has an end.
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

    /// Adds the id of a lease or a member, in hexadecimal as etcdctl shows it. The id 0 is none.
    pub fn with_id<T: std::fmt::LowerHex + Default + PartialEq>(self, name: &'static str, id: T) -> Self {
        if id == T::default() { self } else { self.with(name, format!("{id:x}")) }
    }

    pub fn add_deleted_key(&mut self, key: &Bytes) {
        self.add_range("delete", key, &Bytes::new());
    }

    /// The operations that a command has executed. Of a transaction, these are the chosen branches.
    pub fn of_outcome(kind: &Kind, outcome: &Outcome) -> Self {
        let mut subject = Self::default();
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

    /// The first key and its range end, for people.
    pub fn first_range(&self) -> Option<(Cow<'_, str>, Cow<'_, str>)> {
        let first = self.keys.first()?;
        Some((String::from_utf8_lossy(cut(&first.key)), String::from_utf8_lossy(cut(&first.range_end))))
    }

    /// JSON with only the first keys.
    pub fn summary(mut self) -> String {
        const SHOWN_KEYS: usize = 4;
        self.omitted_keys += self.keys.len().saturating_sub(SHOWN_KEYS);
        self.keys.truncate(SHOWN_KEYS);
        serde_json::to_string(&self).expect("all names are texts")
    }

    fn add(&mut self, used: KeyUse) {
        self.key_bytes += cut(&used.key).len() + cut(&used.range_end).len();
        if self.keys.len() < MAX_KEYS && self.key_bytes <= MAX_KEY_BYTES {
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
        self.add(KeyUse { operation: "delete", key, range_end, lease: 0, deleted });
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

    /// Adds all that a transaction may do.
    fn add_txn(&mut self, txn: &pb::TxnRequest) {
        for operation in txn.success.iter().chain(&txn.failure).filter_map(|op| op.request.as_ref()) {
            self.add_operation(operation);
        }
        self.add_compares(txn);
    }

    fn add_executed(&mut self, txn: &pb::TxnRequest, response: &pb::TxnResponse) {
        let branch = if response.succeeded { &txn.success } else { &txn.failure };
        for (operation, answer) in branch.iter().zip(&response.responses) {
            match (&operation.request, &answer.response) {
                (Some(Operation::RequestTxn(nested)), Some(Answer::ResponseTxn(response))) => {
                    self.add_executed(nested, response);
                }
                (
                    Some(Operation::RequestDeleteRange(delete)),
                    Some(Answer::ResponseDeleteRange(response)),
                ) => {
                    self.add_deletion(delete, Some(response.deleted));
                }
                (Some(operation), _) => self.add_operation(operation),
                (None, _) => {}
            }
        }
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
                Err(_) => map.serialize_entry(other_name, &BASE64_STANDARD.encode(cut(bytes)))?,
            }
        }
        if self.key.len().max(self.range_end.len()) > MAX_TEXT_BYTES {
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

/// The beginning of a text whose length a client has chosen.
pub(crate) fn shortened(text: &str) -> &str {
    (0..=MAX_TEXT_BYTES.min(text.len())).rev().find_map(|end| text.get(..end)).unwrap_or_default()
}

fn cut(key: &[u8]) -> &[u8] {
    &key[..key.len().min(MAX_TEXT_BYTES)]
}
