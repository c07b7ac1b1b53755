//! Compares the names, types, labels and buckets of metrics with `metrics.json`. Their values must reflect the requests
//! that were sent, and match those of real etcd after the same requests.

mod values;
mod work;

use std::collections::BTreeSet;

use serde_json::Value;

use crate::contract::tables::{assert_same, table, text};
use crate::support::peers::peer_or_skip;
use crate::support::scrape::{MeasuredServer, Metric, Scrape};

/// The prefix of metrics that only etcd's proxy has.
const PROXY: &str = "etcd_grpc_proxy_";

/// Metrics with labels, but without a series in a cluster of one. Neither etcd nor Decklog shows them there.
const WITHOUT_SERIES: [&str; 23] = [
    "etcd_debugging_server_alarms",
    "etcd_debugging_store_reads_failed_total",
    "etcd_debugging_store_reads_total",
    "etcd_debugging_store_writes_failed_total",
    "etcd_debugging_store_writes_total",
    "etcd_network_active_peers",
    "etcd_network_disconnected_peers_total",
    "etcd_network_known_peers",
    "etcd_network_peer_received_bytes_total",
    "etcd_network_peer_received_failures_total",
    "etcd_network_peer_round_trip_time_seconds",
    "etcd_network_peer_sent_bytes_total",
    "etcd_network_peer_sent_failures_total",
    "etcd_network_server_stream_failures_total",
    "etcd_network_snapshot_receive_failures",
    "etcd_network_snapshot_receive_inflights_total",
    "etcd_network_snapshot_receive_success",
    "etcd_network_snapshot_receive_total_duration_seconds",
    "etcd_network_snapshot_send_failures",
    "etcd_network_snapshot_send_inflights_total",
    "etcd_network_snapshot_send_success",
    "etcd_network_snapshot_send_total_duration_seconds",
    "etcd_server_learner_promote_failures",
];

/// Prefixes of metrics of etcd 3.5 that Decklog does not have, with the reason.
const NOT_IN_DECKLOG: [(&str, &str); 7] = [
    (PROXY, "only etcd's proxy has them"),
    ("go_", "Go's runtime"),
    ("promhttp_", "Go's HTTP handler for metrics"),
    ("process_network_", "they count all of the machine's traffic, not the process's"),
    ("etcd_debugging_mvcc_range_total", "removed in 3.7"),
    ("etcd_debugging_store_reads_total", "the v2 store, which 3.7 does not have"),
    ("etcd_debugging_store_writes_total", "the v2 store, which 3.7 does not have"),
];

#[tokio::test]
async fn metric_definitions_match_etcd() {
    let table = table("metrics.json");
    let server = MeasuredServer::decklog(&[]).await;
    drop(work::send_all_requests(&server).await);
    let scrape = Scrape::of(&server).await;
    let rows = table.as_array().expect("metrics.json is a list");
    let is_server_metric = |row: &&Value| !text(row, "name").starts_with(PROXY);
    let shown = |row: &&Value| !WITHOUT_SERIES.contains(&text(row, "name"));
    let in_etcd = rows.iter().filter(is_server_metric).filter(shown).map(line_of_row).collect();
    let is_etcds = |name: &&String| name.starts_with("etcd_") || name.starts_with("os_");
    let in_decklog = scrape.metrics.iter().filter(|(name, _)| is_etcds(name)).map(line_of_metric).collect();
    assert_same("metrics", &in_etcd, &in_decklog);
}

/// In etcd, the `grpc_server_*` metrics come from Go's gRPC middleware. Every RPC and code has a time series from
/// startup.
#[tokio::test]
async fn every_rpc_has_metrics_from_the_start() {
    let server = MeasuredServer::decklog(&["--metrics=extensive"]).await;
    let scrape = Scrape::of(&server).await;
    for (name, kind, labels) in [
        ("grpc_server_started_total", "counter", vec!["grpc_method", "grpc_service", "grpc_type"]),
        (
            "grpc_server_handled_total",
            "counter",
            vec!["grpc_code", "grpc_method", "grpc_service", "grpc_type"],
        ),
        ("grpc_server_msg_received_total", "counter", vec!["grpc_method", "grpc_service", "grpc_type"]),
        ("grpc_server_msg_sent_total", "counter", vec!["grpc_method", "grpc_service", "grpc_type"]),
        ("grpc_server_handling_seconds", "histogram", vec!["grpc_method", "grpc_service", "grpc_type"]),
    ] {
        let metric = &scrape.metrics[name];
        assert_eq!((metric.kind.as_str(), metric.labels()), (kind, labels), "{name}");
    }
    for (service, method, client_streams, server_streams) in decklog::internal::wire::RPCS {
        let kind = match (client_streams, server_streams) {
            (true, _) => "bidi_stream",
            (false, true) => "server_stream",
            (false, false) => "unary",
        };
        let of = [("grpc_type", kind), ("grpc_service", service), ("grpc_method", method)];
        for name in ["started", "msg_received", "msg_sent"] {
            scrape.value(&format!("grpc_server_{name}_total"), &of);
        }
        let with_code = [of[0], of[1], of[2], ("grpc_code", "OK")];
        scrape.value("grpc_server_handled_total", &with_code);
    }
}

/// After the same requests, Decklog has every metric of etcd 3.5 except those in `NOT_IN_DECKLOG`.
#[tokio::test]
async fn no_metric_of_etcd_is_missing() {
    let Some(etcd) = peer_or_skip("no_metric_of_etcd_is_missing", "etcd") else { return };
    let decklog = MeasuredServer::decklog(&[]).await;
    let etcd = MeasuredServer::start(&etcd, &["--unsafe-no-fsync"]).await;
    drop(work::send_all_requests(&decklog).await);
    drop(work::send_all_requests(&etcd).await);
    let (in_decklog, in_etcd) = (Scrape::of(&decklog).await, Scrape::of(&etcd).await);
    let mut missing = BTreeSet::new();
    for (name, metric) in &in_etcd.metrics {
        let same = in_decklog
            .metrics
            .get(name)
            .is_some_and(|found| found.kind == metric.kind && found.labels() == metric.labels());
        if !same && !NOT_IN_DECKLOG.iter().any(|(prefix, _)| name.starts_with(prefix)) {
            missing.insert(format!("{name}: {} {:?}", metric.kind, metric.labels()));
        }
    }
    assert!(
        missing.is_empty(),
        "metrics of etcd that are missing or have another type or other labels: {missing:#?}"
    );
}

fn line_of_row(row: &Value) -> String {
    let labels = row["labels"].as_array().expect("a list of labels");
    let mut labels: Vec<_> =
        labels.iter().map(|label| label.as_str().expect("a label is a string")).collect();
    labels.sort_unstable();
    let buckets = row["buckets"].as_str().map(exponential_buckets);
    line(text(row, "name"), text(row, "type"), &labels, &buckets.unwrap_or_default())
}

fn line_of_metric((name, metric): (&String, &Metric)) -> String {
    line(name, &metric.kind, &metric.labels(), &metric.buckets())
}

fn line(name: &str, kind: &str, labels: &[&str], buckets: &[f64]) -> String {
    let buckets: Vec<_> = buckets.iter().map(|bound| format!("{bound:.5e}")).collect();
    format!("{name}: {kind} {labels:?} {}", buckets.join(" "))
}

/// The bounds of `ExponentialBuckets(start, factor, count)`.
fn exponential_buckets(text: &str) -> Vec<f64> {
    let inner = text.strip_prefix("ExponentialBuckets(").and_then(|rest| rest.strip_suffix(')'));
    let numbers = inner.unwrap_or_else(|| panic!("{text} is not ExponentialBuckets(..)")).split(',');
    let numbers: Vec<f64> = numbers.map(|number| number.trim().parse().expect("a number")).collect();
    let [start, factor, count] = numbers[..] else { panic!("{text} does not have three numbers") };
    (0..count as i32).map(|power| start * factor.powi(power)).collect()
}
