//! Tests `--warning-unary-request-duration`. With a limit of one nanosecond, every call counts as slow.

use std::time::Instant;

use decklog::internal::wire::v3lockpb::LockRequest;
use decklog::internal::wire::v3lockpb::lock_client::LockClient;
use serde_json::Value;

use super::{count, parse_lines, put_and_get};
use crate::support::server::{Server, decklog_program};

const SLOW: &str = "request stats";

#[tokio::test]
async fn slow_calls_are_logged_with_etcds_fields() {
    let started = Instant::now();
    let server = Server::start(decklog_program(), &["--warning-unary-request-duration=1ns"]).await;
    let lock = LockRequest { name: "lock".into(), lease: 0 };
    LockClient::new(server.channel.clone()).lock(lock).await.expect("the lock is free");
    for _ in 0..100 {
        put_and_get(&server).await;
    }
    let log = server.stop().await.log();
    let lines = parse_lines(&log);
    let line_for = |method: &str| lines.iter().find(|line| line["response type"] == method);
    let text = |value: &Value| value.as_str().expect("a text").to_owned();
    let (put, range) =
        (line_for("/etcdserverpb.KV/Put").expect(&log), line_for("/etcdserverpb.KV/Range").expect(&log));
    assert!(put["msg"] == SLOW && put["level"] == "warn" && put["request size"] == 12, "{put}");
    assert_eq!(put["request content"], r#"{"keys":[{"op":"put","key":"key"}]}"#);
    assert!(
        text(&put["remote"]).starts_with("127.0.0.1:") && text(&put["time spent"]).ends_with('s'),
        "{put}"
    );
    assert!(text(&put["time spent in"]).contains("consensus "), "{put}");
    assert!(range["response count"] == 1 && range["response size"].as_u64() > Some(12), "{range}");
    assert_eq!(line_for("/v3lockpb.Lock/Lock"), None);
    // Slow-call warnings are limited to 20 lines per 10 s.
    assert!(count(&lines, SLOW) as u64 <= 20 * (1 + started.elapsed().as_secs() / 10), "{log}");
}

#[tokio::test]
async fn fast_calls_are_not_logged() {
    let server =
        Server::start(decklog_program(), &["--experimental-warning-unary-request-duration=1h"]).await;
    put_and_get(&server).await;
    assert_eq!(count(&parse_lines(&server.stop().await.log()), SLOW), 0);
}
