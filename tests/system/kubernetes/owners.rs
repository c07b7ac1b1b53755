//! Tests `restore --into` with Kubernetes objects that have owner references, while the real garbage collector runs.

use std::path::PathBuf;
use std::process::Command;

use serde_json::{Value, json};
use tempfile::TempDir;

use super::control_plane::{create, define_custom_resource, start_component};
use super::undo::{number_after, run};
use super::{ApiServer, CONFIG_MAPS, Store, config_map, version_of};
use crate::support::captured::CapturedProcess;
use crate::support::peers::peer_or_skip;
use crate::support::server::{Server, decklog_program};
use crate::support::until::until;

const THINGS: &str = "/apis/test.example/v1/namespaces/default/things";
const SECRETS: &str = "/api/v1/namespaces/default/secrets";
const CLAIMS: &str = "/api/v1/namespaces/default/persistentvolumeclaims";
const THING_KEY: &str = "/registry/test.example/things/default/db";
const SECRET_KEY: &str = "/registry/secrets/default/db";
const CLAIM_KEY: &str = "/registry/persistentvolumeclaims/default/db";

/// An API server on a single member with a continuous backup. Every object that the tests restore is named `db`.
struct Cluster {
    api: ApiServer,
    store: Store,
    controllers: PathBuf,
    backup: TempDir,
}

impl Cluster {
    async fn start(test: &str) -> Option<Self> {
        let binaries =
            ["kube-apiserver", "kubectl", "kube-controller-manager"].map(|name| peer_or_skip(test, name));
        let [Some(api_server), Some(kubectl), Some(controllers)] = binaries else { return None };
        let (backup, (dir, authority)) =
            (tempfile::tempdir().expect("a temporary folder"), crate::tls::authority());
        let mut server =
            Server::start(decklog_program(), &[&format!("--backup-to={}", backup.path().display())]).await;
        assert!(server.wait_for_log("wrote a full backup").await);
        let urls = vec![server.launch.client_url()];
        let store = Store { members: vec![server], urls, authority, _dir: dir };
        let flags = ["--etcd-cafile=", "--etcd-certfile=", "--etcd-keyfile="];
        let api = ApiServer::start((&api_server, &kubectl), &store, &flags);
        api.wait_until_ready().await;
        define_custom_resource(&api);
        until("the custom resource is served", async || api.get(THINGS).0 == 200).await;
        Some(Self { api, store, controllers, backup })
    }

    async fn start_controllers(&self) -> CapturedProcess {
        let flags = ["--controllers=garbagecollector,pvc-protection".to_owned()];
        let manager = start_component(&self.controllers, &self.api, &flags);
        self.wait_for_collection().await;
        manager
    }

    /// Waits until the garbage collector has seen all existing objects, by creating an orphan and waiting for its
    /// deletion.
    async fn wait_for_collection(&self) {
        let mut orphan = config_map("orphan");
        orphan["metadata"]["ownerReferences"] =
            json!([{ "apiVersion": "v1", "kind": "Secret", "name": "no", "uid": "0" }]);
        create(&self.api, CONFIG_MAPS, &orphan);
        let path = format!("{CONFIG_MAPS}/orphan");
        until("the orphan is collected", async || self.api.get(&path).0 == 404).await;
    }

    /// Creates an object named `db`, optionally with an owner. Returns the object as stored.
    async fn create(&self, resource: &str, mut object: Value, owner: Option<&Value>) -> Value {
        object["metadata"] = json!({ "name": "db" });
        if let Some(uid) = owner.map(|owner| &owner["metadata"]["uid"]) {
            object["metadata"]["ownerReferences"] =
                json!([{ "apiVersion": "test.example/v1", "kind": "Thing", "name": "db", "uid": uid }]);
        }
        until(resource, async || matches!(self.api.request("POST", resource, &object).0, 201 | 409)).await;
        self.get(resource).expect("it was created")
    }

    fn get(&self, resource: &str) -> Option<Value> {
        let (status, object) = self.api.get(&format!("{resource}/db"));
        assert!(matches!(status, 200 | 404), "{status} {object}");
        (status == 200).then_some(object)
    }

    fn uid(&self, resource: &str) -> Option<Value> {
        self.get(resource).map(|object| object["metadata"]["uid"].clone())
    }

    fn delete(&self, resource: &str, options: &Value) {
        assert_eq!(self.api.request("DELETE", &format!("{resource}/db"), options).0, 200);
    }

    /// Waits until the backup has the deletion of a key, and returns the revision before it.
    async fn revision_before_deletion(&self, key: &str) -> i64 {
        let mut revision = None;
        until("the backup shows the deletion", async || {
            let mut command = Command::new(decklog_program());
            command.args(["backup", "changes", "--prefix", key]).arg(self.backup.path());
            let changes = run(&mut command).unwrap_or_default();
            let deletion = changes.lines().find(|line| line.contains("  deleted  "));
            revision = deletion.and_then(|line| number_after(line, "revision "));
            revision.is_some()
        })
        .await;
        revision.expect("it was found") - 1
    }

    fn restore(&self, flags: &str) -> Result<String, String> {
        let mut command = Command::new(decklog_program());
        command.args(["restore", "--command-timeout=60s", "--into", &self.store.urls[0], "--from"]);
        run(command.arg(self.backup.path()).args(flags.split(' ')))
    }
}

fn thing() -> Value {
    json!({ "apiVersion": "test.example/v1", "kind": "Thing" })
}

fn secret(password: &str) -> Value {
    json!({ "stringData": { "password": password } })
}

fn claim() -> Value {
    json!({ "spec": { "accessModes": ["ReadWriteOnce"], "resources": { "requests": { "storage": "1Gi" } } } })
}

#[tokio::test]
async fn a_restore_does_not_make_the_garbage_collector_delete_live_objects() {
    let test = "a_restore_does_not_make_the_garbage_collector_delete_live_objects";
    let Some(cluster) = Cluster::start(test).await else { return };
    let manager = cluster.start_controllers().await;
    let owner = cluster.create(THINGS, thing(), None).await;
    let good = version_of(&cluster.create(SECRETS, secret("old"), Some(&owner)).await);
    cluster.delete(THINGS, &json!({}));
    cluster.revision_before_deletion(SECRET_KEY).await;
    let owner = cluster.create(THINGS, thing(), None).await;
    cluster.create(SECRETS, secret("new"), Some(&owner)).await;
    cluster.create(CLAIMS, claim(), Some(&owner)).await;
    let live = || [THINGS, SECRETS, CLAIMS].map(|resource| cluster.get(resource));
    let before = live();

    let only = cluster.restore(&format!("--only {SECRET_KEY} --revision {good} --overwrite"));
    drop(manager);
    let all = cluster.restore(&format!("--namespace default --revision {good} --overwrite"));
    let _manager = cluster.start_controllers().await;
    assert_eq!(live(), before, "{only:?} {all:?}");
    for (output, recreated) in [(only, 1), (all, 2)] {
        let output = output.expect_err("objects were skipped");
        assert!(
            output.matches("recreated, stays").count() == recreated && output.contains("decklog open"),
            "{output}"
        );
    }
    let preview = cluster.restore(&format!("--only {SECRET_KEY} --revision {good} --dry-run"));
    assert!(preview.as_ref().is_ok_and(|output| !output.contains("--overwrite")), "{preview:?}");

    // An object that was only edited is replaced.
    let edited = cluster.get(SECRETS).expect("it is live");
    assert_eq!(cluster.api.merge(&format!("{SECRETS}/db"), &secret("wrong")), 200);
    cluster.delete(CLAIMS, &json!({}));
    cluster.revision_before_deletion(CLAIM_KEY).await;
    let flags = format!("--only {SECRET_KEY} --revision {} --overwrite", version_of(&edited));
    cluster.restore(&flags).expect("replaced");
    cluster.wait_for_collection().await;
    assert_eq!(cluster.get(SECRETS).expect("it is live")["data"], edited["data"]);
}

#[tokio::test]
async fn a_restore_reports_lost_owners_and_revisions_of_terminating_objects() {
    let test = "a_restore_reports_lost_owners_and_revisions_of_terminating_objects";
    let Some(cluster) = Cluster::start(test).await else { return };
    let manager = cluster.start_controllers().await;
    let owner = cluster.create(THINGS, thing(), None).await;
    let good = version_of(&cluster.create(SECRETS, secret("old"), Some(&owner)).await);
    cluster.create(CLAIMS, claim(), None).await;
    let uids = || [THINGS, SECRETS, CLAIMS].map(|resource| cluster.uid(resource));
    let before = uids();
    // Without the controllers, the claim and the Thing stay terminating, and the Secret stays intact.
    drop(manager);
    cluster.delete(CLAIMS, &json!({}));
    cluster.delete(THINGS, &json!({ "propagationPolicy": "Foreground" }));
    let late = version_of(&cluster.get(THINGS).expect("it is terminating"));
    let manager = cluster.start_controllers().await;
    for key in [THING_KEY, SECRET_KEY, CLAIM_KEY] {
        cluster.revision_before_deletion(key).await;
    }

    let warning = format!("{SECRET_KEY} is owned by Thing db with UID {}", owner["metadata"]["uid"]);
    let warning = warning.replace('"', "");
    let output = cluster.restore(&format!("--only {SECRET_KEY} --revision {good}")).expect("restored");
    until("the Secret is collected again", async || cluster.get(SECRETS).is_none()).await;
    assert!(output.contains(&warning) && output.contains("select it too"), "{output}");

    drop(manager);
    let output = cluster.restore(&format!("--namespace default --revision {late}")).expect_err("too late");
    assert!(output.contains(&warning) && output.contains("delete them again: 2."), "{output}");
    let revisions = [CLAIM_KEY, THING_KEY].map(|key| {
        let revision = number_after(&output, &format!("--only {key} --revision ")).expect(&output);
        cluster.restore(&format!("--only {key} --revision {revision}")).expect("it was intact");
        revision
    });
    assert!(revisions[0] < revisions[1], "{output}");
    let _manager = cluster.start_controllers().await;
    assert_eq!(uids(), before);
}
