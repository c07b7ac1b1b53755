//! Tests a custom resource that fills its prefix quota under a real Kubernetes API server.

use serde_json::{Value, json};

use super::{ApiServer, Store};
use crate::support::peers::peer_or_skip;
use crate::support::until::until;

const TEST: &str = "a_full_custom_resource_stops_nothing_else";
const REPORTS: &str = "/apis/example.com/v1/reports";
const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/default/leases";

#[tokio::test]
async fn a_full_custom_resource_stops_nothing_else() {
    let binaries = ["kube-apiserver", "kubectl"].map(|name| peer_or_skip(TEST, name));
    let [Some(api_server), Some(kubectl)] = &binaries else { return };
    let flags = ["--prefix-quota=/registry/*/=1MiB", "--election-timeout=3000"];
    let mut store = Store::start_with(&flags.map(str::to_owned)).await;
    // Use only one member, because a lagging member could admit one large report too many. A member has applied every
    // write that it acknowledged.
    store.urls.truncate(1);
    let api =
        ApiServer::start((api_server, kubectl), &store, &["--disable-admission-plugins=ServiceAccount"]);
    api.wait_until_ready().await;
    let schema = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
    let definition = json!({"metadata": {"name": "reports.example.com"}, "spec": {
        "group": "example.com", "scope": "Cluster", "names": {"plural": "reports", "kind": "Report"},
        "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}],
    }});
    assert_eq!(
        api.request("POST", "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", &definition).0,
        201
    );
    until("the resource is served", async || api.get(REPORTS).0 == 200).await;
    let create = |name: &str, bytes: usize| {
        let metadata = json!({"name": name, "finalizers": ["example.com/keep"]});
        let text = "x".repeat(bytes);
        api.request(
            "POST",
            REPORTS,
            &json!({"apiVersion": "example.com/v1", "kind": "Report", "metadata": metadata, "text": text}),
        )
    };
    for bytes in [200_000, 5000, 0] {
        let mut responses = (0..50).map(|number| create(&format!("r{bytes}-{number}"), bytes));
        let (status, refusal) = responses.find(|(status, _)| *status != 201).expect("the prefix fills up");
        let message = refusal["message"].as_str().unwrap_or_default();
        assert!(
            status == 500 && message.contains(r#""/registry/example.com/" has reached its quota of 1 MiB"#),
            "{refusal}"
        );
    }
    // This small update takes the prefix over its limit.
    let first = format!("{REPORTS}/r200000-0");
    assert_eq!(api.merge(&first, &json!({"note": "x".repeat(700)})), 200);

    let pod = json!({"metadata": {"name": "web"}, "spec": {"containers": [{"name": "web", "image": "web"}]}});
    assert_eq!(api.request("POST", "/api/v1/namespaces/default/pods", &pod).0, 201);
    assert_eq!(api.request("POST", LEASES, &json!({"metadata": {"name": "node"}})).0, 201);
    assert_eq!(api.merge(&format!("{LEASES}/node"), &json!({"spec": {"holderIdentity": "node"}})), 200);

    let (status, deleted) = api.request("DELETE", &first, &Value::Null);
    assert!(status == 200 && deleted["metadata"]["deletionTimestamp"].is_string(), "{}", deleted["message"]);
    assert_eq!(api.merge(&first, &json!({"metadata": {"finalizers": null}})), 200);
    assert_eq!((api.get(&first).0, create("again", 100_000).0), (404, 201));
}
