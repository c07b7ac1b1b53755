//! Formats the results page of the benchmark with a real Kubernetes control plane.

use serde_json::{Value, json};

use super::StoreUsage;
use crate::figures::figure;
use crate::report::{ONCE, Report, number, spread};

pub const MINIMUM_MEMORY: &str = "minimum memory limit";
/// The name of the case that describes the load itself, and has no ratio between the servers.
pub const LOAD: &str = "load";

const CPU: &str = "CPU in ms";
/// For each table row: its name, the metric, the value of a label, and the factor that converts to the row's unit.
const COUNTERS: [(&str, &str, &str, f64); 9] = [
    ("transactions", "grpc_server_started_total", "Txn", 1.0),
    ("ranges", "grpc_server_started_total", "Range", 1.0),
    ("lease grants", "grpc_server_started_total", "LeaseGrant", 1.0),
    ("keys put", "etcd_mvcc_put_total", "", 1.0),
    ("keys deleted", "etcd_mvcc_delete_total", "", 1.0),
    ("requests on watch streams", "grpc_server_msg_received_total", "Watch", 1.0),
    ("responses on watch streams", "grpc_server_msg_sent_total", "Watch", 1.0),
    ("KiB received", "etcd_network_client_grpc_received_bytes_total", "", 1.0 / 1024.0),
    ("KiB sent", "etcd_network_client_grpc_sent_bytes_total", "", 1.0 / 1024.0),
];

const METHOD: &str = "kube-apiserver, the controller manager and the scheduler run against one member. A driver simulates the nodes: it renews \
their leases, reports pod status and sends events. It also rolls out Deployments one at a time, each with a Service.

- The member uses kubeadm's flags, including mTLS. etcd then serves gRPC and HTTP on one port, which can use more CPU than \
with `--listen-client-http-urls`.
- The measurement lasts two minutes and includes two compactions. By default, Kubernetes compacts every five minutes and so retains more history.
- The cluster is only minutes old. Events expire after an hour, so an older cluster has more keys and needs more memory.
- Latencies include the time that the API server waits for a CPU. The p99 is interpolated from wide histogram buckets; the mean is exact.
- Resident memory includes etcd's mapped database file, but not Decklog's page cache.
- The minimum memory limit covers both, as well as the binary. It is the smallest power-of-two cgroup limit at which the server restarts with a cold page cache \
and sustains the load for a minute, without errors and within twice its usual p99, in one of two attempts. Decklog sizes its caches from the limit, and etcd runs without \
`GOMEMLIMIT`. This limit leaves no headroom, so use [the sizing guide](../../docs/sizing.md) for capacity planning.";

/// Returns the per-second rates of the store's counters, keyed by row name.
pub(super) fn rates(store: &StoreUsage) -> Value {
    let rate = |(name, metric, label, factor): (&str, &str, &str, f64)| {
        (name.to_owned(), json!(store.metrics.sum(metric, label) * factor / store.seconds))
    };
    let cpu = (CPU.to_owned(), json!(store.cpu_ms_per_second()));
    Value::Object(COUNTERS.into_iter().map(rate).chain([cpu]).collect())
}

/// Returns the results page, which embeds the Markdown table `ratios`.
pub fn table(report: &Report, ratios: &str) -> String {
    let case = |name| report.cases.iter().find(|case| case.name == name);
    let (Some(load), Some(memory)) = (case(LOAD), case(MINIMUM_MEMORY)) else { return ratios.to_owned() };
    let of_first = |rounds: &[Value], field: &str| {
        rounds.first().and_then(|round| round[field].as_str()).unwrap_or_default().to_owned()
    };
    let both = |pointer: &str, factor: f64| {
        let (etcd, decklog) = load.sides(pointer);
        [etcd, decklog].map(|side| format!("{:.0}", factor * side.median))
    };
    let ([etcd_puts, our_puts], [etcd_busy, our_busy]) = (both("/real/keys put", 1.0), both("/busy", 100.0));
    let [etcd_half, our_half] = [&memory.etcd, &memory.decklog].map(|rounds| {
        // The table shows the median limit, which may differ from that of the first round.
        let median = spread(rounds, ONCE).median;
        let index = rounds.iter().position(|round| (number(round, ONCE) - median).abs() < 1.0).unwrap_or(0);
        // Cut off the JSON body of a failed response, which only repeats the status.
        of_first(&rounds[index..], "with_half").split(": {").next().unwrap_or_default().to_owned()
    });
    let mut text = format!(
        "\n{METHOD}\n\nThe cluster has {}. It wrote {our_puts} keys per second to Decklog and {etcd_puts} to etcd. \
         Total CPU utilization was {our_busy}% and {etcd_busy}% respectively.\n{ratios}\n\
         At half of Decklog's minimum memory limit, {our_half}. At half of etcd's, {etcd_half}.\n\n\
         ## Compared with the synthetic load\n\n\
         `decklog bench kube` ran with the same node count, pod count and pod churn. Rates come from etcd's metrics.\n\n\
         | | real | synthetic |\n| --- | --- | --- |\n",
        of_first(&load.etcd, "size")
    );
    let medians = |rounds: &[Value], name: &str| {
        ["real", "imitation"].map(|load| spread(rounds, &format!("/{load}/{name}")).median)
    };
    for (name, ..) in COUNTERS {
        let [real, synthetic] = medians(&load.etcd, name);
        text += &format!("| {name} per second | {real:.1} | {synthetic:.1} |\n");
    }
    let [decklog, etcd] = [&load.decklog, &load.etcd].map(|rounds| figure(medians(rounds, CPU)[1] / 1e3));
    text + &format!("\nUnder the synthetic load, Decklog used {decklog} cores and etcd {etcd}.\n")
}
