//! Tests clients that request all key-value pairs at once, and read the response slowly.

use bytes::{Bytes, BytesMut};
use decklog::internal::wire::etcdserverpb::kv_client::KvClient;
use decklog::internal::wire::etcdserverpb::request_op::Request as Operation;
use decklog::internal::wire::etcdserverpb::response_op::Response;
use decklog::internal::wire::{KeyValue, etcdserverpb as pb};
use h2::RecvStream;
use http::Request;
use prost::Message;
use tokio::net::TcpStream;

use crate::support::peers::peer_or_skip;
use crate::support::server::{Server, decklog_program};

const KEYS: i64 = 2000;
const VALUE_BYTES: usize = 32 << 10;
/// The number of clients that each request a range of 64 MiB. The same number send a transaction with two such ranges,
/// and every second transaction also writes.
const CLIENTS: u32 = 24;
/// The memory allowed per open response: the part that is being sent, plus some overhead.
const BYTES_PER_RESPONSE: f64 = 12e6;

/// Calls a method of the KV service on a new connection, and reads only the response headers.
async fn start_call(server: &Server, method: &str, request: &impl Message) -> RecvStream {
    let address = format!("127.0.0.1:{}", server.launch.client_port);
    let connection = TcpStream::connect(&address).await.expect("the server listens");
    // Disable Nagle's algorithm, as every gRPC client does. With it, each window update would wait 40 ms for a delayed
    // acknowledgement.
    connection.set_nodelay(true).expect("every socket has this option");
    let (mut client, connection) = h2::client::handshake(connection).await.expect("the server speaks HTTP/2");
    tokio::spawn(connection);
    let call = Request::post(format!("http://{address}/etcdserverpb.KV/{method}"))
        .header("content-type", "application/grpc")
        .header("te", "trailers");
    let (response, mut message) =
        client.send_request(call.body(()).expect("a request"), false).expect("sent");
    let length = u32::try_from(request.encoded_len()).expect("a short request").to_be_bytes();
    let framed = [&[0], &length[..], &request.encode_to_vec()].concat();
    message.send_data(framed.into(), true).expect("sent");
    response.await.expect("an answer").into_body()
}

/// Starts one call per client, cycling through `requests`, and checks how much memory the unread responses take.
async fn start_calls(server: &Server, method: &str, requests: &[impl Message]) -> Vec<RecvStream> {
    let memory = server.metric("process_resident_memory_bytes");
    let mut responses = Vec::new();
    for (_, request) in (0..CLIENTS).zip(requests.iter().cycle()) {
        responses.push(start_call(server, method, request).await);
    }
    let grown = server.metric("process_resident_memory_bytes") - memory;
    assert!(
        grown < f64::from(CLIENTS) * BYTES_PER_RESPONSE,
        "{method}: the memory has grown by {grown} bytes"
    );
    responses
}

async fn read_response<M: Message + Default>(mut response: RecvStream) -> M {
    let mut bytes = BytesMut::new();
    while let Some(data) = response.data().await {
        let data = data.expect("the stream is open");
        response.flow_control().release_capacity(data.len()).expect("the data was received");
        bytes.extend_from_slice(&data);
    }
    let status = response.trailers().await.expect("the stream ends").expect("with trailers");
    assert_eq!(status["grpc-status"], "0");
    M::decode(bytes.freeze().slice(5..)).expect("a whole message")
}

fn delete_key(key: &'static str) -> pb::RequestOp {
    let delete = pb::DeleteRangeRequest { key: key.into(), ..Default::default() };
    pb::RequestOp { request: Some(Operation::RequestDeleteRange(delete)) }
}

#[tokio::test]
async fn large_responses_take_little_memory_and_survive_compaction() {
    let server = Server::start(decklog_program(), &[]).await;
    let mut kv = KvClient::new(server.channel.clone());
    let value = Bytes::from(vec![b'v'; VALUE_BYTES]);
    for number in 0..KEYS {
        let key = format!("{number:05}").into();
        kv.put(pb::PutRequest { key, value: value.clone(), ..Default::default() }).await.expect("written");
    }
    let everything = pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
    let operation = pb::RequestOp { request: Some(Operation::RequestRange(everything.clone())) };
    let txn = |ranges| pb::TxnRequest { success: vec![operation.clone(); ranges], ..Default::default() };
    let ranges = start_calls(&server, "Range", std::slice::from_ref(&everything)).await;
    let mut writing = txn(2);
    writing.success.push(delete_key("missing"));
    let mut txns = start_calls(&server, "Txn", &[txn(2), writing]).await;
    let refused = kv.txn(txn(128)).await.expect_err("8 GiB do not fit in a message");
    assert_eq!(refused.code(), tonic::Code::ResourceExhausted);
    // Delete and compact all key-value pairs that the open responses contain.
    let delete = pb::DeleteRangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
    let deleted = kv.delete_range(delete).await.expect("the server answers").into_inner();
    let revision = deleted.header.expect("a header").revision;
    kv.put(pb::PutRequest { key: "new".into(), ..Default::default() }).await.expect("the server answers");
    let compaction = pb::CompactionRequest { revision: revision + 1, physical: false };
    kv.compact(compaction).await.expect("the server answers");
    // Read the responses concurrently, because a compaction waits only 30 s for a response that is not being read.
    let (mut responses, read_only, written) = tokio::join!(
        futures_util::future::join_all(ranges.into_iter().take(3).map(read_response)),
        read_response::<pb::TxnResponse>(txns.remove(0)),
        read_response::<pb::TxnResponse>(txns.pop().expect("an answer")),
    );
    let operations = read_only.responses.into_iter().chain(written.responses.into_iter().take(1));
    for operation in operations {
        let Some(Response::ResponseRange(range)) = operation.response else { panic!("not a range") };
        responses.push(range);
    }
    assert_eq!(responses.len(), 6);
    for response in responses {
        assert_eq!((response.count, response.more), (KEYS, false));
        assert_eq!(response.header.expect("a header").revision, revision - 1);
        let pairs = response.kvs.iter().map(|pair| pair.decode().expect("a pair"));
        let is_right =
            |(number, pair): (i64, KeyValue)| pair.key == format!("{number:05}") && pair.value == value;
        assert!((0..KEYS).zip(pairs).all(is_right));
        assert_eq!(response.kvs.len(), usize::try_from(KEYS).expect("small"));
    }
}

#[tokio::test]
async fn large_ranges_between_writes_match_etcd() {
    let test = "large_ranges_between_writes_match_etcd";
    let Some(etcd) = peer_or_skip(test, "etcd") else { return };
    let op = |request| pb::RequestOp { request: Some(request) };
    let put = |number: u32| {
        let (key, value) = (format!("{number:03}").into(), (1000 - number).to_string().into());
        op(Operation::RequestPut(pb::PutRequest { key, value, ..Default::default() }))
    };
    let txn = |success| pb::TxnRequest { success, ..Default::default() };
    let all = pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
    let range = |request: &pb::RangeRequest| op(Operation::RequestRange(request.clone()));
    let by_value = pb::range_request::SortTarget::Value.into();
    let operations = vec![
        range(&pb::RangeRequest { key: "001".into(), ..Default::default() }),
        range(&all),
        put(700),
        op(Operation::RequestTxn(txn(vec![range(&all), delete_key("002"), range(&all)]))),
        range(&pb::RangeRequest { revision: 3, ..all.clone() }),
        range(&pb::RangeRequest { keys_only: true, ..all.clone() }),
        range(&pb::RangeRequest { sort_target: by_value, sort_order: 1, limit: 3, ..all.clone() }),
        put(5),
        range(&pb::RangeRequest { key: "005".into(), ..Default::default() }),
    ];
    let mut responses = Vec::new();
    for binary in [&etcd, decklog_program()] {
        let server = Server::start(binary, &[]).await;
        let mut kv = KvClient::new(server.channel.clone());
        for first in (0..600).step_by(100) {
            kv.txn(txn((first..first + 100).map(put).collect())).await.expect("written");
        }
        responses.push(kv.txn(txn(operations.clone())).await.expect("answered").into_inner().responses);
    }
    assert!(responses[0] == responses[1], "the responses differ");
}
