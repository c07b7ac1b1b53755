//! Tests `decklog gateway` and `decklog grpc-proxy`. The large suites also run through these proxies: see
//! `compat/proxied.rs`, `cluster/proxied.rs`, `cluster/users/callers.rs`, `kubernetes.rs` and
//! `tests/clients/patroni.sh`. Network partitions are tested in `cluster/proxied/failover.rs`.

mod access;
mod calls;
mod faults;
mod gateway;
mod namespace;
mod start;

use bytes::Bytes;
use decklog::internal::wire::etcdserverpb as pb;
use pb::kv_client::KvClient;
use pb::watch_client::WatchClient;
use pb::watch_request::RequestUnion;
use tokio::time::timeout;
use tokio_stream::StreamExt;
use tonic::transport::Channel;
use tonic::{Request, Status, Streaming};

use crate::support::proxy::Proxy;
use crate::support::server::{Server, decklog_program};
use crate::support::until::LIMIT;

/// Starts a member, and a gRPC proxy with `flags` in front of it.
async fn proxied(flags: &[&str]) -> (Server, Proxy) {
    let server = Server::start(decklog_program(), &["--bcrypt-cost=4"]).await;
    let proxy = Proxy::grpc(&[server.launch.client_url()], flags).await;
    (server, proxy)
}

fn with_token<T>(message: T, token: &str) -> Request<T> {
    let mut request = Request::new(message);
    if !token.is_empty() {
        request.metadata_mut().insert("token", token.parse().expect("the value is ASCII"));
    }
    request
}

async fn put(
    channel: &Channel,
    key: &'static str,
    value: impl Into<Bytes>,
) -> Result<pb::ResponseHeader, Status> {
    let request = pb::PutRequest { key: key.into(), value: value.into(), ..Default::default() };
    let response = with_timeout(KvClient::new(channel.clone()).put(request)).await?;
    Ok(response.into_inner().header.expect("a header"))
}

/// Performs a serializable read, and returns the pairs as `key=value`. etcd's proxy serves such reads from its cache.
async fn read(
    channel: &Channel,
    token: &str,
    key: &'static str,
    end: &'static str,
) -> Result<Vec<String>, Status> {
    let range =
        pb::RangeRequest { key: key.into(), range_end: end.into(), serializable: true, ..Default::default() };
    let response = with_timeout(KvClient::new(channel.clone()).range(with_token(range, token))).await?;
    Ok(response.into_inner().kvs.iter().map(pair_text).collect())
}

fn pair_text(pair: &decklog::internal::wire::EncodedKeyValue) -> String {
    let pair = pair.decode().expect("a valid pair");
    format!("{}={}", pair.key.escape_ascii(), pair.value.escape_ascii())
}

fn create(key: &'static str) -> RequestUnion {
    RequestUnion::CreateRequest(pb::WatchCreateRequest { key: key.into(), ..Default::default() })
}

/// Opens a watch stream that sends `requests` and then stays open.
async fn watch(channel: &Channel, token: &str, requests: Vec<RequestUnion>) -> Streaming<pb::WatchResponse> {
    let requests = requests.into_iter().map(|request| pb::WatchRequest { request_union: Some(request) });
    let requests = with_token(tokio_stream::iter(requests).chain(tokio_stream::pending()), token);
    with_timeout(WatchClient::new(channel.clone()).watch(requests))
        .await
        .expect("the stream opens")
        .into_inner()
}

async fn next<T>(stream: &mut Streaming<T>) -> T {
    with_timeout(stream.message()).await.expect("the stream works").expect("the stream is open")
}

async fn with_timeout<T>(work: impl Future<Output = T>) -> T {
    timeout(LIMIT, work).await.expect("an answer arrives in time")
}
