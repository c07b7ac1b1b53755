//! Checks that every RPC is implemented, and that unknown ones get the error text of Go's gRPC.

use decklog::internal::wire::RPCS;
use decklog::internal::wire::health::health_check_response::ServingStatus;
use decklog::internal::wire::health::health_client::HealthClient;
use decklog::internal::wire::health::{HealthCheckRequest, HealthListRequest};
use http::uri::PathAndQuery;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use crate::support::server::{Server, decklog_program};

/// Unknown paths, with the error text of Go's gRPC.
const UNKNOWN: &[(&str, &str)] = &[
    ("/etcdserverpb.KV/Frob", "unknown method Frob for service etcdserverpb.KV"),
    ("/etcdserverpb.KV/range", "unknown method range for service etcdserverpb.KV"),
    ("/v3lockpb.Lock/Range", "unknown method Range for service v3lockpb.Lock"),
    ("/etcdserverpb.Frob/Range", "unknown service etcdserverpb.Frob"),
    ("/KV/Range", "unknown service KV"),
    ("/a/b/c", "unknown service a/b"),
    ("/nothing", "malformed method name: \"/nothing\""),
];

#[tokio::test]
async fn every_rpc_is_implemented() {
    let server = Server::start(decklog_program(), &[]).await;
    // An empty lock request blocks an empty campaign for a minute, so locks have their own server.
    let locks = Server::start(decklog_program(), &[]).await;
    for (service, method, ..) in RPCS {
        let server = if *service == "v3lockpb.Lock" { &locks } else { &server };
        let response = call(&server.channel, &format!("/{service}/{method}")).await;
        let is_implemented =
            response.as_ref().err().is_none_or(|status| status.code() != Code::Unimplemented);
        assert!(is_implemented, "{service}/{method} is not implemented: {response:?}");
    }
}

#[tokio::test]
async fn unknown_rpcs_fail_as_in_etcd() {
    let server = Server::start(decklog_program(), &[]).await;
    assert_unknown_paths(&server.channel, "decklog").await;
    let Some(etcd) = crate::support::peers::peer_or_skip("unknown_rpcs_fail_as_in_etcd", "etcd") else {
        return;
    };
    let server = Server::start(&etcd, &["--unsafe-no-fsync"]).await;
    assert_unknown_paths(&server.channel, "etcd").await;
}

/// Load balancers and probes use gRPC's health service.
#[tokio::test]
async fn health_service_matches_etcd() {
    let server = Server::start(decklog_program(), &[]).await;
    let from_decklog = health_responses(&server.channel).await;
    assert_eq!(from_decklog[0], "serving");
    let Some(etcd) = crate::support::peers::peer_or_skip("health_service_matches_etcd", "etcd") else {
        return;
    };
    let server = Server::start(&etcd, &["--unsafe-no-fsync"]).await;
    assert_eq!(from_decklog, health_responses(&server.channel).await, "decklog, then etcd");
}

/// Queries the health service. Returns the responses to `Check`, the first responses to `Watch`, and the response to
/// `List`.
async fn health_responses(channel: &Channel) -> Vec<String> {
    let mut client = HealthClient::new(channel.clone());
    let status =
        |code: i32| ServingStatus::try_from(code).map_or("?", |status| status.as_str_name()).to_lowercase();
    let mut responses = Vec::new();
    for service in ["", "etcdserverpb.KV", "nothing"] {
        let request = HealthCheckRequest { service: service.to_owned() };
        responses.push(match client.check(request.clone()).await {
            Ok(response) => status(response.get_ref().status),
            Err(status) => format!("{:?} {:?}", status.code(), status.message()),
        });
        let mut watch = client.watch(request).await.expect("the stream opens").into_inner();
        let first = watch.message().await.expect("no error").expect("the stream is open");
        responses.push(format!("watch of {service:?}: {}", status(first.status)));
    }
    let all = client.list(HealthListRequest {}).await.expect("the services are listed").into_inner().statuses;
    responses.extend(
        all.iter().map(|(service, response)| format!("list: {service:?} {}", status(response.status))),
    );
    responses
}

async fn assert_unknown_paths(channel: &Channel, name: &str) {
    for (path, text) in UNKNOWN {
        let status = call(channel, path).await.expect_err(path);
        assert_eq!((status.code(), status.message()), (Code::Unimplemented, *text), "{name}, {path}");
    }
}

/// Sends one empty message and ends the stream. This works for every RPC, because all kinds look the same on the wire.
async fn call(channel: &Channel, path: &str) -> Result<(), Status> {
    let mut client = tonic::client::Grpc::new(channel.clone());
    client.ready().await.map_err(|error| Status::from_error(error.into()))?;
    let path = PathAndQuery::try_from(path).expect("the path is valid");
    let codec = tonic_prost::ProstCodec::<(), ()>::default();
    client.streaming(Request::new(tokio_stream::once(())), path, codec).await.map(drop)
}
