//! Tests leadership transfers and learner promotions under difficult conditions. Every expectation also holds for etcd.

use std::time::Duration;

use decklog::internal::wire::etcdserverpb as pb;
use decklog::internal::wire::etcdserverpb::maintenance_client::MaintenanceClient;
use tonic::{Code, Response, Status};

use crate::cluster::members::{Cluster, Options, channel, retry_until_ok};
use crate::cluster::membership::{add_member, cluster_client};
use crate::support::peers::peer_or_skip;
use crate::support::until::until;

/// A transfer takes some milliseconds, and raft gives one up after a second.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(4);
/// With these flags, requests other than MoveLeader time out after 6 s.
const SHORT_TIMEOUTS: [&str; 2] = ["--heartbeat-interval=50", "--election-timeout=500"];
const LONG_WAIT: Duration = Duration::from_secs(7);
/// A leader without a quorum leads for this time, also on a busy machine.
const LONG_ELECTION_TIMEOUT: &str = "--election-timeout=3000";

async fn move_leader(
    cluster: &Cluster,
    leader: usize,
    target: usize,
) -> Result<Response<pb::MoveLeaderResponse>, Status> {
    let request = pb::MoveLeaderRequest { target_id: cluster.id(target) };
    MaintenanceClient::new(channel(&cluster.urls()[leader])).move_leader(request).await
}

/// A cluster of Decklog, and one of etcd if it is installed.
async fn start_clusters(test: &str, size: usize, flags: &[&str]) -> Vec<Cluster> {
    let etcd = peer_or_skip(test, "etcd");
    let binaries = etcd.into_iter().chain([Options::default().binary]);
    let start = |binary| Cluster::start_with(size, Options { binary, ..Options::with_flags(flags) });
    futures_util::future::join_all(binaries.map(start)).await
}

/// Regression test: the transfer target had not yet applied the membership change, so it ignored the transfer, and the
/// request was not resent.
#[tokio::test]
async fn leadership_can_move_right_after_a_membership_change() {
    let test = "leadership_can_move_right_after_a_membership_change";
    for cluster in start_clusters(test, 3, &[]).await {
        // On a busy machine a transfer may fail.
        until("six transfers in a row succeed", async || {
            for _ in 0..6 {
                if !update_and_transfer(&cluster).await {
                    return false;
                }
            }
            true
        })
        .await;
        until("the leader keeps its term during a transfer to itself", async || {
            transfer_to_itself(&cluster).await
        })
        .await;
    }
}

/// Checks that a transfer to the current leader succeeds at once. Returns `false` if an election intervened, because
/// the response then proves nothing.
async fn transfer_to_itself(cluster: &Cluster) -> bool {
    let leader = cluster.leader().await;
    let term = cluster.term(leader).await;
    let to_itself = tokio::time::timeout(TRANSFER_TIMEOUT, move_leader(cluster, leader, leader)).await;
    let after = cluster.status(leader).await;
    if (after.leader, after.raft_term) != (cluster.id(leader), term) {
        return false;
    }
    to_itself
        .expect("a transfer to the leader itself returns at once")
        .expect("a transfer to the leader itself succeeds");
    true
}

/// Sends a MemberUpdate for a follower, and immediately transfers the leadership to it. Returns whether the transfer
/// succeeded.
async fn update_and_transfer(cluster: &Cluster) -> bool {
    let leader = cluster.leader().await;
    let follower = (leader + 1) % 3;
    let peer_ur_ls = vec![cluster.peer_url(follower)];
    let change = pb::MemberUpdateRequest { id: cluster.id(follower), peer_ur_ls };
    retry_until_ok(async || cluster_client(cluster, leader).member_update(change.clone()).await).await;
    let moved = tokio::time::timeout(TRANSFER_TIMEOUT, move_leader(cluster, leader, follower)).await;
    matches!(moved, Ok(Ok(response)) if response.get_ref().header.is_none())
}

#[tokio::test]
async fn move_leader_waits_until_the_client_gives_up() {
    let clusters = start_clusters("move_leader_waits_until_the_client_gives_up", 3, &SHORT_TIMEOUTS).await;
    let waits = clusters.iter().map(async |cluster| {
        let leader = cluster.leader().await;
        let paused = (leader + 1) % 3;
        cluster.signal(paused, "STOP");
        let moved = tokio::time::timeout(LONG_WAIT, move_leader(cluster, leader, paused)).await;
        cluster.signal(paused, "CONT");
        // On a busy machine another leader may have been elected meanwhile.
        moved.map(|response| response.map(drop).map_err(|status| status.code()))
    });
    for waited in futures_util::future::join_all(waits).await {
        assert!(
            matches!(waited, Err(_) | Ok(Err(Code::FailedPrecondition))),
            "the server gave up the transfer: {waited:?}"
        );
    }
}

/// Regression test: a voter that had never started was promoted. The cluster then had no quorum.
#[tokio::test]
async fn an_unstarted_voter_cannot_be_promoted() {
    for cluster in start_clusters("an_unstarted_voter_cannot_be_promoted", 1, &[LONG_ELECTION_TIMEOUT]).await
    {
        let members =
            add_member(&cluster, 0, "http://127.0.0.1:1", false).await.expect("a second member is added");
        let id = members
            .iter()
            .map(|member| member.id)
            .find(|id| *id != cluster.id(0))
            .expect("the new member is listed");
        // Member 0 has lost its quorum, but must still be the leader when this request arrives.
        let refused = cluster_client(&cluster, 0).member_promote(pb::MemberPromoteRequest { id }).await;
        let text = "etcdserver: can only promote a learner member which is in sync with leader";
        assert_eq!(refused.expect_err("a member without a log is not promoted").message(), text);
    }
}
