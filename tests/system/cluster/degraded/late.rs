//! Tests that work delayed by a stalled disk returns no stale responses, and has no effect once it is cancelled or
//! obsolete.

use std::time::Duration;

use decklog::internal::wire::etcdserverpb as pb;
use decklog::internal::wire::etcdserverpb::kv_client::KvClient;
use decklog::internal::wire::etcdserverpb::lease_client::LeaseClient;
use decklog::internal::wire::v3lockpb::UnlockRequest;
use decklog::internal::wire::v3lockpb::lock_client::LockClient;
use tokio::time::timeout;
use tonic::Status;

use super::clients::{grant, lock, unlock};
use super::{get, put, stall, stallable_cluster};
use crate::cluster::elections::is_interrupted;
use crate::cluster::members::{Cluster, channel};
use crate::cluster::membership::add_member;
use crate::support::bad_disk;
use crate::support::scrape::Scrape;
use crate::support::until::until;

async fn wait_for_pending_proposals(cluster: &Cluster, member: usize, count: f64) {
    let pending =
        || Scrape::parse(&get(cluster, member, "/metrics").body).value("etcd_server_proposals_pending", &[]);
    until("the number of pending proposals is reached", async || pending() == count).await;
}

async fn revision_at(cluster: &Cluster, member: usize, serializable: bool) -> Result<i64, Status> {
    let request = pb::RangeRequest { key: "other".into(), serializable, ..Default::default() };
    let response = KvClient::new(channel(&cluster.urls()[member])).range(request).await?;
    Ok(response.into_inner().header.expect("the response has a header").revision)
}

#[tokio::test]
async fn a_single_voter_reads_nothing_older_than_its_learner_has_shown() {
    let Some(mut cluster) = stallable_cluster(1).await else { return };
    let (learner, url) = cluster.prepare_member().await;
    add_member(&cluster, 0, &url, true).await.expect("the learner is added");
    cluster.launch(learner).await;
    stall(&cluster, 0, "store");
    let mut shown = 0;
    until("the learner is ahead of the voter", async || {
        drop(timeout(Duration::from_secs(1), put(&cluster, 0, "key", 1 << 20)).await);
        shown = revision_at(&cluster, learner, true).await.expect("the learner serves");
        shown > revision_at(&cluster, 0, true).await.expect("the voter serves")
    })
    .await;
    if let Ok(Ok(read)) = timeout(Duration::from_secs(1), revision_at(&cluster, 0, false)).await {
        assert!(read >= shown, "a linearizable read has revision {read} after {shown}");
    }
    bad_disk::clear(cluster.work_dir(0));
    until("the voter catches up", async || {
        revision_at(&cluster, 0, false).await.is_ok_and(|read| read >= shown)
    })
    .await;
}

#[tokio::test]
async fn a_cancelled_unlock_at_a_stalled_member_frees_no_later_lock() {
    let Some(cluster) = stallable_cluster(3).await else { return };
    cluster.transfer_leadership_to(1).await;
    grant(&cluster, 1, 600).await;
    lock(&cluster, 1, 1).await.expect("no panic").expect("the lock is free");
    stall(&cluster, 0, "wal");
    cluster.put_at(1, "the member", "stalls").await;
    cluster.wait_for_log(0, "consensus waits for the disk").await;

    let mut stalled = LockClient::new(channel(&cluster.urls()[0]));
    let late = tokio::spawn(async move { stalled.unlock(UnlockRequest { key: "lock/1".into() }).await });
    wait_for_pending_proposals(&cluster, 0, 1.0).await;
    late.abort();
    wait_for_pending_proposals(&cluster, 0, 0.0).await;
    unlock(&cluster, "lock/1").await;
    until("the holder locks again", async || lock(&cluster, 1, 1).await.expect("no panic").is_ok()).await;

    bad_disk::clear(cluster.work_dir(0));
    until("the member writes again", async || put(&cluster, 0, "after", 1).await.is_ok()).await;
    assert_eq!(cluster.count_at(1, "lock/1").await, 1, "the late Unlock has released the lock");
}

#[tokio::test]
async fn a_lock_call_that_timed_out_in_a_stall_leaves_no_key() {
    let Some(cluster) = stallable_cluster(1).await else { return };
    let mut leases = LeaseClient::new(channel(&cluster.urls()[0]));
    leases.lease_grant(pb::LeaseGrantRequest { id: 1, ttl: 600 }).await.expect("the lease is granted");
    stall(&cluster, 0, "wal");
    timeout(Duration::from_secs(2), put(&cluster, 0, "key", 1)).await.expect_err("the log hangs");
    lock(&cluster, 0, 1).await.expect("no panic").expect_err("the log hangs");
    bad_disk::clear(cluster.work_dir(0));
    cluster.put_at(0, "after", "value").await;
    assert_eq!(cluster.count_at(0, "lock/1").await, 0);
}

#[tokio::test]
async fn a_delayed_expiry_spares_a_new_lease_with_the_same_id() {
    let Some(cluster) = stallable_cluster(1).await else { return };
    let mut leases = LeaseClient::new(channel(&cluster.urls()[0]));
    leases.lease_grant(pb::LeaseGrantRequest { id: 5, ttl: 4 }).await.expect("the lease is granted");
    stall(&cluster, 0, "wal");
    wait_for_pending_proposals(&cluster, 0, 1.0).await;
    // The lease's expiry stays pending for longer than the request timeout, and the new grant arrives halfway through
    // that time.
    let wait_half = || timeout(Duration::from_millis(4500), put(&cluster, 0, "key", 1));
    wait_half().await.expect_err("the log hangs");
    let mut granting = leases.clone();
    let granted = tokio::spawn(async move {
        let request = pb::LeaseGrantRequest { id: 5, ttl: 600 };
        while granting.lease_grant(request).await.is_err_and(|status| is_interrupted(&status)) {}
    });
    wait_half().await.expect_err("the log hangs");
    bad_disk::clear(cluster.work_dir(0));
    granted.await.expect("no panic");
    cluster.put_at(0, "after", "value").await;
    let left = leases.lease_time_to_live(pb::LeaseTimeToLiveRequest { id: 5, keys: false }).await;
    assert_eq!(left.expect("the member serves").into_inner().granted_ttl, 600);
}
