//! The page of results for the real control plane.

use serde_json::{Value, json};

use super::StoreUsage;
use crate::report::{Report, Spread};
use crate::table::figure;

pub const NEEDED_MEMORY: &str = "memory that the store needs";
/// This case describes the load, and has no ratio.
pub const LOAD: &str = "load";

const CPU: &str = "CPU in ms";
/// The name of a row, its metric, a text in the labels, and the factor to its unit.
const COUNTERS: [(&str, &str, &str, f64); 9] = [
    ("transactions", "grpc_server_started_total", "\"Txn\"", 1.0),
    ("ranges", "grpc_server_started_total", "\"Range\"", 1.0),
    ("lease grants", "grpc_server_started_total", "\"LeaseGrant\"", 1.0),
    ("keys put", "etcd_mvcc_put_total", "", 1.0),
    ("keys deleted", "etcd_mvcc_delete_total", "", 1.0),
    ("requests on watch streams", "grpc_server_msg_received_total", "\"Watch\"", 1.0),
    ("responses on watch streams", "grpc_server_msg_sent_total", "\"Watch\"", 1.0),
    ("KiB received", "etcd_network_client_grpc_received_bytes_total", "", 1.0 / 1024.0),
    ("KiB sent", "etcd_network_client_grpc_sent_bytes_total", "", 1.0 / 1024.0),
];

const METHOD: &str = "kube-apiserver, the controller manager and the scheduler run on one member. A driver plays the nodes: it renews \
their leases, reports their pods' states, and sends their events. It also rolls one Deployment after the other, and each has a Service.

- The member has kubeadm's flags, with TLS and client certificates. etcd then serves gRPC and HTTP on one port, which takes more CPU than \
with `--listen-client-http-urls`.
- The measurement lasts two minutes, with two compactions. Kubernetes' default is one in five minutes, which keeps more history.
- The cluster is only minutes old. Events live for an hour, so an older cluster has more keys, and needs more memory.
- The API server's times include its own wait for a core. Its histogram has wide buckets, within which the p99 is interpolated. The mean is exact.
- Resident memory counts etcd's mapped file, but not Decklog's page cache. The memory that a store *needs* counts both, and the \
program's code. It is the smallest cgroup limit, in steps of a factor of two, under which the store restarts with an empty page cache \
and carries the load for a minute, without errors and within twice its p99 in one of two tries. Decklog sizes its caches by that limit, and etcd has no \
`GOMEMLIMIT`. Such a limit leaves no reserve; [sizing](../../docs/sizing.md) has the figures to plan with.";

/// The rates of a period, by the names of their rows.
pub(super) fn rates(store: &StoreUsage) -> Value {
    let rate = |(name, metric, label, factor): (&str, &str, &str, f64)| {
        (name.to_owned(), json!(store.metrics.sum(metric, label) * factor / store.seconds))
    };
    let cpu = (CPU.to_owned(), json!(store.cpu_ms_per_second()));
    Value::Object(COUNTERS.into_iter().map(rate).chain([cpu]).collect())
}

/// The page, around the table of `ratios`.
pub fn table(report: &Report, ratios: &str) -> String {
    let case = |name| report.cases.iter().find(|case| case.name == name);
    let (Some(load), Some(memory)) = (case(LOAD), case(NEEDED_MEMORY)) else { return ratios.to_owned() };
    let of_first = |rounds: &[Value], field: &str| {
        rounds.first().and_then(|round| round[field].as_str()).unwrap_or_default().to_owned()
    };
    let both = |pointer: &str, factor: f64| {
        let (etcd, decklog) = load.sides(pointer);
        [etcd, decklog].map(|side| format!("{:.0}", factor * side.median))
    };
    let ([etcd_puts, our_puts], [etcd_busy, our_busy]) = (both("/real/keys put", 1.0), both("/busy", 100.0));
    let [etcd_half, our_half] = [&memory.etcd, &memory.decklog].map(|rounds| {
        // The body of a failed response would repeat its status.
        of_first(rounds, "with_half").split(": {").next().unwrap_or_default().to_owned()
    });
    let mut text = format!(
        "\n{METHOD}\n\nThe cluster has {}. It wrote {etcd_puts} keys a second to etcd, and {our_puts} to Decklog. \
         All programs together took {etcd_busy} and {our_busy} % of the cores.\n{ratios}\n\
         With half of the memory that etcd needs, {etcd_half}. With half of Decklog's, {our_half}.\n\n\
         ## The imitation\n\n`decklog bench kube` ran with as many nodes, pods and new pods. etcd counted these in a second:\n\n\
         | | real | imitation |\n| --- | --- | --- |\n",
        of_first(&load.etcd, "size")
    );
    let row = |title: &str, rounds: &[Value], name: &str| {
        let [real, imitation] = ["real", "imitation"].map(|load| {
            figure(Spread::of(rounds.iter().filter_map(|round| round[load][name].as_f64())).median)
        });
        format!("| {title} | {real} | {imitation} |\n")
    };
    text.extend(COUNTERS.map(|(name, ..)| row(name, &load.etcd, name)));
    text + &row("CPU of etcd in ms", &load.etcd, CPU) + &row("CPU of Decklog in ms", &load.decklog, CPU)
}
