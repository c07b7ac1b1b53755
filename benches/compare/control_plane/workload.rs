//! The load on the control plane: simulated nodes, and Deployments that are rolled out one after another at a steady
//! rate.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::task::JoinSet;

use super::api::Api;
use super::nodes::{self, Node};

/// About the size of a running pod in the store.
pub const POD_BYTES: usize = 5000;
const REPLICAS: u32 = 10;
const NODES_PER_DEPLOYMENT: u32 = 5;
/// Each Deployment is rolled once in this time.
const ROLL_PERIOD: Duration = Duration::from_secs(400);
const VARIABLES: u32 = 20;
/// The time limit for the start of all pods.
const START_LIMIT: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";

/// The size of a Kubernetes cluster. The number of nodes determines all other counts.
#[derive(Clone, Copy)]
pub struct Size {
    pub nodes: u32,
    deployments: u32,
}

impl Size {
    pub fn of(nodes: u32) -> Self {
        let nodes = nodes.max(1);
        Self { nodes, deployments: nodes.div_ceil(NODES_PER_DEPLOYMENT) }
    }

    pub fn pods(self) -> u32 {
        self.deployments * REPLICAS
    }

    pub fn pods_per_second(self) -> f64 {
        f64::from(self.pods()) / ROLL_PERIOD.as_secs_f64()
    }

    pub fn text(self) -> String {
        let (nodes, pods, rate) = (self.nodes, self.pods(), self.pods_per_second());
        format!("{nodes} nodes and {pods} pods, of which {rate} are replaced each second")
    }
}

/// The number of started pods, and the first failure, since the last call of `Workload::take_tally`.
#[derive(Default)]
pub struct Tally {
    pub started_pods: u32,
    pub first_failure: Option<String>,
}

/// The tally that all tasks share.
#[derive(Clone, Default)]
pub struct SharedTally(Arc<Mutex<Tally>>);

impl SharedTally {
    pub fn record_error<T>(&self, result: Result<T, String>) {
        if let Err(failure) = result {
            self.0.lock().first_failure.get_or_insert(failure);
        }
    }

    pub fn count_started_pod(&self) {
        self.0.lock().started_pods += 1;
    }
}

/// The tasks that simulate nodes and roll out Deployments. They are aborted on drop.
pub struct Workload {
    tasks: JoinSet<()>,
    tally: SharedTally,
}

impl Workload {
    /// Registers the nodes and creates the Deployments. Returns when their pods are running and the rollouts have
    /// started.
    pub async fn start(api: &Api, size: Size) -> Result<Self, String> {
        let mut this = Self { tasks: JoinSet::new(), tally: SharedTally::default() };
        let mut registered = Vec::new();
        for number in 0..size.nodes {
            registered.push(Node::register(api.clone(), number).await?);
        }
        for node in registered {
            this.tasks.spawn(node.run(size.nodes, this.tally.clone()));
        }
        this.tasks.spawn(nodes::run_pods(api.clone(), this.tally.clone()));
        for number in 0..size.deployments {
            api.request("POST", DEPLOYMENTS, &deployment(number)).await?;
            api.request("POST", "/api/v1/namespaces/default/services", &service(number)).await?;
        }
        let started = Instant::now();
        while this.tally.0.lock().started_pods < size.pods() {
            this.tally.0.lock().first_failure.take().map_or(Ok(()), Err)?;
            if started.elapsed() > START_LIMIT {
                return Err("the pods do not start in time: this machine needs fewer --nodes".to_owned());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        this.tasks.spawn(roll(api.clone(), size, this.tally.clone()));
        Ok(this)
    }

    pub fn take_tally(&self) -> Tally {
        std::mem::take(&mut self.tally.0.lock())
    }
}

/// Changes one Deployment after the other, as `kubectl rollout restart` does.
async fn roll(api: Api, size: Size, tally: SharedTally) {
    let mut ticks = tokio::time::interval(ROLL_PERIOD / size.deployments);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Skip);
    for rollout in 0..u32::MAX {
        ticks.tick().await;
        let change =
            json!({"spec": {"template": {"metadata": {"annotations": {"turn": rollout.to_string()}}}}});
        let path = format!("{DEPLOYMENTS}/{}", name(rollout % size.deployments));
        tally.record_error(api.request("PATCH", &path, &change).await);
    }
}

fn name(number: u32) -> String {
    format!("web-{number}")
}

fn deployment(number: u32) -> Value {
    let labels = json!({"app": name(number)});
    let variable = |index| json!({"name": format!("SETTING_{index}"), "value": format!("{index:032}")});
    let container = json!({
        "name": "web", "image": "web:1", "ports": [{"containerPort": 8080}],
        "env": (0..VARIABLES).map(variable).collect::<Vec<_>>(),
        "resources": {"requests": {"cpu": "100m", "memory": "128Mi"}},
        "readinessProbe": {"httpGet": {"path": "/ready", "port": 8080}},
    });
    json!({
        "metadata": {"name": name(number)},
        "spec": {
            "replicas": REPLICAS, "selector": {"matchLabels": labels},
            "template": {"metadata": {"labels": labels}, "spec": {"containers": [container]}},
        },
    })
}

fn service(number: u32) -> Value {
    json!({
        "metadata": {"name": name(number)},
        "spec": {"selector": {"app": name(number)}, "ports": [{"port": 80, "targetPort": 8080}]},
    })
}
