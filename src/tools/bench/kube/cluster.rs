//! Generates the requests of a running Kubernetes cluster: those from nodes, from pods and their events, from
//! controllers, and from the API server itself.

use std::time::Duration;

use futures_util::stream::{self, StreamExt};
use tokio::task::JoinSet;
use tokio::time::{Instant, interval, interval_at};

use super::api_server::{BUSY, resource_to_count};
use super::caller::{KubeCaller, Object};
use super::events::EventWriter;
use super::lists::{self, ListOptions};
use super::pods::{self, RunningPods};
use super::{KubeOptions, requests};
use crate::tools::bench::cases::RANGE;

/// The number of connections. An API server has one client per resource, so leases, nodes, pods and events get one
/// each. All other requests share the fifth.
pub const CONNECTIONS: usize = 5;

const REGISTERING_NODES: usize = 200;
const NODE_LEASE_INTERVAL: Duration = Duration::from_secs(10);
/// A node reports its status once per this many lease renewals, which is every 5 minutes.
const RENEWALS_PER_STATUS: u64 = 30;
const LEASE_BYTES: usize = 400;
const NODE_BYTES: usize = 4000;
const LEADER_LEASE_INTERVAL: Duration = Duration::from_secs(2);
const MASTER_LEASE_INTERVAL: Duration = Duration::from_secs(10);
const MASTER_LEASE_TTL: Duration = Duration::from_secs(15);
const READ_INTERVAL: Duration = Duration::from_secs(1);
const READS_PER_STATUS: usize = 30;
const KEY_LIST_INTERVAL: Duration = Duration::from_secs(60);

/// The two objects that a node updates: its Lease and its Node status.
pub struct NodeObjects {
    lease: Object,
    status: Object,
}

/// Creates the objects of all nodes. This runs before the steady load starts, because doing both at once would cause a
/// backlog that lasts for minutes.
pub async fn register_nodes(options: &KubeOptions, callers: &[KubeCaller]) -> Vec<NodeObjects> {
    let register = |number| {
        let (mut leases, mut nodes, name) =
            (callers[0].clone(), callers[1].clone(), format!("node-{number:06}"));
        async move {
            let key = format!("/registry/leases/kube-node-lease/{name}");
            let lease = leases.create("create lease", key, LEASE_BYTES, 0).await;
            let status =
                nodes.create("create node", format!("/registry/minions/{name}"), NODE_BYTES, 0).await;
            NodeObjects { lease, status }
        }
    };
    stream::iter(0..options.nodes).map(register).buffered(REGISTERING_NODES).collect().await
}

/// Spawns the tasks that generate the cluster's steady load.
pub fn spawn(
    options: &KubeOptions,
    callers: Vec<KubeCaller>,
    (registered, running): (Vec<NodeObjects>, RunningPods),
    tasks: &mut JoinSet<()>,
) {
    let [leases, nodes, pods, events, general]: [KubeCaller; CONNECTIONS] =
        callers.try_into().unwrap_or_else(|_| unreachable!("there is one caller for each connection"));
    let started = Instant::now();
    for (number, node) in (0..).zip(registered) {
        // Stagger the nodes, so that their renewals are spread evenly over the interval.
        let first = started + NODE_LEASE_INTERVAL.mul_f64(number as f64 / options.nodes as f64);
        tasks.spawn(run_node([leases.clone(), nodes.clone()], node, number, first));
    }
    if options.churn > 0.0 {
        tasks.spawn(pods::run(pods, EventWriter::new(events, options), options.clone(), running));
    }
    if options.profile.is_some() {
        tasks.spawn(list_keys(general.clone(), ListOptions { keys_only: true, ..options.lists() }));
    }
    for controller in ["kube-controller-manager", "kube-scheduler"] {
        tasks.spawn(run_controller(leases.clone(), controller));
    }
    tasks.spawn(renew_master_lease(general.clone()));
    tasks.spawn(read(general));
}

async fn run_node(
    [mut leases, mut nodes]: [KubeCaller; 2],
    mut node: NodeObjects,
    number: u64,
    first: Instant,
) {
    let mut renewals = interval_at(first, NODE_LEASE_INTERVAL);
    for renewal in number..u64::MAX {
        renewals.tick().await;
        leases.update("renew lease", &mut node.lease, LEASE_BYTES, 0).await;
        if renewal.is_multiple_of(RENEWALS_PER_STATUS) {
            nodes.update("update node", &mut node.status, NODE_BYTES, 0).await;
        }
    }
}

/// Periodically lists the keys of the cached resources, as an API server does to estimate their size.
async fn list_keys(mut caller: KubeCaller, options: ListOptions) {
    let mut ticks = interval_at(Instant::now() + KEY_LIST_INTERVAL, KEY_LIST_INTERVAL);
    loop {
        ticks.tick().await;
        for resource in BUSY.into_iter().filter(|resource| *resource != "events") {
            // Ignore errors, because `lists::read` has already counted them in the benchmark's results.
            drop(lists::read(&mut caller, resource, options, &mut |_| Ok(())).await);
        }
    }
}

/// Simulates a controller that renews its Lease object to remain the leader.
async fn run_controller(mut leases: KubeCaller, name: &str) {
    let key = format!("/registry/leases/kube-system/{name}");
    let mut lease = leases.create("create lease", key, LEASE_BYTES, 0).await;
    let mut renewals = interval(LEADER_LEASE_INTERVAL);
    loop {
        renewals.tick().await;
        leases.update("renew lease", &mut lease, LEASE_BYTES, 0).await;
    }
}

/// Periodically rewrites the key that holds the API server's address. The key expires with its lease, and each renewal
/// grants a new lease.
async fn renew_master_lease(mut caller: KubeCaller) {
    let mut renewals = interval(MASTER_LEASE_INTERVAL);
    let mut address = None;
    loop {
        renewals.tick().await;
        let lease = caller.grant(MASTER_LEASE_TTL).await;
        match &mut address {
            Some(address) => caller.update("renew address", address, LEASE_BYTES, lease).await,
            None => {
                let key = "/registry/masterleases/192.0.2.10".to_owned();
                address = Some(caller.create("renew address", key, LEASE_BYTES, lease).await);
            }
        }
    }
}

/// Periodically sends the reads that an API server cannot serve from its watch cache.
async fn read(mut caller: KubeCaller) {
    let mut reads = interval(READ_INTERVAL);
    for iteration in 0..usize::MAX {
        reads.tick().await;
        for (request, key) in [
            ("get", "/registry/minions/node-000000"),
            // An API server sends this read only to learn the current revision from the response header.
            ("get revision", "/registry/pods//"),
            ("get health", "/registry/health"),
        ] {
            caller.call(request, (RANGE, requests::get(&key.into())), |_| Ok(1)).await;
        }
        caller.call("count", (RANGE, requests::count(resource_to_count(iteration))), |_| Ok(1)).await;
        if iteration % READS_PER_STATUS == 0 {
            caller.status().await;
        }
    }
}
