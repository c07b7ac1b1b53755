//! Tests restoring deleted Kubernetes objects from the continuous backup or a snapshot, under a running API server.

use std::process::Command;

use serde_json::json;

use super::control_plane::{create, define_custom_resource};
use super::{ApiServer, CONFIG_MAPS, SHARED, Store};
use crate::support::captured::CapturedProcess;
use crate::support::peers::peer_or_skip;
use crate::support::server::{Server, decklog_program};
use crate::support::until::{LIMIT, until, wait_for};

const TEST: &str = "deleted_objects_come_back_from_the_backup";

/// Runs a command. Returns its stdout if it succeeds, or its stdout and stderr as the error.
pub fn run(command: &mut Command) -> Result<String, String> {
    let output = CapturedProcess::run(command, "", LIMIT)?;
    if output.code == Some(0) {
        Ok(output.stdout_text())
    } else {
        Err(output.stdout_text() + &output.stderr_text())
    }
}

#[tokio::test]
async fn deleted_objects_come_back_from_the_backup() {
    let binaries = ["kube-apiserver", "kubectl"].map(|name| peer_or_skip(TEST, name));
    let [Some(api_server), Some(kubectl)] = &binaries else { return };
    let dir = tempfile::tempdir().expect("a temporary folder");
    let backup = dir.path().join("backup").display().to_string();
    let store = Store::start_with(&[format!("--backup-to={backup}")]).await;
    let api = ApiServer::start((api_server, kubectl), &store, &[]);
    api.wait_until_ready().await;
    let kubectl = |command_line: &str| {
        let mut command = Command::new(kubectl);
        command.arg(format!("--server=http://127.0.0.1:{}", api.port)).arg("--cache-dir").arg(dir.path());
        run(command.arg("--namespace=shop").args(command_line.split(' '))).expect(command_line)
    };
    let decklog = |args: &[&str]| run(Command::new(decklog_program()).args(args));
    kubectl("create namespace shop");
    kubectl("create configmap prices --from-literal=tea=3");
    kubectl("create secret generic till --from-literal=code=1234");
    kubectl("create deployment web --image=web --replicas=2");
    let show = "get configmaps,secrets,deployments --output=custom-columns=:metadata.name,:metadata.uid,:data,:spec.replicas";
    let before = kubectl(show);
    assert!(before.contains("map[tea:3]") && before.contains("till") && before.contains("web"), "{before}");

    let time = chrono::Utc::now().to_rfc3339();
    kubectl("delete configmaps,secrets,deployments --all");
    assert_eq!(kubectl(show).trim(), "");
    let prefixes =
        ["configmaps", "secrets", "deployments"].map(|kind| format!("--prefix=/registry/{kind}/shop/"));
    let prefixes = prefixes.each_ref().map(String::as_str);
    until("the backup shows the deletions", async || {
        let changes = decklog(&[&["backup", "changes", &backup], &prefixes[..]].concat());
        changes.is_ok_and(|changes| changes.matches("  deleted  /registry/").count() == 3)
    })
    .await;

    let tls = [("cacert", "ca.crt"), ("cert", "client.crt"), ("key", "client.key")];
    let tls = tls.map(|(flag, file)| format!("--{flag}={}", store.authority.file(file)));
    let restore = ["restore", "--from", &backup, "--time", &time, "--into", &store.urls.join(",")];
    let output = decklog(&[&restore[..], &prefixes, &tls.each_ref().map(String::as_str)].concat());
    assert!(output.as_ref().is_ok_and(|output| output.contains("Keys restored: 3")), "{output:?}");
    assert_eq!(kubectl(show), before);
    kubectl("scale deployment web --replicas=3");

    let into = ["restore", "--from", &backup, "--into", &store.urls.join(",")].map(str::to_owned);
    let restore =
        |flags: &str| run(Command::new(decklog_program()).args(&into).args(&tls).args(flags.split(' ')));
    check_objects_with_finalizers(&api, &backup, restore).await;
}

/// Returns the number that directly follows `text` in a command's output.
pub fn number_after(output: &str, text: &str) -> Option<i64> {
    output.split_once(text)?.1.split(|letter: char| !letter.is_ascii_digit()).next()?.parse().ok()
}

/// Checks that objects with finalizers are never restored with a `deletionTimestamp`. The API server would delete such
/// a custom resource definition again, with all its live objects.
async fn check_objects_with_finalizers(
    api: &ApiServer,
    backup: &str,
    restore: impl Fn(&str) -> Result<String, String>,
) {
    const CLAIMS: &str = "/api/v1/namespaces/shop/persistentvolumeclaims";
    const CLAIM_KEY: &str = "/registry/persistentvolumeclaims/shop/data";
    const DEFINITION: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions/things.test.example";
    const DEFINITION_KEY: &str =
        "/registry/apiextensions.k8s.io/customresourcedefinitions/things.test.example";
    const THINGS: &str = "/apis/test.example/v1/namespaces/shop/things";
    let is_intact = |path: &str| {
        let (status, object) = api.get(path);
        status == 200 && object["metadata"]["deletionTimestamp"].is_null()
    };
    let claim = format!("{CLAIMS}/data");
    let spec = json!({ "accessModes": ["ReadWriteOnce"], "resources": { "requests": { "storage": "1Gi" } } });
    create(api, CLAIMS, &json!({ "metadata": { "name": "data" }, "spec": spec }));
    define_custom_resource(api);
    for path in [claim.as_str(), DEFINITION] {
        assert_eq!(api.request("DELETE", path, &json!({})).0, 200);
    }
    // Remove the claim's finalizer by hand, because no controller manager is running.
    assert_eq!(api.merge(&claim, &json!({ "metadata": { "finalizers": null } })), 200);
    until("both are gone", async || api.get(&claim).0 == 404 && api.get(DEFINITION).0 == 404).await;
    define_custom_resource(api);
    let thing = json!({ "apiVersion": "test.example/v1", "kind": "Thing", "metadata": { "name": "live" } });
    until("the thing exists", async || matches!(api.request("POST", THINGS, &thing).0, 201 | 409)).await;

    let deleted_at = async |key: &str| {
        let changes =
            || run(Command::new(decklog_program()).args(["backup", "changes", backup, "--prefix", key]));
        let deletion = wait_for(async || {
            number_after(changes().ok()?.lines().find(|line| line.contains("  deleted  "))?, "revision ")
        });
        deletion.await.expect("the backup shows the deletion")
    };
    let late = deleted_at(DEFINITION_KEY).await - 1;
    let output =
        restore(&format!("--only {DEFINITION_KEY} --overwrite --revision {late}")).expect_err("too late");
    assert!(is_intact(DEFINITION) && is_intact(&format!("{THINGS}/live")), "{output}");
    let intact = number_after(&output, "try --revision ").expect(&output);
    let output = restore(&format!("--only {DEFINITION_KEY} --overwrite --revision {intact} --dry-run"))
        .expect_err("it was recreated");
    assert!(output.contains("recreated, stays") && !output.contains("terminating"), "{output}");

    deleted_at(CLAIM_KEY).await;
    let output = restore(&format!("--only {CLAIM_KEY}")).expect_err("it is gone");
    let intact = number_after(&output, "at --revision ").expect(&output);
    restore(&format!("--only {CLAIM_KEY} --revision {intact}")).expect("put back");
    until("the claim is back", async || is_intact(&claim)).await;
}

#[tokio::test]
async fn a_config_map_is_restored_from_a_snapshot_into_etcd() {
    let find = |name| peer_or_skip("a_config_map_is_restored_from_a_snapshot_into_etcd", name);
    let [Some(api_server), Some(kubectl), Some(etcd)] = &["kube-apiserver", "kubectl", "etcd"].map(find)
    else {
        return;
    };
    let (dir, authority) = crate::tls::authority();
    let (dir_path, server) = (dir.path().to_owned(), Server::start(etcd, &[]).await);
    let url = server.launch.client_url();
    let store = Store { members: vec![server], urls: vec![url.clone()], authority, _dir: dir };
    let start_api = async |store: &Store| {
        let api = ApiServer::start(
            (api_server, kubectl),
            store,
            &["--etcd-cafile=", "--etcd-certfile=", "--etcd-keyfile="],
        );
        api.wait_until_ready().await;
        api
    };
    let decklog = |args: &str| {
        let mut command = Command::new(decklog_program());
        command.args(args.split(' ')).current_dir(&dir_path).env("TMPDIR", &dir_path);
        command
    };
    let api = start_api(&store).await;
    let shared = json!({ "metadata": { "name": "shared" }, "data": { "tea": "3" } });
    until("the namespace takes the object", async || api.request("POST", CONFIG_MAPS, &shared).0 == 201)
        .await;
    let before = api.get(SHARED).1;
    run(&mut decklog(&format!("snapshot save saved --endpoints {url}"))).expect("saved");
    assert_eq!((api.request("DELETE", SHARED, &json!({})).0, api.get(SHARED).0), (200, 404));
    let restore = format!("restore --from saved --prefix /registry/configmaps/default/ --into {url}");
    run(&mut decklog(&restore)).expect("put back");
    let after = api.get(SHARED).1;
    assert_eq!((&after["metadata"]["uid"], &after["data"]), (&before["metadata"]["uid"], &shared["data"]));
    drop(api);

    // An API server also starts on a writable copy of the snapshot.
    let copy = CapturedProcess::spawn(&mut decklog("open saved --writable"));
    let banner = String::from_utf8(copy.wait_for_lines(4, LIMIT).expect("it serves")).expect("text");
    let (_, endpoint) = banner.trim().rsplit_once('=').expect("an endpoint");
    let store = Store { urls: vec![endpoint.to_owned()], ..store };
    assert_eq!(start_api(&store).await.get(SHARED).1, before);
    drop(copy);
}
