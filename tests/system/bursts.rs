//! Tests bursts of messages on one connection: many lease renewals, a watch for every key, and many cancelled calls.
//! Each message has its own frame, as Go clients send them. Like etcd, the server must keep the connection open,
//! because other calls and watches share it.

use std::future::poll_fn;
use std::io::Write;

use bytes::{Bytes, BytesMut};
use decklog::internal::wire::etcdserverpb as pb;
use http::Request;
use pb::watch_request::RequestUnion;
use prost::Message;
use tokio::net::TcpStream;

use crate::http2::{self, DATA, END_HEADERS, END_STREAM, HEADERS, RESET, frame, grpc_headers, ping};
use crate::support::server::{Server, decklog_program};
use crate::support::until::LIMIT;

/// The size of a burst. It exceeds both what clients send at once and what the server's h2 library queues by default.
const MESSAGES: usize = 50_000;
const CALLS: u32 = 3000;
/// The HTTP/2 error code for a cancelled stream.
const CANCEL: [u8; 4] = [0, 0, 0, 8];
/// A gRPC message's prefix: the compression flag and the length.
const PREFIX_BYTES: usize = 5;
const WINDOW_BYTES: u32 = 64 << 20;

fn framed(message: &impl Message) -> Bytes {
    let length = u32::try_from(message.encoded_len()).expect("a small message");
    [&[0], &length.to_be_bytes()[..], &message.encode_to_vec()].concat().into()
}

/// Sends all messages on one gRPC stream, and waits for a response to each.
async fn send_burst(server: &Server, path: &str, messages: impl Iterator<Item = Bytes> + Send + 'static) {
    let address = format!("127.0.0.1:{}", server.launch.client_port);
    let connection = TcpStream::connect(&address).await.expect("the server listens");
    let mut settings = h2::client::Builder::new();
    // Large windows, so that the client does not slow down the server.
    settings.initial_window_size(WINDOW_BYTES).initial_connection_window_size(WINDOW_BYTES);
    let (mut client, connection) = settings.handshake(connection).await.expect("the server speaks HTTP/2");
    let connection_task = tokio::spawn(connection);
    let request = Request::post(format!("http://{address}{path}"))
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .body(())
        .expect("a valid request");
    let (response, mut requests) = client.send_request(request, false).expect("the call is sent");
    let send_all = async {
        for message in messages {
            requests.reserve_capacity(message.len());
            while requests.capacity() < message.len() {
                let capacity = poll_fn(|context| requests.poll_capacity(context)).await;
                capacity.expect("the stream is open").expect("the connection is open");
            }
            requests.send_data(message, false).expect("the stream is open");
        }
    };
    let read_all = async {
        let mut responses = response.await.expect("the call is answered").into_body();
        let (mut read, mut count) = (BytesMut::new(), 0);
        while count < MESSAGES {
            let data = responses.data().await.expect("the stream is open").expect("the connection is open");
            responses.flow_control().release_capacity(data.len()).expect("the data was received");
            read.extend_from_slice(&data);
            while let Some(length) = read.get(1..PREFIX_BYTES) {
                let length = u32::from_be_bytes(length.try_into().expect("four bytes"));
                let end = PREFIX_BYTES + usize::try_from(length).expect("a small message");
                if read.len() < end {
                    break;
                }
                let _ = read.split_to(end);
                count += 1;
            }
        }
    };
    let finished = tokio::time::timeout(LIMIT, async { tokio::join!(send_all, read_all) }).await;
    finished.expect("every message is answered");
    connection_task.abort();
}

#[tokio::test]
async fn burst_of_new_watches_gets_all_responses() {
    let server = Server::start(decklog_program(), &[]).await;
    let create = |number: usize| {
        let create = pb::WatchCreateRequest { key: format!("key {number}").into(), ..Default::default() };
        framed(&pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) })
    };
    send_burst(&server, "/etcdserverpb.Watch/Watch", (0..MESSAGES).map(create)).await;
}

#[tokio::test]
async fn burst_of_lease_renewals_gets_all_responses() {
    let server = Server::start(decklog_program(), &[]).await;
    let renew = |number: usize| {
        framed(&pb::LeaseKeepAliveRequest { id: i64::try_from(number).expect("a small number") + 1 })
    };
    send_burst(&server, "/etcdserverpb.Lease/LeaseKeepAlive", (0..MESSAGES).map(renew)).await;
}

/// Returns the first `CALLS` stream IDs of an HTTP/2 client, which are the odd numbers.
fn stream_ids() -> impl Iterator<Item = u32> {
    (0..CALLS).map(|number| 2 * number + 1)
}

#[tokio::test]
async fn burst_of_cancelled_calls_keeps_the_connection() {
    let server = Server::start(decklog_program(), &[]).await;
    let mut connection = http2::connect(server.launch.client_port);
    let headers = grpc_headers("/etcdserverpb.KV/Range");
    let request = framed(&pb::RangeRequest { key: "key".into(), ..Default::default() });
    let call = |stream| {
        let sent = frame(HEADERS, END_HEADERS, stream, &headers);
        [sent, frame(DATA, END_STREAM, stream, &request), frame(RESET, 0, stream, &CANCEL)].concat()
    };
    connection.write_all(&stream_ids().flat_map(call).collect::<Vec<_>>()).expect("the server reads");
    ping(&mut connection).expect("the connection is open");
}

#[tokio::test]
async fn messages_for_closed_streams_keep_the_connection() {
    let server = Server::start(decklog_program(), &[]).await;
    let mut connection = http2::connect(server.launch.client_port);
    let headers = grpc_headers("/etcdserverpb.KV/Unknown");
    let call = |stream| frame(HEADERS, END_HEADERS, stream, &headers);
    connection.write_all(&stream_ids().flat_map(call).collect::<Vec<_>>()).expect("the server reads");
    let mut ended = 0;
    while ended < CALLS {
        let (kind, _) = http2::read_frame(&mut connection).expect("the connection is open");
        ended += u32::from(kind == RESET);
    }
    let message = framed(&pb::RangeRequest::default());
    let late = |stream| frame(DATA, 0, stream, &message);
    connection.write_all(&stream_ids().flat_map(late).collect::<Vec<_>>()).expect("the server reads");
    ping(&mut connection).expect("the connection is open");
}
