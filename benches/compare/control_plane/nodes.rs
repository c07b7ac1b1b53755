//! Simulated nodes. They make the writes of a kubelet, but run no containers.

use std::collections::HashMap;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval_at};

use super::api::Api;
use super::workload::SharedTally;

/// A kubelet's defaults: it renews its lease every 10 s, and reports an unchanged status every 5 minutes.
const LEASE_INTERVAL: Duration = Duration::from_secs(10);
const RENEWALS_PER_STATUS: u32 = 30;
/// The number of images that a node reports. They make up most of the Node object.
const IMAGES: u32 = 20;
/// The time that a container takes to start, and to stop.
const CONTAINER_TIME: Duration = Duration::from_millis(500);
const WATCH_PAUSE: Duration = Duration::from_millis(100);
const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";
const PODS: &str = "/api/v1/namespaces/default/pods";

fn now() -> String {
    humantime::format_rfc3339_seconds(std::time::SystemTime::now()).to_string()
}

fn precise_now() -> String {
    humantime::format_rfc3339_micros(std::time::SystemTime::now()).to_string()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

pub struct Node {
    api: Api,
    number: u32,
    name: String,
    lease: Value,
}

impl Node {
    pub async fn register(api: Api, number: u32) -> Result<Self, String> {
        let name = format!("node-{number}");
        let capacity = json!({"cpu": "8", "memory": "32Gi", "pods": "110"});
        let image =
            |image| json!({"names": [format!("image-{image}@sha256:{image:064}")], "sizeBytes": 1 << 27});
        let node = json!({
            "metadata": {"name": name, "labels": {"kubernetes.io/hostname": name, "kubernetes.io/os": "linux"}},
            "status": {
                "capacity": capacity, "allocatable": capacity, "conditions": conditions(),
                "images": (0..IMAGES).map(image).collect::<Vec<_>>(),
            },
        });
        let uid = api.request("POST", "/api/v1/nodes", &node).await?["metadata"]["uid"].take();
        let owner = json!({"apiVersion": "v1", "kind": "Node", "name": name, "uid": uid});
        let lease = json!({
            "metadata": {"name": name, "ownerReferences": [owner]},
            "spec": {"holderIdentity": name, "leaseDurationSeconds": 40, "renewTime": precise_now()},
        });
        let lease = api.request("POST", LEASES, &lease).await?;
        Ok(Self { api, number, name, lease })
    }

    /// Renews the node's lease and reports its status forever. `nodes` is the total node count, used to spread all
    /// nodes' renewals evenly over the interval.
    pub async fn run(mut self, nodes: u32, tally: SharedTally) {
        let mut ticks = interval_at(Instant::now() + LEASE_INTERVAL * self.number / nodes, LEASE_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        for renewal in self.number..u32::MAX {
            ticks.tick().await;
            tally.record_error(self.renew().await);
            if renewal.is_multiple_of(RENEWALS_PER_STATUS) {
                let path = format!("/api/v1/nodes/{}/status", self.name);
                tally.record_error(
                    self.api.request("PATCH", &path, &json!({"status": {"conditions": conditions()}})).await,
                );
            }
        }
    }

    async fn renew(&mut self) -> Result<(), String> {
        let path = format!("{LEASES}/{}", self.name);
        // After a failed renewal, the lease's resource version is unknown, so read the lease again.
        let mut lease = match self.lease.take() {
            Value::Null => self.api.request("GET", &path, &Value::Null).await?,
            known => known,
        };
        lease["spec"]["renewTime"] = precise_now().into();
        self.lease = self.api.request("PUT", &path, &lease).await?;
        Ok(())
    }
}

fn conditions() -> Value {
    let kinds =
        [("MemoryPressure", "False"), ("DiskPressure", "False"), ("PIDPressure", "False"), ("Ready", "True")];
    let condition = |(kind, status)| json!({"type": kind, "status": status, "reason": "Kubelet", "lastHeartbeatTime": now()});
    kinds.map(condition).into()
}

/// Starts and stops the pods of all nodes, using a single watch. The API server would serve the watches of real
/// kubelets from its cache, so the store sees no difference.
pub async fn run_pods(api: Api, tally: SharedTally) {
    let (mut is_stopping, mut tasks, mut version, mut count) =
        (HashMap::new(), JoinSet::new(), String::new(), 0);
    loop {
        let path = format!("{PODS}?watch=1&fieldSelector=spec.nodeName!%3D&resourceVersion={version}");
        let watched = api.watch(&path, |mut event| {
            while tasks.try_join_next().is_some() {}
            // An ERROR event has no resource version, so the next watch starts by listing all pods.
            let object = event["object"].take();
            text(&object["metadata"]["resourceVersion"]).clone_into(&mut version);
            let (uid, stops) =
                (text(&object["metadata"]["uid"]), object["metadata"]["deletionTimestamp"].is_string());
            // Act once when a pod appears, and once when it is marked for deletion.
            if matches!(text(&event["type"]), "DELETED" | "ERROR") {
                is_stopping.remove(uid);
            } else if is_stopping.insert(uid.to_owned(), stops) != Some(stops) {
                count += 1;
                let (pod, tally) = (Pod { api: api.clone(), object, number: count }, tally.clone());
                tasks.spawn(async move {
                    match stops {
                        true => tally.record_error(pod.stop().await),
                        false => tally.record_error(pod.start().await.map(|()| tally.count_started_pod())),
                    }
                });
            }
        });
        tally.record_error(watched.await);
        tokio::time::sleep(WATCH_PAUSE).await;
    }
}

struct Pod {
    api: Api,
    object: Value,
    number: u32,
}

impl Pod {
    async fn start(&self) -> Result<(), String> {
        self.report("Pending", json!({"waiting": {"reason": "ContainerCreating"}})).await?;
        tokio::time::sleep(CONTAINER_TIME).await;
        for reason in ["Pulled", "Created", "Started"] {
            self.send_event(reason).await?;
        }
        self.report("Running", json!({"running": {"startedAt": now()}})).await
    }

    async fn stop(&self) -> Result<(), String> {
        self.send_event("Killing").await?;
        tokio::time::sleep(CONTAINER_TIME).await;
        self.report("Succeeded", json!({"terminated": {"exitCode": 0, "finishedAt": now()}})).await?;
        let path = format!("{PODS}/{}", self.name());
        self.api.request("DELETE", &path, &json!({"gracePeriodSeconds": 0})).await.map(drop)
    }

    fn name(&self) -> &str {
        text(&self.object["metadata"]["name"])
    }

    async fn report(&self, phase: &str, state: Value) -> Result<(), String> {
        let is_ready = phase == "Running";
        let condition = |(kind, holds)| json!({"type": kind, "status": if holds { "True" } else { "False" }, "lastTransitionTime": now()});
        let conditions = [
            ("Initialized", true),
            ("PodReadyToStartContainers", is_ready),
            ("ContainersReady", is_ready),
            ("Ready", is_ready),
        ];
        let container = &self.object["spec"]["containers"][0];
        let mut status = json!({
            "phase": phase, "conditions": conditions.map(condition),
            "containerStatuses": [{
                "name": container["name"], "image": container["image"], "imageID": format!("sha256:{:064}", 0),
                "ready": is_ready, "restartCount": 0, "state": null,
            }],
        });
        status["containerStatuses"][0]["state"] = state;
        if is_ready {
            // Nothing connects to this address.
            let address = std::net::Ipv4Addr::from_bits((10 << 24) + self.number);
            status["podIP"] = address.to_string().into();
        }
        let path = format!("{PODS}/{}/status", self.name());
        self.api.request("PATCH", &path, &json!({"status": status})).await.map(drop)
    }

    async fn send_event(&self, reason: &str) -> Result<(), String> {
        let (name, uid) = (self.name(), &self.object["metadata"]["uid"]);
        let event = json!({
            "metadata": {"name": format!("{name}.{:x}-{}", self.number, reason.to_lowercase())},
            "involvedObject": {"apiVersion": "v1", "kind": "Pod", "namespace": "default", "name": name, "uid": uid},
            "type": "Normal", "reason": reason, "message": format!("{reason} container"),
            "source": {"component": "kubelet", "host": self.object["spec"]["nodeName"]},
            "count": 1, "firstTimestamp": now(), "lastTimestamp": now(),
        });
        self.api.request("POST", "/api/v1/namespaces/default/events", &event).await.map(drop)
    }
}
