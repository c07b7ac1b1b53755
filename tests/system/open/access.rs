//! Tests who can connect to the temporary copy that `decklog open` serves, and what clients can change in it.

use std::fs;
use std::io::{Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::Duration;

use bytes::Bytes;
use decklog::internal::wire::{RPCS, RawCodec};
use serde_json::{Value, json};
use tonic::Request;
use tonic::client::Grpc;

use super::{OpenCopy, Sandbox, output, succeeds};
use crate::support::binaries::copy_executable;
use crate::support::http_client;
use crate::support::peers::{peer_or_skip, skip_on_this_machine};

const NOBODY: u32 = 65534;
/// The RPCs that a read-only copy allows. `Alarm` and `Txn` are included because their empty requests only read.
const READS: &str = "Alarm AuthStatus Authenticate Check Decode GetSize Hash HashKV Leader LeaseLeases LeaseTimeToLive \
                     List Load MemberList MemberStatuses MoveStatus Observe PrefixQuotas Range RangeStream RoleGet \
                     RoleList Search Space Status Txn UserGet UserList Watch";
const WRITES: &str =
    "Campaign Compact DeleteRange LeaseGrant LeaseKeepAlive LeaseRevoke Lock Proclaim Put Resign Unlock";

/// Sends an empty request to each RPC, and checks that the copy refuses all except those listed in `allowed`.
async fn check_calls(copy: &OpenCopy, allowed: &str) {
    let mut client = Grpc::new(copy.channel());
    for (service, method, ..) in RPCS {
        client.ready().await.expect("connected");
        let path = format!("/{service}/{method}").parse().expect("a path");
        let (mut request, is_allowed) =
            (Request::new(Bytes::new()), allowed.split(' ').any(|name| name == *method));
        if is_allowed {
            // Without a timeout, `Lock` would wait behind the earlier `Campaign`, which has the same empty name.
            request.set_timeout(Duration::from_secs(1));
        }
        let refusal = client.server_streaming(request, path, RawCodec).await.err();
        let is_refused = refusal.as_ref().is_some_and(|status| status.message().contains(" copy"));
        assert_eq!(is_refused, !is_allowed, "{method}: {refusal:?}");
    }
}

fn post(copy: &OpenCopy, path: &str, body: &Value) -> String {
    let mut socket = UnixStream::connect(copy.endpoint.trim_start_matches("unix://")).expect("connected");
    let (body, mut response) = (body.to_string(), String::new());
    let head = format!("POST /v3/{path} HTTP/1.1\r\nHost: localhost\r\nConnection: close");
    let request = format!("{head}\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    socket.write_all(request.as_bytes()).expect("sent");
    socket.read_to_string(&mut response).expect("answered");
    response
}

#[tokio::test]
async fn every_change_is_refused_by_grpc_and_json() {
    let sandbox = Sandbox::with_snapshot().await;
    let copy = sandbox.open("saved");
    check_calls(&copy, READS).await;
    let key = json!({ "key": "YQ==" });
    let nested =
        |operation: &str| json!({ "success": [{ "request_txn": { "success": [{ operation: key }] } }] });
    for (path, request, expected) in [
        ("kv/put", key.clone(), "--writable"),
        ("kv/deleterange", key.clone(), "--writable"),
        ("kv/compaction", json!({ "revision": 2 }), "--writable"),
        ("kv/txn", json!({ "failure": [{ "request_put": key }] }), "--writable"),
        ("kv/txn", nested("request_delete_range"), "--writable"),
        ("lease/grant", json!({ "TTL": 5 }), "--writable"),
        ("auth/role/add", json!({ "name": "a" }), "does not support administrative"),
        (
            "maintenance/alarm",
            json!({ "action": "ACTIVATE", "alarm": "CORRUPT" }),
            "does not support administrative",
        ),
        ("maintenance/snapshot", json!({}), "would omit authentication"),
        ("kv/txn", nested("request_range"), r#""value":"MQ==""#),
        ("kv/range", key.clone(), r#""revision":"2""#),
    ] {
        let response = post(&copy, path, &request);
        assert!(response.contains(expected), "{path} {request}: {response}");
    }
}

#[tokio::test]
async fn a_writable_copy_accepts_key_and_lease_writes_but_no_member_changes() {
    let sandbox = Sandbox::with_snapshot().await;
    let copy = sandbox.open("saved --writable");
    assert_eq!(sandbox.ctl(&copy.endpoint, "put a 2; get a"), "OK\na\n2\n");
    check_calls(&copy, &format!("{READS} {WRITES}")).await;
}

#[tokio::test]
async fn the_console_requires_its_secret_and_shows_the_file_name() {
    let sandbox = Sandbox::with_snapshot().await;
    let copy = sandbox.open("saved");
    let link = copy.banner.lines().find_map(|line| line.strip_prefix("Console: http://127.0.0.1:"));
    let (port, secret) = link.and_then(|link| link.split_once("/ui/#secret=")).expect("a link");
    let send = |line: &str, secret: &str| {
        let head = format!("{line} HTTP/1.1\r\nConnection: close\r\ndecklog-secret: {secret}");
        let request = format!("{head}\r\nContent-Length: 14\r\n\r\n{}", json!({ "key": "YQ==" }));
        http_client::raw(port.parse().expect("a port"), request.as_bytes()).expect("answered")
    };
    assert_eq!(send("POST /v3/kv/range", "wrong").status, 403);
    assert!(send("POST /v3/kv/range", secret).body.contains("MQ=="));
    let session: Value = serde_json::from_str(&send("GET /ui/session.json", secret).body).expect("JSON");
    assert_eq!(
        session,
        json!({ "endpoints": ["Temporary copy of saved"], "user": null, "read_only": true, "is_copy": true })
    );
}

#[tokio::test]
async fn the_copy_opens_no_tcp_socket() {
    let sandbox = Sandbox::with_snapshot().await;
    let script = "readlink /proc/$PPID/fd/*; cat /proc/net/tcp* >&2";
    let result = succeeds(sandbox.command("open saved -- sh -c").arg(script));
    let (descriptors, tcp) = (result.stdout_text(), result.stderr_text());
    assert!(descriptors.contains("socket:["), "{descriptors}");
    for inode in tcp.lines().filter_map(|line| line.split_whitespace().nth(9)) {
        assert!(!descriptors.contains(&format!("socket:[{inode}]")), "{descriptors}");
    }
}

#[tokio::test]
async fn another_user_cannot_connect() {
    const TEST: &str = "another_user_cannot_connect";
    if !rustix::process::geteuid().is_root() {
        return skip_on_this_machine(TEST, "another user needs root");
    }
    let Some(etcdctl) = peer_or_skip(TEST, "etcdctl") else { return };
    let sandbox = Sandbox::with_snapshot().await;
    let copy = sandbox.open("saved");
    // The mode of the copy's own directory must be enough to keep other users out, whatever the umask is.
    for path in [sandbox.path(""), sandbox.copy_dirs()[0].join("socket")] {
        fs::set_permissions(path, PermissionsExt::from_mode(0o777)).expect("changed");
    }
    copy_executable(&etcdctl, &sandbox.path("etcdctl"));
    let mut get = Command::new(sandbox.path("etcdctl"));
    let result = output(get.args(["get", "a", "--endpoints", &copy.endpoint]).uid(NOBODY).gid(NOBODY));
    assert!(result.stdout.is_empty() && result.stderr_text().contains("permission denied"), "{result:?}");
}
