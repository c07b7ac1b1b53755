//! Tests of lease renewals that an etcd member forwards to a Decklog leader.

use decklog::internal::wire::etcdserverpb as pb;
use decklog::internal::wire::etcdserverpb::lease_client::LeaseClient;

use super::{Mixed, renew, renew_at};
use crate::cluster::elections::STEADY;
use crate::cluster::leases::grant;
use crate::cluster::members::channel;
use crate::support::http_client;
use crate::support::peers::peer_or_skip;
use crate::support::scrape::Scrape;
use crate::support::until::until;

/// Prevents this bug: each renewal waited for a read barrier, which was too slow for a stream with many leases. The
/// test kills two of four members, so that no barrier completes and no revocation is applied.
#[tokio::test]
async fn a_renewal_needs_a_barrier_only_before_a_revocation() {
    let Some(etcd) = peer_or_skip("renewals without a barrier", "etcd") else { return };
    let mut mixed = Mixed::start_unchecked(etcd, 4, &[STEADY]).await;
    mixed.retry_move("check").await;
    mixed.cluster.stop(0).await;
    // With a long election timeout, the leader does not step down without a quorum, and its last majority confirmation
    // stays valid.
    mixed.cluster.add_flags(0, &["--election-timeout=50000"]);
    let port = mixed.cluster.launch_of_stopped(0).client_port;
    mixed.take_over(0).await;
    let cluster = &mut mixed.cluster;
    cluster.transfer_leadership_to(0).await;
    let (kept, revoked) = (grant(cluster, 1, 600).await, grant(cluster, 1, 600).await);
    assert_eq!(renew(cluster, 1, &[kept]).await, [600]);
    (2..4).for_each(|member| cluster.kill(member));
    assert_eq!(renew(cluster, 1, &[kept, revoked]).await, [600, 600]);

    let logged = || {
        Scrape::parse(&http_client::get(port, "/metrics").body).value("etcd_disk_wal_write_bytes_total", &[])
    };
    let (before, url) = (logged(), cluster.urls()[1].clone());
    let mut client = LeaseClient::new(channel(&url));
    let revocation =
        tokio::spawn(async move { client.lease_revoke(pb::LeaseRevokeRequest { id: revoked }).await });
    until("the revocation is in the leader's log", async || logged() > before).await;
    // The leader must not renew this lease, because a follower could acknowledge the revocation at any time.
    let renewal = tokio::spawn(async move { renew_at(&url, revoked).await.is_ok() });
    assert_eq!(renew(cluster, 1, &[kept; 20]).await, [600; 20]);
    assert!(!renewal.is_finished() || !renewal.await.expect("no panic"), "a revoked lease was renewed");

    cluster.launch(2).await;
    until("the lease is revoked", async || renew(cluster, 1, &[kept, revoked]).await == [600, 0]).await;
    revocation.abort();
}
