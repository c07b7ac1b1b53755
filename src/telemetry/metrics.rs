//! Prometheus metrics under etcd's names, so that its dashboards and alerts keep working. Counters are updated where
//! the events occur. Gauges are sampled from the server's state at each scrape.
//!
//! # Add a metric
//!
//! 1. `src/telemetry/metrics/table.rs`: a row of the table. New names begin with `decklog_`; etcd's are in
//!    `tests/system/contract/tables/metrics.json`.
//! 2. Count events where they happen: `metrics.NAME.inc()`. `src/telemetry/metrics/sample.rs` reads numbers
//!    that other modules keep.
//! 3. `tests/system/contract/metrics/values.rs`: the expected value.
//! 4. `DECKLOG_WRITE_DOCS=1 cargo test --lib metrics_document` writes docs/metrics.md.
//!
//! Check: `cargo test --test system contract::metrics`.

mod rpc;
mod sample;
mod table;
mod text;
mod total;

use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use prometheus::{Histogram, IntCounter, Registry};

use crate::base::budget::Budget;
use crate::pipeline::consensus::LogTimers;
use crate::state::mvcc::Operations;
use crate::telemetry::load::LoadCounter;

pub use rpc::{Rpc, RpcKind, RpcMetrics};
pub use sample::GaugeSources;
pub use table::MetricTable;
pub use text::CONTENT_TYPE;

/// The number of client versions that each thread counts separately. Together with the limit on a version's length,
/// this prevents clients from creating unbounded label values.
const MAX_CLIENT_VERSIONS: usize = 32;
const MAX_VERSION_BYTES: usize = 64;
/// Room for the text of all metrics, unless they are extensive.
const TEXT_CAPACITY_BYTES: usize = 256 << 10;

/// All metrics of a server. Cheap to clone, and all clones share their counts. The output of `text` includes the
/// per-thread copies that `for_one_thread` creates.
#[derive(Clone)]
pub struct Metrics(Arc<Inner>);

struct Inner {
    registry: Registry,
    table: MetricTable,
    rpcs: RpcMetrics,
    /// The histograms for successful ranges. They are looked up once, because every range request needs them.
    range_success: Histogram,
    range_request_success: Histogram,
    extensive: bool,
    /// The request counters for each client version: one for unary calls and one for streams.
    client_versions: RwLock<BTreeMap<String, [IntCounter; 2]>>,
    /// The per-thread copies that `for_one_thread` has created.
    per_thread: Mutex<Vec<Metrics>>,
    budget: OnceLock<Arc<Budget>>,
    load: LoadCounter,
}

impl Metrics {
    /// Creates the metrics. With `extensive`, the duration of each RPC and each watch response is also measured.
    pub fn new(extensive: bool) -> Self {
        Self::new_empty(extensive, LoadCounter::default())
    }

    fn new_empty(extensive: bool, load: LoadCounter) -> Self {
        let registry = Registry::new();
        let table = MetricTable::new(&registry);
        table::register_unused(&registry);
        let rpcs = RpcMetrics::new(&registry, extensive);
        let range_success = table.range_seconds.with_label_values(&["true"]);
        let range_request_success = table.request_seconds.with_label_values(&["Range", "true"]);
        Self(Arc::new(Inner {
            registry,
            table,
            rpcs,
            range_success,
            range_request_success,
            extensive,
            client_versions: RwLock::default(),
            per_thread: Mutex::default(),
            budget: OnceLock::new(),
            load,
        }))
    }

    /// Creates a separate copy of the metrics for one busy thread, whose counts are added to the total at each scrape.
    /// This avoids contention: a counter that two cores update alternately costs each of them as much as a hundred
    /// other operations. Use the copy only for counters, and set gauges in the original.
    pub fn for_one_thread(&self) -> Self {
        let local = Self::new_empty(self.0.extensive, self.0.load.for_one_thread());
        self.0.per_thread.lock().push(local.clone());
        local
    }

    /// Sets the memory budget from which the memory gauges are sampled.
    pub(crate) fn set_budget(&self, budget: &Arc<Budget>) {
        self.0.budget.get_or_init(|| budget.clone());
    }

    /// Returns whether the more expensive measurements of `--metrics=extensive` are enabled.
    pub fn are_extensive(&self) -> bool {
        self.0.extensive
    }

    pub(crate) fn load(&self) -> &LoadCounter {
        &self.0.load
    }

    pub fn rpcs(&self) -> &RpcMetrics {
        &self.0.rpcs
    }

    /// Records the latency of a range request. `took` is the time since the request arrived, and `reading` is the time
    /// since it passed the read barrier.
    pub fn range_ended(&self, success: bool, took: Duration, reading: Duration) {
        if success {
            self.0.range_success.observe(reading.as_secs_f64());
            self.0.range_request_success.observe(took.as_secs_f64());
        } else {
            self.range_seconds.with_label_values(&["false"]).observe(reading.as_secs_f64());
            self.request_seconds.with_label_values(&["Range", "false"]).observe(took.as_secs_f64());
        }
    }

    /// Returns the histograms for WAL write and fsync latency.
    pub fn log_timers(&self) -> LogTimers {
        LogTimers { write: self.log_write_seconds.clone(), flush: self.log_flush_seconds.clone() }
    }

    /// Removes the time series of a peer. `local` and `remote` are the label values for this member and the peer.
    pub fn forget_peer(&self, local: &str, remote: &str) {
        // Ignore the errors for series that do not exist.
        drop(self.active_peers.remove_label_values(&[local, remote]));
        drop(self.disconnected_peers.remove_label_values(&[local, remote]));
        let counters = [
            &self.peer_received_bytes,
            &self.peer_received_failures,
            &self.peer_sent_bytes,
            &self.peer_sent_failures,
            &self.snapshot_receive_failures,
            &self.snapshots_received,
            &self.snapshot_send_failures,
            &self.snapshots_sent,
        ];
        counters.into_iter().for_each(|counter| drop(counter.remove_label_values(&[remote])));
        let gauges = [&self.snapshots_receiving, &self.snapshots_sending];
        gauges.into_iter().for_each(|gauge| drop(gauge.remove_label_values(&[remote])));
        let histograms =
            [&self.peer_round_trip_seconds, &self.snapshot_receive_seconds, &self.snapshot_send_seconds];
        histograms.into_iter().for_each(|histogram| drop(histogram.remove_label_values(&[remote])));
    }

    pub fn count_operations(&self, operations: &Operations) {
        self.ranges.inc_by(operations.ranges);
        self.puts.inc_by(operations.puts);
        self.put_size_bytes.add(i64::try_from(operations.put_bytes).unwrap_or(i64::MAX));
        self.deletes.inc_by(operations.deletes);
        self.txns.inc_by(operations.txns);
    }

    /// Counts a call under the API version that its client reports. Versions that exceed the limits on number or length
    /// share the label `other`.
    pub fn count_client(&self, kind: RpcKind, version: &str) {
        let index = usize::from(kind != RpcKind::Unary);
        if let Some(counters) = self.0.client_versions.read().get(version) {
            counters[index].inc();
            return;
        }
        let mut known = self.0.client_versions.write();
        let is_kept = known.len() < MAX_CLIENT_VERSIONS && version.len() <= MAX_VERSION_BYTES;
        let label = if is_kept { version } else { "other" };
        let counters = ["unary", "stream"].map(|kind| self.client_requests.with_label_values(&[kind, label]));
        counters[index].inc();
        if is_kept {
            known.insert(version.to_owned(), counters);
        }
    }

    /// Renders all metrics in Prometheus' text format, after calling `sample` to set the gauges. Calls are serialized,
    /// because two concurrent samples could add the same increment to a counter twice.
    pub fn text(&self, sample: impl FnOnce(&Self)) -> String {
        let per_thread = self.0.per_thread.lock();
        sample(self);
        let all = std::iter::once(self).chain(per_thread.iter());
        let mut total = total::total(all.flat_map(|metrics| metrics.0.registry.gather()));
        let rpc_totals = self.0.rpcs.totals(per_thread.iter().map(Self::rpcs));
        drop(per_thread);
        if cfg!(portable) {
            // In a portable build, the operating system does not report the process metrics. Omit them, because zeros
            // would mislead.
            total.retain(|family| {
                !["process_", "os_fd_"].iter().any(|start| family.name().starts_with(start))
            });
        }
        // The families are sorted by name, so those of the RPC counters go between the others.
        let (mut out, mut rest) = (String::with_capacity(TEXT_CAPACITY_BYTES), &total[..]);
        for family in &rpc::FAMILIES {
            let (before, after) = rest.split_at(rest.partition_point(|other| other.name() < family.name));
            text::append(&mut out, text::Text(before));
            family.write(&rpc_totals, &mut out);
            rest = after;
        }
        text::append(&mut out, text::Text(rest));
        out
    }
}

impl Deref for Metrics {
    type Target = MetricTable;

    fn deref(&self) -> &MetricTable {
        &self.0.table
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rpc_counters_are_added_up_and_sorted_like_other_metrics() {
        let metrics = Metrics::new(true);
        for counting in [&metrics, &metrics.for_one_thread(), &metrics.for_one_thread()] {
            let rpc = counting.rpcs().find("/etcdserverpb.Watch/Watch").expect("it exists");
            rpc.started.inc();
            rpc.received.inc_by(2);
            rpc.sent.inc_by(1_000_000);
            rpc.ended(tonic::Code::Cancelled, Duration::ZERO);
        }
        let text = metrics.text(|_| ());
        let labels = r#"grpc_method="Watch",grpc_service="etcdserverpb.Watch",grpc_type="bidi_stream""#;
        for line in [
            format!("grpc_server_started_total{{{labels}}} 3"),
            format!("grpc_server_msg_received_total{{{labels}}} 6"),
            format!("grpc_server_msg_sent_total{{{labels}}} 3e+06"),
            format!("grpc_server_handled_total{{grpc_code=\"Canceled\",{labels}}} 3"),
            format!("grpc_server_handled_total{{grpc_code=\"OK\",{labels}}} 0"),
            format!("grpc_server_handling_seconds_count{{{labels}}} 3"),
        ] {
            assert_eq!(text.lines().filter(|found| *found == line).count(), 1, "{line} in {text}");
        }
        assert!(text.lines().filter(|line| line.starts_with("# TYPE")).is_sorted());
        assert!(text.lines().filter(|line| line.starts_with("grpc_server_handled_total")).is_sorted());
    }

    #[test]
    fn counts_of_all_threads_are_added_up() {
        let metrics = Metrics::new(false);
        let threads = [metrics.for_one_thread(), metrics.for_one_thread()];
        metrics.watchers.set(7);
        metrics.count_client(RpcKind::Unary, &"3".repeat(MAX_VERSION_BYTES + 1));
        for (counting, version) in [(&metrics, "3.5"), (&threads[0], "3.6"), (&threads[1], "3.5")] {
            counting.puts.inc();
            counting.count_client(RpcKind::Unary, version);
            counting.range_ended(true, Duration::from_millis(3), Duration::from_secs(100));
        }
        let assert_serialized = |metrics: &Metrics| assert!(metrics.0.per_thread.is_locked());
        let text = metrics.text(assert_serialized);
        let expected = [
            "etcd_mvcc_put_total 3",
            "etcd_debugging_mvcc_watcher_total 7",
            r#"etcd_server_client_requests_total{client_api_version="3.5",type="unary"} 2"#,
            r#"etcd_server_client_requests_total{client_api_version="3.6",type="unary"} 1"#,
            r#"etcd_server_client_requests_total{client_api_version="other",type="unary"} 1"#,
            r#"etcd_server_request_duration_seconds_bucket{success="true",type="Range",le="0.002"} 0"#,
            r#"etcd_server_request_duration_seconds_bucket{success="true",type="Range",le="0.004"} 3"#,
            r#"etcd_server_range_duration_seconds_sum{success="true"} 300"#,
            r#"etcd_server_range_duration_seconds_count{success="true"} 3"#,
        ];
        for line in expected {
            assert_eq!(text.lines().filter(|found| *found == line).count(), 1, "{line} in {text}");
        }
    }
}
