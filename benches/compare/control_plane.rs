//! Compares Decklog with etcd under a real Kubernetes control plane: kube-apiserver, the controller manager and the
//! scheduler. Only the nodes are simulated, and "the store" is the etcd or Decklog server. Finding the minimum memory
//! limit uses cgroups, which needs root.

mod api;
mod components;
mod metrics;
mod nodes;
mod page;
mod workload;

use std::time::{Duration, Instant};

use decklog::internal::telemetry::Scrape;
use serde_json::{Value, json};

use crate::certificates::Certificates;
use crate::load::Load;
use crate::options::Options;
use crate::report::Case;
use crate::servers::{self, AUTO_TLS, Binaries, Cluster, Kind, Machine, Member};
use crate::{device, usage};
use components::Components;
use metrics::Metrics;
use workload::{Size, Workload};

pub use page::table;

/// The API server's compaction interval. With Kubernetes' default of five minutes, a run would take hours.
const COMPACTION_INTERVAL: Duration = Duration::from_secs(60);
/// How long the load needs to settle after the workload starts or the store restarts.
const SETTLING_TIME: Duration = Duration::from_secs(10);
/// The load counts as sustained if at least this share of the expected pods starts in time.
const MIN_STARTED_SHARE: f64 = 0.85;
/// With a higher CPU utilization, the results would mostly measure waiting for a core.
const MAX_BUSY_SHARE: f64 = 0.75;
/// A memory limit is sufficient if the p99 latency stays within this factor of the p99 with ample memory.
const MAX_P99_FACTOR: f64 = 2.0;

/// # Errors
/// A binary is missing, a process fails, or the machine cannot sustain the load.
pub async fn measure(binaries: &Binaries, options: &Options, cases: &mut Vec<Case>) -> Result<(), String> {
    let size = Size::of(options.nodes);
    for round in 0..options.rounds {
        for kind in binaries.round_order(round) {
            eprintln!("round {} of {}: {kind:?} with {} nodes", round + 1, options.rounds, size.nodes);
            let mut add = |name: &str, unit: &str, result: Value| {
                eprintln!("    {name}: {result}");
                Case::named(cases, name, unit).add(kind, result);
            };
            device::check_quiet().await?;
            let mut run = Run::start(binaries, kind, size, options.separate_ports).await?;
            let real = run.observe().await.map_err(|why| format!("{why}; try fewer --nodes"))?;
            if real.busy_share > MAX_BUSY_SHARE {
                let percent = 100.0 * real.busy_share;
                return Err(format!("the cores were {percent:.0} % busy: this machine needs fewer --nodes"));
            }
            for (name, unit, figure) in real.figures() {
                add(name, unit, json!({"once": figure}));
            }
            if options.wants(page::MINIMUM_MEMORY) {
                let (mib, with_half) = run.minimum_memory(real.peak_mib).await?;
                add(page::MINIMUM_MEMORY, "MiB", json!({"once": mib, "with_half": with_half}));
            }
            drop(run);
            if options.wants(page::LOAD) {
                let synthetic = page::rates(&run_synthetic_load(binaries, kind, size).await?);
                let (size, busy, real) = (size.text(), real.busy_share, page::rates(&real.store));
                add(
                    page::LOAD,
                    "",
                    json!({"size": size, "busy": busy, "real": real, "imitation": synthetic}),
                );
            }
        }
    }
    Ok(())
}

/// A control plane on one member, with kubeadm's flags: TLS, client certificates, and frequent progress notifications.
struct Run {
    size: Size,
    // Fields are dropped in this order, so the clients stop before their servers.
    workload: Workload,
    components: Components,
    cluster: Cluster,
    _certificates: Certificates,
}

impl Run {
    /// Starts the store, the control plane and the workload. Returns when all pods are running and the next run of the
    /// API server's compactor will remove revisions.
    async fn start(
        binaries: &Binaries,
        kind: Kind,
        size: Size,
        separate_ports: bool,
    ) -> Result<Self, String> {
        let certificates = Certificates::create().map_err(|error| format!("certificates: {error}"))?;
        let is_old = kind == Kind::Etcd && servers::etcd_version(&binaries.etcd)?.starts_with("3.5.");
        let progress =
            format!("--{}watch-progress-notify-interval=5s", if is_old { "experimental-" } else { "" });
        let tls = certificates.server_flags();
        let flags: Vec<_> =
            tls.iter().map(String::as_str).chain([&progress, "--snapshot-count=10000"]).collect();
        let mut cluster = Cluster::prepare(Machine::Shared, binaries.of(kind), 1, &flags)?;
        if separate_ports {
            cluster.members.iter_mut().for_each(Member::separate_http_port);
        }
        let cluster = cluster.launch().await?;
        let components = Components::start(&cluster.first()?.endpoint(), &certificates).await?;
        // The compactor's first run only records the current revision.
        let first_compactor_run = tokio::time::Instant::now() + COMPACTION_INTERVAL;
        let workload = Workload::start(&components.api, size).await?;
        tokio::time::sleep(SETTLING_TIME).await;
        tokio::time::sleep_until(first_compactor_run).await;
        Ok(Self { size, workload, components, cluster, _certificates: certificates })
    }

    /// Measures the store during two compactions.
    async fn observe(&mut self) -> Result<Observation, String> {
        const COMPACTIONS: u32 = 2;
        let (before, cores) = (Counters::of(self.cluster.first()?)?, usage::busy_times()?);
        let api = self.sustain_load(COMPACTION_INTERVAL * COMPACTIONS).await?;
        let store = Counters::of(self.cluster.first()?)?.since(&before);
        let busy_share = usage::busy_since(cores)?;
        let compacted = store.metrics.sum("grpc_server_started_total", "Compact");
        if compacted < f64::from(COMPACTIONS) {
            return Err(format!("the API server compacted {compacted} times instead of {COMPACTIONS}"));
        }
        let (_, peak_mib) = usage::memory_mib(self.cluster.first()?.running_pid()?)?;
        Ok(Observation { store, api, peak_mib, busy_share })
    }

    /// Lets the load run for `time`, and returns the API server's metrics for that period. Sends no requests to the
    /// store, so that only failures that Kubernetes notices count.
    ///
    /// # Errors
    /// The load was not sustained: a process exited, a request failed, or too few pods started. Also fails if the p99
    /// latency is unknown.
    async fn sustain_load(&mut self, time: Duration) -> Result<Metrics, String> {
        let before = Scrape::new(&self.components.api.text("/metrics").await?);
        self.workload.take_tally();
        tokio::time::sleep(time).await;
        let tally = self.workload.take_tally();
        self.cluster.members[0].check_running()?;
        self.components.check_all_running()?;
        let api = Metrics { before, after: Scrape::new(&self.components.api.text("/metrics").await?) };
        if let Some(failure) = tally.first_failure {
            return Err(format!("a request failed: {failure}"));
        }
        let failed = api.sum("etcd_request_errors_total", "");
        if failed > 0.0 {
            return Err(format!("{failed} calls of the API server to the store failed"));
        }
        let (started, due) = (tally.started_pods, self.size.pods_per_second() * time.as_secs_f64());
        if f64::from(started) < MIN_STARTED_SHARE * due {
            return Err(format!("only {started} of {due:.0} pods started"));
        }
        if !p99_ms(&api).is_finite() {
            return Err(format!("the API server's histogram {STORE_LATENCY} gives no p99"));
        }
        Ok(api)
    }

    /// Returns the smallest power-of-two memory limit, in MiB, under which the server restarts and sustains the load,
    /// and a description of the failure at half that limit. The search only lowers the limit, because the cluster may
    /// not recover from a failure.
    ///
    /// # Errors
    /// The load fails even with ample memory, or a Kubernetes component exits. Neither shows how much memory the server
    /// needs.
    async fn minimum_memory(&mut self, peak_mib: f64) -> Result<(u32, String), String> {
        let mut mib = (2 * peak_mib as u32).next_power_of_two();
        let usual_ms =
            self.p99_ms_with(mib, f64::INFINITY).await.map_err(|why| format!("with {mib} MiB: {why}"))?;
        let max_ms = MAX_P99_FACTOR * usual_ms;
        loop {
            match self.p99_ms_with(mib / 2, max_ms).await {
                Ok(_) => mib /= 2,
                Err(why) => {
                    // Check for an OOM kill first, because a killed server can cause any other failure.
                    if self.cluster.members[0].check_running().is_err_and(|end| end.contains("SIGKILL")) {
                        return Ok((mib, "the server was killed".to_owned()));
                    }
                    self.components.check_all_running()?;
                    return Ok((mib, why));
                }
            }
        }
    }

    /// Restarts the server under a memory limit, and returns the API server's p99 storage latency. Makes two attempts,
    /// so that one noisy minute does not double the minimum limit.
    ///
    /// # Errors
    /// The server does not start, or does not sustain the load with a p99 of at most `max_ms`.
    async fn p99_ms_with(&mut self, limit_mib: u32, max_ms: f64) -> Result<f64, String> {
        self.cluster.members[0].restart_limited(limit_mib).await?;
        self.components.wait_until_ready().await?;
        tokio::time::sleep(SETTLING_TIME).await;
        let mut attempt = async || {
            self.cluster.members[0].check_running()?;
            let result = self.sustain_load(COMPACTION_INTERVAL).await.map(|api| p99_ms(&api));
            let outcome = result.as_ref().map_or_else(Clone::clone, |p99| format!("p99 {p99:.1} ms"));
            eprintln!("    with {limit_mib} MiB: {outcome}");
            match result? {
                p99 if p99 > max_ms => Err(format!("the p99 was {p99:.0} ms, and may be {max_ms:.0} ms")),
                p99 => Ok(p99),
            }
        };
        match attempt().await {
            Err(_first) => attempt().await,
            success => success,
        }
    }
}

/// The API server's latency histogram for its requests to the store.
const STORE_LATENCY: &str = "etcd_request_duration_seconds";

fn p99_ms(api: &Metrics) -> f64 {
    api.quantile(STORE_LATENCY, 0.99) * 1e3
}

/// What the store and the API server did in a period.
struct Observation {
    store: StoreUsage,
    api: Metrics,
    peak_mib: f64,
    /// The CPU utilization of the whole machine, from 0 to 1.
    busy_share: f64,
}

impl Observation {
    /// Returns the name, unit and value of each result.
    fn figures(&self) -> [(&'static str, &'static str, f64); 5] {
        [
            ("CPU usage", "ms per s", self.store.cpu_ms_per_second()),
            ("disk writes", "KiB per s", self.store.written_bytes / 1024.0 / self.store.seconds),
            ("mean storage latency at the API server", "us", self.api.mean(STORE_LATENCY) * 1e6),
            ("p99 storage latency at the API server", "ms", p99_ms(&self.api)),
            ("peak resident memory", "MiB", self.peak_mib),
        ]
    }
}

/// One reading of a server's cumulative counters.
struct Counters {
    read_at: Instant,
    cpu_seconds: f64,
    written_bytes: u64,
    metrics: Scrape,
}

impl Counters {
    fn of(member: &Member) -> Result<Self, String> {
        let pid = member.running_pid()?;
        Ok(Self {
            metrics: member.scrape()?,
            read_at: Instant::now(),
            cpu_seconds: usage::cpu_seconds(pid)?,
            written_bytes: device::written_bytes()?,
        })
    }

    fn since(self, before: &Self) -> StoreUsage {
        StoreUsage {
            seconds: (self.read_at - before.read_at).as_secs_f64(),
            cpu_seconds: self.cpu_seconds - before.cpu_seconds,
            written_bytes: (self.written_bytes - before.written_bytes) as f64,
            metrics: Metrics { before: before.metrics.clone(), after: self.metrics },
        }
    }
}

/// The increase of a server's `Counters` between two readings.
struct StoreUsage {
    seconds: f64,
    cpu_seconds: f64,
    written_bytes: f64,
    metrics: Metrics,
}

impl StoreUsage {
    fn cpu_ms_per_second(&self) -> f64 {
        self.cpu_seconds * 1e3 / self.seconds
    }
}

/// Runs `decklog bench kube` with the node count, pod count and pod churn of `size`, and measures the store for one
/// compaction interval.
async fn run_synthetic_load(binaries: &Binaries, kind: Kind, size: Size) -> Result<StoreUsage, String> {
    let cluster = Cluster::start(binaries.of(kind), 1, &[AUTO_TLS]).await?;
    let args = format!(
        "kube --nodes {} --objects {} --object-size {} --churn {} --compaction-interval {} --insecure-skip-tls-verify",
        size.nodes,
        size.pods(),
        workload::POD_BYTES,
        size.pods_per_second(),
        COMPACTION_INTERVAL.as_secs()
    );
    let load = Load::new(&cluster, &binaries.decklog, &args.split(' ').collect::<Vec<_>>());
    let load = load.seconds((COMPACTION_INTERVAL + SETTLING_TIME).as_secs_f64()).run_in_background();
    let observe = async {
        tokio::time::sleep(SETTLING_TIME).await;
        let before = Counters::of(cluster.first()?)?;
        tokio::time::sleep(COMPACTION_INTERVAL).await;
        Ok(Counters::of(cluster.first()?)?.since(&before))
    };
    tokio::try_join!(load, observe).map(|(_, usage)| usage)
}
