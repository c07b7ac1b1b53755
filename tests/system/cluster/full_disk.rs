//! A member whose disk is full. The others continue. The member looks dead to clients until there is space again.

use std::error::Error;

use decklog::wire::etcdserverpb::PutRequest;
use decklog::wire::etcdserverpb::kv_client::KvClient;
use tonic::Status;

use crate::cluster::members::{Cluster, Options, channel};
use crate::cluster::recorder::is_expected;
use crate::cluster::unfit::get;
use crate::support::until::until;

const FULL_MEMBER: usize = 0;
const OTHER_MEMBER: usize = 1;
const VALUE_BYTES: usize = 1 << 20;
/// More than the small disk holds.
const MAX_WRITES: usize = 400;

async fn put_large(cluster: &Cluster, member: usize) -> Result<(), Status> {
    let value = vec![7; VALUE_BYTES].into();
    let request = PutRequest { key: "large".into(), value, ..PutRequest::default() };
    KvClient::new(channel(&cluster.urls()[member])).put(request).await.map(drop)
}

/// Writes through one member until the small disk is full.
async fn fill(cluster: &Cluster, member: usize) {
    cluster.disk(FULL_MEMBER).expect("the member has a small disk").fill();
    for _ in 0..MAX_WRITES {
        if cluster.is_disk_full(FULL_MEMBER) {
            return;
        }
        if let Err(status) = put_large(cluster, member).await {
            assert!(is_expected(&status), "{status}");
        }
    }
    panic!("{MAX_WRITES} writes did not fill the small disk");
}

async fn wait_for_refusal(cluster: &Cluster) {
    until("the member sends its clients away", async || {
        put_large(cluster, FULL_MEMBER).await.is_err_and(|status| status.source().is_some())
            && get(cluster, FULL_MEMBER, "/readyz").body.contains("has no space")
    })
    .await;
}

async fn put_small(cluster: &Cluster, member: usize) -> Result<(), Status> {
    let request = PutRequest { key: "key".into(), value: "small".into(), ..PutRequest::default() };
    KvClient::new(channel(&cluster.urls()[member])).put(request).await.map(drop)
}

/// Writes while another member leads. On a busy machine, the member with the full disk may be elected again.
async fn put_through_other_leader(cluster: &Cluster) {
    until("the others accept a write", async || {
        cluster.transfer_leadership_to(OTHER_MEMBER).await;
        put_small(cluster, OTHER_MEMBER).await.is_ok()
    })
    .await;
}

/// Frees space, and waits until the member accepts writes again.
async fn make_room(cluster: &Cluster) {
    cluster.disk(FULL_MEMBER).expect("the member has a small disk").make_room();
    until("the member accepts a write", async || put_small(cluster, FULL_MEMBER).await.is_ok()).await;
}

#[tokio::test]
async fn a_member_recovers_from_a_full_disk() {
    let options = Options { small_disk: Some(FULL_MEMBER), ..Options::with_flags(&[]) };
    let mut cluster = Cluster::start_with(3, options).await;
    if cluster.disk(FULL_MEMBER).is_none() {
        return; // reported as skipped
    }
    // The member with the full disk follows.
    cluster.transfer_leadership_to(OTHER_MEMBER).await;
    fill(&cluster, OTHER_MEMBER).await;
    for _ in 0..10 {
        put_through_other_leader(&cluster).await;
    }
    wait_for_refusal(&cluster).await;
    make_room(&cluster).await;
    // The member with the full disk leads. It hands over, and then refuses its own clients.
    cluster.transfer_leadership_to(FULL_MEMBER).await;
    fill(&cluster, FULL_MEMBER).await;
    wait_for_refusal(&cluster).await;
    put_through_other_leader(&cluster).await;
    make_room(&cluster).await;
    assert!(!cluster.has_ended(FULL_MEMBER), "the member ended: {}", cluster.log(FULL_MEMBER));
    cluster.wait_until_equal().await;
}
