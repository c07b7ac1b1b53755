//! Tests the gRPC proxy when members and clients fail. Tests that must control HTTP/2 frames use a fake member.

use std::time::{Duration, Instant};

use bytes::Bytes;
use h2::server::SendResponse;
use h2::{RecvStream, client, server};
use http::{Request, Response};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tonic::Code;

use super::{create, next, proxied, put, read, watch, with_timeout};
use crate::support::peers::peer_or_skip;
use crate::support::proxy::Proxy;
use crate::support::server::{Server, decklog_program};
use crate::support::until::{LIMIT, until, until_within};

type Call = (Request<RecvStream>, SendResponse<Bytes>);

/// A listener that stands in for a member. The test itself responds to the calls.
struct FakeMember(TcpListener);

/// One connection from the proxy to a `FakeMember`.
struct FakeConnection {
    calls: mpsc::Receiver<Call>,
    task: JoinHandle<()>,
}

impl FakeMember {
    async fn behind_proxy() -> (Self, Proxy) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = listener.local_addr().expect("it is bound").to_string();
        (Self(listener), Proxy::grpc(&[address], &[]).await)
    }

    async fn accept(&self) -> FakeConnection {
        let (socket, _) = with_timeout(self.0.accept()).await.expect("the proxy connects");
        let (sender, calls) = mpsc::channel(8);
        let task = tokio::spawn(async move {
            let mut connection = server::handshake(socket).await.expect("the proxy speaks HTTP/2");
            while let Some(Ok(call)) = connection.accept().await {
                sender.try_send(call).expect("the test takes the calls");
            }
        });
        FakeConnection { calls, task }
    }
}

impl FakeConnection {
    async fn call(&mut self) -> Call {
        with_timeout(self.calls.recv()).await.expect("a call arrives")
    }
}

async fn raw_client(proxy: &Proxy) -> (client::SendRequest<Bytes>, JoinHandle<Result<(), h2::Error>>) {
    let socket = TcpStream::connect(("127.0.0.1", proxy.port)).await.expect("the proxy listens");
    let (sender, connection) = client::handshake(socket).await.expect("it speaks HTTP/2");
    (sender, tokio::spawn(connection))
}

/// Sends an empty put request with the authentication token `token`.
fn send(client: &mut client::SendRequest<Bytes>, token: &str) -> client::ResponseFuture {
    let request =
        Request::post("http://proxy/etcdserverpb.KV/Put").header("content-type", "application/grpc");
    let request = request.header("token", token).body(()).expect("a valid request");
    let (response, mut body) = client.send_request(request, false).expect("the connection is open");
    body.send_data(vec![0; 5].into(), true).expect("the stream is open");
    response
}

#[tokio::test]
async fn an_error_stays_one_frame() {
    let (_server, proxy) = proxied(&[]).await;
    let response = with_timeout(send(&mut raw_client(&proxy).await.0, "")).await.expect("an answer");
    assert_eq!(response.headers()["grpc-status"], "3");
    assert!(response.body().is_end_stream());
}

#[tokio::test]
async fn a_message_may_arrive_in_arbitrary_chunks() {
    let (server, proxy) = proxied(&["--namespace=shop/"]).await;
    let (mut client, _task) = raw_client(&proxy).await;
    let request =
        Request::post("http://proxy/etcdserverpb.KV/Put").header("content-type", "application/grpc");
    let (response, mut body) =
        client.send_request(request.body(()).expect("valid"), false).expect("it is open");
    // The 5-byte gRPC message prefix, followed by the encoded key `a`.
    for byte in [0, 0, 0, 0, 3, 0x0a, 1, b'a'] {
        body.send_data(vec![byte].into(), false).expect("the stream is open");
    }
    body.send_data(Bytes::new(), true).expect("the stream is open");
    with_timeout(response).await.expect("an answer");
    assert_eq!(read(&server.channel, "", "\0", "\0").await.expect("read"), ["shop/a="]);
}

/// An unhealthy or starting member accepts connections, and then closes them.
#[tokio::test]
async fn no_write_goes_to_an_unhealthy_member() {
    let unhealthy = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let address = unhealthy.local_addr().expect("it is bound").to_string();
    tokio::spawn(async move { while unhealthy.accept().await.is_ok() {} });
    let server = Server::start(decklog_program(), &[]).await;
    let proxy = Proxy::grpc(&[address, server.launch.client_url()], &[]).await;
    put(&proxy.channel(), "a", "1").await.expect("the next member gets it");
    until("the log names the cause", async || proxy.log().contains("deactivated endpoint")).await;
}

#[tokio::test]
async fn clients_share_no_connection_and_cancellations_reach_the_member() {
    let (member, proxy) = FakeMember::behind_proxy().await;
    let mut all = Vec::new();
    for token in ["one", "two"] {
        let (mut client, task) = raw_client(&proxy).await;
        let response = send(&mut client, token);
        let mut connection = member.accept().await;
        let (request, respond) = connection.call().await;
        assert_eq!(request.headers()["token"], token);
        all.push((client, task, response, connection, respond));
    }
    for (_client, task, response, connection, mut respond) in all {
        drop(response);
        let reset = with_timeout(std::future::poll_fn(|context| respond.poll_reset(context))).await;
        assert_eq!(reset.expect("the call is cancelled"), h2::Reason::CANCEL);
        task.abort();
        with_timeout(connection.task).await.expect("the member's connection ends with that of the client");
    }
}

#[tokio::test]
async fn a_call_that_may_have_arrived_is_not_repeated() {
    let (member, proxy) = FakeMember::behind_proxy().await;
    let (mut client, _task) = raw_client(&proxy).await;
    for token in ["first", "second"] {
        let response = send(&mut client, token);
        let mut connection = member.accept().await;
        let (request, _respond) = connection.call().await;
        assert_eq!(request.headers()["token"], token);
        connection.task.abort();
        let response = with_timeout(response).await.expect("an answer");
        let status = tonic::Status::from_header_map(response.headers()).expect("a status");
        assert!(status.code() == Code::Unavailable && status.message().contains("lost"), "{status}");
    }
}

#[tokio::test]
async fn unfinished_requests_in_a_namespace_have_a_limit() {
    let (_server, proxy) = proxied(&["--namespace=shop/"]).await;
    let (mut client, _task) = raw_client(&proxy).await;
    let (responses, _bodies): (Vec<_>, Vec<_>) = (0..17)
        .map(|_| {
            let request =
                Request::post("http://proxy/etcdserverpb.KV/Put").header("content-type", "application/grpc");
            let (response, mut body) =
                client.send_request(request.body(()).expect("valid"), false).expect("it is open");
            // This gRPC message prefix announces 16 MiB, which never arrive.
            body.send_data(vec![0, 1, 0, 0, 0].into(), false).expect("the stream is open");
            (response, body)
        })
        .unzip();
    let response = with_timeout(futures_util::future::select_all(responses)).await.0.expect("an answer");
    let status = tonic::Status::from_header_map(response.headers()).expect("a status");
    assert!(status.message().contains("too many unfinished requests"), "{status}");
}

#[tokio::test]
async fn plain_http_with_the_grpc_content_type_reaches_no_member() {
    let (_server, proxy) = proxied(&[]).await;
    let (mut client, _task) = raw_client(&proxy).await;
    let request = Request::get("http://proxy/version").header("content-type", "application/grpc");
    let (response, _body) = client.send_request(request.body(()).expect("valid"), true).expect("it is open");
    assert_eq!(with_timeout(response).await.expect("an answer").status(), 404);
}

/// Clients treat a closed connection as `Unavailable`, but a status after a partial message as an internal error.
#[tokio::test]
async fn half_a_message_closes_the_connection() {
    let (member, proxy) = FakeMember::behind_proxy().await;
    let (mut client, _task) = raw_client(&proxy).await;
    let response = send(&mut client, "");
    let mut connection = member.accept().await;
    let mut body =
        connection.call().await.1.send_response(Response::new(()), false).expect("the call is open");
    body.send_data(vec![0, 0, 0, 0, 9, 1].into(), false).expect("the stream is open");
    let mut received = with_timeout(response).await.expect("the headers arrive").into_body();
    with_timeout(received.data()).await.expect("a part arrives").expect("no error yet");
    connection.task.abort();
    let error = with_timeout(received.data()).await.expect("no regular end").expect_err("no more data");
    assert!(error.is_io(), "{error}");
}

#[tokio::test]
async fn member_failure_closes_streams_but_not_the_client_connection() {
    let (first, second) =
        tokio::join!(Server::start(decklog_program(), &[]), Server::start(decklog_program(), &[]));
    let proxy = Proxy::grpc(&[first.launch.client_url(), second.launch.client_url()], &[]).await;
    let channel = proxy.channel();
    // On a busy machine, the first member may be too slow to be chosen.
    let mut stream = watch(&channel, "", vec![create("a")]).await;
    assert!(next(&mut stream).await.created);
    let is_at_first = first.metric("etcd_debugging_mvcc_watcher_total") > 0.0;
    let (chosen, other) = if is_at_first { (first, second) } else { (second, first) };
    let launch = chosen.kill();
    until("the member is gone", async || {
        TcpStream::connect(("127.0.0.1", launch.client_port)).await.is_err()
    })
    .await;
    assert_eq!(with_timeout(stream.message()).await.expect_err("the stream ends").code(), Code::Unavailable);
    put(&channel, "a", "1").await.expect("the other member answers");

    // Unlike a killed member, a member that shuts down announces the shutdown first.
    other.stop().await;
    until("Go's client may repeat even a write", async || {
        put(&channel, "a", "2").await.expect_err("no member runs").message()
            == "there is no connection available"
    })
    .await;
    let started = Instant::now();
    put(&channel, "a", "2").await.expect_err("no member runs");
    assert!(started.elapsed() >= Duration::from_millis(500), "Go's client would use up its 100 attempts");
    let _server = Server::launch(launch).await;
    put(&channel, "a", "3").await.expect("a failed member is tried again at once");
}

#[tokio::test]
async fn clients_fail_over_from_a_hung_member() {
    let (first, second) =
        tokio::join!(Server::start(decklog_program(), &[]), Server::start(decklog_program(), &[]));
    let members = [first.launch.client_url(), second.launch.client_url()];
    let proxy = Proxy::grpc(&members, &[]).await;
    let channel = proxy.channel();
    let id = put(&channel, "a", "1").await.expect("written").member_id;
    let hanging = if first.metric("etcd_mvcc_put_total") > 0.0 { &first } else { &second };
    hanging.signal("STOP");
    for _ in 0..3 {
        assert_ne!(put(&proxy.channel(), "a", "2").await.expect("no write goes to it").member_id, id);
    }
    // This client cancels each call before the proxy's next ping to the member.
    until("the old connection has another member", async || {
        let result = tokio::time::timeout(Duration::from_secs(1), put(&channel, "a", "3")).await;
        result.is_ok_and(|result| result.is_ok_and(|header| header.member_id != id))
    })
    .await;
    assert_eq!(proxy.log().matches("deactivated endpoint").count(), 1, "{}", proxy.log());
}

/// Clients renew a lease after a third of its TTL. Their own pings reach only the proxy, so they rely on the proxy to
/// close a stream to a hung member.
#[tokio::test]
async fn streams_to_a_hanging_member_end_after_15_seconds() {
    let (server, proxy) = proxied(&[]).await;
    let mut stream = watch(&proxy.channel(), "", vec![create("a")]).await;
    assert!(next(&mut stream).await.created);
    server.signal("STOP");
    let ended = tokio::time::timeout(Duration::from_secs(20), stream.message()).await;
    assert_eq!(ended.expect("the proxy notices in time").expect_err("it ends").code(), Code::Unavailable);
}

/// etcd closes a connection after three pings that came too early, unless it has sent data in between.
#[tokio::test]
async fn only_a_stricter_etcd_refuses_the_pings() {
    let Some(etcd) = peer_or_skip("only_a_stricter_etcd_refuses_the_pings", "etcd") else { return };
    let mut all = Vec::new();
    for flags in [&[][..], &["--grpc-keepalive-min-time=30s"]] {
        let server = Server::start(&etcd, flags).await;
        let proxy = Proxy::grpc(&[server.launch.client_url()], &[]).await;
        let mut stream = watch(&proxy.channel(), "", vec![create("a")]).await;
        assert!(next(&mut stream).await.created);
        all.push((server, proxy, stream));
    }
    let has_remedy = async || all[1].1.log().contains("set --dial-keepalive-time above");
    until_within(2 * LIMIT, "the proxy names the remedy", has_remedy).await;
    // The watch on the etcd with default flags has been idle for even longer, and must still be open.
    let (server, _, stream) = &mut all[0];
    put(&server.channel, "a", "1").await.expect("written");
    assert_eq!(next(stream).await.events.len(), 1);
}
