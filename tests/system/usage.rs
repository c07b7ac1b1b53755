//! Tests the reports of space and load by prefix: the API, `decklog du`, `decklog top`, metrics, and warnings about the
//! quota.

use std::process::Command;

use bytes::Bytes;
use decklog::internal::wire::etcdserverpb as pb;
use decklog::internal::wire::etcdserverpb::kv_client::KvClient;
use decklog::internal::wire::usage::usage_client::UsageClient;
use decklog::internal::wire::usage::{LoadRequest, Share, SpaceRequest, SpaceResponse};
use serde_json::Value;

use crate::support::http_client;
use crate::support::peers::peer_or_skip;
use crate::support::scrape::Scrape;
use crate::support::server::{Server, decklog_program};
use crate::support::until::until;

async fn put(server: &Server, key: impl Into<Bytes>, bytes: usize) -> Result<i64, tonic::Status> {
    let request = pb::PutRequest { key: key.into(), value: vec![7; bytes].into(), ..Default::default() };
    Ok(KvClient::new(server.channel.clone())
        .put(request)
        .await?
        .into_inner()
        .header
        .expect("a header")
        .revision)
}

async fn compact(server: &Server, revision: i64) {
    let request = pb::CompactionRequest { revision, physical: true };
    KvClient::new(server.channel.clone()).compact(request).await.expect("compacted");
}

async fn space(server: &Server, prefix: &'static str, limit: i64) -> SpaceResponse {
    let request = SpaceRequest { prefix: prefix.into(), limit, overview: false };
    UsageClient::new(server.channel.clone()).space(request).await.expect("a report").into_inner()
}

/// Returns the prefix, the number of keys, and the live and history sizes in whole kB.
fn summary(share: &Share) -> (&[u8], i64, i64, i64) {
    (&share.prefix, share.keys, share.live_bytes / 1000, share.history_bytes / 1000)
}

/// Runs a Decklog tool against the server. Returns whether it succeeded, and its output lines with whitespace
/// collapsed.
fn run_tool(server: &Server, words: &[&str]) -> (bool, Vec<String>) {
    let mut command = Command::new(decklog_program());
    let output =
        command.args(words).args(["--endpoints", &server.launch.client_url()]).output().expect("it runs");
    let text = String::from_utf8([output.stdout, output.stderr].concat()).expect("the output is text");
    (
        output.status.success(),
        text.lines().map(|line| Vec::from_iter(line.split_whitespace()).join(" ")).collect(),
    )
}

/// Writes two pods, five versions of a lease object, a deleted event and two other keys. Returns the last revision.
async fn fill(server: &Server) -> i64 {
    for (key, bytes) in [("pods/a/1", 20_000), ("pods/b/1", 10_000), ("events/1", 4000), ("single", 1000)] {
        put(server, format!("/registry/{key}"), bytes).await.expect("written");
    }
    let delete = pb::DeleteRangeRequest { key: "/registry/events/1".into(), ..Default::default() };
    KvClient::new(server.channel.clone()).delete_range(delete).await.expect("deleted");
    for _ in 0..5 {
        put(server, "/registry/leases/1", 2000).await.expect("written");
    }
    put(server, &b"odd\n\x1b\xff"[..], 0).await.expect("written")
}

#[tokio::test]
async fn space_follows_writes_restarts_and_compactions() {
    let server = Server::start(decklog_program(), &[]).await;
    let revision = fill(&server).await;
    let before = space(&server, "/registry/", 3).await;
    let expected: [(&[u8], _, _, _); 3] =
        [(b"/registry/pods/", 2, 30, 0), (b"/registry/leases/", 1, 2, 8), (b"/registry/events/", 0, 0, 4)];
    assert_eq!(before.children.iter().map(summary).collect::<Vec<_>>(), expected);
    assert_eq!((before.other_children, before.others.as_ref().map(summary)), (1, Some((&b""[..], 1, 1, 0))));
    assert_eq!(before.total.as_ref().map(summary), Some((&b"/registry/"[..], 4, 33, 12)));
    let server = Server::launch(server.stop().await).await;
    assert_eq!(space(&server, "/registry/", 3).await.children, before.children);
    compact(&server, revision).await;
    let after = space(&server, "/registry/", 0).await;
    assert_eq!(
        (after.children.len(), after.total),
        (3, before.total.map(|it| Share { history_bytes: 0, ..it }))
    );
    let response = http_client::post(server.launch.client_port, "/v3/usage/space", "{}").body;
    assert_eq!(serde_json::from_str::<Value>(&response).expect("JSON")["total"]["keys"], "5", "{response}");
}

#[tokio::test]
async fn du_and_top_list_the_largest_and_busiest_prefixes() {
    let server = Server::start(decklog_program(), &[]).await;
    fill(&server).await;
    let (succeeded, lines) = run_tool(&server, &["du"]);
    assert!(succeeded, "{lines:?}");
    assert_eq!(
        lines[..3],
        ["KEYS LIVE HISTORY PREFIX", "2 30 kB 0 B /registry/pods/", "1 2.0 kB 8.1 kB /registry/leases/"]
    );
    assert!(lines[5].ends_with(r"odd\n\u{1b}\xff") && lines[6] == "5 33 kB 12 kB (total)", "{lines:?}");
    let lines = run_tool(&server, &["du", "/registry/pods", "--limit=1"]).1;
    assert_eq!(lines[1..3], ["1 20 kB 0 B /registry/pods/a/", "1 10 kB 0 B (1 more)"]);

    let mut reader = KvClient::connect(server.launch.client_url()).await.expect("a second connection");
    let list = pb::RangeRequest {
        key: "/registry/pods/".into(),
        range_end: "/registry/pods0".into(),
        ..Default::default()
    };
    for _ in 0..9 {
        reader.range(list.clone()).await.expect("listed");
    }
    let mut stream = reader.range_stream(list).await.expect("listed").into_inner();
    while stream.message().await.expect("listed").is_some() {}
    let load = UsageClient::new(server.channel.clone()).load(LoadRequest::default()).await.expect("a report");
    let calls = load.get_ref().clients.iter().filter_map(|row| row.traffic).map(|it| (it.reads, it.writes));
    assert_eq!(calls.collect::<Vec<_>>(), [(10, 0), (0, 11)]);
    let (succeeded, lines) = run_tool(&server, &["top"]);
    assert!(succeeded && lines[3] == "10 301 kB 2 30 kB /registry/pods/", "{lines:?}");
    assert!(lines.iter().any(|line| line.starts_with("10 301 kB 0 0 B 127.0.0.1:")), "{lines:?}");
    assert!(
        run_tool(&server, &["top", "/registry/pods/"])
            .1
            .contains(&"0 0 B 1 20 kB /registry/pods/a/".to_owned())
    );
}

#[tokio::test]
async fn top_does_not_report_an_uncounted_prefix_as_idle() {
    let server = Server::start(decklog_program(), &[]).await;
    put(&server, "/a/b/c/d/key".to_owned(), 100).await.expect("written");
    put(&server, "/a/name".to_owned(), 100).await.expect("written");
    for (prefix, counted) in [("/a/b/c/d/", "/a/b/c/"), ("/a/name", "/a/")] {
        let (succeeded, lines) = run_tool(&server, &["top", prefix]);
        assert!(!succeeded && lines[0].contains(&format!("use the prefix \"{counted}\"")), "{lines:?}");
    }
    for prefix in ["/a/b/c/", "/a/b/c", "/idle/"] {
        assert!(run_tool(&server, &["top", prefix]).0, "{prefix}");
    }
}

#[tokio::test]
async fn the_tools_say_that_etcd_has_no_report() {
    let Some(etcd) = peer_or_skip("usage of etcd", "etcd") else { return };
    let server = Server::start(&etcd, &["--unsafe-no-fsync"]).await;
    for name in ["du", "top"] {
        let (succeeded, lines) = run_tool(&server, &[name]);
        assert!(!succeeded && lines[0].contains("runs etcd or an older Decklog"), "{lines:?}");
    }
}

#[tokio::test]
async fn metrics_show_few_prefixes_and_only_by_flag() {
    let flagged = Server::start(decklog_program(), &["--metrics-prefix=/a/"]).await;
    let plain = Server::start(decklog_program(), &[]).await;
    let metrics = |server: &Server| http_client::get(server.launch.client_port, "/metrics").body;
    for number in 1..=60 {
        for server in [&plain, &flagged] {
            put(server, format!("/a/secret{number}/key"), number * 100).await.expect("written");
        }
    }
    let has = |name, total| Scrape::parse(&metrics(&flagged)).all(name).values().sum::<f64>() == total;
    until("all are counted", async || {
        has("decklog_prefix_keys", 60.0) && has("decklog_prefix_recent_calls", 60.0)
    })
    .await;
    let scrape = Scrape::parse(&metrics(&flagged));
    assert_eq!(scrape.all("decklog_prefix_keys").len(), 51);
    assert_eq!(scrape.value("decklog_prefix_keys", &[("prefix", "")]), 10.0);
    assert!(scrape.value("decklog_prefix_bytes", &[("prefix", "/a/secret60/"), ("kind", "live")]) > 6000.0);
    assert!(!metrics(&plain).contains("secret"));
    // A larger prefix displaces the smallest one.
    put(&flagged, "/a/\"new\n/key", 9000).await.expect("written");
    until("it is counted", async || has("decklog_prefix_keys", 61.0)).await;
    until("a prefix is dropped", async || {
        Scrape::parse(&metrics(&flagged)).all("decklog_prefix_keys").len() == 51
    })
    .await;
}

#[tokio::test]
async fn warnings_precede_nospace_and_the_flag_clears_it() {
    let flags = ["--quota-backend-bytes=10000000", "--clear-nospace-alarm"];
    let (mut clearing, keeping) =
        (Server::start(decklog_program(), &flags).await, Server::start(decklog_program(), &flags[..1]).await);
    let warnings = |server: &Server| -> Vec<Value> {
        let log = server.launch.log();
        log.lines()
            .filter(|line| line.contains("is approaching its quota"))
            .filter_map(|line| line.parse().ok())
            .collect()
    };
    let mut revision = 0;
    for server in [&clearing, &keeping] {
        put(server, "/registry/pods/a", 1_000_000).await.expect("written");
        for (level, puts) in [7, 1].into_iter().enumerate() {
            for _ in 0..puts {
                revision = put(server, "/registry/events/a", 1_010_000).await.expect("written");
            }
            until("the next warning", async || warnings(server).len() == level + 1).await;
        }
        let first = &warnings(server)[0];
        assert_eq!(first["percent"], 80, "{first}");
        let largest = first["largest_prefixes"].as_str().unwrap_or_default();
        assert!(
            largest.starts_with("/registry/events/ (7070") && largest.contains(", /registry/pods/ (1000"),
            "{first}"
        );
        assert_eq!(
            first["compaction_frees_bytes"].as_i64().map(|bytes| bytes / 10_000),
            Some(606),
            "{first}"
        );
        put(server, "/registry/events/a", 1_010_000).await.expect_err("the quota is reached");
        put(server, "small", 1).await.expect_err("the alarm is active");
    }
    compact(&keeping, revision).await;
    compact(&clearing, revision).await;
    assert!(clearing.wait_for_log("disarmed NOSPACE").await);
    put(&clearing, "small", 1).await.expect("there is room");
    put(&keeping, "small", 1).await.expect_err("the alarm stays without the flag");
    assert_eq!(warnings(&clearing).len(), 2);
}

#[tokio::test]
async fn keys_without_slashes_are_grouped_at_a_colon() {
    let server = Server::start(decklog_program(), &[]).await;
    for key in ["session:1", "session:2", "session:3", "/roles/system:a", "/roles/system:b"] {
        put(&server, key, 4000).await.expect("written");
    }
    assert_eq!(run_tool(&server, &["du"]).1[1], "3 12 kB 0 B session:");
    assert_eq!(space(&server, "session:", 0).await.children.len(), 3);
    assert_eq!(space(&server, "/roles/", 0).await.children.len(), 2);
}
