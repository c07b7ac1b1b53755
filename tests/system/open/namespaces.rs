//! Tests `restore --into` with `--only` and `--namespace`, on handwritten Kubernetes keys. `kubernetes/namespace.rs`
//! tests with the keys of a real API server.

use decklog::wire::etcdserverpb::kv_client::KvClient;
use decklog::wire::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest};
use serde_json::{Value, json};

use super::{Sandbox, assert_refused, output};
use crate::support::server::{Server, decklog_program};

/// Protobuf-encoded Namespace objects. `ACTIVE` has only a name, and `TERMINATING` has a deletion timestamp 100 s after
/// the Unix epoch.
const ACTIVE: &[u8] = b"k8s\0\x12\x05\x0a\x03\x0a\x01n";
const TERMINATING: &[u8] = b"k8s\0\x12\x06\x0a\x04\x4a\x02\x08\x64";
const TERMINATING_JSON: &[u8] = br#"{"metadata":{"deletionTimestamp":"1970-01-01T00:01:40Z"}}"#;
/// Keys that `--namespace` must restore. `NS` is a placeholder for the namespace.
const INSIDE: [&str; 7] = [
    "/registry/configmaps/NS/prices",
    "/registry/example.com/events/NS/sale",
    "/registry/example.com/things/NS/a.b",
    "/registry/pods/NS/NS",
    "/registry/services/endpoints/NS/web",
    "/registry/services/specs/NS/web",
    "/openshift.io/routes/NS/web",
];
const OUTSIDE: [&str; 13] = [
    "/registry/events/NS/pulled",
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

struct Cluster {
    sandbox: Sandbox,
    server: Server,
}

impl Cluster {
    async fn start() -> Self {
        Self { sandbox: Sandbox::new(), server: Server::start(decklog_program(), &[]).await }
    }

    async fn put(&self, key: &str, value: &[u8]) {
        let put =
            PutRequest { key: key.to_owned().into(), value: value.to_vec().into(), ..Default::default() };
        KvClient::new(self.server.channel.clone()).put(put).await.expect("put");
    }

    async fn save_and_delete_all(&self) {
        self.sandbox.ctl(&self.server.launch.client_url(), "snapshot save saved");
        self.delete_all().await;
    }

    async fn delete_all(&self) {
        let all = DeleteRangeRequest { key: "\0".into(), range_end: "\0".into(), prev_kv: false };
        KvClient::new(self.server.channel.clone()).delete_range(all).await.expect("deleted");
    }

    /// Returns the keys under `/`, in order of creation.
    fn keys(&self) -> Vec<String> {
        let keys =
            self.sandbox.ctl(&self.server.launch.client_url(), "get / --prefix --keys-only --sort-by=CREATE");
        keys.split_whitespace().map(str::to_owned).collect()
    }

    fn restore_args(&self, flags: &str) -> String {
        format!(
            "restore --from saved --into {} --command-timeout=60s {flags}",
            self.server.launch.client_url()
        )
    }

    fn run(&self, flags: &str) -> String {
        self.sandbox.run(&self.restore_args(flags))
    }

    fn assert_fails(&self, flags: &str, reason: &str) {
        assert_refused(&mut self.sandbox.command(&self.restore_args(flags)), reason);
    }
}

#[tokio::test]
async fn a_namespace_is_restored_first_and_with_only_its_own_objects() {
    let cluster = Cluster::start().await;
    let names =
        ["shop", "specs", "endpoints", "clusterthings", "customresourcedefinitions", "minions", "clients"];
    for name in names {
        for key in INSIDE.iter().chain(&OUTSIDE).chain(&["/registry/namespaces/NS"]) {
            cluster.put(&key.replace("NS", name), ACTIVE).await;
        }
    }
    cluster.save_and_delete_all().await;
    let preview = cluster.run("--namespace shop --dry-run");
    for part in [
        "       1  example.com/things\n       1  namespaces\n       1  pods\n",
        "       1  services/specs\n",
        "Stop every kube-controller-manager",
        "PersistentVolumes, CRDs and Service IP allocations",
        "Keys to restore: 8",
    ] {
        assert!(preview.contains(part), "{preview}");
    }
    assert!(cluster.keys().is_empty() && !preview.contains("Warning"), "{preview}");
    for name in names {
        cluster.run(&format!("--namespace {name}"));
        let (mut keys, mut expected) = (cluster.keys(), INSIDE.map(|key| key.replace("NS", name)));
        assert_eq!(keys.remove(0), format!("/registry/namespaces/{name}"));
        keys.sort();
        expected.sort();
        assert_eq!(keys, expected);
        assert!(cluster.run(&format!("--namespace {name}")).contains("Unchanged keys: 8\nKeys restored: 0"));
        cluster.delete_all().await;
    }
    cluster.assert_fails("--namespace sho --only /registry/minions/shop", "no namespace \"sho\"");
}

#[tokio::test]
async fn a_namespace_terminating_in_the_snapshot_or_the_cluster_is_refused() {
    let cluster = Cluster::start().await;
    for (name, value) in [("shop", ACTIVE), ("proto", TERMINATING), ("json", TERMINATING_JSON)] {
        cluster.put(&format!("/kubernetes.io/namespaces/{name}"), value).await;
        cluster.put(&format!("/kubernetes.io/pods/{name}/web"), b"pod").await;
    }
    cluster.save_and_delete_all().await;
    for name in ["proto", "json"] {
        cluster.assert_fails(&format!("--namespace {name}"), "from before 1970-01-01T00:01:40Z");
    }
    cluster.put("/kubernetes.io/namespaces/shop", TERMINATING).await;
    for flags in ["--namespace shop", "--namespace shop --overwrite", "--namespace shop --dry-run"] {
        cluster.assert_fails(flags, "still terminating in the cluster");
    }
    assert_eq!(cluster.keys(), ["/kubernetes.io/namespaces/shop"]);
    cluster.put("/kubernetes.io/namespaces/shop", b"k8s:enc:aesgcm:v1:key:...").await;
    let stdout = cluster.run("--namespace shop");
    assert!(stdout.contains("not terminating now") && stdout.contains("Keys restored: 1"), "{stdout}");
}

#[tokio::test]
async fn a_terminating_object_is_not_restored_and_replaces_no_live_one() {
    // A terminating pod. The deletion timestamp marks the end of its 30 s grace period.
    const POD: &[u8] = b"k8s\0\x12\x08\x0a\x06\x4a\x02\x08\x64\x50\x1e";
    let cluster = Cluster::start().await;
    for (key, value) in [
        ("/registry/namespaces/shop", ACTIVE),
        ("/registry/pods/shop/old", POD),
        ("/registry/pods/shop/web", ACTIVE),
        ("/registry/example.com/things/shop/live", TERMINATING_JSON),
        ("/registry/secrets/shop/till", &b"k8s:enc:aesgcm:v1:key:..."[..]),
        ("/own-root/pods/shop/old", TERMINATING),
        ("/other-program", TERMINATING_JSON),
    ] {
        cluster.put(key, value).await;
    }
    cluster.save_and_delete_all().await;
    cluster.put("/registry/example.com/things/shop/live", b"live").await;
    cluster.assert_fails("--only /registry/pods/shop/old --dry-run", "delete them again: 1.");
    let skipped = output(&mut cluster.sandbox.command(&cluster.restore_args("--namespace shop")));
    // Skipping the terminating custom resource counts as a failure, but skipping the terminating pod does not.
    assert!(skipped.code == Some(1) && skipped.stderr_text().contains("again: 1."), "{skipped:?}");
    let stdout = skipped.stdout_text();
    for part in [
        "terminating, skipped  /registry/pods/shop/old: its deletion began at 1970-01-01T00:01:10Z",
        "terminating, skipped  /registry/example.com/things/shop/live: its deletion began at 1970-01-01T00:01:40Z",
        "or in an unknown encoding: 1.",
        "Keys restored: 3",
    ] {
        assert!(stdout.contains(part) && !stdout.contains("--overwrite"), "{stdout}");
    }
    cluster.assert_fails("--prefix / --overwrite", "delete them again: 3.");
    let keys = cluster.keys();
    assert!(keys.len() == 5 && keys[4] == "/other-program", "{keys:?}");
    let live = "get /registry/example.com/things/shop/live --print-value-only";
    assert_eq!(cluster.sandbox.ctl(&cluster.server.launch.client_url(), live), "live\n");
}

#[tokio::test]
async fn a_terminating_pod_does_not_fail_the_restore_of_its_namespace() {
    let cluster = Cluster::start().await;
    cluster.put("/registry/namespaces/shop", ACTIVE).await;
    cluster.put("/registry/pods/shop/old", TERMINATING).await;
    cluster.save_and_delete_all().await;
    assert!(cluster.run("--namespace shop").contains("terminating, skipped"));
}

/// Returns the JSON of a custom resource whose owners have the UIDs `owners`.
fn custom_resource(uid: &str, owners: &[&str], size: u32) -> Vec<u8> {
    let owners: Vec<_> =
        owners.iter().map(|uid| json!({ "kind": "Thing", "name": "db", "uid": uid })).collect();
    let metadata = json!({ "uid": uid, "ownerReferences": owners });
    format!(r#"{{"apiVersion":"example.com/v1","metadata":{metadata},"size":{size}}}"#).into_bytes()
}

#[tokio::test]
async fn overwrite_replaces_an_object_only_if_its_uid_and_owners_are_unchanged() {
    let plain = |text: &str| text.as_bytes().to_vec();
    let managed =
        |uid| plain(&format!(r#"{{"action":1,"metadata":{{"managedFields":[{{}}],"uid":"{uid}"}}}}"#));
    let calico =
        |uid| plain(&format!(r#"{{"kind":"IPPool","apiVersion":"v3","metadata":{{"uid":"{uid}"}}}}"#));
    let kept = [
        ("/registry/recreated", custom_resource("a", &[], 1), custom_resource("b", &[], 1)),
        ("/registry/adopted", custom_resource("a", &["x"], 1), custom_resource("a", &["y"], 1)),
        ("/registry/orphaned", custom_resource("a", &["x"], 1), custom_resource("a", &[], 1)),
        ("/registry/encrypted", plain("k8s:enc:aesgcm:v1:key:1"), plain("k8s:enc:aesgcm:v1:key:2")),
        ("/registry/encrypted-since", custom_resource("a", &[], 1), plain("k8s:enc:aesgcm:v1:key:2")),
        ("/registry/cbor", b"\xd9\xd9\xf7\x01".to_vec(), b"\xd9\xd9\xf7\x02".to_vec()),
        ("/own-root/recreated", custom_resource("a", &[], 1), custom_resource("b", &[], 1)),
        ("/own-root/managed", managed("a"), managed("b")),
    ];
    let replaced = [
        ("/registry/edited", custom_resource("a", &["x", "y"], 1), custom_resource("a", &["y", "x"], 2)),
        ("/registry/damaged", ACTIVE.to_vec(), plain("oops")),
        (
            "/registry/persistentvolumeclaims/shop/data",
            custom_resource("a", &[], 1),
            custom_resource("a", &[], 2),
        ),
        ("/registry/other-program", plain("10.0.0.1:80"), plain("10.0.0.2:80")),
        ("/app/json", plain(r#"{"apiVersion":1}"#), plain(r#"{"apiVersion":2}"#)),
        ("/app/yaml", plain("apiVersion: 1"), plain("apiVersion: 2")),
        ("/calico/pool", calico("a"), calico("b")),
    ];
    let cluster = Cluster::start().await;
    for (key, old, _) in kept.iter().chain(&replaced) {
        cluster.put(key, old).await;
    }
    cluster.save_and_delete_all().await;
    for (key, _, live) in kept.iter().chain(&replaced) {
        cluster.put(key, live).await;
    }
    let stdout = cluster.run("--only /registry/recreated");
    assert!(stdout.contains("changed, stays") && stdout.contains("decklog open"), "{stdout}");
    assert!(
        !stdout.contains("--overwrite") && cluster.run("--prefix /").contains("add --overwrite"),
        "{stdout}"
    );
    // The prefixes overlap, so some keys are compared twice.
    for flags in ["--prefix / --overwrite --dry-run", "--prefix / --prefix /registry/ --overwrite"] {
        cluster.assert_fails(flags, &format!("may have been recreated: {}.", kept.len()));
    }
    let expected = kept.map(|(key, _, live)| (key, live)).into_iter();
    for (key, value) in expected.chain(replaced.map(|(key, old, _)| (key, old))) {
        let get = RangeRequest { key: key.into(), ..Default::default() };
        let found = KvClient::new(cluster.server.channel.clone()).range(get).await.expect("read");
        assert_eq!(found.into_inner().kvs[0].decode().expect("a pair").value, value, "{key}");
    }
}

#[tokio::test]
async fn an_object_without_its_owner_gets_a_warning() {
    const OWNER: &str = "/registry/example.com/things/shop/db";
    const DEPENDENT: &str = "/registry/example.com/things/shop/part";
    let cluster = Cluster::start().await;
    cluster.put(OWNER, &custom_resource("a", &[], 1)).await;
    cluster.put(DEPENDENT, &custom_resource("b", &["a"], 1)).await;
    cluster.save_and_delete_all().await;
    let warns = |flags: &str| {
        let stdout = cluster.run(&format!("--only {DEPENDENT} {flags}"));
        stdout.contains(&format!("{DEPENDENT} is owned by Thing db with UID a,"))
    };
    let with_owner = format!("--dry-run --only {OWNER}");
    assert!(warns("--dry-run") && !warns(&with_owner));
    let terminating = br#"{"metadata":{"uid":"a","deletionTimestamp":"1970-01-01T00:01:40Z"}}"#.to_vec();
    for (live, is_lost) in
        [(custom_resource("a", &[], 2), false), (custom_resource("new", &[], 1), true), (terminating, true)]
    {
        cluster.put(OWNER, &live).await;
        assert_eq!(warns(&with_owner), is_lost, "{}", String::from_utf8_lossy(&live));
    }
    // A finalizer keeps the dependent while it is terminating.
    let terminating = json!({ "metadata": {
        "uid": "b", "deletionTimestamp": "1970-01-01T00:01:40Z", "ownerReferences": [{ "uid": "a" }],
    } });
    cluster.put(DEPENDENT, terminating.to_string().as_bytes()).await;
    assert!(warns("--dry-run --overwrite"));
    cluster.put(DEPENDENT, &custom_resource("b", &["a"], 2)).await;
    assert!(!warns("--dry-run --overwrite"), "an active object has its owner");
}

#[tokio::test]
async fn persistent_volumes_are_never_written() {
    let volumes =
        ["/own-root", "/registry", "/registry/prod"].map(|root| format!("{root}/persistentvolumes/data"));
    let cluster = Cluster::start().await;
    for key in &volumes[..2] {
        cluster.put(key, &custom_resource("a", &[], 1)).await;
    }
    // No earlier revision is advised for a terminating volume, because that one would be skipped too.
    cluster.put(&volumes[2], TERMINATING).await;
    cluster.save_and_delete_all().await;
    cluster.assert_fails("--prefix /", "could erase their storage: 3.");
    assert!(cluster.keys().is_empty());
    for key in &volumes {
        cluster.put(key, &custom_resource("a", &[], 2)).await;
    }
    cluster.assert_fails("--prefix / --overwrite", "could erase their storage: 3.");
    let stdout = cluster.run("--prefix /");
    assert!(stdout.matches("changed, stays").count() == 3 && !stdout.contains("--overwrite"), "{stdout}");
}

#[tokio::test]
async fn an_object_without_its_namespace_gets_a_warning() {
    const NAMESPACE: &str = "/kubernetes.io/namespaces/shop";
    const ROUTE: &str = "/openshift.io/routes/shop/web";
    let cluster = Cluster::start().await;
    cluster.put(NAMESPACE, ACTIVE).await;
    cluster.put(ROUTE, ACTIVE).await;
    cluster.save_and_delete_all().await;
    let warns = |flags: &str| {
        cluster
            .run(&format!("--only {ROUTE} {flags}"))
            .contains("the namespace shop is missing or terminating")
    };
    assert!(warns("--dry-run") && !warns(&format!("--dry-run --only {NAMESPACE}")));
    cluster.put(NAMESPACE, TERMINATING).await;
    assert!(warns("--dry-run"));
    cluster.put(NAMESPACE, ACTIVE).await;
    assert!(!warns("--dry-run"));

    // The user `ann` cannot read the Namespace object, and the restore must not require that permission.
    cluster.sandbox.ctl(
        &cluster.server.launch.client_url(),
        &format!(
            "user add root:root; user add ann:ann; role add web; user grant-role ann web; \
             role grant-permission web readwrite {ROUTE}; auth enable"
        ),
    );
    assert!(!warns("--user=ann:ann"));
}

#[tokio::test]
async fn no_object_is_restored_if_its_namespace_is_refused() {
    let cluster = Cluster::start().await;
    let large = format!(r#"{{"metadata":{{"name":"{}"}}}}"#, "x".repeat(5000));
    cluster.put("/registry/namespaces/shop", large.as_bytes()).await;
    cluster.put("/registry/pods/shop/web", b"pod").await;
    cluster.save_and_delete_all().await;
    let refused = output(
        &mut cluster.sandbox.command(&cluster.restore_args("--namespace shop --max-request-bytes=4000")),
    );
    assert!(
        refused.code == Some(1) && refused.stdout_text().contains("other keys were skipped"),
        "{refused:?}"
    );
    assert!(cluster.keys().is_empty());
}

#[tokio::test]
async fn only_flag_restores_one_key_and_reports_its_encryption_key() {
    let cluster = Cluster::start().await;
    cluster.put("/secrets/till", b"k8s:enc:aescbc:v1:key-2024:\xff:\x00").await;
    cluster.put("/secrets/till-old", b"k8s:enc:kms:v2:vault:\x0a").await;
    cluster.save_and_delete_all().await;
    let preview = cluster.run("--prefix /secrets/ --dry-run");
    assert!(
        preview.contains("aescbc key \"key-2024\": 1.") && preview.contains("kms provider \"vault\""),
        "{preview}"
    );
    cluster.assert_fails("--only /secrets/", "--only matches an exact key");
    cluster.assert_fails("--only /secrets/till --only /secrets/none", r#"no key "/secrets/none""#);
    let stdout = cluster.run("--only /secrets/till -w json");
    let lines = stdout.lines().map(|line| serde_json::from_str::<Value>(line).expect("JSON"));
    let names: Vec<_> =
        lines.filter(|line| line["kind"] == "encrypted").map(|line| line["name"].clone()).collect();
    assert_eq!(names, ["key-2024"], "{stdout}");
    assert_eq!(cluster.keys(), ["/secrets/till"]);
}
