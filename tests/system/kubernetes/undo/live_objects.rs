//! Tests restores next to live objects. In most of these cases, copying the old key into the store would delete live
//! objects or make a kind unreadable. `--into` must refuse, and the manifests must do no harm.

use serde_json::{Value, json};

use super::{ControlPlane, KEYS, Store};

const OWNED_CONFIG_MAPS: usize = 300;
const DEFINITIONS: &str = "/tenant/a/apiextensions.k8s.io/customresourcedefinitions";
const LIVE_KINDS: &str = "configmaps,deployments,pods,replicasets,secrets,services,widgets.v1.test.example";
const POD_PHASES: &str = "pods -o jsonpath='{.items[*].status.phase}'";

/// Returns an object whose controller is the live Secret `owner`.
fn owned(plane: &ControlPlane, kind: &str, name: &str, owner: &str) -> Value {
    let uid = &plane.api.get(&format!("/api/v1/namespaces/default/secrets/{owner}")).1["metadata"]["uid"];
    let owners =
        json!([{ "apiVersion": "v1", "kind": "Secret", "name": owner, "uid": uid, "controller": true }]);
    json!({ "apiVersion": "v1", "kind": kind, "metadata": { "name": name, "ownerReferences": owners } })
}

async fn create_old_objects(plane: &ControlPlane) {
    plane.create(include_str!("definitions.yaml"));
    plane.run(
        "kubectl create deployment web --image=web --replicas=2
        kubectl create configmap settings --from-literal host=primary
        for name in password parent recreated; do kubectl create secret generic $name --from-literal code=old; done
        kubectl create service clusterip old-address --tcp=80 --clusterip=10.96.0.50
        kubectl create service nodeport old-port --tcp=80 --node-port=30050",
    );
    plane.wait_for_custom_kinds(3).await;
    let mut items = vec![
        json!({ "apiVersion": "test.example/v1alpha1", "kind": "Widget", "metadata": { "name": "old" } }),
        json!({ "apiVersion": "test.example/v2", "kind": "Gadget", "metadata": { "name": "a" }, "spec": {} }),
        owned(plane, "Secret", "adopted", "parent"),
    ];
    let names = (0..OWNED_CONFIG_MAPS).map(|number| format!("owned-{number}"));
    items.extend(names.map(|name| owned(plane, "ConfigMap", &name, "parent")));
    plane.create(&json!({ "apiVersion": "v1", "kind": "List", "items": items }).to_string());
    plane.wait_for(POD_PHASES, "Pending Pending").await;
}

async fn replace_with_live_objects(plane: &ControlPlane) {
    plane.run(
        r#"kubectl patch configmap settings --patch '{"data": {"host": "staging", "added": "1"}}'
        kubectl patch secret password --patch '{"stringData": {"code": "new", "added": "1"}}'
        kubectl delete secret/recreated service/old-address service/old-port widget/old
        kubectl delete pods --all
        kubectl create secret generic recreated --from-literal code=new
        kubectl create service clusterip new-address --tcp=80 --clusterip=10.96.0.50
        kubectl create service nodeport new-port --tcp=80 --node-port=30050
        kubectl patch crd widgets.test.example --type=json --patch '[
            {"op": "copy", "from": "/spec/versions/0", "path": "/spec/versions/1"},
            {"op": "replace", "path": "/spec/versions/0/storage", "value": false},
            {"op": "replace", "path": "/spec/versions/1/name", "value": "v1"}]'
        kubectl patch crd widgets.test.example --subresource=status --patch '{"status": {"storedVersions": ["v1"]}}'
        kubectl patch crd widgets.test.example --type=json --patch '[{"op": "remove", "path": "/spec/versions/0"}]'
        kubectl delete crd gadgets.test.example gizmos.test.example
        rm -r .kube/cache"#,
    );
    plane.wait_for("widgets.v1.test.example -o name", "").await;
    plane.create("{apiVersion: test.example/v1, kind: Widget, metadata: {name: live}}");
    plane.create(&owned(plane, "ConfigMap", "dependent", "recreated").to_string());
    let mut adopted = owned(plane, "Secret", "adopted", "password");
    adopted["stringData"] = json!({ "added": "1" });
    assert_eq!(plane.api.merge("/api/v1/namespaces/default/secrets/adopted", &adopted), 200);
    plane.run("kubectl delete secret parent");
    let left = "configmap/dependent\nconfigmap/kube-root-ca.crt\nconfigmap/settings";
    plane.wait_for("configmaps -o name", left).await;
    plane.wait_for(POD_PHASES, "Pending Pending").await;
    plane.run(
        r#"kubectl patch $(kubectl get pods -o name) --subresource=status --patch '{"status": {"phase": "Running"}}'"#,
    );
}

/// Runs the restores that must leave every live object as it is. `at` selects the old revision.
async fn check_conflicts(plane: &ControlPlane, at: &str, old_pod: &str) {
    let restore = |flags: &str| plane.restore(&format!("{at} {flags}"));
    plane
        .to_manifests(&format!("{at} --prefix /tenant/a/pods/"))
        .fails_with(&["all selected objects were left out"]);
    // The ReplicaSet adopts a pod that is restored by name, and then deletes the one that does not run yet.
    restore(&format!("--only /tenant/a/pods/default/{old_pod}")).succeeds_with(&["created"]);
    plane.wait_for(POD_PHASES, "Running Running").await;

    restore("--only /tenant/a/test.example/widgets/default/old").fails_with(&["no matches for kind"]);
    restore(&format!("--only {DEFINITIONS}/widgets.test.example --overwrite"))
        .fails_with(&["storedVersions"]);
    restore("--only /tenant/a/services/specs/default/old-address").fails_with(&["already allocated"]);
    restore("--only /tenant/a/services/specs/default/old-port").fails_with(&["already allocated"]);
    restore("--only /tenant/a/secrets/default/recreated --overwrite").fails_with(&["UID in precondition"]);

    restore("--prefix /tenant/a/configmaps/default/owned-").succeeds_with(&[]);
    restore("--namespace default").fails_with(&["already exists", "secret/parent created"]);
    plane.wait_for_collection();
    let count = plane.run("kubectl get configmaps -o name | grep -c /owned-");
    assert_eq!(count.trim(), OWNED_CONFIG_MAPS.to_string());
}

/// Checks that an object gets its old data, but keeps its current owner. The old owner is gone.
fn check_overwrite_keeps_owners(plane: &ControlPlane, at: &str) {
    let mut expected = plane.objects("secret/adopted secret/password");
    expected.get_mut("Secret/adopted").and_then(Value::as_object_mut).expect("an object").remove("data");
    let restore = plane.to_manifests(&format!("{at} --only /tenant/a/secrets/default/adopted --overwrite"));
    plane.follow(&restore).succeeds_with(&["replaced"]);
    plane.wait_for_collection();
    assert_eq!(plane.objects("secret/adopted secret/password"), expected);
    // The object has changed since the manifest was written, so its owners may have changed too.
    plane.follow(&restore).fails_with(&["the object has been modified"]);
}

#[tokio::test]
async fn a_restore_harms_no_live_object() {
    let Some(store) = Store::decklog("a_restore_harms_no_live_object").await else { return };
    let plane = ControlPlane::start(store, &["--etcd-prefix=/tenant/a"]).await;
    create_old_objects(&plane).await;
    let (overwritten, deleted) =
        ("configmap/settings secret/password", "crd/gadgets.test.example crd/gizmos.test.example");
    let (old_values, old_definitions) = (plane.objects(overwritten), plane.objects(deleted));
    let old_pod = plane.run("kubectl get pods -o jsonpath={.items[0].metadata.name}");
    let at = format!("--revision {}", plane.store.mark().await);
    replace_with_live_objects(&plane).await;
    let live = plane.objects(LIVE_KINDS);
    plane.store.wait_for_backup().await;

    check_conflicts(&plane, &at, &old_pod).await;
    let after = plane.objects(LIVE_KINDS);
    live.iter().for_each(|(name, object)| assert_eq!(after.get(name), Some(object)));
    check_overwrite_keeps_owners(&plane, &at);

    let keys = "--only /tenant/a/configmaps/default/settings --only /tenant/a/secrets/default/password";
    plane.restore(&format!("{at} {keys} --overwrite")).succeeds_with(&["replaced"]);
    assert_eq!(plane.objects(overwritten), old_values);

    // kubectl looks up all kinds before it creates their definitions, so the custom resource may need a second run.
    let restore =
        plane.to_manifests(&format!("{at} --prefix {DEFINITIONS}/g --prefix /tenant/a/test.example/g"));
    plane.follow(restore.succeeds_with(&["repeat the command"]));
    plane.wait_for_custom_kinds(3).await;
    plane.follow(&restore);
    for (name, definition) in plane.objects(deleted) {
        assert_eq!(definition["spec"], old_definitions[&name]["spec"]);
    }
    assert_eq!(plane.run("kubectl get gadgets.test.example --no-headers"), "a     1\n");
}

#[tokio::test]
async fn a_retired_encryption_key_makes_no_secret_unreadable() {
    const PATH: &str = "/api/v1/namespaces/kube-system/secrets";
    const LOST: &str = "/registry/configmaps/kube-system/lost";
    let Some(store) = Store::decklog("a_retired_encryption_key_makes_no_secret_unreadable").await else {
        return;
    };
    let url = store.server.launch.client_url();
    let api = store.start_api(&url, ("retired", 2), &[]).await;
    let secret = json!({ "metadata": { "name": "old" }, "data": { "code": "MTIz" } });
    assert_eq!(api.request("POST", PATH, &secret).0, 201);
    let config_maps = PATH.replace("secrets", "configmaps");
    let lost = api.request("POST", &config_maps, &json!({ "metadata": { "name": "lost" } })).1;
    let good = store.mark().await.to_string();
    for path in [format!("{PATH}/old"), format!("{config_maps}/lost")] {
        assert_eq!(api.request("DELETE", &path, &json!({})).0, 200);
    }
    store.wait_for_backup().await;
    drop(api);

    // While no API server runs, a key can be copied as it is.
    let bypass =
        ["--revision", &good, "--only", LOST, "--into", &url, "--bypass-api-server", "--command-timeout=60s"];
    store.backup.restore(&bypass).await.succeeds_with(&["Keys restored: 1"]);
    let plane = ControlPlane::start(store, &[]).await;
    assert_eq!(plane.api.get(&format!("{config_maps}/lost")).1["metadata"]["uid"], lost["metadata"]["uid"]);

    let flags = format!("--revision {good} --only /registry/secrets/kube-system/old");
    plane.to_manifests(&flags).fails_with(&["the key \"retired\", which is not in"]);
    let keys = KEYS.replace("current", "retired");
    let restore = plane.sh(&format!("decklog restore --from $B {flags} {keys} --to-manifests old.yaml"));
    plane.follow(&restore).succeeds_with(&["created"]);
    assert_eq!(plane.objects("secrets --all-namespaces")["Secret/old"]["data"], secret["data"]);
}
