//! Conversions from the API's messages to the types of a history.
//!
//! # Panics
//! A history cannot hold bytes that are not UTF-8, nor ranges with a sort order or a filter.

use decklog::internal::wire::etcdserverpb::compare::TargetUnion;
use decklog::internal::wire::etcdserverpb::request_op::Request as Op;
use decklog::internal::wire::etcdserverpb::response_op::Response as OpResponse;
use decklog::internal::wire::etcdserverpb::watch_create_request::FilterType;
use decklog::internal::wire::{EncodedEvent, EncodedKeyValue, EventType, etcdserverpb as pb};

use super::history::{
    Compare, Event, Keys, Pair, RangeRequest, Relation, Request, Response, Target, WatchContent,
    WatchRequest, WatchResponse,
};

fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).expect("recorded keys and values are text")
}

fn keys(key: &[u8], end: &[u8]) -> Keys {
    Keys { key: text(key), end: text(end) }
}

fn pairs(pairs: &[EncodedKeyValue]) -> Vec<Pair> {
    pairs.iter().map(Pair::from).collect()
}

impl From<&EncodedKeyValue> for Pair {
    fn from(pair: &EncodedKeyValue) -> Self {
        let pair = pair.decode().expect("the pair can be decoded");
        Self {
            key: text(&pair.key),
            value: text(&pair.value),
            created: pair.create_revision,
            modified: pair.mod_revision,
            version: pair.version,
            lease: pair.lease,
        }
    }
}

impl From<&EncodedEvent> for Event {
    fn from(event: &EncodedEvent) -> Self {
        let event = event.decode().expect("the event can be decoded");
        Self {
            is_delete: event.r#type == EventType::Delete as i32,
            pair: Pair::from(&event.kv.expect("every event has a pair")),
            prev: event.prev_kv.as_ref().map(Pair::from),
        }
    }
}

impl From<&pb::PutRequest> for Request {
    fn from(put: &pb::PutRequest) -> Self {
        assert!(
            !put.ignore_value && !put.ignore_lease,
            "a history cannot hold puts that keep the value or lease"
        );
        let (key, value) = (text(&put.key), text(&put.value));
        Self::Put { key, value, lease: put.lease, prev_kv: put.prev_kv }
    }
}

impl From<&pb::DeleteRangeRequest> for Request {
    fn from(delete: &pb::DeleteRangeRequest) -> Self {
        Self::Delete { keys: keys(&delete.key, &delete.range_end), prev_kv: delete.prev_kv }
    }
}

impl From<&pb::RangeRequest> for Request {
    fn from(range: &pb::RangeRequest) -> Self {
        let supported = pb::RangeRequest {
            key: range.key.clone(),
            range_end: range.range_end.clone(),
            revision: range.revision,
            serializable: range.serializable,
            limit: range.limit,
            count_only: range.count_only,
            ..pb::RangeRequest::default()
        };
        assert_eq!(*range, supported, "a history cannot hold sorted or filtered ranges");
        Self::Range(RangeRequest {
            keys: keys(&range.key, &range.range_end),
            revision: range.revision,
            serializable: range.serializable,
            limit: range.limit,
            count_only: range.count_only,
        })
    }
}

impl From<&pb::TxnRequest> for Request {
    fn from(txn: &pb::TxnRequest) -> Self {
        let ops = |ops: &[pb::RequestOp]| ops.iter().map(Request::from).collect();
        let compares = txn.compare.iter().map(Compare::from).collect();
        Self::Txn { compares, success: ops(&txn.success), failure: ops(&txn.failure) }
    }
}

impl From<&pb::RequestOp> for Request {
    fn from(op: &pb::RequestOp) -> Self {
        match op.request.as_ref().expect("every operation has a request") {
            Op::RequestPut(put) => put.into(),
            Op::RequestDeleteRange(delete) => delete.into(),
            Op::RequestRange(range) => range.into(),
            Op::RequestTxn(txn) => txn.into(),
        }
    }
}

impl From<&pb::Compare> for Compare {
    fn from(compare: &pb::Compare) -> Self {
        use pb::compare::CompareResult;
        let target = match compare.target_union.clone().expect("every compare has a target") {
            TargetUnion::Value(value) => Target::Value(text(&value)),
            TargetUnion::Version(number) => Target::Version(number),
            TargetUnion::CreateRevision(number) => Target::Create(number),
            TargetUnion::ModRevision(number) => Target::Mod(number),
            TargetUnion::Lease(number) => Target::Lease(number),
        };
        let result = match compare.result() {
            CompareResult::Equal => Relation::Equal,
            CompareResult::NotEqual => Relation::NotEqual,
            CompareResult::Greater => Relation::Greater,
            CompareResult::Less => Relation::Less,
        };
        Self { keys: keys(&compare.key, &compare.range_end), target, result }
    }
}

impl From<&pb::PutResponse> for Response {
    fn from(put: &pb::PutResponse) -> Self {
        Self::Put { prev: put.prev_kv.as_ref().map(Pair::from) }
    }
}

impl From<&pb::DeleteRangeResponse> for Response {
    fn from(delete: &pb::DeleteRangeResponse) -> Self {
        Self::Delete { deleted: delete.deleted, prev: pairs(&delete.prev_kvs) }
    }
}

impl From<&pb::RangeResponse> for Response {
    fn from(range: &pb::RangeResponse) -> Self {
        Self::Range { pairs: pairs(&range.kvs), more: range.more, count: range.count }
    }
}

impl From<&pb::TxnResponse> for Response {
    fn from(txn: &pb::TxnResponse) -> Self {
        let responses = txn.responses.iter().map(|op| {
            match op.response.as_ref().expect("every operation has a response") {
                OpResponse::ResponsePut(put) => put.into(),
                OpResponse::ResponseDeleteRange(delete) => delete.into(),
                OpResponse::ResponseRange(range) => range.into(),
                OpResponse::ResponseTxn(txn) => txn.into(),
            }
        });
        Self::Txn { succeeded: txn.succeeded, responses: responses.collect() }
    }
}

impl From<&pb::LeaseGrantResponse> for Response {
    fn from(response: &pb::LeaseGrantResponse) -> Self {
        Self::LeaseGrant { id: response.id, ttl_seconds: response.ttl }
    }
}

impl From<&pb::LeaseKeepAliveResponse> for Response {
    fn from(response: &pb::LeaseKeepAliveResponse) -> Self {
        Self::LeaseKeepAlive { ttl_seconds: response.ttl }
    }
}

impl From<&pb::WatchCreateRequest> for WatchRequest {
    fn from(create: &pb::WatchCreateRequest) -> Self {
        Self {
            keys: keys(&create.key, &create.range_end),
            start_revision: create.start_revision,
            no_put: create.filters.contains(&(FilterType::Noput as i32)),
            no_delete: create.filters.contains(&(FilterType::Nodelete as i32)),
            prev_kv: create.prev_kv,
        }
    }
}

impl WatchResponse {
    pub fn new(at_ns: u64, response: &pb::WatchResponse) -> Self {
        let content = if response.canceled {
            WatchContent::Canceled { compacted: response.compact_revision }
        } else if response.created {
            WatchContent::Created
        } else if response.events.is_empty() {
            WatchContent::Progress
        } else {
            let events = response.events.iter().map(Event::from).collect();
            WatchContent::Events { events, has_more: response.fragment }
        };
        Self {
            at_ns,
            revision: response.header.as_ref().expect("every response has a header").revision,
            content,
        }
    }
}
