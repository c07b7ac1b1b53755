//! Tests with the oldest etcd that is supported in a mixed cluster. `tests/support/fetch.sh` installs it as
//! `etcd-oldest`.

use decklog::internal::wire::etcdserverpb as pb;

use super::round_trip::check_round_trip;
use super::{Mixed, check_reads_and_leases, check_snapshots};
use crate::cluster::membership::{add_member, cluster_client};
use crate::cluster::tls::use_https;
use crate::support::peers::peer_or_skip;
use crate::support::until::until;

/// The cluster grows by promoting learners, as under kubeadm. The oldest etcd's database still lists the promoted
/// members as unnamed learners.
#[tokio::test]
async fn promoted_learners_stay_voters_after_a_snapshot() {
    let Some(etcd) = peer_or_skip("snapshots of the oldest etcd", "etcd-oldest") else { return };
    let mut mixed = Mixed::start_unchecked(etcd, 1, &["--snapshot-count=100"]).await;
    let cluster = &mut mixed.cluster;
    for _ in 0..2 {
        let (new, url) = cluster.prepare_member().await;
        use_https(cluster.launch_of_stopped(new));
        add_member(cluster, 0, &url.replace("http", "https"), true).await.expect("the learner is added");
        cluster.launch(new).await;
        let request = pb::MemberPromoteRequest { id: cluster.id(new) };
        until("the learner is promoted", async || {
            drop(cluster_client(cluster, 0).member_promote(request).await);
            !cluster.status(new).await.is_learner
        })
        .await;
    }
    mixed.retry_move("check").await;
    check_snapshots(mixed, 2).await;
}

#[tokio::test]
async fn both_leaders_serve_reads_and_leases() {
    let Some(etcd) = peer_or_skip("leases with the oldest etcd", "etcd-oldest") else { return };
    check_reads_and_leases(Mixed::start_checked(etcd, &[]).await).await;
}

#[tokio::test]
async fn a_round_trip_under_faults_loses_nothing() {
    let Some(etcd) = peer_or_skip("a round trip with the oldest etcd", "etcd-oldest") else { return };
    check_round_trip(Mixed::start_checked(etcd, &[]).await).await;
}
