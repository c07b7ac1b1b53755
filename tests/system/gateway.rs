//! Tests the JSON gateway. Each request goes to etcd and to Decklog, and the responses must match.

mod hang_ups;
mod requests;

use std::io::{BufRead, BufReader, Write};

use decklog::internal::api::GATEWAY_PATHS;
use futures_util::{SinkExt, StreamExt};
use serde_json::{Value, json};
use tokio::time::timeout;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{CloseCode, Data, OpCode};
use tokio_tungstenite::tungstenite::protocol::frame::{CloseFrame, Frame};

use crate::support::http_client::{self, HttpResponse, post};
use crate::support::peers::peer_or_skip;
use crate::support::server::{Server, decklog_program};
use crate::support::until::LIMIT;

/// Paths and bodies, sent in this order. Keys and values are in base64.
const CALLS: &[(&str, &str)] = &[
    ("kv/put", r#"{"key":"Zm9v","value":"YmFy"}"#),
    ("kv/put", r#"{"key":"Zm9v","value":"YmFy","prev_kv":true}"#),
    ("kv/put", r#"{"key":"Zm9","value":"YmFy","prevKv":true,"new_field":{"a":1}}"#),
    ("kv/range", r#"{"key":"Zm9v"}"#),
    ("kv/range", r#"{"key":"Zm\r\n9v\n","range_end":null}"#),
    ("kv/%72ange", r#"{"key":"Zm9v"}"#),
    (
        "kv/range",
        r#"{"key":"AA==","range_end":"AA==","sort_order":"DESCEND","sort_target":"KEY","limit":"5"}"#,
    ),
    ("kv/range", r#"{"key":"AA==","rangeEnd":"AA==","sort_order":2,"limit":5,"count_only":true}"#),
    ("kv/range", r#"{"key":"Zm9v","revision":"900"}"#),
    ("kv/range", "{}"),
    ("kv/range", ""),
    (
        "kv/txn",
        r#"{"compare":[{"key":"Zm9v","target":"CREATE","create_revision":"2"}],"success":[{"request_put":{"key":"Zm9v","value":"YmFy"}}]}"#,
    ),
    (
        "kv/txn",
        r#"{"compare":[{"key":"Zm9v","target":"VERSION","result":"GREATER","version":99}],"failure":[{"requestRange":{"key":"Zm9v"}},{"request_delete_range":{"key":"Zm9v","prev_kv":true}}]}"#,
    ),
    ("lease/grant", r#"{"TTL":100,"ID":"7"}"#),
    ("lease/grant", r#"{"TTL":100,"ID":7}"#),
    ("lease/keepalive", r#"{"ID":7}"#),
    ("kv/lease/timetolive", r#"{"ID":"7","keys":true}"#),
    ("lease/leases", "{}"),
    ("kv/lease/revoke", r#"{"ID":"7"}"#),
    ("lease/revoke", r#"{"ID":"7"}"#),
    ("kv/compaction", r#"{"revision":"4"}"#),
    ("kv/compaction", r#"{"revision":"4"}"#),
    ("kv/range", r#"{"key":"Zm9v","revision":"2"}"#),
    ("maintenance/alarm", "{}"),
    ("maintenance/hashkv", "{}"),
    ("cluster/member/remove", r#"{"ID":"1"}"#),
    ("auth/status", "{}"),
    ("auth/disable", "{}"),
    ("election/leader", r#"{"name":"YQ=="}"#),
    ("election/proclaim", r#"{"value":"YQ=="}"#),
    ("kv/nothing", "{}"),
];
/// Invalid bodies, whose error texts differ between the servers.
const INVALID: &[(&str, &str)] = &[
    ("kv/range", "nonsense"),
    ("kv/range", r#"{"key":5}"#),
    ("kv/range", r#"{"key":"%%%"}"#),
    ("kv/range", r#"{"key":"Zm9v","limit":"many"}"#),
    ("kv/range", r#"{"key":"Zm9v""#),
    ("kv/range", r#"["key"]"#),
];

/// Bodies that are not JSON objects. They are sent to all paths, and must have no effect.
const MALFORMED: [&str; 4] = ["{", "[]", "7", r#""text""#];

/// Returns the status and JSON body, without the fields that differ between any two servers or are new in etcd 3.6.
fn comparable(response: &HttpResponse) -> (u16, Value) {
    let mut value: Value =
        serde_json::from_str(&response.body).unwrap_or_else(|error| panic!("{error}: {response:?}"));
    remove_varying_fields(&mut value);
    (response.status, value)
}

fn remove_varying_fields(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            for name in ["cluster_id", "member_id", "raft_term", "error", "hash_revision"] {
                fields.remove(name);
            }
            fields.values_mut().for_each(remove_varying_fields);
        }
        Value::Array(values) => values.iter_mut().for_each(remove_varying_fields),
        _ => {}
    }
}

#[tokio::test]
async fn json_responses_match_etcd() {
    let Some(etcd) = peer_or_skip("json_responses_match_etcd", "etcd") else { return };
    let etcd = Server::start(&etcd, &["--unsafe-no-fsync"]).await;
    // `*` is etcd's default.
    let decklog = Server::start(decklog_program(), &["--cors=*"]).await;
    let send = |server: &Server, path: &str, body: &str| post(server.launch.client_port, path, body);
    for (path, body) in CALLS {
        let path = format!("/v3/{path}");
        let (expected, found) = (send(&etcd, &path, body), send(&decklog, &path, body));
        assert_eq!(
            comparable(&found),
            comparable(&expected),
            "{path} {body}\netcd: {expected:?}\ndecklog: {found:?}"
        );
        for header in ["content-type", "grpc-metadata-content-type", "access-control-allow-origin"] {
            assert_eq!(found.header(header), expected.header(header), "{path} {body}");
        }
    }
    for (path, body) in INVALID {
        let path = format!("/v3beta/{path}");
        let (expected, found) = (send(&etcd, &path, body), send(&decklog, &path, body));
        let code = |response: &HttpResponse| (response.status, comparable(response).1["code"].clone());
        assert_eq!(code(&found), code(&expected), "{path} {body}: {found:?}");
        assert!(found.body.contains("\"error\":\"") && found.body.contains("\"message\":\""), "{found:?}");
    }
    assert_eq!(GATEWAY_PATHS.len(), 51);
    // The watch and keepalive streams are skipped, because etcd does not respond to malformed bodies on them.
    for (path, ..) in GATEWAY_PATHS.iter().filter(|(path, ..)| !matches!(*path, "watch" | "lease/keepalive"))
    {
        for body in MALFORMED {
            let [expected, found] =
                [&etcd, &decklog].map(|server| send(server, &format!("/v3/{path}"), body));
            assert_eq!(
                found.status, expected.status,
                "{path} {body}\netcd: {expected:?}\ndecklog: {found:?}"
            );
        }
    }
    let get_range =
        |server: &Server| comparable(&http_client::send(server.launch.client_port, "GET", "/v3/kv/range"));
    assert_eq!(get_range(&decklog), get_range(&etcd));
}

#[tokio::test]
async fn gateway_can_be_disabled() {
    let etcd = peer_or_skip("gateway_can_be_disabled", "etcd");
    for binary in [Some(decklog_program().to_owned()), etcd].into_iter().flatten() {
        let server = Server::start(&binary, &["--enable-grpc-gateway=false"]).await;
        let response = post(server.launch.client_port, "/v3/kv/range", r#"{"key":"Zm9v"}"#);
        assert_eq!(
            (response.status, response.body.as_str()),
            (404, "404 page not found\n"),
            "{}",
            binary.display()
        );
    }
}

type Socket = tokio_tungstenite::WebSocketStream<tokio::net::TcpStream>;

async fn websocket(server: &Server, path: &str) -> Socket {
    let port = server.launch.client_port;
    let stream = tokio::net::TcpStream::connect(("127.0.0.1", port)).await.expect("the server listens");
    let url = format!("ws://127.0.0.1:{port}/v3/{path}");
    tokio_tungstenite::client_async(url, stream).await.expect("the server accepts the websocket").0
}

async fn send_text(socket: &mut Socket, request: &str) {
    socket.send(Message::text(request)).await.expect("the request is sent");
}

async fn next_response(socket: &mut Socket) -> Value {
    let next = timeout(LIMIT, socket.next()).await.expect("in time").expect("still open").expect("a message");
    let mut value = serde_json::from_str(next.to_text().expect("a text message")).expect("valid JSON");
    remove_varying_fields(&mut value);
    value
}

/// Watches over a websocket, as browsers do. Further requests arrive while the first watch is open.
async fn watch_by_websocket(binary: &std::path::Path) -> Vec<Value> {
    let server = Server::start(binary, &[]).await;
    let mut socket = websocket(&server, "watch").await;
    send_text(&mut socket, r#"{"create_request":{"key":"Zm9v","watch_id":"7"}}"#).await;
    let mut responses = vec![next_response(&mut socket).await];
    post(server.launch.client_port, "/v3/kv/put", r#"{"key":"Zm9v","value":"MQ=="}"#);
    responses.push(next_response(&mut socket).await);
    send_text(&mut socket, r#"{"create_request":{"key":"YmFy","watch_id":"8"}}"#).await;
    responses.push(next_response(&mut socket).await);
    send_text(&mut socket, r#"{"cancel_request":{"watch_id":7}}"#).await;
    responses.push(next_response(&mut socket).await);
    post(server.launch.client_port, "/v3/kv/put", r#"{"key":"YmFy","value":"Mg=="}"#);
    responses.push(next_response(&mut socket).await);
    let mut unary = websocket(&server, "kv/range").await;
    send_text(&mut unary, r#"{"key":"Zm9v"}"#).await;
    responses.push(next_response(&mut unary).await);
    responses
}

#[tokio::test]
async fn websocket_calls_match_etcd() {
    let responses = watch_by_websocket(decklog_program()).await;
    if let Some(etcd) = peer_or_skip("websocket_calls_match_etcd", "etcd") {
        assert_eq!(responses, watch_by_websocket(&etcd).await);
    }
    let ids: Vec<_> = responses[..5].iter().map(|response| response["result"]["watch_id"].as_str()).collect();
    assert_eq!(ids, ["7", "7", "8", "7", "8"].map(Some));
}

#[tokio::test]
async fn watch_responses_arrive_as_lines() {
    let server = Server::start(decklog_program(), &[]).await;
    let port = server.launch.client_port;
    let mut stream = http_client::connect(port);
    let body = r#"{"create_request":{"key":"Zm9v"}}"#;
    let head = "POST /v3/watch HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: ";
    write!(stream, "{head}{}\r\n\r\n{body}", body.len()).expect("the request is sent");
    let mut lines = BufReader::new(stream).lines().map(|line| line.expect("a line"));
    let mut next = || -> Value {
        let line = lines.find(|line| line.starts_with('{')).expect("the server answers");
        let mut value = serde_json::from_str(&line).expect("valid JSON");
        remove_varying_fields(&mut value);
        value
    };
    assert_eq!(next(), json!({"result": {"header": {"revision": "1"}, "created": true}}));
    for (value, revision) in [("MQ==", "2"), ("Mg==", "3")] {
        post(port, "/v3/kv/put", &format!(r#"{{"key":"Zm9v","value":"{value}"}}"#));
        let response = next();
        assert_eq!(response["result"]["header"], json!({"revision": revision}));
        assert_eq!(response["result"]["events"][0]["kv"]["value"], value);
    }
}

/// Returns the HTTP status and the error message of a response.
fn status_and_error(response: &HttpResponse) -> (u16, String) {
    let value: Value = serde_json::from_str(&response.body).unwrap_or_default();
    // In streams, the error is one level deeper.
    let error = if value["error"].is_object() { &value["error"] } else { &value };
    let prefix = if value["error"].is_object() { "in a stream: " } else { "" };
    (response.status, format!("{prefix}{}", error["message"].as_str().unwrap_or_default()))
}

/// Makes each call without a token, with an invalid one, and as a user without permissions.
fn errors_by_user(port: u16) -> Vec<(String, (u16, String))> {
    for (path, body) in [
        ("auth/user/add", json!({"name": "root", "password": "secret"})),
        ("auth/user/add", json!({"name": "idle", "password": "secret"})),
        ("auth/user/grant", json!({"user": "root", "role": "root"})),
        ("auth/enable", json!({})),
    ] {
        assert_eq!(post(port, &format!("/v3/{path}"), &body.to_string()).status, 200, "{path}");
    }
    let login = json!({"name": "idle", "password": "secret"}).to_string();
    let login: Value =
        serde_json::from_str(&post(port, "/v3/auth/authenticate", &login).body).expect("the server answers");
    let idle = login["token"].as_str().expect("a token");
    let mut errors = Vec::new();
    for (client, token) in [
        ("no token", ""),
        ("an invalid token", "Authorization: a.7\r\n"),
        ("idle", &format!("Authorization: {idle}\r\n")),
    ] {
        for (path, ..) in GATEWAY_PATHS {
            // Skip watches, which do not end, and the calls whose access rules or error texts differ from etcd 3.5.
            if ["watch", "maintenance/status", "auth/status", "election/observe"].contains(path) {
                continue;
            }
            let request = format!(
                "POST /v3/{path} HTTP/1.1\r\nHost: a\r\nConnection: close\r\n{token}Content-Length: 2\r\n\r\n{{}}"
            );
            let response = http_client::raw(port, request.as_bytes()).expect("the server answers");
            errors.push((format!("{client}: {path}"), status_and_error(&response)));
        }
    }
    errors
}

/// Compares the authorization errors of JSON calls with etcd's. `tests/system/cluster/users.rs` tests the full table of
/// permissions.
#[tokio::test]
async fn json_calls_have_the_permissions_of_their_token() {
    let Some(etcd) = peer_or_skip("json_calls_have_the_permissions_of_their_token", "etcd") else { return };
    let (etcd, decklog) =
        (Server::start(&etcd, &["--unsafe-no-fsync"]).await, Server::start(decklog_program(), &[]).await);
    let (expected, found) =
        (errors_by_user(etcd.launch.client_port), errors_by_user(decklog.launch.client_port));
    let mut differences = Vec::new();
    for ((call, expected), (_, found)) in expected.iter().zip(&found) {
        // etcd 3.5 has no specific code for some errors.
        let has_code =
            expected.0 == 500 && found.1.ends_with(expected.1.rsplit(": ").next().unwrap_or_default());
        // Decklog checks the permission to add members first.
        let is_checked_first = call.ends_with("member/add");
        if expected != found && !has_code && !is_checked_first {
            differences.push(format!("{call}\n  etcd:    {expected:?}\n  decklog: {found:?}"));
        }
    }
    assert!(differences.is_empty(), "{} of {}:\n{}", differences.len(), found.len(), differences.join("\n"));
}

/// Debian builds etcd 3.5 with the gateway of 3.6, so the installed etcd cannot be the reference for the fields that
/// upstream 3.5 releases send.
#[tokio::test]
async fn stream_error_has_the_code_fields_of_all_etcd_versions() {
    let server = Server::start(decklog_program(), &[]).await;
    let response = post(server.launch.client_port, "/v3/election/observe", "nonsense");
    let value: Value = serde_json::from_str(&response.body).expect("the answer is JSON");
    let codes = ["code", "grpc_code", "http_code"].map(|name| value["error"][name].as_u64());
    assert_eq!(codes, [3, 3, 400].map(Some), "{response:?}");
}

/// A large watch event is sent in several frames, which must form a single websocket message.
#[tokio::test]
async fn a_large_event_is_one_websocket_message() {
    let (server, value) = (Server::start(decklog_program(), &[]).await, "QUJD".repeat(100_000));
    let put =
        post(server.launch.client_port, "/v3/kv/put", &json!({"key": "YQ==", "value": value}).to_string());
    assert_eq!(put.status, 200, "{put:?}");
    let mut socket = websocket(&server, "watch").await;
    send_text(&mut socket, r#"{"create_request":{"key":"YQ==","start_revision":1}}"#).await;
    let second = timeout(LIMIT, socket.skip(1).next()).await.expect("it arrives").expect("it is open");
    let event: Value =
        serde_json::from_str(second.expect("a message").to_text().expect("text")).expect("JSON");
    assert!(event["result"]["events"][0]["kv"]["value"] == value);
}

/// A message may arrive in fragments of any size, with control frames between them.
#[tokio::test]
async fn websocket_fragments_pings_and_closes_are_understood() {
    let (server, value) = (Server::start(decklog_program(), &[]).await, "QUJD".repeat(25_001));
    let (mut socket, put) =
        (websocket(&server, "kv/put").await, json!({"key": "YQ==", "value": value}).to_string());
    let (first, rest) = put.split_at(4099);
    let fragment = |text: &str, kind, is_last| {
        Message::Frame(Frame::message(text.to_owned(), OpCode::Data(kind), is_last))
    };
    socket.send(fragment(first, Data::Text, false)).await.expect("sent");
    socket.send(Message::Ping("ping".into())).await.expect("sent");
    assert_eq!(socket.next().await.expect("open").expect("a frame"), Message::Pong("ping".into()));
    socket.send(fragment(rest, Data::Continue, true)).await.expect("sent");
    assert_eq!(next_response(&mut socket).await["header"]["revision"], "2");
    assert_eq!(socket.next().await.expect("open").expect("a frame"), Message::Close(None));

    let mut socket = websocket(&server, "kv/range").await;
    send_text(&mut socket, r#"{"key":"YQ=="}"#).await;
    assert!(next_response(&mut socket).await["kvs"][0]["value"] == value);

    let mut socket = websocket(&server, "watch").await;
    let close = Some(CloseFrame { code: CloseCode::Away, reason: "".into() });
    socket.close(close.clone()).await.expect("sent");
    assert_eq!(socket.next().await.expect("open").expect("a frame"), Message::Close(close));
}
