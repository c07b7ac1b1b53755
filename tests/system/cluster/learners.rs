//! Tests the responses of a learner that depend on the client's version, or that differ from etcd's.

use decklog::internal::wire::etcdserverpb as pb;
use decklog::internal::wire::etcdserverpb::kv_client::KvClient;
use decklog::internal::wire::etcdserverpb::maintenance_client::MaintenanceClient;
use tonic::{Code, Request};

use crate::cluster::members::{Cluster, channel};
use crate::cluster::membership::add_member;
use crate::support::peers::peer_or_skip;
use crate::support::until::until;

const LEARNER: usize = 1;

/// A voter and a learner, both with the key `k`.
async fn with_learner() -> Cluster {
    let mut cluster = Cluster::start(1).await;
    let revision = cluster.put_at(0, "k", "v").await;
    let (learner, url) = cluster.prepare_member().await;
    add_member(&cluster, 0, &url, true).await.expect("the learner is added");
    cluster.launch(learner).await;
    until("the learner has the key", async || {
        cluster.status(learner).await.header.is_some_and(|header| header.revision == revision)
    })
    .await;
    cluster
}

fn with_version<T>(message: T, version: &str) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("client-api-version", version.parse().expect("the version is ASCII"));
    request
}

#[tokio::test]
async fn clients_of_each_version_can_skip_a_learner() {
    let cluster = with_learner().await;
    let mut learner = KvClient::new(channel(&cluster.urls()[LEARNER]));
    let (old, new) = (Code::Unavailable, Code::FailedPrecondition);
    for (version, code) in [("3.4", old), ("3.5", old), ("3.6", new), ("3.50", new), ("unknown", new)] {
        let range = pb::RangeRequest { key: "k".into(), ..Default::default() };
        let put = pb::PutRequest { key: "k".into(), ..Default::default() };
        let range = learner.range(with_version(range, version)).await.expect_err("it is linearizable");
        let put = learner.put(with_version(put, version)).await.expect_err("a learner refuses writes");
        assert_eq!([range.code(), put.code()], [code; 2], "{version}");
    }
    let Some(etcdctl) = peer_or_skip("clients_of_each_version_can_skip_a_learner", "etcdctl") else { return };
    // Each run begins at a random endpoint.
    for command in [&["get", "k"][..], &["put", "k", "v"]].repeat(5) {
        let mut etcdctl = std::process::Command::new(&etcdctl);
        etcdctl.args(["--command-timeout=60s", "--endpoints", &cluster.urls().join(",")]).args(command);
        let output = tokio::task::spawn_blocking(move || etcdctl.output()).await.expect("it does not panic");
        assert!(output.as_ref().is_ok_and(|output| output.status.success()), "{output:?}");
    }
}

#[tokio::test]
async fn a_learner_maintains_its_own_store() {
    let cluster = with_learner().await;
    let mut hashes = Vec::new();
    for url in cluster.urls() {
        let mut member = MaintenanceClient::new(channel(url));
        member.defragment(pb::DefragmentRequest {}).await.expect("the store is defragmented");
        let all = member.hash(pb::HashRequest {}).await.expect("the store is hashed");
        let keys = member.hash_kv(pb::HashKvRequest { revision: 0 }).await.expect("the keys are hashed");
        hashes.push((all.into_inner().hash, keys.into_inner().hash));
    }
    assert_eq!(hashes[LEARNER], hashes[0]);
}
