//! Encodes the requests of a Kubernetes API server, and decodes the parts of the responses that it needs.

use bytes::Bytes;
use prost::{DecodeError, Message};

use crate::wire::KeyValue;
use crate::wire::etcdserverpb as pb;
use crate::wire::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use crate::wire::etcdserverpb::request_op::Request;
use crate::wire::etcdserverpb::response_op::Response;
use crate::wire::etcdserverpb::watch_request::RequestUnion;

/// Returns the key prefix of a resource.
pub fn prefix(resource: &str) -> String {
    format!("/registry/{resource}/")
}

/// Returns the range end that covers all keys with this prefix.
fn prefix_end(prefix: &str) -> Bytes {
    let mut end = prefix.as_bytes().to_vec();
    let last = end.last_mut().expect("a prefix ends with a slash");
    *last += 1;
    end.into()
}

/// Encodes a transaction that writes the key if its modification revision is `revision` (0 for a new key). If the
/// comparison fails, the response contains the current key-value pair.
pub fn put(key: &Bytes, revision: i64, value: Bytes, lease: i64) -> Bytes {
    let put = pb::PutRequest { key: key.clone(), value, lease, ..Default::default() };
    txn(key, revision, Request::RequestPut(put))
}

/// Encodes a transaction that writes several keys unconditionally.
pub fn put_all(pairs: impl Iterator<Item = (String, Bytes)>, lease: i64) -> Bytes {
    let puts =
        pairs.map(|(key, value)| pb::PutRequest { key: key.into(), value, lease, ..Default::default() });
    let success = puts.map(|put| pb::RequestOp { request: Some(Request::RequestPut(put)) }).collect();
    pb::TxnRequest { success, ..Default::default() }.encode_to_vec().into()
}

/// Encodes a transaction that deletes the key if its modification revision is `revision`.
pub fn delete(key: &Bytes, revision: i64) -> Bytes {
    let delete = pb::DeleteRangeRequest { key: key.clone(), ..Default::default() };
    txn(key, revision, Request::RequestDeleteRange(delete))
}

fn txn(key: &Bytes, revision: i64, then: Request) -> Bytes {
    let compare = pb::Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Mod.into(),
        key: key.clone(),
        target_union: Some(TargetUnion::ModRevision(revision)),
        ..Default::default()
    };
    let read = pb::RangeRequest { key: key.clone(), ..Default::default() };
    let operation = |request| vec![pb::RequestOp { request: Some(request) }];
    let (success, failure) = (operation(then), operation(Request::RequestRange(read)));
    pb::TxnRequest { compare: vec![compare], success, failure }.encode_to_vec().into()
}

/// The result of a transaction on one key.
#[derive(Debug, PartialEq, Eq)]
pub enum TxnOutcome {
    /// The key was written or deleted at this revision.
    Done(i64),
    /// The comparison failed. Holds the key's actual modification revision, or 0 if the key does not exist.
    Conflict(i64),
}

/// # Errors
/// If the bytes are not a `TxnResponse`.
pub fn written(response: Bytes) -> Result<TxnOutcome, DecodeError> {
    let response = pb::TxnResponse::decode(response)?;
    if response.succeeded {
        return Ok(TxnOutcome::Done(response.header.unwrap_or_default().revision));
    }
    let found = match response.responses.into_iter().next().and_then(|response| response.response) {
        Some(Response::ResponseRange(range)) => range.kvs.into_iter().next(),
        _ => None,
    };
    let found = found.map(|pair| pair.decode()).transpose()?;
    Ok(TxnOutcome::Conflict(found.map_or(0, |pair| pair.mod_revision)))
}

pub fn get(key: &Bytes) -> Bytes {
    pb::RangeRequest { key: key.clone(), limit: 1, ..Default::default() }.encode_to_vec().into()
}

pub fn count(resource: &str) -> Bytes {
    pb::RangeRequest { count_only: true, ..resource_range(resource) }.encode_to_vec().into()
}

pub fn list(resource: &str, keys_only: bool) -> Bytes {
    pb::RangeRequest { keys_only, ..resource_range(resource) }.encode_to_vec().into()
}

fn resource_range(resource: &str) -> pb::RangeRequest {
    let prefix = prefix(resource);
    pb::RangeRequest { range_end: prefix_end(&prefix), key: prefix.into(), ..Default::default() }
}

/// Lists a resource in pages, all at the same revision.
pub struct Pages {
    next: Option<Bytes>,
    range_end: Bytes,
    limit: i64,
    keys_only: bool,
    /// The revision of the list, or 0 until the first page has arrived.
    pub revision: i64,
}

impl Pages {
    pub fn new(resource: &str, limit: i64, keys_only: bool) -> Self {
        let prefix = prefix(resource);
        Self { range_end: prefix_end(&prefix), next: Some(prefix.into()), limit, keys_only, revision: 0 }
    }

    /// Returns the request for the next page, or `None` after the last page.
    pub fn next(&self) -> Option<Bytes> {
        let request = pb::RangeRequest {
            key: self.next.clone()?,
            range_end: self.range_end.clone(),
            limit: self.limit,
            keys_only: self.keys_only,
            revision: self.revision,
            ..Default::default()
        };
        Some(request.encode_to_vec().into())
    }

    /// Decodes the response for one page, advances to the next page, and returns the encoded key-value pairs.
    ///
    /// # Errors
    /// If the bytes are not a `RangeResponse`.
    pub fn received(&mut self, response: Bytes) -> Result<Vec<Bytes>, DecodeError> {
        let page = ListPage::decode(response)?;
        if self.revision == 0 {
            self.revision = page.header.unwrap_or_default().revision;
        }
        let last = page.pairs.last().filter(|_| page.more).cloned();
        let last = last.map(KeyValue::decode).transpose()?;
        self.next = last.map(|pair| [&pair.key[..], b"\0"].concat().into());
        Ok(page.pairs)
    }
}

/// A `RangeResponse` whose key-value pairs stay encoded and are not copied.
#[derive(Clone, PartialEq, Message)]
pub struct ListPage {
    #[prost(message, optional, tag = "1")]
    pub header: Option<pb::ResponseHeader>,
    #[prost(bytes = "bytes", repeated, tag = "2")]
    pub pairs: Vec<Bytes>,
    #[prost(bool, tag = "3")]
    more: bool,
}

#[derive(Clone, PartialEq, Message)]
struct StreamedPage {
    #[prost(message, optional, tag = "1")]
    page: Option<ListPage>,
}

/// # Errors
/// If the bytes are not a `RangeStreamResponse`.
pub fn streamed_page(message: Bytes) -> Result<ListPage, DecodeError> {
    Ok(StreamedPage::decode(message)?.page.unwrap_or_default())
}

pub fn watch(resource: &str, start_revision: i64) -> Bytes {
    let prefix = prefix(resource);
    let create = pb::WatchCreateRequest {
        range_end: prefix_end(&prefix),
        key: prefix.into(),
        start_revision,
        prev_kv: true,
        progress_notify: true,
        ..Default::default()
    };
    watch_request(RequestUnion::CreateRequest(create))
}

pub fn progress() -> Bytes {
    watch_request(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}))
}

fn watch_request(union: RequestUnion) -> Bytes {
    pb::WatchRequest { request_union: Some(union) }.encode_to_vec().into()
}

/// A `WatchResponse` whose events stay encoded and are not copied.
#[derive(Clone, PartialEq, Message)]
struct Changes {
    #[prost(bool, tag = "4")]
    canceled: bool,
    #[prost(bytes = "bytes", repeated, tag = "11")]
    events: Vec<Bytes>,
}

/// A watch event, of which only the new key-value pair is decoded.
#[derive(Clone, PartialEq, Message)]
struct Change {
    #[prost(message, optional, tag = "2")]
    pair: Option<KeyValue>,
}

/// Returns the new values in a watch response, skipping deletions. Returns `None` if the server has canceled the watch.
///
/// # Errors
/// If the bytes are not a `WatchResponse`.
pub fn new_values(response: Bytes) -> Result<Option<Vec<Bytes>>, DecodeError> {
    let Changes { canceled, events } = Changes::decode(response)?;
    let values = events.into_iter().map(|event| Ok(Change::decode(event)?.pair.unwrap_or_default().value));
    let values = values.filter(|value| value.as_ref().map_or(true, |value| !value.is_empty()));
    (!canceled).then(|| values.collect()).transpose()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::{EncodedEvent, EncodedKeyValue, Event};

    fn pair(key: &str, value: &'static [u8]) -> KeyValue {
        KeyValue { key: key.to_owned().into(), mod_revision: 7, value: value.into(), ..Default::default() }
    }

    #[test]
    fn pages_continue_at_the_first_revision() {
        let mut pages = Pages::new("pods", 2, false);
        let request =
            |pages: &Pages| pages.next().map(|request| pb::RangeRequest::decode(request).expect("a range"));
        let first = request(&pages).expect("a first page");
        assert_eq!(
            (&first.key[..], &first.range_end[..]),
            (&b"/registry/pods/"[..], &b"/registry/pods0"[..])
        );
        assert_eq!((first.limit, first.revision), (2, 0));
        let response = |revision, more| {
            let kvs = vec![EncodedKeyValue::from(&pair("/registry/pods/a", b"x"))];
            let header = Some(pb::ResponseHeader { revision, ..Default::default() });
            pb::RangeResponse { header, kvs, more, ..Default::default() }.encode_to_vec().into()
        };
        assert_eq!(pages.received(response(9, true)).map(|pairs| pairs.len()), Ok(1));
        let second = request(&pages).expect("a second page");
        assert_eq!((&second.key[..], second.revision), (&b"/registry/pods/a\0"[..], 9));
        assert_eq!(pages.received(response(12, false)).map(|pairs| pairs.len()), Ok(1));
        assert_eq!((request(&pages), pages.revision), (None, 9));
    }

    #[test]
    fn a_conflict_returns_the_revision_of_the_key() {
        let header = Some(pb::ResponseHeader { revision: 20, ..Default::default() });
        let done = pb::TxnResponse { header, succeeded: true, ..Default::default() };
        assert_eq!(written(done.encode_to_vec().into()), Ok(TxnOutcome::Done(20)));
        let failed = |kvs| {
            let range = Response::ResponseRange(pb::RangeResponse { kvs, ..Default::default() });
            let responses = vec![pb::ResponseOp { response: Some(range) }];
            written(pb::TxnResponse { responses, ..Default::default() }.encode_to_vec().into())
        };
        assert_eq!(failed(vec![EncodedKeyValue::from(&pair("a", b""))]), Ok(TxnOutcome::Conflict(7)));
        assert_eq!(failed(Vec::new()), Ok(TxnOutcome::Conflict(0)));
    }

    #[test]
    fn new_values_are_read_from_events() {
        let event = |value| {
            let kv = Some(EncodedKeyValue::from(&pair("a", value)));
            let prev_kv = Some(EncodedKeyValue::from(&pair("a", b"old")));
            EncodedEvent::from(&Event { kv, prev_kv, ..Default::default() })
        };
        let events = vec![event(b"new"), event(b""), event(b"newer")];
        let response = pb::WatchResponse { events, ..Default::default() }.encode_to_vec();
        assert_eq!(new_values(response.into()), Ok(Some(vec!["new".into(), "newer".into()])));
        let canceled = pb::WatchResponse { canceled: true, ..Default::default() }.encode_to_vec();
        assert_eq!(new_values(canceled.into()), Ok(None));
        assert!(new_values(Bytes::from_static(b"\xff")).is_err());
    }
}
