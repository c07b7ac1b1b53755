//! Tests the audit records of logins, denied calls and user administration, with authentication enabled.

use std::fs;
use std::future::poll_fn;
use std::process::Command;
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use decklog::internal::net::WireProtocol;
use decklog::internal::wire::etcdserverpb as pb;
use decklog::internal::wire::etcdserverpb::auth_client::AuthClient;
use decklog::internal::wire::etcdserverpb::kv_client::KvClient;
use decklog::internal::wire::etcdserverpb::lease_client::LeaseClient;
use decklog::internal::wire::etcdserverpb::maintenance_client::MaintenanceClient;
use decklog::internal::wire::etcdserverpb::watch_client::WatchClient;
use decklog::internal::wire::etcdserverpb::watch_request::RequestUnion;
use decklog::internal::wire::v3electionpb::LeaderRequest;
use decklog::internal::wire::v3electionpb::election_client::ElectionClient;
use decklog::internal::wire::v3lockpb::LockRequest;
use decklog::internal::wire::v3lockpb::lock_client::LockClient;
use futures_util::future::join;
use serde_json::json;
use tokio::time::timeout;
use tonic::Request;
use tonic::body::Body;
use tower_service::Service;

use super::{AUDIT_FLAG, SECRET, count, expect, lines, put, range, send_form};
use crate::support::captured::CapturedProcess;
use crate::support::http_client;
use crate::support::server::{Launch, Server, decklog_program};
use crate::support::until::{LIMIT, until};
use crate::tls::{authority, client_tls, exchange, with_tls};

const SETUP_COMMANDS: [&str; 8] = [
    "user add root:secret",
    "user grant-role root root",
    "role add own",
    "role grant-permission own readwrite --prefix own/",
    "role grant-permission own readwrite --prefix /v2/keys/own",
    "user add app:secret",
    "user grant-role app own",
    "auth enable",
];

pub(super) async fn start(mut launch: Launch) -> Server {
    launch.more_flags.extend([AUDIT_FLAG, "--bcrypt-cost=4"].map(str::to_owned));
    let server = Server::launch(launch).await;
    let etcdctl = server.launch.folder.path().join("etcdctl");
    std::os::unix::fs::symlink(decklog_program(), &etcdctl).expect("the folder exists");
    for args in SETUP_COMMANDS {
        let mut command = Command::new(&etcdctl);
        command.arg(format!("--endpoints={}", server.launch.client_url())).arg("--command-timeout=60s");
        let output = CapturedProcess::run(command.args(args.split(' ')), "", LIMIT).expect("it ends");
        assert_eq!(output.code, Some(0), "{args}: {output:?}");
    }
    server
}

pub(super) async fn log_in(server: &Server, name: &str, password: &str) -> Option<String> {
    let login = pb::AuthenticateRequest { name: name.to_owned(), password: password.to_owned() };
    Some(AuthClient::new(server.channel.clone()).authenticate(login).await.ok()?.into_inner().token)
}

pub(super) fn with_token<M>(token: &str, message: M) -> Request<M> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("token", token.parse().expect("a token is ASCII"));
    request
}

#[tokio::test]
async fn logins_and_administration_are_recorded_without_secrets() {
    let server = start(Launch::new(decklog_program(), &["--warning-unary-request-duration=1ns"])).await;
    assert_eq!(log_in(&server, "app", "another secret").await, None);
    let token = log_in(&server, "root", SECRET).await.expect("the password is correct");
    let hashed_password = BASE64_STANDARD.encode(SECRET);
    let change = pb::AuthUserChangePasswordRequest {
        name: "app".to_owned(),
        password: String::new(),
        hashed_password,
    };
    AuthClient::new(server.channel.clone())
        .user_change_password(with_token(&token, change))
        .await
        .expect("allowed");
    let mut maintenance = MaintenanceClient::new(server.channel.clone());
    drop(maintenance.snapshot(with_token(&token, pb::SnapshotRequest {})).await.expect("root may"));
    let launch = server.stop().await;
    let (lines, granted) =
        (lines(launch.folder.path()), json!([{"op": "grant", "key": "own/", "range_end": "own0"}]));
    for pattern in [
        json!({"call": "UserAdd", "user": null, "target_user": "app", "result": "ok"}),
        json!({"call": "UserGrantRole", "target_user": "app", "role": "own"}),
        json!({"call": "RoleGrantPermission", "role": "own", "permission": "READWRITE", "keys": granted}),
        json!({"event": "call", "call": "AuthEnable", "result": "ok"}),
        json!({"call": "Authenticate", "user": "app", "result": "denied"}),
        json!({"call": "Authenticate", "user": "root", "result": "ok"}),
        json!({"event": "call", "call": "UserChangePassword", "user": "root", "target_user": "app"}),
        json!({"event": "applied", "call": "AuthUserChangePassword", "user": "root", "target_user": "app"}),
        json!({"call": "Snapshot", "user": "root", "result": "ok"}),
    ] {
        assert_eq!(count(&lines, &pattern), 1, "{pattern}: {lines:#?}");
    }
    // Every call counted as slow, so the server's log output also describes the audited requests.
    let log = launch.log();
    assert!(
        log.lines().any(|line| line.contains("request stats") && line.contains(r#""user":"root""#)),
        "{log}"
    );
    let both_logs = log + &fs::read_to_string(launch.folder.path().join("audit.log")).expect("it exists");
    assert!(
        [&token, SECRET, super::SECRET_BASE64].iter().all(|secret| !both_logs.contains(secret)),
        "{both_logs}"
    );
}

#[tokio::test]
async fn denied_calls_and_messages_record_their_user() {
    let server = start(Launch::new(decklog_program(), &[])).await;
    let (channel, dir) = (|| server.channel.clone(), server.launch.folder.path());
    let root = log_in(&server, "root", SECRET).await.expect("the password is correct");
    let app = log_in(&server, "app", SECRET).await.expect("the password is correct");
    let (mut kv, mut leases) = (KvClient::new(channel()), LeaseClient::new(channel()));
    leases.lease_grant(with_token(&root, pb::LeaseGrantRequest { id: 10, ttl: 600 })).await.expect("granted");
    kv.put(with_token(&root, pb::PutRequest { lease: 10, ..put("other") })).await.expect("root may");
    kv.put(with_token(&app, put("own/a"))).await.expect("the role allows it");
    expect(dir, json!({"call": "Put", "user": "app", "keys": [{"key": "own/a"}], "revision": 3})).await;
    kv.put(put("other")).await.expect_err("there is no token");
    kv.put(with_token("secret.1", put("other"))).await.expect_err("the token is unknown");
    for error in ["etcdserver: user name is empty", "etcdserver: invalid auth token"] {
        expect(dir, json!({"call": "Put", "user": null, "result": "denied", "error": error})).await;
    }
    kv.put(with_token(&app, put("other"))).await.expect_err("refused");
    kv.range(with_token(&app, range("other"))).await.expect_err("refused");
    kv.range_stream(with_token(&app, range("other"))).await.expect_err("refused");
    let create = pb::WatchCreateRequest { key: "other".into(), ..Default::default() };
    let watch =
        tokio_stream::iter([pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }]);
    let _watching =
        WatchClient::new(channel()).watch(with_token(&app, watch)).await.expect("the stream opens");
    let lock = LockRequest { name: "other".into(), lease: 10 };
    LockClient::new(channel()).lock(with_token(&app, lock)).await.expect_err("refused");
    let _observing = ElectionClient::new(channel())
        .observe(with_token(&app, LeaderRequest { name: "other".into() }))
        .await;
    for call in ["Put", "Range", "RangeStream", "Watch", "Lock", "Observe"] {
        expect(dir, json!({"call": call, "user": "app", "keys": [{"key": "other"}], "result": "denied"}))
            .await;
    }
    let renewal = tokio_stream::iter([pb::LeaseKeepAliveRequest { id: 10 }]);
    let _renewing = leases.lease_keep_alive(with_token(&app, renewal)).await;
    expect(dir, json!({"call": "LeaseKeepAlive", "user": "app", "lease": "a", "result": "denied"})).await;
    kv.compact(with_token(&app, pb::CompactionRequest::default())).await.expect_err("refused");
    MaintenanceClient::new(channel())
        .snapshot(with_token(&app, pb::SnapshotRequest {}))
        .await
        .expect_err("refused");
    for call in ["Compact", "Snapshot"] {
        expect(dir, json!({"call": call, "user": "app", "result": "denied"})).await;
    }
}

#[tokio::test]
async fn http_requests_record_their_real_user() {
    let (_certificates, authority) = authority();
    let ca = format!("--trusted-ca-file={}", authority.file("ca.crt"));
    let flags =
        [ca.as_str(), "--client-cert-auth", "--enable-v2", "--enable-ui", "--host-whitelist=127.0.0.1"];
    let (launch, url) = with_tls(decklog_program(), &authority, &flags);
    let server = start(launch).await;
    let dir = server.launch.folder.path();
    for (login, call, status, result) in [
        ("app:secret", "PUT /v2/keys/own", 201, "ok"),
        ("app:secret", "PUT /v2/keys/other", 401, "denied"),
        ("app:secret", "DELETE /v2/members/1", 401, "denied"),
        ("app:another secret", "GET /v2/keys/own", 401, "denied"),
    ] {
        let header = format!("Authorization: Basic {}\r\n", BASE64_STANDARD.encode(login));
        assert_eq!(send_form(&server, call, &header, "value=secret"), status, "{call}");
        expect(dir, json!({"api": "v2", "call": call, "user": "app", "result": result})).await;
    }
    assert_eq!(send_form(&server, "POST /v3/kv/txn", "Origin: http://other.example\r\n", "{}"), 403);
    expect(dir, json!({"api": "http", "call": "POST /v3/kv/txn", "result": "denied"})).await;
    let request = b"POST /v3/kv/put HTTP/1.1\r\nHost: other.example\r\nConnection: close\r\n\r\n";
    assert_eq!(http_client::raw(server.launch.client_port, request).expect("an answer").status, 421);
    expect(dir, json!({"call": "POST /v3/kv/put", "certificate": null, "result": "denied"})).await;
    exchange(&url, &client_tls(&authority, "client"), (WireProtocol::Http1, request))
        .await
        .expect("an answer");
    expect(dir, json!({"call": "POST /v3/kv/put", "certificate": "client", "result": "denied"})).await;
    assert_eq!(count(&lines(server.stop().await.folder.path()), &json!({"user": "root"})), 0);
}

#[tokio::test]
async fn unverified_name_is_recorded_as_claimed_user() {
    let server = start(Launch::new(decklog_program(), &["--enable-v2"])).await;
    let (root, dir) = (log_in(&server, "root", SECRET).await, server.launch.folder.path());
    // Checking any password against this hash takes about a second, so the clients cancel before the check finishes.
    let hashed_password = BASE64_STANDARD.encode(format!("$2a$14${}", ".".repeat(53)));
    let change = pb::AuthUserChangePasswordRequest {
        name: "app".to_owned(),
        password: String::new(),
        hashed_password,
    };
    let mut auth = AuthClient::new(server.channel.clone());
    auth.user_change_password(with_token(&root.expect("the password is correct"), change))
        .await
        .expect("root may");
    let claims = |call: &str| {
        let claim = json!({"call": call, "user": null, "claimed_user": "app", "result": "failed"});
        count(&lines(dir), &claim) > 0
    };
    let mut client_timeout = Duration::ZERO;
    until("both logins were given up", async || {
        client_timeout = (client_timeout + Duration::from_millis(20)).min(Duration::from_millis(200));
        let delete = http::Request::delete(format!("{}/v2/keys/own", server.launch.client_url()))
            .header("authorization", format!("Basic {}", BASE64_STANDARD.encode("app:guess")));
        let mut channel = server.channel.clone();
        poll_fn(|context| channel.poll_ready(context)).await.expect("the server listens");
        let delete = channel.call(delete.body(Body::empty()).expect("the request is valid"));
        drop(timeout(client_timeout, join(delete, log_in(&server, "app", "guess"))).await);
        claims("DELETE /v2/keys/own") && claims("Authenticate")
    })
    .await;
    assert_eq!(count(&lines(dir), &json!({"user": "app", "result": "unknown"})), 0);
}
