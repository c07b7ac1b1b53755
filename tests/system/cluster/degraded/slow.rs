//! Tests that a member that is slow, but not unhealthy, keeps its clients. Member 0 is the slow member, and member 1 is
//! the leader.

use std::time::{Duration, Instant};

use decklog::internal::wire::etcdserverpb as pb;
use decklog::internal::wire::etcdserverpb::lease_client::LeaseClient;
use decklog::internal::wire::etcdserverpb::watch_client::WatchClient;
use decklog::internal::wire::etcdserverpb::watch_request::RequestUnion;
use decklog::internal::wire::v3electionpb::CampaignRequest;
use decklog::internal::wire::v3electionpb::election_client::ElectionClient;
use tokio::time::timeout;
use tokio_stream::wrappers::IntervalStream;
use tokio_stream::{StreamExt, once, pending};
use tonic::Request;

use super::clients::{UNHEALTHY, grant, unlock, wait_for_lock};
use super::{put, stall, stallable_cluster, stallable_cluster_with};
use crate::cluster::leases::Renewals;
use crate::cluster::members::{Cluster, channel};
use crate::support::bad_disk;
use crate::support::until::{LIMIT, until, wait_for_within};

const STALL: Duration = Duration::from_secs(5);
/// Makes the request timeout 8 s, which leaves a busy machine enough time to end the stall.
const ELECTION_TIMEOUT: &str = "--election-timeout=1500";
/// An election timeout so long that a busy machine causes neither an election nor a stall that exceeds it.
const LONG_ELECTION_TIMEOUT: &str = "--election-timeout=3000";
const SHORT_LEASE: i64 = 4;

fn with_leader<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("hasleader", "true".parse().expect("it is text"));
    request
}

/// Briefly stalls the WALs of these members, and checks that a watch, a lock wait, a campaign and lease renewals at
/// member 0 all survive.
async fn check_short_stall(members: &[usize]) {
    let Some(cluster) = stallable_cluster_with(3, &[ELECTION_TIMEOUT]).await else { return };
    cluster.transfer_leadership_to(1).await;
    let (waiter, slow) = (wait_for_lock(&cluster).await, channel(&cluster.urls()[0]));
    let mut elections = ElectionClient::new(slow.clone());
    let campaign = CampaignRequest { name: "lock".into(), lease: 3, value: "third".into() };
    let campaign = tokio::spawn(async move { elections.campaign(with_leader(campaign)).await });
    until("the candidate has a place", async || cluster.count_at(0, "lock/3").await == 1).await;
    let create = pb::WatchCreateRequest { key: "after".into(), ..Default::default() };
    let create = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let watch = WatchClient::new(slow.clone()).watch(with_leader(once(create).chain(pending()))).await;
    let mut watch = watch.expect("the watch opens").into_inner();
    assert!(watch.message().await.is_ok_and(|first| first.is_some_and(|first| first.created)));
    grant(&cluster, SHORT_LEASE, 4).await;
    let renewals = IntervalStream::new(tokio::time::interval(STALL / 10));
    let renewals = with_leader(renewals.map(|_| pb::LeaseKeepAliveRequest { id: SHORT_LEASE }));
    let renewals = LeaseClient::new(slow).lease_keep_alive(renewals).await;
    let mut renewals = renewals.expect("the stream opens").into_inner();

    members.iter().for_each(|member| stall(&cluster, *member, "wal"));
    let (started, mut renewed_at) = (Instant::now(), Duration::ZERO);
    let renew = async {
        while renewals.message().await.expect("the stream lasts").is_some_and(|renewed| renewed.ttl > 0) {
            renewed_at = started.elapsed();
        }
    };
    let (_, renewing) = tokio::join!(timeout(STALL, put(&cluster, 1, "hang", 1)), timeout(STALL, renew));
    members.iter().for_each(|member| bad_disk::clear(cluster.work_dir(*member)));
    assert!(renewing.is_err(), "the lease has ended");
    assert!(renewed_at > STALL / 2, "the last renewal was after {renewed_at:?}");

    cluster.put_at(0, "after", "value").await;
    let event = timeout(LIMIT, watch.message()).await.expect("it delivers").expect("the watch lasts");
    assert_eq!(event.map(|response| response.events.len()), Some(1));
    assert!(renewals.message().await.is_ok_and(|renewed| renewed.is_some_and(|renewed| renewed.ttl > 0)));
    unlock(&cluster, "lock/1").await;
    waiter.await.expect("no panic").expect("the waiter gets the lock");
    unlock(&cluster, "lock/2").await;
    campaign.await.expect("no panic").expect("the candidate is elected");
    assert!(!(0..3).any(|member| cluster.log(member).contains(UNHEALTHY)));
}

#[tokio::test]
async fn a_short_stall_of_one_wal_cancels_nothing() {
    check_short_stall(&[0]).await;
}

#[tokio::test]
async fn a_short_stall_of_all_wals_cancels_nothing() {
    check_short_stall(&[0, 1, 2]).await;
}

/// Stalls the WALs of these members, and waits until each member's consensus loop is blocked in an fsync.
async fn stall_wals(cluster: &Cluster, members: &[usize]) {
    members.iter().for_each(|member| stall(cluster, *member, "wal"));
    until("all logs hang", async || {
        drop(timeout(STALL / 5, put(cluster, 1, "hang", 1)).await);
        members.iter().all(|member| cluster.log(*member).contains("consensus waits for the disk"))
    })
    .await;
}

#[tokio::test]
async fn a_majority_with_stalled_wals_renews_leases() {
    let Some(mut cluster) = stallable_cluster_with(3, &[LONG_ELECTION_TIMEOUT]).await else { return };
    cluster.transfer_leadership_to(1).await;
    grant(&cluster, 7, 600).await;
    cluster.kill(2);
    stall_wals(&cluster, &[0, 1]).await;
    for member in [0, 1] {
        assert_eq!(Renewals::open(&cluster, member).await.renew(&[7]).await, [600]);
    }
}

/// A stream responds in order, so a renewal that waited for the WAL would make the other leases expire.
#[tokio::test]
async fn a_revoked_lease_delays_no_renewal_while_the_wals_stall() {
    let Some(cluster) = stallable_cluster_with(3, &[LONG_ELECTION_TIMEOUT]).await else { return };
    cluster.transfer_leadership_to(1).await;
    grant(&cluster, 7, 600).await;
    grant(&cluster, 8, 600).await;
    let mut leases = LeaseClient::new(channel(&cluster.urls()[1]));
    leases.lease_revoke(pb::LeaseRevokeRequest { id: 8 }).await.expect("the lease is revoked");
    stall_wals(&cluster, &[0, 1, 2]).await;
    for member in [0, 1] {
        assert_eq!(Renewals::open(&cluster, member).await.renew(&[8, 7]).await, [0, 600]);
    }
}

#[tokio::test]
async fn a_stall_of_all_wals_does_not_transfer_leadership() {
    let Some(cluster) = stallable_cluster_with(3, &[LONG_ELECTION_TIMEOUT]).await else { return };
    cluster.transfer_leadership_to(1).await;
    stall_wals(&cluster, &[0, 1, 2]).await;
    (0..3).for_each(|member| bad_disk::clear(cluster.work_dir(member)));
    cluster.wait_for_log(1, "consensus stalled longer").await;
    let transfers_leadership =
        async || cluster.log(1).contains("a disk fault is blocking this leader").then_some(());
    assert_eq!(wait_for_within(STALL, transfers_leadership).await, None);
    cluster.put_at(1, "after", "value").await;
}

#[tokio::test]
async fn a_follower_with_a_stalled_store_serves_while_it_is_up_to_date() {
    let Some(cluster) = stallable_cluster(3).await else { return };
    cluster.transfer_leadership_to(1).await;
    stall(&cluster, 0, "store");
    until("the member finds the hang", async || {
        cluster.put_at(0, "key", "value").await;
        cluster.log(0).contains("the disk holding the store is stalled")
    })
    .await;
    cluster.put_at(0, "later", "value").await;
    assert_eq!(cluster.count_at(0, "later").await, 1);
    assert!(!cluster.log(0).contains(UNHEALTHY));
}
