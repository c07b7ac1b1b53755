//! Tests that one command restores a deleted namespace and its objects from a compressed snapshot or a continuous
//! backup, after the controllers have removed them.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};

use super::control_plane::{create, define_custom_resource, pod_template, start_component};
use super::undo::run;
use super::{ApiServer, Store, config_map};
use crate::follow::{Follower, empty_target, tls_flags, with_client_certificates};
use crate::support::peers::peer_or_skip;
use crate::support::server::{Server, decklog_program};
use crate::support::until::until;

/// The namespace is called `specs` on purpose: the keys of all services, `/registry/services/specs/…`, also contain
/// that path segment.
const NAMESPACE: &str = "/api/v1/namespaces/specs";
const RESOURCES: [(&str, &str); 10] = [
    ("api/v1", "configmaps"),
    ("api/v1", "secrets"),
    ("api/v1", "services"),
    ("api/v1", "endpoints"),
    ("api/v1", "serviceaccounts"),
    ("api/v1", "pods"),
    ("apis/apps/v1", "deployments"),
    ("apis/apps/v1", "replicasets"),
    ("apis/discovery.k8s.io/v1", "endpointslices"),
    ("apis/test.example/v1", "things"),
];

fn path_of(resource: &str) -> String {
    let (group, _) = RESOURCES.iter().find(|(_, known)| *known == resource).expect("a listed resource");
    format!("/{group}/namespaces/specs/{resource}")
}

/// Returns the UID and data of each object in the namespace, keyed by resource and name.
fn objects(api: &ApiServer) -> BTreeMap<(&'static str, String), [Value; 2]> {
    let mut objects = BTreeMap::new();
    for (_, resource) in RESOURCES {
        for item in api.get(&path_of(resource)).1["items"].as_array().into_iter().flatten() {
            let name = item["metadata"]["name"].to_string();
            objects.insert((resource, name), [item["metadata"]["uid"].clone(), item["data"].clone()]);
        }
    }
    objects
}

async fn fill_namespace(api: &ApiServer) {
    define_custom_resource(api);
    create(api, "/api/v1/namespaces", &json!({ "metadata": { "name": "specs" } }));
    let (metadata, labels) = (json!({ "name": "web" }), json!({ "app": "web" }));
    let deployment = json!({ "replicas": 2, "selector": { "matchLabels": labels }, "template": pod_template("web", "Always") });
    for (resource, object) in [
        ("configmaps", config_map("prices")),
        ("secrets", json!({ "metadata": metadata, "stringData": { "code": "1234" } })),
        (
            "services",
            json!({ "metadata": metadata, "spec": { "selector": labels, "ports": [{ "port": 80 }] } }),
        ),
        ("deployments", json!({ "metadata": metadata, "spec": deployment })),
        ("things", json!({ "apiVersion": "test.example/v1", "kind": "Thing", "metadata": metadata })),
    ] {
        until(resource, async || matches!(api.request("POST", &path_of(resource), &object).0, 201 | 409))
            .await;
    }
    // There are two pods, and the controllers add a second ConfigMap.
    until("the controllers have added their objects", async || objects(api).len() == RESOURCES.len() + 2)
        .await;
}

async fn check_namespace_on(test: &str, server: &Path) {
    let binaries =
        ["kube-apiserver", "kubectl", "kube-controller-manager"].map(|name| peer_or_skip(test, name));
    let [Some(api_server), Some(kubectl), Some(controllers)] = &binaries else { return };
    let ((dir, authority), server) = (crate::tls::authority(), Server::start(server, &[]).await);
    let (dir_path, url) = (dir.path().to_owned(), server.launch.client_url());
    let store = Store { members: vec![server], urls: vec![url.clone()], authority, _dir: dir };
    let providers = json!([{ "aescbc": { "keys": [{ "name": "first", "secret": "A".repeat(43) + "=" }] } }]);
    let encryption = json!({
        "apiVersion": "apiserver.config.k8s.io/v1", "kind": "EncryptionConfiguration",
        "resources": [{ "resources": ["secrets"], "providers": providers }],
    });
    fs::write(dir_path.join("encryption"), encryption.to_string()).expect("written");
    let encryption = format!("--encryption-provider-config={}", dir_path.join("encryption").display());
    let flags = ["--etcd-cafile=", "--etcd-certfile=", "--etcd-keyfile=", &encryption];
    let api = ApiServer::start((api_server, kubectl), &store, &flags);
    api.wait_until_ready().await;
    let key = [format!("--service-account-private-key-file={}", api.file("apiserver.key"))];
    let decklog = |args: &str| {
        run(Command::new(decklog_program())
            .args(args.split(' '))
            .current_dir(&dir_path)
            .env("TMPDIR", &dir_path))
    };
    let restore =
        |flags: &str| decklog(&format!("restore --into {url} --command-timeout=60s --from {flags}"));

    let manager = start_component(controllers, &api, &key);
    fill_namespace(&api).await;
    let before = objects(&api);
    decklog(&format!("snapshot save good --endpoints {url}")).expect("saved");
    run(Command::new("gzip").arg(dir_path.join("good"))).expect("packed");

    // Without its controller, the namespace stays terminating.
    drop(manager);
    assert_eq!(api.request("DELETE", NAMESPACE, &json!({})).0, 200);
    decklog(&format!("snapshot save late --endpoints {url}")).expect("saved");
    let output = restore("good.gz --namespace specs").expect_err("it is terminating");
    assert!(output.contains("still terminating in the cluster"), "{output}");
    let since = api.get(NAMESPACE).1["metadata"]["deletionTimestamp"].as_str().expect("a time").to_owned();
    let manager = start_component(controllers, &api, &key);
    until("the namespace is gone", async || api.get(NAMESPACE).0 == 404).await;
    drop(manager);
    assert_eq!(objects(&api), BTreeMap::new());
    let output = restore("late --namespace specs").expect_err("it was terminating");
    assert!(output.contains(&format!("from before {since}")), "{output}");

    let output = restore("good.gz --namespace specs").expect("put back");
    println!("{output}");
    assert!(output.contains("  2  pods\n") && output.contains("aescbc key \"first\": 1."), "{output}");
    assert!(output.contains(&format!("Keys restored: {}\n", before.len() + 1)), "{output}");
    until("the API server has all objects", async || objects(&api) == before).await;

    // Once the garbage collector deletes this new orphan, it has also seen all restored objects.
    let _manager = start_component(controllers, &api, &key);
    let mut orphan = config_map("orphan");
    orphan["metadata"]["ownerReferences"] =
        json!([{ "apiVersion": "v1", "kind": "Secret", "name": "no", "uid": "0" }]);
    create(&api, &path_of("configmaps"), &orphan);
    until("the orphan is collected", async || api.get(&(path_of("configmaps") + "/orphan")).0 == 404).await;
    assert_eq!(objects(&api), before);
    assert_eq!(api.request("DELETE", &(path_of("secrets") + "/web"), &json!({})).0, 200);
    restore("good.gz --only /registry/secrets/specs/web").expect("put back");
    until("the secret is back", async || objects(&api) == before).await;
    assert_eq!(api.merge(&(path_of("deployments") + "/web"), &json!({ "spec": { "replicas": 3 } })), 200);
    until("the deployment gets a third pod", async || objects(&api).len() == before.len() + 1).await;
}

#[tokio::test]
async fn a_deleted_namespace_is_restored_into_decklog() {
    check_namespace_on("a_deleted_namespace_is_restored_into_decklog", decklog_program()).await;
}

#[tokio::test]
async fn a_deleted_namespace_is_restored_into_etcd() {
    if let Some(etcd) = peer_or_skip("a_deleted_namespace_is_restored_into_etcd", "etcd") {
        check_namespace_on("a_deleted_namespace_is_restored_into_etcd", &etcd).await;
    }
}

/// `decklog backup follow` writes the backup, while the API server compacts etcd often.
#[tokio::test]
async fn a_deleted_namespace_is_restored_into_a_followed_etcd() {
    let find = |name| peer_or_skip("a_deleted_namespace_is_restored_into_a_followed_etcd", name);
    let binaries = ["kube-apiserver", "kubectl", "kube-controller-manager", "etcd"].map(find);
    let [Some(api_server), Some(kubectl), Some(controllers), Some(etcd)] = &binaries else { return };
    let ((_dir, authority), backup) = (crate::tls::authority(), empty_target());
    let (launch, url) = with_client_certificates(etcd, &authority);
    let (_etcd, tls) = (Server::launch(launch).await, tls_flags(&authority));
    let tls = tls.each_ref().map(String::as_str);
    let follower = Follower::start(&backup, &url, &tls).await;
    let urls = std::slice::from_ref(&url);
    let api =
        ApiServer::start_on((api_server, kubectl), urls, &authority, &["--etcd-compaction-interval=10s"]);
    api.wait_until_ready().await;
    let key = [format!("--service-account-private-key-file={}", api.file("apiserver.key"))];
    let manager = start_component(controllers, &api, &key);
    fill_namespace(&api).await;
    let (before, time) = (objects(&api), follower.restorable_time(&backup).await);

    assert_eq!(api.request("DELETE", NAMESPACE, &json!({})).0, 200);
    until("the namespace is gone", async || api.get(NAMESPACE).0 == 404).await;
    drop(manager);
    assert_eq!(objects(&api), BTreeMap::new());
    let flags = ["--time", &time, "--namespace=specs", "--into", &url, "--command-timeout=60s"];
    backup.restore(&[&flags[..], &tls].concat()).await.succeeds_with(&["  2  pods\n"]);
    until("the API server has all objects", async || objects(&api) == before).await;
    follower.stop().await;
    assert!(!backup.verify().await.succeeds_with(&["intact"]).text.contains("GAP"));
}
