//! Tests which keys `restore --to-manifests` selects and `restore --into` refuses, on handwritten Kubernetes keys.
//! `kubernetes/undo.rs` tests with a real API server.

use serde_json::json;

use super::{Sandbox, assert_refused, output};
use crate::cluster::backup::{put, state_of};
use crate::support::server::{Server, decklog_program};

/// Keys that `--namespace` must select. `NS` is a placeholder for the namespace.
const INSIDE: [&str; 8] = [
    "/openshift.io/routes/NS/web",
    "/registry/configmaps/NS/prices",
    "/registry/example.com/events/NS/sale",
    "/registry/example.com/things/NS/a.b",
    "/registry/namespaces/NS",
    "/registry/pods/NS/NS",
    "/registry/services/endpoints/NS/web",
    "/registry/services/specs/NS/web",
];
const OUTSIDE: [&str; 12] = [
    "/registry/namespaces/NS-old",
    "/registry/configmaps/NS-old/prices",
    "/registry/configmaps/other/NS",
    "/registry/minions/NS",
    "/registry/services/specs/other/NS",
    "/registry/services/endpoints/other/web",
    "/registry/example.com/clusterthings/NS",
    "/registry/example.com/things/other/NS",
    "/registry/apiextensions.k8s.io/customresourcedefinitions/things.example.com",
    "/registry/apiregistration.k8s.io/apiservices/v1.apps",
    "/openshift.io/oauth/clients/console",
    "/app/configmaps/NS/prices",
];

/// Returns a custom resource whose name is its key.
fn object(key: &str) -> (String, Vec<u8>) {
    let object = json!({ "apiVersion": "example.com/v1", "kind": "Thing", "metadata": { "name": key } });
    (key.to_owned(), object.to_string().into())
}

/// Returns a sandbox whose snapshot `saved` has these pairs, and the server, from which they are deleted.
async fn save(pairs: impl IntoIterator<Item = (String, Vec<u8>)>) -> (Sandbox, Server) {
    let (sandbox, server) = (Sandbox::new(), Server::start(decklog_program(), &[]).await);
    for (key, value) in pairs {
        put(&server, key, value).await;
    }
    sandbox.ctl(&server.launch.client_url(), "snapshot save saved; del / --prefix");
    (sandbox, server)
}

fn names_in(manifests: &str) -> Vec<&str> {
    manifests.lines().filter_map(|line| Some(line.strip_prefix("  name: ")?.trim_matches('"'))).collect()
}

#[tokio::test]
async fn a_namespace_has_only_its_own_objects() {
    let names =
        ["shop", "specs", "endpoints", "clusterthings", "customresourcedefinitions", "minions", "clients"];
    let keys = |name| INSIDE.iter().chain(&OUTSIDE).map(move |key| object(&key.replace("NS", name)));
    let (sandbox, _server) = save(names.into_iter().flat_map(keys)).await;
    let restore = |flags: &str| format!("restore --from saved --to-manifests {flags}");
    for name in names {
        let manifests = sandbox.run(&restore(&format!("- --namespace {name}")));
        assert_eq!(names_in(&manifests), INSIDE.map(|key| key.replace("NS", name)));
    }
    let preview = sandbox.run(&restore("out --namespace shop --dry-run"));
    assert!(preview.contains("Objects to write: 8") && !preview.contains("kubectl"), "{preview}");
    let misspelled = restore("out --namespace sho --only /registry/minions/shop");
    assert_refused(&mut sandbox.command(&misspelled), "no namespace \"sho\"");
    assert!(!sandbox.path("out").exists());
}

#[tokio::test]
async fn a_namespace_in_several_clusters_needs_a_prefix() {
    let keys = [
        "/a/ranges/servicenodeports",
        "/a/namespaces/shop",
        "/b/ranges/servicenodeports",
        "/b/namespaces/shop",
    ];
    let (sandbox, _server) = save(keys.map(object)).await;
    let restore = "restore --from saved --namespace shop --to-manifests out";
    assert_refused(&mut sandbox.command(restore), "--etcd-prefix: /a, /b");
    let manifests = sandbox.run(&restore.replace("out", "- --etcd-prefix /b/"));
    assert_eq!(names_in(&manifests), ["/b/namespaces/shop"]);
}

#[tokio::test]
async fn a_root_below_the_default_one_is_found() {
    let keys = ["/registry/a/ranges/servicenodeports", "/registry/a/namespaces/shop"];
    let (sandbox, _server) = save(keys.map(object)).await;
    assert_eq!(names_in(&sandbox.run("restore --from saved --namespace shop --to-manifests -")), keys[1..]);
}

#[tokio::test]
async fn finished_work_and_a_terminating_crd_are_not_written() {
    let snapshot = json!({
        "apiVersion": "snapshot.storage.k8s.io/v1", "kind": "VolumeSnapshot", "metadata": { "name": "old" },
        "spec": { "source": { "persistentVolumeClaimName": "data" } }, "status": { "boundVolumeSnapshotContentName": "a" },
    });
    let restore = json!({ "apiVersion": "a.b/v1", "kind": "Restore", "metadata": { "name": "a" }, "status": { "state": "Succeeded" } });
    let rollout = json!({
        "apiVersion": "argoproj.io/v1alpha1", "kind": "Rollout", "metadata": { "name": "running" },
        "status": { "conditions": [{ "type": "Completed", "status": "True" }] },
    });
    let definition = json!({
        "apiVersion": "apiextensions.k8s.io/v1beta1", "kind": "CustomResourceDefinition",
        "metadata": { "name": "things", "deletionTimestamp": "2026-01-01T00:00:00Z" },
    });
    let pairs = [("/snapshot", snapshot), ("/restore", restore), ("/rollout", rollout), ("/crd", definition)]
        .map(|(key, value)| (key.to_owned(), value.to_string().into()));
    let (sandbox, _server) = save(pairs).await;
    let restore = output(&mut sandbox.command("restore --from saved --prefix / --to-manifests -"));
    let report = restore.stderr_text();
    assert_eq!((restore.code, names_in(&restore.stdout_text())), (Some(1), vec!["running"]), "{report}");
    assert!(
        report.contains("/snapshot: finished") && report.contains("/crd: it was terminating"),
        "{report}"
    );
    assert_refused(
        &mut sandbox.command("restore --from saved --only /crd --to-manifests out"),
        "try --revision",
    );
}

#[tokio::test]
async fn objects_that_cannot_be_written_whole_are_named_and_stop_no_other() {
    let broken: [(&str, &[u8], &str); 5] = [
        ("/cut", br#"{"apiVersion":"v1","#, "it is damaged"),
        ("/encrypted", b"k8s:enc:aescbc:v1:key-2024:\xff", "it is encrypted with the key \"key-2024\""),
        ("/field", b"k8s\0\x0a\x0f\x0a\x02v1\x12\x09ConfigMap\x12\x07\x0a\x03\x0a\x01n\x78\x01", "field 15"),
        ("/kind", b"k8s\0\x0a\x09\x0a\x02v1\x12\x03New\x12\x05\x0a\x03\x0a\x01n", "know the kind"),
        ("/plain", b"10.0.0.1:80", "it is not a Kubernetes object"),
    ];
    let pairs = broken.map(|(key, value, _)| (key.to_owned(), value.to_vec()));
    let (sandbox, _server) = save(pairs.into_iter().chain([object("/intact")])).await;
    let restore = output(&mut sandbox.command("restore --from saved --prefix / --to-manifests -"));
    let report = restore.stderr_text();
    assert_eq!((restore.code, names_in(&restore.stdout_text())), (Some(1), vec!["/intact"]), "{report}");
    for (key, _, reason) in broken {
        assert!(report.lines().any(|line| line.contains(key) && line.contains(reason)), "{key}: {report}");
    }
}

#[tokio::test]
async fn kubernetes_keys_are_copied_only_by_name_with_bypass_api_server() {
    let objects: [(&str, &[u8]); 6] = [
        ("/encrypted", b"k8s:enc:kms:v2:vault:\x0a"),
        ("/own-root/cbor", b"\xd9\xd9\xf7\x01"),
        ("/own-root/json", br#"{"action":1}"#),
        ("/own-root/ranges/servicenodeports", b"{}"),
        ("/own-root/yaml", b"kind: Pod"),
        ("/protobuf", b"k8s\0"),
    ];
    // Other programs also use `/registry`, and store values that look like custom resources.
    let others = ["/calico/pool", "/own-root-2/a", "/registry/services/web"];
    let pairs = objects.map(|(key, value)| (key.to_owned(), value.to_vec()));
    let (sandbox, server) = save(others.map(object).into_iter().chain(pairs)).await;
    let url = server.launch.client_url();
    let restore = |flags: &str| format!("restore --from saved --into {url} --command-timeout=60s {flags}");
    let assert_fails = |flags: &str, reason: &str| {
        let refusal = output(&mut sandbox.command(&restore(flags)));
        assert!(
            refusal.code == Some(1) && refusal.stderr_text().contains(reason),
            "{}",
            refusal.stderr_text()
        );
    };
    for (key, _) in objects {
        assert_fails(&format!("--only /calico/pool --only {key}"), &format!("--only={key} --to-manifests"));
    }
    assert_fails("--prefix / --dry-run", "belongs to Kubernetes");
    for selection in ["--prefix /", "--namespace shop"] {
        let mut bypass =
            sandbox.command(&restore(&format!("{selection} --only /protobuf --bypass-api-server")));
        assert!(output(&mut bypass).stderr_text().contains("cannot be used with '--bypass-api-server'"));
    }
    assert_eq!(state_of(&server).await.pairs, []);

    let only = |keys: &[&str]| keys.iter().map(|key| format!("--only {key}")).collect::<Vec<_>>().join(" ");
    assert!(sandbox.run(&restore(&only(&others))).contains("Keys restored: 3"));
    sandbox.run(&restore(&format!("{} --bypass-api-server", only(&objects.map(|(key, _)| key)))));
    let pairs = state_of(&server).await.pairs;
    for (key, value) in objects {
        assert!(pairs.iter().any(|pair| pair.key == key && pair.value == value), "{key}");
    }
}
