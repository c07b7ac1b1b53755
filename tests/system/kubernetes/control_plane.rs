//! Runs the controllers and the scheduler of Kubernetes while the leader is killed and old revisions are compacted.

use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use serde_json::{Value, json};

use super::kubelets::Kubelets;
use super::{ApiServer, Store, kill_leader};
use crate::support::captured::CapturedProcess;
use crate::support::peers::peer_or_skip;
use crate::support::until::until;

const TEST: &str = "control_plane_survives_a_leader_crash";
const NODES: usize = 3;
const REPLICAS: u64 = 12;
const DEPLOYMENT: &str = "/apis/apps/v1/namespaces/default/deployments/web";
const JOB: &str = "/apis/batch/v1/namespaces/default/jobs/sum";
const THINGS: &str = "/apis/test.example/v1/namespaces/default/things";

/// Starts a component that connects to the API server as an administrator.
pub fn start_component(binary: &Path, api: &ApiServer, flags: &[String]) -> CapturedProcess {
    let kubeconfig = api.file("kubeconfig");
    let text = json!({
        "apiVersion": "v1", "kind": "Config", "current-context": "c",
        "clusters": [{"name": "c", "cluster": {"server": api.url(), "insecure-skip-tls-verify": true}}],
        "users": [{"name": "c", "user": {"token": "secret"}}],
        "contexts": [{"name": "c", "context": {"cluster": "c", "user": "c"}}],
    });
    std::fs::write(&kubeconfig, text.to_string()).expect("the file can be written");
    let mut command = Command::new(binary);
    command.arg(format!("--kubeconfig={kubeconfig}")).args(["--leader-elect=false", "--secure-port=0"]);
    CapturedProcess::spawn(command.args(flags))
}

pub fn pod_template(image: &str, restarts: &str) -> Value {
    json!({
        "metadata": {"labels": {"app": "web"}},
        "spec": {"restartPolicy": restarts, "containers": [{"name": "c", "image": image}]},
    })
}

pub fn create(api: &ApiServer, path: &str, object: &Value) {
    let (status, response) = api.request("POST", path, object);
    // 409 means that the leader was killed after the write took effect, but before it responded.
    assert!(matches!(status, 201 | 409), "{path}: {status} {response}");
}

/// Returns true when all replicas of the deployment are updated and available.
fn is_rolled_out(api: &ApiServer) -> bool {
    let (_, deployment) = api.get(DEPLOYMENT);
    let status = &deployment["status"];
    status["observedGeneration"] == deployment["metadata"]["generation"]
        && ["replicas", "updatedReplicas", "availableReplicas"].iter().all(|field| status[*field] == REPLICAS)
}

pub fn define_custom_resource(api: &ApiServer) {
    let schema = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
    let definition = json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": "things.test.example"},
        "spec": {
            "group": "test.example", "scope": "Namespaced",
            "names": {"plural": "things", "singular": "thing", "kind": "Thing"},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}],
        },
    });
    create(api, "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", &definition);
}

#[tokio::test]
async fn control_plane_survives_a_leader_crash() {
    let names = ["kube-apiserver", "kubectl", "kube-controller-manager", "kube-scheduler"];
    let binaries = names.map(|name| peer_or_skip(TEST, name));
    let [Some(api_server), Some(kubectl), Some(controllers), Some(scheduler)] = &binaries else { return };
    let mut store = Store::start().await;
    let api = Arc::new(ApiServer::start((api_server, kubectl), &store, &["--etcd-compaction-interval=10s"]));
    api.wait_until_ready().await;
    let key = format!("--service-account-private-key-file={}", api.file("apiserver.key"));
    let _components = [start_component(controllers, &api, &[key]), start_component(scheduler, &api, &[])];
    let _kubelets = Kubelets::start(&api, NODES);
    until("the service account exists", async || {
        api.get("/api/v1/namespaces/default/serviceaccounts/default").0 == 200
    })
    .await;

    let deployment = json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web"},
        "spec": {"replicas": REPLICAS, "selector": {"matchLabels": {"app": "web"}}, "template": pod_template("one", "Always")},
    });
    create(&api, "/apis/apps/v1/namespaces/default/deployments", &deployment);
    until("the deployment is available", async || is_rolled_out(&api)).await;

    // The leader is killed while the pods are replaced.
    let image = json!({"spec": {"template": pod_template("two", "Always")}});
    until("the rollout begins", async || api.merge(DEPLOYMENT, &image) == 200).await;
    kill_leader(&mut store.members).await;
    let job = json!({
        "apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "sum"},
        "spec": {"completions": 6, "parallelism": 3, "template": pod_template("once", "Never")},
    });
    until("the job is created", async || {
        matches!(api.request("POST", "/apis/batch/v1/namespaces/default/jobs", &job).0, 201 | 409)
    })
    .await;
    until("the rollout ends", async || is_rolled_out(&api)).await;
    until("the job is done", async || api.get(JOB).1["status"]["succeeded"] == 6).await;

    define_custom_resource(&api);
    let thing =
        json!({"apiVersion": "test.example/v1", "kind": "Thing", "metadata": {"name": "a"}, "size": 7});
    until("the custom resource is created", async || {
        matches!(api.request("POST", THINGS, &thing).0, 201 | 409)
    })
    .await;
    assert_eq!(api.get(THINGS).1["items"][0]["size"], 7);

    let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "gone"}});
    create(&api, "/api/v1/namespaces", &namespace);
    create(&api, "/api/v1/namespaces/gone/configmaps", &super::config_map("left"));
    api.request("DELETE", "/api/v1/namespaces/gone", &Value::Null);
    until("the namespace is deleted with its contents", async || api.get("/api/v1/namespaces/gone").0 == 404)
        .await;
    until("every member has compacted", async || {
        let compacted =
            |member: &crate::support::server::Server| member.metric("etcd_debugging_mvcc_compact_revision");
        store.members.iter().all(|member| compacted(member) > 0.0)
    })
    .await;
}
