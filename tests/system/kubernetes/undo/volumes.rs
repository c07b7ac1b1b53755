//! Tests that no restore erases the storage of a volume, or takes a volume from its claim. The controller manager really
//! erases a released `hostPath` volume below `/tmp` if its reclaim policy is `Delete`.

use std::fs;
use std::path::Path;

use serde_json::{Value, json};

use super::{ControlPlane, Store};

/// The volumes, each with a claim of the same name. Each name is what happens to it, and ends with its reclaim policy.
const VOLUMES: [&str; 7] = [
    "bound-delete",
    "bound-retain",
    "erased-delete",
    "released-retain",
    "removed-delete",
    "removed-retain",
    "reused-retain",
];
const CLAIMS: &str = "/registry/persistentvolumeclaims/default";

fn claim(name: &str, volume: &str) -> Value {
    let resources = json!({ "requests": { "storage": "1Gi" } });
    let spec = json!({ "accessModes": ["ReadWriteOnce"], "resources": resources, "volumeName": volume });
    json!({ "apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": { "name": name }, "spec": spec })
}

async fn create_volumes(plane: &ControlPlane, storage: &Path) {
    let items = VOLUMES.map(|name| {
        fs::create_dir(storage.join(name)).expect("created");
        let spec = json!({
            "accessModes": ["ReadWriteOnce"], "capacity": { "storage": "1Gi" },
            "hostPath": { "path": storage.join(name) },
            "persistentVolumeReclaimPolicy": if name.ends_with("delete") { "Delete" } else { "Retain" },
        });
        let volume = json!({ "apiVersion": "v1", "kind": "PersistentVolume", "metadata": { "name": name }, "spec": spec });
        [volume, claim(name, name)]
    });
    plane.create(&json!({ "apiVersion": "v1", "kind": "List", "items": items.concat() }).to_string());
    wait_for_phases(plane, "pvc", &VOLUMES, "Bound").await;
}

async fn wait_for_phases(plane: &ControlPlane, resource: &str, names: &[&str], phase: &str) {
    let arguments = format!("{resource} {} --no-headers -o custom-columns=:.status.phase", names.join(" "));
    plane.wait_for(&arguments, &vec![phase; names.len()].join("\n")).await;
}

async fn delete_claims(plane: &ControlPlane) {
    plane.run(
        r#"kubectl patch pv removed-delete --patch '{"spec": {"persistentVolumeReclaimPolicy": "Retain"}}'
        kubectl delete pvc erased-delete released-retain removed-delete removed-retain reused-retain
        kubectl delete pv removed-delete removed-retain
        kubectl wait --for=delete pv/erased-delete --timeout=50s"#,
    );
    wait_for_phases(plane, "pv", &["released-retain", "reused-retain"], "Released").await;
    plane.run(r#"kubectl patch pv reused-retain --patch '{"spec": {"claimRef": null}}'"#);
    plane.create(&claim("successor", "reused-retain").to_string());
    wait_for_phases(plane, "pvc", &["successor"], "Bound").await;
}

#[tokio::test]
async fn a_restore_erases_no_volume() {
    let Some(store) = Store::decklog("a_restore_erases_no_volume").await else { return };
    let (plane, storage) =
        (ControlPlane::start(store, &[]).await, tempfile::tempdir_in("/tmp").expect("created"));
    let erased =
        || VOLUMES.into_iter().filter(|name| !storage.path().join(name).exists()).collect::<Vec<_>>();
    create_volumes(&plane, storage.path()).await;
    let at = format!("--revision {}", plane.store.mark().await);
    delete_claims(&plane).await;
    assert_eq!(erased(), ["erased-delete"]);
    let in_use =
        "pv/bound-delete pv/bound-retain pv/reused-retain pvc/bound-delete pvc/bound-retain pvc/successor";
    let live = plane.objects(in_use);
    plane.store.wait_for_backup().await;

    let volumes = format!("{at} --prefix /registry/persistentvolumes/");
    plane
        .to_manifests(&format!("{volumes} --overwrite"))
        .fails_with(&["could erase its storage", "whole: 7"]);
    assert!(!plane.store.path("objects.yaml").exists());

    // The claims of these volumes are gone. With their old UIDs, the volumes would be released, and one erased.
    let removed = ["removed-delete", "removed-retain"];
    let patches = plane.restore(&format!("{volumes}removed-"));
    patches.fails_with(&["removed-delete created", "removed-retain created", "\"removed-retain\" not found"]);
    wait_for_phases(&plane, "pv", &removed, "Available").await;
    assert_eq!(
        plane.run("kubectl get pv removed-delete -o jsonpath={.spec.persistentVolumeReclaimPolicy}"),
        "Retain"
    );

    // Only the patch of the released volume applies.
    let patches = plane.restore(&format!("{at} --prefix {CLAIMS}/"));
    patches.fails_with(&["persistentvolume/released-retain patched", "\"erased-delete\" not found"]);
    assert_eq!(patches.text.matches(" patched").count(), 1, "{}", patches.text);
    wait_for_phases(&plane, "pvc", &["released-retain", "removed-delete", "removed-retain"], "Bound").await;
    wait_for_phases(&plane, "pvc", &["erased-delete", "reused-retain"], "Pending").await;

    plane.restore(&format!("{at} --prefix {CLAIMS}/bound- --overwrite")).succeeds_with(&["replaced"]);
    plane.restore(&volumes).fails_with(&["already exists", "persistentvolume/erased-delete created"]);
    // This binding shows that the controller has also seen the earlier changes.
    wait_for_phases(&plane, "pvc", &[&VOLUMES[..6], &["successor"]].concat(), "Bound").await;
    assert_eq!((plane.objects(in_use), erased()), (live, vec!["erased-delete"]));

    // A claim that has outlived its volume binds it again.
    plane.run(
        r#"kubectl delete pv bound-retain --wait=false
        kubectl patch pv bound-retain --patch '{"metadata": {"finalizers": null}}'"#,
    );
    wait_for_phases(&plane, "pvc", &["bound-retain"], "Lost").await;
    plane
        .restore(&format!("{volumes}bound-retain"))
        .succeeds_with(&["persistentvolumeclaim/bound-retain patched"]);
    wait_for_phases(&plane, "pvc", &["bound-retain"], "Bound").await;
}

/// The file has no replica count, and the set deletes the claims of the pods that it loses.
const STATEFUL_SET: &str = "
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  podManagementPolicy: Parallel
  persistentVolumeClaimRetentionPolicy: {whenScaled: Delete}
  selector: {matchLabels: {app: db}}
  template: {metadata: {labels: {app: db}}, spec: {containers: [{name: db, image: db}]}}
  volumeClaimTemplates: [{metadata: {name: data}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}]
";

#[tokio::test]
async fn a_reverted_stateful_set_keeps_its_claims() {
    let Some(store) = Store::decklog("a_reverted_stateful_set_keeps_its_claims").await else { return };
    let plane = ControlPlane::start(store, &[]).await;
    let wait_for_pods =
        async |names| plane.wait_for("pods -o jsonpath={.items[*].metadata.name}", names).await;
    fs::write(plane.store.path("db.yaml"), STATEFUL_SET).expect("written");
    plane.run("kubectl apply -f db.yaml; kubectl scale statefulset db --replicas 2");
    let revision = plane.store.mark().await;
    plane.run("kubectl scale statefulset db --replicas 3");
    wait_for_pods("db-0 db-1 db-2").await;
    let claims = plane.objects("pvc");
    plane.store.wait_for_backup().await;

    let restore = plane
        .to_manifests(&format!("--revision {revision} --only /registry/statefulsets/default/db --overwrite"));
    plane.follow(restore.succeeds_with(&["set to Retain"])).succeeds_with(&["replaced"]);
    wait_for_pods("db-0 db-1").await;
    // The user's own file must not remove the replica count that the manifest had.
    let replicas = plane.run("kubectl apply -f db.yaml -o jsonpath={.spec.replicas}");
    plane.wait_for_collection();
    assert_eq!((replicas.as_str(), plane.objects("pvc")), ("2", claims));
}
