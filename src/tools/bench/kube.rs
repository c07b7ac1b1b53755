//! `decklog bench kube`: a synthetic Kubernetes control plane. Its requests have the shapes that API servers send.
//! Runs the phases in order: fill the store, start an API server, run the cluster, restart the API server.

mod api_server;
mod caller;
mod cluster;
mod compactor;
mod events;
mod foreign_keys;
mod lists;
mod phase;
mod pods;
mod requests;
mod values;

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use clap::{Parser, ValueEnum};
use prost::Message;
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::cases::RANGE;
use super::connections::TargetServers;
use super::{seconds, timer_rate, whole_seconds};
use crate::tools::help_text::examples;
use crate::tools::output::OutputArguments;
use crate::wire::etcdserverpb as pb;
use caller::KubeCaller;
use compactor::CompactionLog;
use lists::ListOptions;
use phase::Phase;
use pods::RunningPods;

/// The capacity of the queue of latency samples. When the queue is full, the clients wait.
const MAX_QUEUED_SAMPLES: usize = 4096;
/// The number of concurrent puts while the store is filled.
const FILL_CLIENTS: u64 = 64;

/// The size of a large cluster, by its nodes.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum Profile {
    /// 150,000 pods, 1,000 writes/s, 3 MB/s, 4 GB store.
    #[value(name = "5000")]
    Small,
    /// 500,000 pods, 5,600 writes/s, 15 MB/s, 17 GB store.
    #[value(name = "30000")]
    Medium,
    /// 900,000 pods, 15,000 writes/s, 32 MB/s, 35 GB store.
    #[value(name = "100000")]
    Large,
}

/// Builds the `default_value_ifs` table that gives an option one default for each `--profile`.
fn by_profile([small, medium, large]: [&'static str; 3]) -> [(&'static str, &'static str, &'static str); 3] {
    [("profile", "5000", small), ("profile", "30000", medium), ("profile", "100000", large)]
}

/// Benchmark a server with a synthetic Kubernetes control plane load.
///
/// A run has four phases. The fill phase creates the pods. The start phase lists and watches every resource, as an
/// API server does. The steady phase simulates normal operation. The restart phase drops all connections and
/// simulates an API server restart.
///
/// With --profile, the fill phase also creates one TTL's worth of events, and is skipped if the pods already exist.
/// Each new pod replaces the oldest. Lists use RangeStream if the server supports it, and keys are listed every
/// minute. Events are not listed, because API servers do not cache them. There is no restart phase.
#[derive(Clone, Debug, Parser)]
#[command(name = "decklog bench kube", args_override_self = true)]
#[command(after_help = examples(&["decklog bench kube --nodes 500 --seconds 60 --endpoints test-host:2379"]))]
pub struct KubeOptions {
    /// Run even if the store contains other applications' keys, which may be overwritten or deleted and lose their
    /// history. Also skips the initial scan of all keys.
    #[arg(long)]
    pub allow_foreign_keys: bool,
    /// Preset for a cluster with this many nodes. Sets defaults for the other options. The store must fit within
    /// the server's quota.
    #[arg(long)]
    pub profile: Option<Profile>,
    /// Number of nodes. Each renews its Lease object every 10 seconds.
    #[arg(long, default_value_t = 1000, default_value_ifs = by_profile(["5000", "30000", "100000"]))]
    pub nodes: u64,
    /// Number of pods created before the steady phase.
    #[arg(long, default_value_t = 10_000, default_value_ifs = by_profile(["150000", "500000", "900000"]))]
    pub objects: u64,
    /// Pod size in bytes.
    #[arg(long, default_value_t = 2000, default_value_ifs = by_profile(["10000"; 3]))]
    pub object_size: usize,
    /// Pods created per second. Each is bound, updated and deleted, and generates five events.
    #[arg(long, value_parser = timer_rate, default_value_t = 5.0)]
    #[arg(default_value_ifs = by_profile(["50", "250", "500"]))]
    pub churn: f64,
    /// Seconds until an event expires.
    #[arg(long, value_parser = whole_seconds, default_value_t = 3600)]
    pub event_ttl: u32,
    /// Compaction interval and history retention in seconds. 0 disables compaction.
    #[arg(long, value_parser = whole_seconds, default_value_t = 0, default_value_ifs = by_profile(["300"; 3]))]
    pub compaction_interval: u32,
    /// Watch without listing the objects first.
    #[arg(long)]
    pub no_lists: bool,
    /// Number of watches per busy resource (leases, nodes, pods and events).
    #[arg(long, default_value_t = 1)]
    pub informers: usize,
    /// Number of objects per list page.
    #[arg(long, default_value_t = 10_000)]
    pub page: i64,
    /// Duration of the steady phase in seconds.
    #[arg(long, value_parser = seconds, default_value_t = 30.0, default_value_ifs = by_profile(["1320"; 3]))]
    pub seconds: f64,
    /// Warm-up duration in seconds before the steady phase is measured.
    #[arg(long, value_parser = seconds, default_value_t = 5.0, default_value_ifs = by_profile(["15"; 3]))]
    pub warm_up: f64,
    /// Server process ID, for reporting CPU time, context switches, memory and bytes written. May be repeated.
    #[arg(long = "pid")]
    pub pids: Vec<u32>,
    /// Same as -w json.
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    pub(super) output: OutputArguments,
}

impl KubeOptions {
    fn lists(&self) -> ListOptions {
        ListOptions { streams: self.profile.is_some(), page: self.page, keys_only: false }
    }
}

/// The results of all phases.
pub struct KubeReport {
    options: KubeOptions,
    phases: Vec<Phase>,
}

impl KubeReport {
    /// Returns the number of successful requests in the steady phase, which simulates normal cluster operation.
    pub fn operations(&self) -> u64 {
        self.phases.iter().filter(|phase| phase.name == "steady").map(Phase::operations).sum()
    }

    pub fn text(&self) -> String {
        let head = format!("{} nodes, {} pods", self.options.nodes, self.options.objects);
        std::iter::once(head).chain(self.phases.iter().map(Phase::text)).collect::<Vec<_>>().join("\n\n")
    }

    pub fn json(&self) -> Value {
        let mut json = json!({
            "case": "kube",
            "nodes": self.options.nodes,
            "objects": self.options.objects,
        });
        for phase in &self.phases {
            json[phase.name] = phase.json();
        }
        json
    }
}

/// # Errors
/// When the server cannot be reached, holds keys that `decklog bench` did not write, or a list or a watch fails.
pub async fn drive(
    options: &KubeOptions,
    servers: &TargetServers,
) -> Result<KubeReport, Box<dyn std::error::Error>> {
    if !options.allow_foreign_keys {
        foreign_keys::refuse(options, servers).await?;
    }
    let clock = Instant::now();
    let filled = fill(options, servers, clock).await?;
    let (started, informers) = start("start", options, servers, clock).await?;
    let mut phases = vec![filled, started, steady(options, servers, clock, informers).await?];
    if options.profile.is_none() {
        // Simulate an API server's restart. The preceding phase has closed its watches and their connections, as an API
        // server does when it stops.
        phases.push(start("restart", options, servers, clock).await?.0);
    }
    Ok(KubeReport { options: options.clone(), phases })
}

/// Creates the Kubernetes objects that must exist before the simulation of normal cluster operation starts.
async fn fill(
    options: &KubeOptions,
    servers: &TargetServers,
    clock: Instant,
) -> Result<Phase, Box<dyn std::error::Error>> {
    let (samples, received) = mpsc::channel(MAX_QUEUED_SAMPLES);
    let mut tasks = JoinSet::new();
    let mut clients = servers.connect(FILL_CLIENTS as usize).await?;
    if options.profile.is_some() {
        let counted = clients[0].unary(RANGE, requests::count("pods")).await?;
        if pb::RangeResponse::decode(counted)?.count.cast_unsigned() >= options.objects.max(1) {
            clients.clear();
        }
    }
    let events_started = Arc::new(OnceLock::new());
    for (first, client) in (0..).zip(clients) {
        let mut caller = KubeCaller::new(client, samples.clone(), clock);
        let (options, events_started) = (options.clone(), events_started.clone());
        tasks.spawn(async move {
            for number in (first..options.objects).step_by(FILL_CLIENTS as usize) {
                caller.create("create pod", pods::key(number), options.object_size, 0).await;
            }
            let leases = options.profile.map_or(0, |_| events::leases_in_steady_state(&options));
            for number in (first..leases).step_by(FILL_CLIENTS as usize) {
                events::fill_lease(&mut caller, &options, number, *events_started.get_or_init(Instant::now))
                    .await;
            }
        });
    }
    drop(samples);
    Ok(phase::measure("fill", &options.pids, received, None, None).await)
}

/// Simulates the startup of an API server: lists and watches every resource, each on its own connection.
async fn start(
    name: &'static str,
    options: &KubeOptions,
    servers: &TargetServers,
    clock: Instant,
) -> Result<(Phase, Vec<api_server::Informer>), Box<dyn std::error::Error>> {
    let (samples, received) = mpsc::channel(MAX_QUEUED_SAMPLES);
    let resources = api_server::watched_resources(options.informers);
    let mut tasks = JoinSet::new();
    for (resource, client) in resources.iter().zip(servers.connect(resources.len()).await?) {
        let caller = KubeCaller::new(client, samples.clone(), clock);
        let is_listed = !options.no_lists && (options.profile.is_none() || *resource != "events");
        tasks.spawn(api_server::list_and_watch(caller, resource, is_listed.then(|| options.lists())));
    }
    drop(samples);
    let phase = phase::measure(name, &options.pids, received, None, None).await;
    let informers = tasks.join_all().await.into_iter().collect::<Result<Vec<_>, _>>()?;
    Ok((phase, informers))
}

/// Runs the steady phase, which simulates normal cluster operation. All of its tasks are aborted when this function
/// returns.
async fn steady(
    options: &KubeOptions,
    servers: &TargetServers,
    clock: Instant,
    informers: Vec<api_server::Informer>,
) -> Result<Phase, Box<dyn std::error::Error>> {
    let (samples, mut received) = mpsc::channel(MAX_QUEUED_SAMPLES);
    let mut tasks = JoinSet::new();
    for informer in informers {
        tasks.spawn(informer.run(samples.clone(), clock));
    }
    let callers = servers.connect(cluster::CONNECTIONS).await?.into_iter();
    let mut callers: Vec<_> = callers.map(|client| KubeCaller::new(client, samples.clone(), clock)).collect();
    let prepare = async {
        let running = match options.profile {
            Some(_) => RunningPods::stored(&mut callers[0], options).await?,
            None => RunningPods::none(options.objects),
        };
        Ok::<_, tonic::Status>((cluster::register_nodes(options, &callers).await, running))
    };
    // Discard latency samples while the nodes and pods are prepared. Nothing else reads the sample queue yet, so it
    // would fill up and block.
    let objects = tokio::select! {
        objects = prepare => objects?,
        _ = phase::collect(&mut received, None, None) => unreachable!("this function has a sender"),
    };
    let compactions = (options.compaction_interval > 0).then(|| {
        let (log, interval) = (Arc::<CompactionLog>::default(), options.compaction_interval.into());
        let caller = callers[cluster::CONNECTIONS - 1].clone();
        tasks.spawn(compactor::run(caller, Duration::from_secs(interval), options.pids.clone(), log.clone()));
        log
    });
    cluster::spawn(options, callers, objects, &mut tasks);
    // Discard the latency samples of the warm-up.
    phase::collect(&mut received, Some(Duration::from_secs_f64(options.warm_up)), None).await;
    let time = Some(Duration::from_secs_f64(options.seconds));
    Ok(phase::measure("steady", &options.pids, received, time, compactions.as_deref()).await)
}
