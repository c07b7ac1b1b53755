//! Tests that the controller manager keeps its leadership while clients list 20,000 objects in a loop, through an API
//! server without a cache. The controller manager exits if it cannot renew its lease.

use std::collections::BTreeSet;
use std::io::{self, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;

use decklog::internal::wire::etcdserverpb as pb;
use decklog::internal::wire::etcdserverpb::kv_client::KvClient;
use decklog::internal::wire::etcdserverpb::request_op::Request;
use serde_json::json;

use super::control_plane::start_component;
use super::{ApiServer, CONFIG_MAPS, Store};
use crate::support::peers::peer_or_skip;
use crate::support::until::{LIMIT, until, until_within};
use crate::support::{http_client, limited};

const TEST: &str = "endless_lists_cost_no_leadership";
const OBJECTS: usize = 20_000;
const LISTERS: usize = 10;
const LEASE: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/kube-controller-manager";
/// The number of lease renewals to wait for. The controller manager renews every two seconds, so these outlast its
/// 15-second lease.
const RENEWALS: usize = 10;

/// Writes the objects directly to Decklog as JSON, which the API server can also decode. Creating them through the API
/// server would take minutes.
async fn fill(store: &Store) {
    let put = |number| {
        let name = format!("n{number:05}");
        let object = json!({
            "apiVersion": "v1", "kind": "ConfigMap",
            "metadata": {"name": name, "namespace": "default"}, "data": {"text": "x".repeat(1000)},
        });
        let (key, value) = (format!("/registry/configmaps/default/{name}").into(), object.to_string().into());
        pb::RequestOp {
            request: Some(Request::RequestPut(pb::PutRequest { key, value, ..Default::default() })),
        }
    };
    let mut kv = KvClient::new(store.members[0].channel.clone());
    for first in (0..OBJECTS).step_by(100) {
        let success = (first..first + 100).map(put).collect();
        kv.txn(pb::TxnRequest { success, ..Default::default() }).await.expect("the objects are written");
    }
}

fn list(port: u16) {
    let mut socket = http_client::connect(port);
    let request = format!(
        "GET {CONFIG_MAPS} HTTP/1.0\r\nHost: 127.0.0.1\r\nAccept: application/vnd.kubernetes.protobuf\r\n\r\n"
    );
    socket.write_all(request.as_bytes()).expect("the request is sent");
    let bytes = io::copy(&mut socket, &mut io::sink()).expect("the list arrives");
    assert!(bytes > OBJECTS as u64 * 1000, "the list has only {bytes} bytes");
}

#[tokio::test]
async fn endless_lists_cost_no_leadership() {
    let binaries =
        ["kube-apiserver", "kubectl", "kube-controller-manager"].map(|name| peer_or_skip(TEST, name));
    let [Some(api_server), Some(kubectl), Some(controllers)] = &binaries else { return };
    let store = Store::start_customized(limited::limit).await;
    let api = ApiServer::start((api_server, kubectl), &store, &["--watch-cache=false"]);
    api.wait_until_ready().await;
    fill(&store).await;
    let manager = start_component(
        controllers,
        &api,
        &["--leader-elect=true", "--controllers=serviceaccount"].map(String::from),
    );
    until("the controller manager leads", async || api.get(LEASE).0 == 200).await;
    let (is_done, lists) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicUsize::new(0)));
    let listers = [api.port; LISTERS].map(|port| {
        let (is_done, lists) = (is_done.clone(), lists.clone());
        thread::spawn(move || {
            while !is_done.load(Ordering::Relaxed) {
                list(port);
                lists.fetch_add(1, Ordering::Relaxed);
            }
        })
    });
    let mut renewals = BTreeSet::new();
    let has_lasted = async || {
        let (status, lease) = api.get(LEASE);
        assert_eq!(
            (status, &lease["spec"]["leaseTransitions"]),
            (200, &json!(0)),
            "{}",
            manager.output_so_far()
        );
        renewals.insert(lease["spec"]["renewTime"].to_string());
        renewals.len() > RENEWALS && lists.load(Ordering::Relaxed) >= 2 * LISTERS
    };
    until_within(2 * LIMIT, "the controller manager renews its lease during the lists", has_lasted).await;
    is_done.store(true, Ordering::Relaxed);
    listers.into_iter().for_each(|lister| lister.join().expect("all lists succeed"));
    println!("{} lists during {RENEWALS} renewals", lists.load(Ordering::Relaxed));
}
