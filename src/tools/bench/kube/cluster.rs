//! The requests of a running cluster: from nodes, pods with their events, controllers, and the API server itself.

use std::time::Duration;

use prost::Message;
use tokio::task::JoinSet;
use tokio::time::{Instant, interval, interval_at, sleep};

use super::KubeOptions;
use super::api_server::counted;
use super::caller::KubeCaller;
use super::requests;
use crate::tools::bench::cases::RANGE;
use crate::wire::etcdserverpb as pb;

/// An API server has one client for each resource: leases, nodes, pods, events, and one for the rest.
pub const CONNECTIONS: usize = 5;
const STATUS: &str = "/etcdserverpb.Maintenance/Status";

const NODE_LEASE_INTERVAL: Duration = Duration::from_secs(10);
/// A node reports its status every 5 minutes.
const RENEWALS_PER_STATUS: u64 = 30;
const LEASE_BYTES: usize = 400;
const NODE_BYTES: usize = 4000;
const EVENT_BYTES: usize = 700;
const EVENT_TTL: Duration = Duration::from_secs(3660);
const EVENTS_PER_POD: u64 = 5;
/// The time between two changes of a pod.
const POD_STEP: Duration = Duration::from_millis(200);
const LEADER_LEASE_INTERVAL: Duration = Duration::from_secs(2);
const MASTER_LEASE_INTERVAL: Duration = Duration::from_secs(10);
const MASTER_LEASE_TTL: Duration = Duration::from_secs(15);
const READ_INTERVAL: Duration = Duration::from_secs(1);
const READS_PER_STATUS: usize = 30;

const NAMESPACES: u64 = 100;

pub fn pod_key(number: u64) -> String {
    format!("/registry/pods/namespace-{:02}/pod-{number:08}", number % NAMESPACES)
}

/// Starts all tasks of the cluster.
pub async fn spawn(options: &KubeOptions, callers: Vec<KubeCaller>, tasks: &mut JoinSet<()>) {
    let [leases, nodes, pods, events, mut others]: [KubeCaller; CONNECTIONS] =
        callers.try_into().unwrap_or_else(|_| unreachable!("there is one caller for each connection"));
    let event_lease = others.grant(EVENT_TTL).await;
    let began = Instant::now();
    for number in 0..options.nodes {
        // The renewals of all nodes are spread over the interval.
        let first = began + NODE_LEASE_INTERVAL.mul_f64(number as f64 / options.nodes as f64);
        tasks.spawn(run_node(leases.clone(), nodes.clone(), number, first));
    }
    if options.churn > 0.0 {
        let events = Events { caller: events, lease: event_lease };
        tasks.spawn(run_pods(pods, events, options.clone()));
    }
    for controller in ["kube-controller-manager", "kube-scheduler"] {
        tasks.spawn(run_controller(leases.clone(), controller));
    }
    tasks.spawn(renew_master_lease(others.clone()));
    tasks.spawn(read(others));
}

async fn run_node(mut leases: KubeCaller, mut nodes: KubeCaller, number: u64, first: Instant) {
    let name = format!("node-{number:06}");
    let key = format!("/registry/leases/kube-node-lease/{name}");
    let mut lease = leases.create("create lease", key, LEASE_BYTES, 0).await;
    let mut node = nodes.create("create node", format!("/registry/minions/{name}"), NODE_BYTES, 0).await;
    let mut renewals = interval_at(first, NODE_LEASE_INTERVAL);
    for renewal in number.. {
        renewals.tick().await;
        leases.update("renew lease", &mut lease, LEASE_BYTES, 0).await;
        if renewal.is_multiple_of(RENEWALS_PER_STATUS) {
            nodes.update("update node", &mut node, NODE_BYTES, 0).await;
        }
    }
}

/// Creates events. They share a lease, and expire with it.
#[derive(Clone)]
struct Events {
    caller: KubeCaller,
    lease: i64,
}

async fn run_pods(pods: KubeCaller, events: Events, options: KubeOptions) {
    let mut starts = interval(Duration::from_secs_f64(1.0 / options.churn));
    let mut lives = JoinSet::new();
    for number in options.objects.. {
        starts.tick().await;
        while lives.try_join_next().is_some() {}
        lives.spawn(run_pod(pods.clone(), events.clone(), number, options.object_size));
    }
}

/// A pod is created, bound, started, ready, marked as deleted, and deleted.
async fn run_pod(mut pods: KubeCaller, mut events: Events, number: u64, bytes: usize) {
    let mut pod = pods.create("create pod", pod_key(number), bytes, 0).await;
    for step in 0..EVENTS_PER_POD {
        sleep(POD_STEP).await;
        if step > 0 {
            pods.update("update pod", &mut pod, bytes, 0).await;
        }
        let key = pod_key(number).replace("/pods/", "/events/") + &format!(".{step:016x}");
        events.caller.create("create event", key, EVENT_BYTES, events.lease).await;
    }
    sleep(POD_STEP).await;
    pods.delete("delete pod", pod).await;
}

/// A controller renews its lease to stay the leader.
async fn run_controller(mut leases: KubeCaller, name: &str) {
    let key = format!("/registry/leases/kube-system/{name}");
    let mut lease = leases.create("create lease", key, LEASE_BYTES, 0).await;
    let mut renewals = interval(LEADER_LEASE_INTERVAL);
    loop {
        renewals.tick().await;
        leases.update("renew lease", &mut lease, LEASE_BYTES, 0).await;
    }
}

/// Renews the address of the API server. It expires with its lease, and each renewal grants a new one.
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

/// Reads that the watch cache does not answer.
async fn read(mut caller: KubeCaller) {
    let mut reads = interval(READ_INTERVAL);
    for turn in 0.. {
        reads.tick().await;
        for (request, key) in [
            ("get", "/registry/minions/node-000000"),
            // An API server needs only the revision of this answer.
            ("get revision", "/registry/pods//"),
            ("get health", "/registry/health"),
        ] {
            caller.call(request, (RANGE, requests::get(&key.into())), |_| Ok(1)).await;
        }
        caller.call("count", (RANGE, requests::count(counted(turn))), |_| Ok(1)).await;
        if turn % READS_PER_STATUS == 0 {
            let message = pb::StatusRequest::default().encode_to_vec().into();
            caller.call("status", (STATUS, message), |_| Ok(1)).await;
        }
    }
}
