//! `decklog bench kube`: a synthetic Kubernetes control plane. Its requests have the shapes that API servers send.
//! Runs the phases in order: fill the store, start an API server, run the cluster, restart the API server.

mod api_server;
mod caller;
mod cluster;
mod phase;
mod requests;

use std::time::{Duration, Instant};

use clap::Parser;
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::connections::{self, Client};
use crate::net::tls::TlsArguments;
use caller::KubeCaller;
use phase::Phase;

/// Samples that wait to be counted. A full queue delays the callers.
const SAMPLES: usize = 4096;
/// Puts in flight while the store is filled.
const FILL_CLIENTS: u64 = 64;

/// Drives a server like the control plane of a Kubernetes cluster.
///
/// The run has four phases. The fill phase creates the pods. The start phase lists and watches every resource, as an
/// API server does. The steady phase runs the cluster. The restart phase drops all connections and starts the API
/// server again.
#[derive(Clone, Debug, Parser)]
#[command(name = "decklog bench kube")]
pub struct KubeOptions {
    /// URL of a server. Repeat the flag to use several servers in turn.
    #[arg(long = "endpoint", default_value = "127.0.0.1:2379")]
    pub endpoints: Vec<String>,
    /// Nodes of the cluster. Each renews its Lease object every 10 seconds.
    #[arg(long, default_value_t = 1000)]
    pub nodes: u64,
    /// Pods that exist during the whole run.
    #[arg(long, default_value_t = 10_000)]
    pub objects: u64,
    /// Size of a pod in bytes.
    #[arg(long, default_value_t = 2000)]
    pub object_size: usize,
    /// Pods created per second. Each is bound, changed and deleted, and has five events.
    #[arg(long, default_value_t = 5.0)]
    pub churn: f64,
    /// Watches of each busy resource: leases, nodes, pods, events.
    #[arg(long, default_value_t = 1)]
    pub informers: usize,
    /// Objects in a page of a list.
    #[arg(long, default_value_t = 10_000)]
    pub page: i64,
    /// Seconds of the steady phase.
    #[arg(long, default_value_t = 30.0)]
    pub seconds: f64,
    /// Seconds before the steady phase. The nodes register in this time.
    #[arg(long, default_value_t = 5.0)]
    pub warm_up: f64,
    /// Process id of a server. The CPU time, context switches, memory and written bytes of all servers are reported.
    #[arg(long = "pid")]
    pub pids: Vec<u32>,
    /// Print one JSON object.
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    pub tls: TlsArguments,
}

impl KubeOptions {
    async fn connect(&self, count: usize) -> Result<Vec<Client>, connections::Error> {
        connections::connect(&self.endpoints, &self.tls, count).await
    }
}

/// The results of all phases.
pub struct KubeReport {
    options: KubeOptions,
    phases: Vec<Phase>,
}

impl KubeReport {
    /// Answered requests of the steady phase.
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
/// When the server cannot be reached, or a list or a watch fails.
pub async fn drive(options: &KubeOptions) -> Result<KubeReport, Box<dyn std::error::Error>> {
    let clock = Instant::now();
    let filled = fill(options, clock).await?;
    let (started, informers) = start("start", options, clock).await?;
    let steady = steady(options, clock, informers).await?;
    // The steady phase has ended its watches, and with them their connections.
    let (restarted, _informers) = start("restart", options, clock).await?;
    let phases = vec![filled, started, steady, restarted];
    Ok(KubeReport { options: options.clone(), phases })
}

/// Creates the pods that exist during the whole run.
async fn fill(options: &KubeOptions, clock: Instant) -> Result<Phase, connections::Error> {
    let (samples, received) = mpsc::channel(SAMPLES);
    let mut tasks = JoinSet::new();
    for (first, client) in (0..).zip(options.connect(FILL_CLIENTS as usize).await?) {
        let mut caller = KubeCaller::new(client, samples.clone(), clock);
        let (objects, size) = (options.objects, options.object_size);
        tasks.spawn(async move {
            for number in (first..objects).step_by(FILL_CLIENTS as usize) {
                caller.create("create pod", cluster::pod_key(number), size, 0).await;
            }
        });
    }
    drop(samples);
    Ok(phase::measure("fill", &options.pids, received, None).await)
}

/// Lists and watches every resource, each on its own connection.
async fn start(
    name: &'static str,
    options: &KubeOptions,
    clock: Instant,
) -> Result<(Phase, Vec<api_server::Informer>), Box<dyn std::error::Error>> {
    let (samples, received) = mpsc::channel(SAMPLES);
    let resources = api_server::watched(options.informers);
    let mut tasks = JoinSet::new();
    for (resource, client) in resources.iter().zip(options.connect(resources.len()).await?) {
        let caller = KubeCaller::new(client, samples.clone(), clock);
        tasks.spawn(api_server::list_and_watch(caller, resource, options.page));
    }
    drop(samples);
    let phase = phase::measure(name, &options.pids, received, None).await;
    let informers = tasks.join_all().await.into_iter().collect::<Result<Vec<_>, _>>()?;
    Ok((phase, informers))
}

/// Runs the cluster. All its tasks end when this returns.
async fn steady(
    options: &KubeOptions,
    clock: Instant,
    informers: Vec<api_server::Informer>,
) -> Result<Phase, Box<dyn std::error::Error>> {
    let (samples, mut received) = mpsc::channel(SAMPLES);
    let mut tasks = JoinSet::new();
    for informer in informers {
        tasks.spawn(informer.run(samples.clone(), clock));
    }
    let callers = options.connect(cluster::CONNECTIONS).await?;
    let callers = callers.into_iter().map(|client| KubeCaller::new(client, samples.clone(), clock));
    cluster::spawn(options, callers.collect(), &mut tasks).await;
    let warm_up = Duration::from_secs_f64(options.warm_up);
    // Samples of the warm-up are dropped.
    phase::collect(&mut received, Some(warm_up)).await;
    let time = Duration::from_secs_f64(options.seconds);
    Ok(phase::measure("steady", &options.pids, received, Some(time)).await)
}
