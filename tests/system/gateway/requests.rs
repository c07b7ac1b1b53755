//! Tests the error messages and the memory use of unusual JSON requests.

use decklog::internal::wire::etcdserverpb::kv_client::KvClient;
use decklog::internal::wire::etcdserverpb::request_op::Request;
use decklog::internal::wire::etcdserverpb::{PutRequest, RequestOp, TxnRequest};
use serde_json::{Value, json};

use super::status_and_error;
use crate::support::http_client::post;
use crate::support::peers::peer_or_skip;
use crate::support::server::{Server, decklog_program};

#[tokio::test]
async fn errors_identify_the_invalid_field() {
    let server = Server::start(decklog_program(), &[]).await;
    for (path, body, expected) in [
        ("range", r#"{"key":"YQ==","key":"Yg=="}"#, r#"duplicate field "key""#),
        ("range", r#"{"key":"YQ==","rangeEnd":null,"range_end":"Yg=="}"#, r#"duplicate field "range_end""#),
        ("range", r#"{"key":"%%%"}"#, "key: invalid base64"),
        ("range", r#"{"key":"YQ==","limit":"many"}"#, "limit: invalid value"),
        ("range", r#"{"key":"YQ==","limit":1.5}"#, "limit: invalid value"),
        ("range", r#"{"key":"YQ==","limit":9223372036854775808}"#, "limit: invalid value"),
        ("range", r#"{"key":["YQ=="]}"#, "key: invalid type"),
        ("txn", r#"{"success":{}}"#, "success: invalid type"),
        ("txn", r#"{"success":[null]}"#, "success: invalid type"),
        ("txn", r#"{"success":[{"request_put":{"key":5}}]}"#, "success: request_put: key: invalid type"),
        ("txn", r#"{"compare":[{"version":0,"lease":0}]}"#, "compare: lease: target_union is already set"),
    ] {
        let (status, error) =
            status_and_error(&post(server.launch.client_port, &format!("/v3/kv/{path}"), body));
        assert!(status == 400 && error.starts_with(expected), "{body}: {status} {error}");
    }
}

#[tokio::test]
async fn unclean_paths_are_redirected() {
    let etcd = peer_or_skip("unclean_paths_are_redirected", "etcd");
    for binary in [Some(decklog_program().to_owned()), etcd].into_iter().flatten() {
        let server = Server::start(&binary, &[]).await;
        for path in ["/v3//kv/range", "/v3/kv/./range", "//v3/kv/range"] {
            let response = post(server.launch.client_port, path, "");
            let found = (response.status, response.header("location"));
            assert_eq!(found, (301, Some("/v3/kv/range")), "{}: {path}", binary.display());
        }
    }
}

#[tokio::test]
async fn long_requests_take_little_memory() {
    let server = Server::start(decklog_program(), &[]).await;
    let port = server.launch.client_port;
    let value = "dmFs".repeat(50_000);
    assert_eq!(post(port, "/v3/kv/put", &json!({"key": "YQ==", "value": value}).to_string()).status, 200);
    let found: Value =
        serde_json::from_str(&post(port, "/v3/kv/range", r#"{"key":"YQ=="}"#).body).expect("JSON");
    assert!(found["kvs"][0]["value"] == value, "the value has changed");

    let before = server.peak_memory();
    let body = format!(r#"{{"success":[{}{{}}]}}"#, "{},".repeat(1_300_000));
    let (_, error) = status_and_error(&post(port, "/v3/kv/txn", &body));
    assert!(error.contains("larger than max"), "{error}");
    let used = server.peak_memory() - before;
    assert!(used < 15 * body.len(), "{used} bytes for a request of {}", body.len());
}

#[tokio::test]
async fn deep_transactions_get_an_error_that_names_the_limit() {
    const ERROR: &str = "decklog: transactions are nested more than 40 levels deep; flatten the request";
    let server = Server::start(decklog_program(), &[]).await;
    let wrap =
        |request| TxnRequest { success: vec![RequestOp { request: Some(request) }], ..Default::default() };
    for depth in [40, 41, 45, 50, 127] {
        let put = wrap(Request::RequestPut(PutRequest { key: "a".into(), ..Default::default() }));
        let txn = (0..depth).fold(put, |txn, _| wrap(Request::RequestTxn(txn)));
        let grpc = KvClient::new(server.channel.clone()).txn(txn).await.err();
        assert_eq!(grpc.as_ref().map(tonic::Status::message), (depth > 40).then_some(ERROR), "{depth}");

        let (open, close) = (r#"{"success":[{"request_txn":"#.repeat(depth), "}]}".repeat(depth));
        let body = format!(r#"{open}{{"success":[{{"request_put":{{"key":"YQ=="}}}}]}}{close}"#);
        let (status, error) = status_and_error(&post(server.launch.client_port, "/v3/kv/txn", &body));
        assert_eq!((status, error.as_str()), if depth > 40 { (400, ERROR) } else { (200, "") }, "{depth}");
    }
}
