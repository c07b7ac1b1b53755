//! Simulated kubelets without containers. They report each pod on their nodes as running, completed or deleted.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant, SystemTime};

use serde_json::{Value, json};

use super::ApiServer;

/// The interval between heartbeats of a node.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);

/// A thread that simulates kubelets until this value is dropped.
pub struct Kubelets {
    is_done: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Kubelets {
    pub fn start(api: &Arc<ApiServer>, nodes: usize) -> Self {
        let is_done = Arc::new(AtomicBool::new(false));
        let (api, stop) = (api.clone(), is_done.clone());
        let work = move || {
            let mut renewed: Option<Instant> = None;
            while !stop.load(Ordering::Relaxed) {
                if renewed.is_none_or(|last| last.elapsed() > HEARTBEAT_INTERVAL) {
                    (0..nodes).for_each(|node| update_node(&api, &format!("node-{node}")));
                    renewed = Some(Instant::now());
                }
                let (_, pods) = api.get("/api/v1/pods");
                pods["items"].as_array().into_iter().flatten().for_each(|pod| update_pod(&api, pod));
            }
        };
        Self { is_done, thread: Some(thread::spawn(work)) }
    }
}

impl Drop for Kubelets {
    fn drop(&mut self) {
        self.is_done.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            assert!(thread.join().is_ok() || thread::panicking(), "the thread of the kubelets has panicked");
        }
    }
}

fn update_node(api: &ApiServer, name: &str) {
    let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name}});
    api.request("POST", "/api/v1/nodes", &node);
    let capacity = json!({"cpu": "8", "memory": "32Gi", "pods": "110"});
    let ready =
        json!({"type": "Ready", "status": "True", "reason": "KubeletReady", "lastHeartbeatTime": now()});
    let status = json!({"status": {"capacity": capacity, "allocatable": capacity, "conditions": [ready]}});
    api.merge(&format!("/api/v1/nodes/{name}/status"), &status);
}

/// Reports the next state of a pod.
fn update_pod(api: &ApiServer, pod: &Value) {
    let (name, namespace) = (&pod["metadata"]["name"], &pod["metadata"]["namespace"]);
    let path = format!("/api/v1/namespaces/{}/pods/{}", text(namespace), text(name));
    if pod["metadata"]["deletionTimestamp"].is_string() {
        let options = json!({"apiVersion": "v1", "kind": "DeleteOptions", "gracePeriodSeconds": 0});
        api.request("DELETE", &path, &options);
    } else if pod["spec"]["nodeName"].is_string() && pod["status"]["phase"] == "Pending" {
        let ends = pod["spec"]["restartPolicy"] == "Never";
        let state = match ends {
            true => json!({"terminated": {"exitCode": 0, "finishedAt": now()}}),
            false => json!({"running": {"startedAt": now()}}),
        };
        let image = &pod["spec"]["containers"][0]["image"];
        let container = json!({"name": "c", "ready": !ends, "restartCount": 0, "image": image, "imageID": "", "state": state});
        let ready = json!({"type": "Ready", "status": if ends { "False" } else { "True" }, "lastTransitionTime": now()});
        let phase = if ends { "Succeeded" } else { "Running" };
        let status =
            json!({"status": {"phase": phase, "conditions": [ready], "containerStatuses": [container]}});
        api.merge(&format!("{path}/status"), &status);
    }
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn now() -> String {
    humantime::format_rfc3339_seconds(SystemTime::now()).to_string()
}
