//! Tests that one Decklog command and the kubectl commands that it prints bring a deleted namespace back.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt;

use serde_json::Value;

use super::{ControlPlane, KEYS, Store};
use crate::follow::Follower;
use crate::kubernetes::control_plane::define_custom_resource;
use crate::support::captured::CapturedProcess;
use crate::support::until::LIMIT;

/// The owners of the pods, in the order of the pods' names. The pod `shell` has none.
const POD_OWNERS: &str = "pods -o jsonpath='{.items[*].metadata.ownerReferences[0].kind}'";
const CLAIM: &str = "pvc data-db-0 -o jsonpath='{.status.phase} {.spec.volumeName}'";
const CHART: &str = r#"
mkdir -p chart/templates
echo '{apiVersion: v2, name: chart, version: 1.0.0}' >chart/Chart.yaml
cat >chart/templates/cache.yaml <<END
apiVersion: apps/v1
kind: Deployment
metadata: {name: cache}
spec:
  replicas: 0
  selector: {matchLabels: {app: cache}}
  template:
    metadata: {labels: {app: cache}}
    spec: {containers: [{name: cache, image: "{{ .Values.image }}" {{ .Values.more }} }]}
END
"#;

/// A namespace's objects by kind and name.
type Contents = BTreeMap<String, Value>;

/// Creates the namespace `specs`, makes it kubectl's default, and returns its contents. The keys of all Services also
/// contain that name: `/registry/services/specs/…`.
async fn create_namespace(plane: &ControlPlane) -> Contents {
    define_custom_resource(&plane.api);
    plane.wait_for_custom_kinds(1).await;
    plane.run(
        r#"kubectl create namespace specs
        kubectl config set-context --current --namespace specs
        kubectl wait --for=create serviceaccount/default --timeout=50s
        kubectl patch serviceaccount default --patch \
            '{"imagePullSecrets": [{"name": "registry"}], "automountServiceAccountToken": false}'
        kubectl annotate serviceaccount default "note=it's \$HOME""#,
    );
    let storage = plane.store.path("storage").display().to_string();
    plane.create(&include_str!("shop.yaml").replace("STORAGE", &storage));
    plane.run(&format!(
        "{CHART} helm install cache chart --set image=one --set-literal 'more=, workingDir: /old'"
    ));
    plane.wait_for(POD_OWNERS, "StatefulSet Job Job ReplicaSet ReplicaSet").await;
    plane.run(
        r#"kubectl patch $(kubectl get pods -l job-name=finished -o name) --subresource=status \
            --patch '{"status": {"phase": "Succeeded"}}'
        kubectl wait --for=condition=Complete job/finished --timeout=50s"#,
    );
    plane.wait_for(CLAIM, "Bound disk").await;
    contents(plane).await
}

/// Returns the objects that must come back, without the fields that a new object gets anew.
async fn contents(plane: &ControlPlane) -> Contents {
    let revisions =
        r"deployments -o jsonpath='{.items[*].metadata.annotations.deployment\.kubernetes\.io/revision}'";
    plane.wait_for(revisions, "1 1 1").await;
    plane.wait_for("secret token -o go-template='{{len .data.token | lt 0}}'", "true").await;
    let kinds = "configmaps,deployments,pvc,quota,rolebindings,roles,sa,secrets,services,statefulsets,things";
    let mut objects = plane.objects(kinds);
    objects.extend(plane.objects("endpoints/bank pod/shell namespace/specs"));
    for (name, object) in &mut objects {
        for field in ["uid", "creationTimestamp", "generation"] {
            object["metadata"][field] = Value::Null;
        }
        if ["Secret/token", "PersistentVolumeClaim/data-db-0"].contains(&name.as_str()) {
            (object["data"], object["metadata"]["annotations"]) = (Value::Null, Value::Null);
        }
    }
    objects
}

async fn delete_namespace(plane: &ControlPlane) {
    plane.run("kubectl delete namespace specs --ignore-not-found --timeout=55s");
    plane.wait_for("pv disk -o jsonpath={.status.phase}", "Released").await;
}

/// Returns the last revision before the deletion of the namespace began, as `backup changes` shows it.
async fn revision_before_deletion(plane: &ControlPlane) -> i64 {
    plane.store.wait_for_backup().await;
    let first = plane.sh("decklog backup changes $B --namespace specs | grep -m1 '  deletion began  '");
    first.succeeds_with(&["  /registry/namespaces/specs"]);
    first.between("revision ", " ").parse::<i64>().expect("a revision") - 1
}

/// Restores the namespace from the source that `flags` name, and checks that it works as before.
async fn check_restore(plane: &ControlPlane, flags: &str, before: &Contents) {
    let restore =
        plane.sh(&format!("decklog restore {flags} --namespace specs {KEYS} --to-manifests shop.yaml"));
    restore.succeeds_with(&["left out: finished", "left out: managed by a controller"]);
    plane.follow(&restore).succeeds_with(&[]);
    plane.wait_for(CLAIM, "Bound disk").await;
    plane.wait_for(POD_OWNERS, "StatefulSet Job ReplicaSet ReplicaSet").await;
    assert_eq!(plane.run("kubectl get jobs -o name"), "job.batch/running\n");
    let after = contents(plane).await;
    assert_eq!(Vec::from_iter(after.keys()), Vec::from_iter(before.keys()));
    before.iter().for_each(|(name, object)| assert_eq!(&after[name], object));

    plane.sh("helm upgrade cache chart --set image=two").succeeds_with(&["REVISION: 2"]);
    assert_eq!(plane.run("kubectl get deployment cache -o jsonpath={..image}{..workingDir}"), "two");
    // An object that has been applied keeps its field managers.
    plane.sh("sed -n 's/^# kubectl /kubectl /p' shop.yaml | sh").fails_with(&[]);
}

/// Checks that a restore point within the deletion is refused, and that the error names the last good one.
fn check_late_revisions(plane: &ControlPlane, good: i64) {
    let restore = |flags: &str| {
        plane.sh(&format!(
            "decklog restore --from $B {flags} --namespace specs {KEYS} --to-manifests late.yaml"
        ))
    };
    restore("").fails_with(&["no namespace \"specs\"", &format!("--revision {good}.")]);
    for late in [good + 1, good + 10] {
        restore(&format!("--revision {late}")).fails_with(&["terminating", &format!("--revision {good},")]);
    }
    assert!(!plane.store.path("late.yaml").exists());
}

/// Checks other ways to run the command that wrote `shop.yaml`.
fn check_outputs(plane: &ControlPlane, flags: &str) {
    let restore = format!("decklog restore {flags} --namespace specs --to-manifests");
    let mode = fs::metadata(plane.store.path("shop.yaml")).expect("it exists").permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
    plane.sh(&format!("{restore} shop.yaml")).fails_with(&["shop.yaml already exists"]);
    plane.sh(&format!("{restore} - {KEYS} | cmp - shop.yaml")).succeeds_with(&["\nkubectl create -f - "]);

    let without_keys = plane.sh(&format!("{restore} partial.yaml"));
    without_keys.fails_with(&["/registry/secrets/specs/till: it is encrypted", "written whole: 3"]);
    let kinds = |file| plane.run(&format!("grep ^kind: {file}"));
    assert_eq!(kinds("partial.yaml"), kinds("shop.yaml").replace("kind: Secret\n", ""));
}

#[tokio::test]
async fn a_deleted_namespace_returns_from_the_backup() {
    let Some(store) = Store::decklog("a_deleted_namespace_returns_from_the_backup").await else { return };
    let plane = ControlPlane::start(store, &[]).await;
    let before = create_namespace(&plane).await;
    delete_namespace(&plane).await;
    let good = revision_before_deletion(&plane).await;
    check_late_revisions(&plane, good);
    let flags = format!("--from $B --revision {good}");
    check_restore(&plane, &flags, &before).await;
    check_outputs(&plane, &flags);
}

/// `decklog backup follow` writes the backup, while the API server compacts etcd often.
#[tokio::test]
async fn a_deleted_namespace_returns_to_etcd_from_a_follower() {
    let Some(store) = Store::etcd("a_deleted_namespace_returns_to_etcd_from_a_follower").await else {
        return;
    };
    let follower = Follower::start(&store.backup, &store.server.launch.client_url(), &[]).await;
    let plane = ControlPlane::start(store, &["--etcd-compaction-interval=10s"]).await;
    let before = create_namespace(&plane).await;
    delete_namespace(&plane).await;
    let good = revision_before_deletion(&plane).await;
    check_restore(&plane, &format!("--from $B --revision {good}"), &before).await;
    follower.stop().await;
    assert!(!plane.store.backup.verify().await.succeeds_with(&["intact"]).text.contains("GAP"));
}

#[tokio::test]
async fn a_deleted_namespace_returns_to_etcd_from_a_snapshot() {
    let Some(store) = Store::etcd("a_deleted_namespace_returns_to_etcd_from_a_snapshot").await else {
        return;
    };
    let plane = ControlPlane::start(store, &[]).await;
    let before = create_namespace(&plane).await;
    let secret = "/api/v1/namespaces/specs/secrets/till";
    let original = plane.api.get(secret);
    plane.run(
        "decklog snapshot save good --endpoints $STORE
        gzip good
        kubectl delete namespace specs --wait=false
        decklog snapshot save late --endpoints $STORE",
    );
    delete_namespace(&plane).await;
    let restore = format!("decklog restore --from late --namespace specs {KEYS} --to-manifests late.yaml");
    let revision = plane.sh(&restore).fails_with(&["terminating"]).between("try --revision ", ",").to_owned();
    plane.run(&format!("{restore} --revision {revision}"));
    check_restore(&plane, "--from good.gz", &before).await;
    plane.run("cmp late.yaml shop.yaml");

    // For what Decklog cannot decode, an API server can read a writable copy.
    let copy = CapturedProcess::spawn(&mut plane.shell("exec decklog open good.gz --writable"));
    let banner = String::from_utf8(copy.wait_for_lines(4, LIMIT).expect("it serves")).expect("text");
    let (_, endpoint) = banner.trim().rsplit_once('=').expect("an endpoint");
    assert_eq!(plane.store.start_api(endpoint, ("current", 1), &[]).await.get(secret), original);
}
