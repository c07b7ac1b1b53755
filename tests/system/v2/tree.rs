//! Tests the v2 key tree: expiry, watches (`wait=true`), limits and concurrent writers.

use std::thread;

use super::{body, call, read_through, send, start};
use crate::support::http_client;
use crate::support::server::Server;
use crate::support::until::until;

#[tokio::test]
async fn files_and_directories_expire_after_a_restart() {
    let server = start().await;
    let port = server.launch.client_port;
    for line in [
        "PUT /keys/d/e/f value=1",
        "PUT /keys/kept dir=true&ttl=1000",
        "PUT /keys/kept?prevExist=true dir=true",
    ] {
        assert!(call(port, line).status < 300, "{line}");
    }
    call(port, "PUT /keys/d?prevExist=true dir=true&ttl=3");
    call(port, "PUT /keys/file value=1&ttl=1");
    let launch = server.kill();
    let _server = Server::launch(launch).await;
    for (watched, expired) in [("/d/e/f", "/d"), ("/file", "/file")] {
        let event = body(&call(port, &format!("GET /keys{watched}?wait=true&waitIndex=7")));
        assert_eq!([&event["action"], &event["node"]["key"]], ["expire", expired], "{event}");
    }
    let left = body(&call(port, "GET /keys?recursive=true"))["node"]["nodes"].clone();
    assert!(left[0]["key"] == "/kept" && left[0]["ttl"].is_null() && left[1].is_null(), "{left}");
}

#[tokio::test]
async fn streams_skip_hidden_keys_and_end_with_clients() {
    let server = start().await;
    let port = server.launch.client_port;
    let mut stream = send(port, "GET /keys/d?wait=true&recursive=true&stream=true", "");
    assert!(read_through(&mut stream, "\r\n\r\n").contains("x-etcd-index: 1\r\n"));
    for line in [
        "PUT /keys/d/_h value=1",
        "PUT /keys/d-1 value=1",
        "PUT /keys/d/a value=1",
        "PUT /keys/d/a refresh=true&ttl=999",
        "DELETE /keys/d/a",
    ] {
        call(port, line);
    }
    assert!(read_through(&mut stream, "}\n").contains(r#"{"action":"set","node":{"key":"/d/a""#));
    assert!(read_through(&mut stream, "}\n").contains(r#"{"action":"delete","node":{"key":"/d/a""#));
    drop(stream);
    until("the watcher ends", async || server.metric("etcd_debugging_mvcc_watcher_total") == 0.0).await;
    until("the lease is revoked", async || {
        !http_client::post(port, "/v3/lease/leases", "{}").body.contains("ID")
    })
    .await;
    assert_eq!(http_client::post(port, "/v3/kv/compaction", r#"{"revision":4}"#).status, 200);
    assert_eq!(body(&call(port, "GET /keys/d?wait=true&waitIndex=2"))["errorCode"], 401);
}

/// The wanted change follows changes that a wait must skip, and precedes many that it does not need.
#[tokio::test]
async fn a_wait_for_a_past_change_does_not_catch_up_on_later_ones() {
    const LATER: usize = 200;
    let server = start().await;
    let port = server.launch.client_port;
    let put = |line: &str| body(&call(port, line))["node"]["modifiedIndex"].as_u64().expect("an index");
    let since = put("PUT /keys/a value=old") + 1;
    for _ in 0..20 {
        put("PUT /keys/a-sibling value=1");
        put("PUT /keys/other value=1");
    }
    let first = put("PUT /keys/a value=first");
    let later: Vec<_> = (0..LATER).map(|_| put("PUT /keys/a value=later")).collect();
    let wait = |index| body(&call(port, &format!("GET /keys/a?wait=true&waitIndex={index}")));
    assert_eq!(wait(later[0])["prevNode"]["value"], "first");
    assert!(server.metric("etcd_debugging_mvcc_events_total") < 10.0);
    for index in since..=first {
        let event = wait(index);
        assert!(event["node"]["modifiedIndex"] == first && event["prevNode"]["value"] == "old", "{event}");
    }
    // A stream gets all of them.
    let mut stream = send(port, &format!("GET /keys/a?wait=true&stream=true&waitIndex={since}"), "");
    let text = read_through(&mut stream, &format!(r#""modifiedIndex":{},"#, later[LATER - 1]));
    assert_eq!(text.matches("action").count(), 1 + LATER);
}

/// python-etcd's lock watches the holder's key from an old index, and repeats its request after error 401.
#[tokio::test]
async fn waits_for_unchanged_files_outlive_a_compaction() {
    let server = start().await;
    let port = server.launch.client_port;
    for path in ["/lock/holder", "/changed", "/changed", "/lock/gone"] {
        call(port, &format!("PUT /keys{path} value=1"));
    }
    call(port, "DELETE /keys/lock/gone");
    assert_eq!(http_client::post(port, "/v3/kv/compaction", r#"{"revision":6}"#).status, 200);
    for missed in ["/changed?waitIndex=4", "/lock/gone?waitIndex=6", "/lock?waitIndex=3&recursive=true"] {
        assert_eq!(body(&call(port, &format!("GET /keys{missed}&wait=true")))["errorCode"], 401, "{missed}");
    }
    let wait = "GET /keys/lock/holder?wait=true&waitIndex=3";
    let mut waiting = send(port, wait, "");
    assert!(read_through(&mut waiting, "\r\n\r\n").starts_with("HTTP/1.1 200"));
    call(port, "DELETE /keys/lock/holder");
    assert!(read_through(&mut waiting, "}\n").contains(r#"{"action":"delete","node":{"key":"/lock/holder""#));
    // A client that starts waiting after the lock was released also gets the deletion event.
    assert_eq!(body(&call(port, wait))["node"]["modifiedIndex"], 7);
}

#[tokio::test]
async fn keys_that_are_not_utf8_are_refused() {
    let server = start().await;
    let port = server.launch.client_port;
    assert_eq!(call(port, "PUT /keys/u/%EF%BF%BD value=kept").status, 201);
    for line in ["PUT /keys/u/%ff value=1", "GET /keys/u/%fe", "DELETE /keys/u/%ff", "POST /keys/%c3 value=1"]
    {
        assert_eq!(body(&call(port, line))["cause"], "a key must be UTF-8", "{line}");
    }
    assert_eq!(body(&call(port, "GET /keys/u/%EF%BF%BD"))["node"]["value"], "kept");
}

#[tokio::test]
async fn an_idle_member_reports_no_load() {
    let server = start().await;
    let port = server.launch.client_port;
    // Wait for a lease to expire, by which time the member has checked for expired directories many times.
    assert_eq!(http_client::post(port, "/v3/lease/grant", r#"{"TTL":1}"#).status, 200);
    until("the lease expires", async || server.metric("etcd_debugging_server_lease_expired_total") > 0.0)
        .await;
    assert_eq!(server.metric("etcd_mvcc_range_total"), 0.0);
    let load = http_client::post(port, "/v3/usage/load", "{}");
    assert!(load.status == 200 && !load.body.contains("reads"), "{}", load.body);
}

#[tokio::test]
async fn deep_keys_and_large_values_are_refused() {
    let server = start().await;
    let put = |path: &str, bytes| {
        call(server.launch.client_port, &format!("PUT /keys{path} value={}", "v".repeat(bytes))).status
    };
    assert_eq!([put(&"/a".repeat(60), 1), put(&"/b".repeat(61), 1)], [201, 400]);
    assert_eq!([put("/c", 1 << 20), put("/d", 2 << 20)], [201, 400]);
}

#[tokio::test]
async fn concurrent_writers_keep_the_tree_consistent() {
    const WRITERS: usize = 6;
    const ROUNDS: usize = 50;
    let server = start().await;
    let port = server.launch.client_port;
    call(port, "PUT /keys/counter value=0");
    let write = |writer: usize| {
        let mut swaps = 0;
        for round in 0..ROUNDS {
            assert_eq!(call(port, "POST /keys/top/queue value=1").status, 201);
            let old: u64 = body(&call(port, "GET /keys/counter"))["node"]["value"]
                .as_str()
                .and_then(|text| text.parse().ok())
                .expect("a number");
            swaps += usize::from(
                call(port, &format!("PUT /keys/counter?prevValue={old} value={}", old + 1)).status == 200,
            );
            let races = ["PUT /keys/x/y/z value=1", "PUT /keys/x/y value=1", "DELETE /keys/x?recursive=true"];
            assert!(call(port, races[(writer + round) % races.len()]).status < 500);
        }
        swaps
    };
    let swaps: usize = thread::scope(|scope| {
        let writers: Vec<_> = (0..WRITERS).map(|writer| scope.spawn(move || write(writer))).collect();
        writers.into_iter().map(|writer| writer.join().expect("the writer ends")).sum()
    });
    assert_eq!(body(&call(port, "GET /keys/counter"))["node"]["value"], swaps.to_string());
    let queue = body(&call(port, "GET /keys/top/queue"));
    let queue = queue["node"]["nodes"].as_array().expect("a list");
    assert_eq!(queue.len(), WRITERS * ROUNDS);
    assert!(queue.is_sorted_by_key(|node| node["createdIndex"].as_u64()));
    // A non-recursive listing of `/top` must skip the many keys under `/top/queue`.
    call(port, "PUT /keys/top/z value=1");
    assert_eq!(body(&call(port, "GET /keys/top"))["node"]["nodes"][1]["key"], "/top/z");
    // Check that the keys from `/v2/keys/x` to `/v2/keys/y` form a valid tree at every revision.
    let newest: u64 = call(port, "GET /keys")
        .header("x-etcd-index")
        .and_then(|index| index.parse().ok())
        .expect("an index");
    for revision in 1..=newest {
        let range =
            format!(r#"{{"key":"L3YyL2tleXMveA==","range_end":"L3YyL2tleXMveQ==","revision":{revision}}}"#);
        let pairs = body(&http_client::post(port, "/v3/kv/range", &range));
        let keys: Vec<_> =
            pairs["kvs"].as_array().into_iter().flatten().filter_map(|pair| pair["key"].as_str()).collect();
        let (x, file, directory, z) =
            ("L3YyL2tleXMveC8=", "L3YyL2tleXMveC95", "L3YyL2tleXMveC95Lw==", "L3YyL2tleXMveC95L3o=");
        assert!(keys.is_empty() || keys == [x, file] || keys == [x, directory, z], "{revision}: {keys:?}");
    }
}
