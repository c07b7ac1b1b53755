//! Implements `--namespace`, which adds a prefix to the keys in requests and strips it from the keys in responses.
//!
//! A namespace behaves like a separate store. Keys cannot be empty, so the key that equals the prefix is outside the
//! namespace.

use bytes::Bytes;
use tonic::Status;

use super::messages::{Edit, rewrite};
use crate::api::front::TxnSize;
use crate::base::prefix::span;
use crate::client_error::ClientError;
use crate::wire::etcdserverpb::request_op::Request;
use crate::wire::etcdserverpb::response_op::Response;
use crate::wire::etcdserverpb::watch_request::RequestUnion;
use crate::wire::{EncodedKeyValue, RPCS, etcdserverpb as pb};

/// The services whose calls are forwarded unchanged, as in etcd, unless `edits` lists the method. Decklog's own
/// services are not included, because they would reveal keys outside the namespace.
const PASSTHROUGH_SERVICES: [&str; 7] = [
    "etcdserverpb.Lease",
    "etcdserverpb.Cluster",
    "etcdserverpb.Maintenance",
    "etcdserverpb.Auth",
    "v3lockpb.Lock",
    "v3electionpb.Election",
    "grpc.health.v1.Health",
];
/// The maximum memory that a decoded transaction may take. The size of the request alone is no bound, because a
/// two-byte operation takes hundreds of bytes when decoded.
const MAX_DECODED_TXN_BYTES: usize = 64 << 20;

/// A request whose keys must get the namespace prefix.
trait AddPrefix: prost::Message + Default {
    fn add_prefix(&mut self, prefix: &str);
}

/// A response whose keys must lose the namespace prefix.
trait StripPrefix: prost::Message + Default {
    fn strip_prefix(&mut self, prefix: &str) -> Result<(), Status>;
}

/// Returns the functions that rewrite the requests and the responses of the method at `path`. `None` means that no
/// rewriting is needed.
///
/// # Errors
/// If the method is not known to be safe to use in a namespace.
pub(super) fn edits(path: &str) -> Result<[Option<Edit>; 2], Status> {
    fn both<I: AddPrefix, O: StripPrefix>() -> [Option<Edit>; 2] {
        [Some(edit_request::<I>), Some(edit_response::<O>)]
    }
    let (service, method) = path.strip_prefix('/').and_then(|path| path.split_once('/')).unwrap_or_default();
    let is_known = || RPCS.iter().any(|known| (known.0, known.1) == (service, method));
    Ok(match (service, method) {
        ("etcdserverpb.KV", "Range") => both::<pb::RangeRequest, pb::RangeResponse>(),
        ("etcdserverpb.KV", "RangeStream") => both::<pb::RangeRequest, pb::RangeStreamResponse>(),
        ("etcdserverpb.KV", "Put") => both::<pb::PutRequest, pb::PutResponse>(),
        ("etcdserverpb.KV", "DeleteRange") => both::<pb::DeleteRangeRequest, pb::DeleteRangeResponse>(),
        ("etcdserverpb.KV", "Txn") => [Some(edit_txn_request), Some(edit_response::<pb::TxnResponse>)],
        ("etcdserverpb.KV", "Compact") => [None, None],
        ("etcdserverpb.Watch", "Watch") => both::<pb::WatchRequest, pb::WatchResponse>(),
        ("etcdserverpb.Lease", "LeaseTimeToLive") => {
            [None, Some(edit_response::<pb::LeaseTimeToLiveResponse>)]
        }
        _ if PASSTHROUGH_SERVICES.contains(&service) && is_known() => [None, None],
        _ => {
            return Err(Status::unimplemented(format!(
                "{path} is not available in a namespace: connect directly to a member"
            )));
        }
    })
}

fn edit_request<M: AddPrefix>(prefix: &str, message: Bytes) -> Result<Bytes, Status> {
    rewrite(message, |request: &mut M| {
        request.add_prefix(prefix);
        Ok(())
    })
}

fn edit_txn_request(prefix: &str, message: Bytes) -> Result<Bytes, Status> {
    if TxnSize::of(&message).decoded_bytes() > MAX_DECODED_TXN_BYTES {
        return Err(ClientError::TooManyOps.into());
    }
    edit_request::<pb::TxnRequest>(prefix, message)
}

fn edit_response<M: StripPrefix>(prefix: &str, message: Bytes) -> Result<Bytes, Status> {
    rewrite(message, |response: &mut M| response.strip_prefix(prefix))
}

fn add_to_range(prefix: &str, key: &mut Bytes, end: &mut Bytes) {
    let prefixed = |rest: &[u8]| Bytes::from([prefix.as_bytes(), rest].concat());
    (*key, *end) = match (&key[..], &end[..]) {
        // Leave an empty key empty, so that the member rejects it. Clear the range end, so that the range is empty even
        // if the member accepts it.
        ([], _) => (Bytes::new(), Bytes::new()),
        (key, []) => (prefixed(key), Bytes::new()),
        // A range end of `\0` means all keys from `key` on, so limit the range to the end of the namespace.
        (key, [0]) => (prefixed(key), span(prefix.as_bytes()).1.expect("UTF-8 has no byte 0xff")),
        (key, end) => (prefixed(key), prefixed(end)),
    };
}

/// Returns the key without the namespace prefix, or `None` if the key is outside the namespace.
fn strip_from_key(prefix: &str, key: &Bytes) -> Option<Bytes> {
    (key.len() > prefix.len() && key.starts_with(prefix.as_bytes())).then(|| key.slice(prefix.len()..))
}

fn strip_from_pairs<'a>(
    prefix: &str,
    pairs: impl IntoIterator<Item = &'a mut EncodedKeyValue>,
) -> Result<(), Status> {
    for encoded in pairs {
        let mut pair = encoded.decode().map_err(|error| Status::internal(error.to_string()))?;
        let key = strip_from_key(prefix, &pair.key);
        pair.key = key.ok_or_else(|| Status::internal("the member returned a key outside the namespace"))?;
        *encoded = (&pair).into();
    }
    Ok(())
}

impl AddPrefix for pb::RangeRequest {
    fn add_prefix(&mut self, prefix: &str) {
        add_to_range(prefix, &mut self.key, &mut self.range_end);
    }
}

impl AddPrefix for pb::PutRequest {
    fn add_prefix(&mut self, prefix: &str) {
        add_to_range(prefix, &mut self.key, &mut Bytes::new());
    }
}

impl AddPrefix for pb::DeleteRangeRequest {
    fn add_prefix(&mut self, prefix: &str) {
        add_to_range(prefix, &mut self.key, &mut self.range_end);
    }
}

impl AddPrefix for pb::TxnRequest {
    fn add_prefix(&mut self, prefix: &str) {
        for compare in &mut self.compare {
            add_to_range(prefix, &mut compare.key, &mut compare.range_end);
        }
        for request in self.success.iter_mut().chain(&mut self.failure).filter_map(|op| op.request.as_mut()) {
            match request {
                Request::RequestRange(request) => request.add_prefix(prefix),
                Request::RequestPut(request) => request.add_prefix(prefix),
                Request::RequestDeleteRange(request) => request.add_prefix(prefix),
                Request::RequestTxn(request) => request.add_prefix(prefix),
            }
        }
    }
}

impl AddPrefix for pb::WatchRequest {
    fn add_prefix(&mut self, prefix: &str) {
        let Some(RequestUnion::CreateRequest(create)) = &mut self.request_union else { return };
        // In a watch request, an empty key means the lowest possible key.
        if create.key.is_empty() {
            create.key = Bytes::from_static(&[0]);
        }
        add_to_range(prefix, &mut create.key, &mut create.range_end);
    }
}

impl StripPrefix for pb::RangeResponse {
    fn strip_prefix(&mut self, prefix: &str) -> Result<(), Status> {
        strip_from_pairs(prefix, &mut self.kvs)
    }
}

impl StripPrefix for pb::RangeStreamResponse {
    fn strip_prefix(&mut self, prefix: &str) -> Result<(), Status> {
        self.range_response.iter_mut().try_for_each(|response| response.strip_prefix(prefix))
    }
}

impl StripPrefix for pb::PutResponse {
    fn strip_prefix(&mut self, prefix: &str) -> Result<(), Status> {
        strip_from_pairs(prefix, &mut self.prev_kv)
    }
}

impl StripPrefix for pb::DeleteRangeResponse {
    fn strip_prefix(&mut self, prefix: &str) -> Result<(), Status> {
        strip_from_pairs(prefix, &mut self.prev_kvs)
    }
}

impl StripPrefix for pb::TxnResponse {
    fn strip_prefix(&mut self, prefix: &str) -> Result<(), Status> {
        self.responses.iter_mut().filter_map(|op| op.response.as_mut()).try_for_each(
            |response| match response {
                Response::ResponseRange(response) => response.strip_prefix(prefix),
                Response::ResponsePut(response) => response.strip_prefix(prefix),
                Response::ResponseDeleteRange(response) => response.strip_prefix(prefix),
                Response::ResponseTxn(response) => response.strip_prefix(prefix),
            },
        )
    }
}

impl StripPrefix for pb::WatchResponse {
    fn strip_prefix(&mut self, prefix: &str) -> Result<(), Status> {
        for encoded in &mut self.events {
            let mut event = encoded.decode().map_err(|error| Status::internal(error.to_string()))?;
            strip_from_pairs(prefix, event.kv.iter_mut().chain(&mut event.prev_kv))?;
            *encoded = (&event).into();
        }
        Ok(())
    }
}

impl StripPrefix for pb::LeaseTimeToLiveResponse {
    fn strip_prefix(&mut self, prefix: &str) -> Result<(), Status> {
        self.keys = self.keys.iter().filter_map(|key| strip_from_key(prefix, key)).collect();
        Ok(())
    }
}
