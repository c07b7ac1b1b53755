//! Tests when a write keeps the lease of a node's TTL, and that keeping it has the effect of a new TTL.

use std::thread;

use serde_json::{Value, json};

use super::{body, call, start};
use crate::support::http_client;
use crate::support::until::until;

const GRANTED: &str = "etcd_debugging_lease_granted_total";
const RENEWED: &str = "etcd_debugging_lease_renewed_total";

fn leases(port: u16) -> Vec<Value> {
    body(&http_client::post(port, "/v3/lease/leases", "{}"))["leases"].as_array().cloned().unwrap_or_default()
}

#[tokio::test]
async fn a_write_with_the_same_ttl_renews_the_lease() {
    let server = start().await;
    let port = server.launch.client_port;
    let much_larger = format!("PUT /keys/a value={}&ttl=700", "v".repeat(2000));
    for (line, status, granted, renewed) in [
        ("PUT /keys/a value=1&ttl=600", 201, 1, 0),
        ("PUT /keys/a value=2&ttl=600", 200, 1, 1),
        ("PUT /keys/a refresh=true&ttl=600", 200, 1, 2),
        ("PUT /keys/a?prevValue=2 value=3&ttl=600", 200, 1, 3),
        ("PUT /keys/a?prevValue=2 value=4&ttl=600", 412, 1, 3),
        ("PUT /keys/a?prevExist=false value=4&ttl=600", 412, 1, 3),
        ("PUT /keys/a value=4&ttl=700", 200, 2, 3),
        (much_larger.as_str(), 200, 3, 3),
        ("PUT /keys/a dir=true&ttl=700", 200, 4, 3),
        ("PUT /keys/a?prevExist=true dir=true&ttl=700", 200, 4, 4),
    ] {
        assert_eq!(call(port, line).status, status, "{line}");
        let counts = [server.metric(GRANTED), server.metric(RENEWED)];
        assert_eq!(counts, [granted, renewed].map(f64::from), "{line}");
    }
    until("only the directory's lease is left", async || leases(port).len() == 1).await;
    let alarm = json!({"action": "ACTIVATE", "memberID": 1, "alarm": "NOSPACE"}).to_string();
    assert_eq!(http_client::post(port, "/v3/maintenance/alarm", &alarm).status, 200);
    assert_eq!(call(port, "PUT /keys/a?prevExist=true dir=true&ttl=700").status, 500);
    assert_eq!(server.metric(RENEWED), 4.0, "a refused write does not extend the TTL");
}

#[tokio::test]
async fn a_lease_with_other_keys_is_not_renewed() {
    let server = start().await;
    let port = server.launch.client_port;
    call(port, "PUT /keys/a value=1&ttl=600");
    let put = json!({"key": "YQ==", "lease": leases(port)[0]["ID"]}).to_string();
    assert_eq!(http_client::post(port, "/v3/kv/put", &put).status, 200);
    assert_eq!(call(port, "PUT /keys/a value=2&ttl=600").status, 200);
    assert_eq!([server.metric(GRANTED), server.metric(RENEWED)], [2.0, 0.0]);
}

/// A writer with another TTL revokes the lease that it replaces. If a concurrent writer attached that lease again, the
/// revocation would delete the node, and the next write would create it.
#[tokio::test]
async fn concurrent_writers_with_different_ttls_never_lose_the_node() {
    let server = start().await;
    let port = server.launch.client_port;
    call(port, "PUT /keys/a value=1&ttl=600");
    thread::scope(|scope| {
        for ttl in ["600", "600", "600", "700", ""] {
            let line = format!("PUT /keys/a value=1&ttl={ttl}");
            scope.spawn(move || (0..40).for_each(|_| assert_eq!(call(port, &line).status, 200)));
        }
    });
    assert_eq!(call(port, "PUT /keys/a value=1").status, 200);
    until("all leases are revoked", async || leases(port).is_empty()).await;
}
