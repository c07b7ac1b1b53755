//! Tests shutdown on a signal: in-flight requests finish, and streams and connections close. The store is flushed, so
//! that a restart has nothing to replay.

use std::io::Read;
use std::time::{Duration, Instant};

use decklog::internal::wire::etcdserverpb::kv_client::KvClient;
use decklog::internal::wire::etcdserverpb::lease_client::LeaseClient;
use decklog::internal::wire::etcdserverpb::watch_client::WatchClient;
use decklog::internal::wire::etcdserverpb::watch_request::RequestUnion;
use decklog::internal::wire::etcdserverpb::{
    LeaseKeepAliveRequest, PutRequest, PutResponse, RangeRequest, WatchCreateRequest, WatchRequest,
};
use decklog::internal::wire::health::HealthCheckRequest;
use decklog::internal::wire::health::health_check_response::ServingStatus;
use decklog::internal::wire::health::health_client::HealthClient;
use http::uri::PathAndQuery;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Status};
use tonic_prost::ProstCodec;

use crate::support::bad_disk;
use crate::support::http_client;
use crate::support::libraries::library_or_skip;
use crate::support::server::{Launch, Server, decklog_program};
use crate::support::until::until;

const PUTS_STARTED: &str =
    "grpc_server_started_total{grpc_method=\"Put\",grpc_service=\"etcdserverpb.KV\",grpc_type=\"unary\"}";
/// The time limit for a shutdown that has nothing to wait for. Clients would not notice a pause this short.
const MAX_IDLE_SHUTDOWN: Duration = Duration::from_millis(1500);

fn put(key: &str, value: &str) -> PutRequest {
    PutRequest { key: key.to_owned().into(), value: value.to_owned().into(), ..Default::default() }
}

async fn value_of(server: &Server, key: &str) -> Option<String> {
    let request = RangeRequest { key: key.to_owned().into(), ..Default::default() };
    let response =
        KvClient::new(server.channel.clone()).range(request).await.expect("the range succeeds").into_inner();
    let pair = response.kvs.first()?.decode().expect("the pair is valid");
    Some(String::from_utf8_lossy(&pair.value).into_owned())
}

/// Returns the index of the last entry in the WAL and in the store, according to `decklog inspect`.
fn last_wal_and_store_index(launch: &Launch) -> (u64, u64) {
    let text = launch.inspect();
    let number =
        |text: Option<&str>| text.and_then(|text| text.split([' ', ';', ',']).next()?.parse::<u64>().ok());
    let last = text
        .lines()
        .filter_map(|line| number(line.split_once("entries ")?.1.split_once(" to ").map(|(_, to)| to)));
    let store =
        text.lines().find_map(|line| number(line.split_once("the state after entry ").map(|(_, at)| at)));
    (last.max().expect("inspect shows entries"), store.expect("inspect shows the store"))
}

#[tokio::test]
async fn stop_signals_flush_the_store() {
    let mut launch = Launch::new(decklog_program(), &[]);
    for (round, signal) in ["TERM", "INT", "TERM"].into_iter().enumerate() {
        let server = Server::launch(launch).await;
        let mut kv = KvClient::new(server.channel.clone());
        for number in 0..200 {
            kv.put(put(&format!("{round}/{number}"), signal)).await.expect("the put succeeds");
        }
        server.signal(signal);
        let (status, ended) = server.ended().await;
        assert_eq!(status.code(), Some(0), "{signal}: {}", ended.log());
        assert!(ended.log().contains(&format!("SIG{signal}")), "{}", ended.log());
        let (wal, store) = last_wal_and_store_index(&ended);
        assert_eq!(wal, store, "the store lacks entries of the log");
        launch = ended;
    }
    let server = Server::launch(launch).await;
    for round in 0..3 {
        assert!(value_of(&server, &format!("{round}/199")).await.is_some());
    }
    server.stop().await;
}

/// The disk stalls, so the member never finishes opening its data.
#[tokio::test]
async fn a_signal_stops_a_blocked_startup() {
    let mut launch = Launch::new(decklog_program(), &[]);
    let dir = launch.folder.path();
    let Some(library) = library_or_skip("a_signal_stops_a_blocked_startup", "bad_disk", dir) else { return };
    bad_disk::inject(dir, "hanging-sync", "data");
    launch.variables = bad_disk::variables(&library, dir);
    let server = Server::spawn(launch);
    until("the member opens its data", async || server.launch.data_dir().exists()).await;
    let launch = server.stop().await;
    let log = launch.log();
    assert!(log.contains("stopping before the server is ready") && log.contains("startup probe"), "{log}");
    bad_disk::clear(launch.folder.path());
    Server::launch(launch).await.stop().await;
}

/// The signal arrives after a put call has started, but before its request message is sent.
#[tokio::test]
async fn an_open_request_finishes_before_shutdown() {
    let server = Server::start(decklog_program(), &[]).await;
    let mut grpc = tonic::client::Grpc::new(server.channel.clone());
    grpc.ready().await.expect("the server is connected");
    let (send, messages) = tokio::sync::mpsc::channel(1);
    let call = tokio::spawn(async move {
        let request = Request::new(ReceiverStream::new(messages));
        let path = PathAndQuery::from_static("/etcdserverpb.KV/Put");
        grpc.client_streaming(request, path, ProstCodec::<PutRequest, PutResponse>::default()).await
    });
    until("the put has begun", async || server.metric(PUTS_STARTED) >= 1.0).await;
    server.signal("TERM");
    until("the server is stopping", async || server.launch.log().contains("\"stopping\"")).await;
    send.send(put("open", "finished")).await.expect("the request is open");
    drop(send);
    let response = call.await.expect("the task does not panic").expect("the open request is answered");
    assert_eq!(response.into_inner().header.expect("an answer has a header").revision, 2);
    let (status, launch) = server.ended().await;
    assert_eq!(status.code(), Some(0), "{}", launch.log());
    let server = Server::launch(launch).await;
    assert_eq!(value_of(&server, "open").await.as_deref(), Some("finished"));
    server.stop().await;
}

#[tokio::test]
async fn open_streams_do_not_delay_the_stop() {
    let server = Server::start(decklog_program(), &[]).await;
    let (sender, requests) = tokio::sync::mpsc::channel(1);
    let create = WatchCreateRequest { key: "k".into(), ..Default::default() };
    sender
        .send(WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) })
        .await
        .expect("the queue has room");
    let mut watch = WatchClient::new(server.channel.clone())
        .watch(ReceiverStream::new(requests))
        .await
        .expect("the stream opens")
        .into_inner();
    assert!(watch.next().await.expect("the stream is open").expect("no error").created);
    let (renewal_sender, renewals) = tokio::sync::mpsc::channel(1);
    renewal_sender.send(LeaseKeepAliveRequest { id: 7 }).await.expect("the queue has room");
    let mut keepalives = LeaseClient::new(server.channel.clone())
        .lease_keep_alive(ReceiverStream::new(renewals))
        .await
        .expect("the stream opens")
        .into_inner();
    assert_eq!(keepalives.next().await.expect("the stream is open").expect("no error").ttl, 0);
    let mut health = HealthClient::new(server.channel.clone())
        .watch(HealthCheckRequest::default())
        .await
        .expect("the stream opens")
        .into_inner();
    assert_eq!(
        health.next().await.expect("the stream is open").expect("no error").status,
        ServingStatus::Serving as i32
    );
    let started = Instant::now();
    server.signal("TERM");
    let ends = async {
        [
            watch.next().await.map(error_only),
            keepalives.next().await.map(error_only),
            health.next().await.map(error_only),
        ]
    };
    let (ends, (status, launch)) = tokio::join!(ends, server.ended());
    println!("stopped after {:?}", started.elapsed());
    assert_eq!(status.code(), Some(0), "{}", launch.log());
    assert!(started.elapsed() < MAX_IDLE_SHUTDOWN, "{:?}", started.elapsed());
    // If a watch stream closed without an error, etcd's Go client would close the watch instead of retrying.
    let stopped = Some(Err((Code::Unavailable, "etcdserver: server stopped".to_owned())));
    assert_eq!(ends, [(); 3].map(|()| stopped.clone()));
    drop((sender, renewal_sender));
}

fn error_only<T>(result: Result<T, Status>) -> Result<(), (Code, String)> {
    result.map(drop).map_err(|status| (status.code(), status.message().to_owned()))
}

/// The connections have sent nothing, half a request, only the HTTP/2 preface, or a request that already got its
/// response.
#[tokio::test]
async fn idle_connections_do_not_delay_the_stop() {
    use std::io::Write;
    let server = Server::start(decklog_program(), &[]).await;
    let port = server.launch.client_port;
    let silent = http_client::connect(port);
    let mut half = http_client::connect(port);
    half.write_all(b"GET /health HTTP/1.1\r\nHo").expect("the server reads");
    let mut preface_only = http_client::connect(port);
    preface_only.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").expect("the server reads");
    let mut keep_alive = http_client::connect(port);
    keep_alive.write_all(b"GET /version HTTP/1.1\r\nHost: x\r\n\r\n").expect("the server reads");
    let mut first = [0; 15];
    keep_alive.read_exact(&mut first).expect("the server answers");
    let started = Instant::now();
    server.signal("TERM");
    let (status, launch) = server.ended().await;
    println!("stopped after {:?}", started.elapsed());
    assert_eq!(status.code(), Some(0), "{}", launch.log());
    assert!(started.elapsed() < MAX_IDLE_SHUTDOWN, "{:?}", started.elapsed());
    drop((silent, half, preface_only, keep_alive));
}
