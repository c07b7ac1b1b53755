//! Relays the console's JSON requests to the cluster as gRPC calls. The JSON has the format of etcd's JSON gateway.
//!
//! The cluster's own gateway is not used, because it may be disabled, and it rejects client certificates that identify
//! a user. Only the calls that the console needs are relayed. Kubernetes objects are decoded here, because etcd cannot.

use std::fmt::Display;
use std::sync::LazyLock;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use http::{Request, Response, StatusCode};
use http_body::Frame;
use http_body_util::{BodyExt, Full, Limited, StreamBody};
use hyper::body::Incoming;
use prost::Message;
use prost_reflect::{DescriptorPool, DynamicMessage, MethodDescriptor, SerializeOptions};
use serde_json::{Value, json};
use tonic::body::Body;
use tonic::{Code, Status};

use super::search;
use crate::api::front::encode_json;
use crate::api::ui::{self, JSON, objects};
use crate::base::long_work;
use crate::net::client::{self, EtcdClient, StreamedCall, UnaryCall};
use crate::wire::DESCRIPTORS;
use crate::wire::console::{DecodeRequest, SearchRequest};
use crate::wire::etcdserverpb::WatchRequest;

/// The gateway path and gRPC path of the only call through which the console writes.
const TXN: (&str, &str) = ("/v3/kv/txn", "/etcdserverpb.KV/Txn");
/// The unary calls that can never write, each as its gateway path and its gRPC path.
const READS: [(&str, &str); 16] = [
    ("/v3/auth/role/get", "/etcdserverpb.Auth/RoleGet"),
    ("/v3/auth/role/list", "/etcdserverpb.Auth/RoleList"),
    ("/v3/auth/status", "/etcdserverpb.Auth/AuthStatus"),
    ("/v3/auth/user/get", "/etcdserverpb.Auth/UserGet"),
    ("/v3/auth/user/list", "/etcdserverpb.Auth/UserList"),
    ("/v3/cluster/member/list", "/etcdserverpb.Cluster/MemberList"),
    ("/v3/console/members", "/decklogconsole.Overview/MemberStatuses"),
    ("/v3/console/quotas", "/decklogconsole.Quotas/PrefixQuotas"),
    ("/v3/console/search", SearchRequest::PATH),
    ("/v3/kv/range", "/etcdserverpb.KV/Range"),
    ("/v3/lease/leases", "/etcdserverpb.Lease/LeaseLeases"),
    ("/v3/lease/timetolive", "/etcdserverpb.Lease/LeaseTimeToLive"),
    ("/v3/maintenance/status", "/etcdserverpb.Maintenance/Status"),
    ("/v3/move/status", "/decklogmove.Move/MoveStatus"),
    ("/v3/usage/load", "/decklogusage.Usage/Load"),
    ("/v3/usage/space", "/decklogusage.Usage/Space"),
];

/// Relays a POST request from the console, and returns the JSON response.
pub(super) async fn respond(
    client: &EtcdClient,
    request: Request<Incoming>,
    is_read_only: bool,
) -> Response<Body> {
    let (head, body) = request.into_parts();
    // Allow twice the gRPC request limit, because base64 makes keys and values longer.
    let body = Limited::new(body, client.settings().max_request_bytes.saturating_mul(2)).collect().await;
    let result = match (head.uri.path(), body) {
        (_, Err(error)) => Err(invalid(format!("cannot read the request: {error}; see --max-request-bytes"))),
        ("/v3/watch", Ok(body)) => match watch(client, &body.to_bytes()).await {
            Ok(lines) => return ui::response(StatusCode::OK, JSON, "").map(|_empty| lines),
            Err(status) => Err(status),
        },
        ("/v3/console/decode", Ok(body)) => decode(&body.to_bytes()).await,
        (path, Ok(body)) if path == TXN.0 && !is_read_only => call(client, TXN.1, &body.to_bytes()).await,
        (path, Ok(_)) if path == TXN.0 => Err(Status::permission_denied("decklog ui runs with --read-only")),
        (path, Ok(body)) => read(client, path, &body.to_bytes()).await,
    };
    response(result).map(Body::new)
}

/// Relays the read-only call that has this path in etcd's JSON gateway. Fails unless it is one of the reads that the
/// console may send.
async fn read(client: &EtcdClient, path: &str, request: &[u8]) -> Result<Value, Status> {
    let known = READS.iter().find(|(known, _)| *known == path);
    let (_, rpc) = known.ok_or_else(|| Status::not_found("the console does not support this request"))?;
    call(client, rpc, request).await
}

async fn call(client: &EtcdClient, rpc: &'static str, request: &[u8]) -> Result<Value, Status> {
    let method = method(rpc)?;
    let request = Bytes::from(encode_json(&method.input(), request).map_err(invalid)?);
    let reply = match client.unary(rpc, request.clone(), rpc != TXN.1).await.map_err(status_of) {
        Err(status) if rpc == SearchRequest::PATH && status.code() == Code::Unimplemented => {
            let request = SearchRequest::decode(request).map_err(invalid)?;
            search::by_ranges(client, request).await?.encode_to_vec().into()
        }
        reply => reply?,
    };
    to_json(&method, &reply)
}

async fn decode(request: &[u8]) -> Result<Value, Status> {
    let method = method("/decklogconsole.Objects/Decode")?;
    let request = Bytes::from(encode_json(&method.input(), request).map_err(invalid)?);
    let request = DecodeRequest::decode(request).map_err(invalid)?;
    long_work::read(move || to_json(&method, &objects::decode(&request).encode_to_vec())).await?
}

/// Converts the result of a call to an HTTP response. Every error has status 400, because the console reads the gRPC
/// code from the body.
pub(super) fn response(result: Result<Value, Status>) -> Response<Full<Bytes>> {
    match result {
        Ok(result) => ui::response(StatusCode::OK, JSON, result.to_string()),
        Err(status) => ui::response(StatusCode::BAD_REQUEST, JSON, error_json(&status).to_string()),
    }
}

pub(super) fn status_of(error: client::Error) -> Status {
    match error {
        client::Error::Refused(status) => status,
        other => Status::unavailable(other.to_string()),
    }
}

/// Relays a watch stream. Each request and each response is one line of JSON. The stream ends after its first error.
async fn watch(client: &EtcdClient, lines: &[u8]) -> Result<Body, Status> {
    let method = method(WatchRequest::PATH)?;
    let parse = |line: &[u8]| {
        let request = encode_json(&method.input(), line).map_err(invalid)?;
        WatchRequest::decode(request.as_slice()).map_err(invalid)
    };
    let mut requests = lines.trim_ascii().split(|byte| *byte == b'\n').map(parse);
    let first = requests.next().expect("a split has at least one part")?;
    let others: Vec<_> = requests.collect::<Result<_, _>>()?;
    // End the request stream after the last request. The watch continues anyway, and an open request stream would keep
    // it alive after the page is closed.
    let more = || stream::iter(others.clone()).boxed();
    let responses = client.open(first, more).await.map_err(status_of)?;
    let lines = stream::unfold(Some((responses, method)), |open| async move {
        let (mut responses, method) = open?;
        let next = responses.next().await.map_err(status_of).transpose()?;
        let (line, open) = match next.and_then(|next| to_json(&method, &next.encode_to_vec())) {
            Ok(result) => (json!({ "result": result }), Some((responses, method))),
            Err(status) => (json!({ "error": error_json(&status) }), None),
        };
        Some((Ok::<_, !>(Frame::data(Bytes::from(format!("{line}\n")))), open))
    });
    Ok(Body::new(StreamBody::new(lines)))
}

pub(super) fn method(rpc: &str) -> Result<MethodDescriptor, Status> {
    static POOL: LazyLock<DescriptorPool> =
        LazyLock::new(|| DescriptorPool::decode(DESCRIPTORS).expect("descriptors come from the build"));
    let descriptor = rpc.trim_start_matches('/').split_once('/').and_then(|(service, name)| {
        POOL.get_service_by_name(service)?.methods().find(|method| method.name() == name)
    });
    descriptor.ok_or_else(|| Status::unimplemented(format!("unknown method {rpc}")))
}

pub(super) fn to_json(method: &MethodDescriptor, message: &[u8]) -> Result<Value, Status> {
    let internal = |error: &dyn Display| Status::internal(error.to_string());
    let message = DynamicMessage::decode(method.output(), message).map_err(|error| internal(&error))?;
    let options = SerializeOptions::new().use_proto_field_name(true);
    message.serialize_with_options(serde_json::value::Serializer, &options).map_err(|error| internal(&error))
}

fn error_json(status: &Status) -> Value {
    json!({ "code": i32::from(status.code()), "message": status.message() })
}

fn invalid(error: impl Display) -> Status {
    Status::invalid_argument(error.to_string())
}
