//! Tests of membership changes in a mixed cluster, requested through etcd and Decklog members, and under etcd and
//! Decklog leaders.

use decklog::internal::wire::etcdserverpb as pb;

use super::{Mixed, decklog};
use crate::cluster::elections::STEADY;
use crate::cluster::members::{Cluster, Options};
use crate::cluster::membership::{add_member, cluster_client, list_members, remove_member};
use crate::cluster::tls::use_https;
use crate::support::server::decklog_program;
use crate::support::until::until;

/// A Decklog member joins under an etcd leader, and an etcd member joins under a Decklog leader.
#[tokio::test]
async fn members_of_both_kinds_join_and_leave() {
    let Some(mut mixed) = Mixed::start("membership in a mixed cluster", &[STEADY]).await else { return };
    mixed.cluster.stop(0).await;
    mixed.take_over(0).await;
    let cluster = &mut mixed.cluster;
    for (leader, follower, binary) in [(1, 0, decklog_program()), (0, 1, &mixed.etcd)] {
        cluster.transfer_leadership_to(leader).await;
        cluster.put_at(follower, "key", "value").await;
        let (new, url) = cluster.prepare_member().await;
        let launch = cluster.launch_of_stopped(new);
        launch.program = binary.to_owned();
        use_https(launch);
        add_member(cluster, follower, &url.replace("http", "https"), true)
            .await
            .expect("the learner is added");
        cluster.launch(new).await;
        let id = cluster.id(new);
        until("the learner is promoted", async || {
            let result =
                cluster_client(cluster, follower).member_promote(pb::MemberPromoteRequest { id }).await;
            result.inspect_err(|status| assert!(status.message().contains("in sync"), "{status}")).is_ok()
        })
        .await;
        until("the new member votes", async || !cluster.status(new).await.is_learner).await;
        cluster.put_at(new, "key", "value").await;
        assert_eq!(cluster.status(new).await.version[..4], cluster.status(2).await.version[..4]);
        assert_eq!(list_members(cluster, 0).await, list_members(cluster, 2).await);
    }
    cluster.wait_until_equal().await;
    // Member 0 leads, and the first request removes it through etcd.
    for (via, removed) in [(1, 0), (3, 4)] {
        remove_member(cluster, via, cluster.id(removed)).await.expect("the member is removed");
        until("the removed member stops", async || cluster.has_exited(removed)).await;
        cluster.put_at(via, "key", "value").await;
    }
    assert_eq!(list_members(cluster, 3).await.len(), 3);
    assert_eq!(list_members(cluster, 3).await, list_members(cluster, 2).await);
}

/// etcd panics when it applies a peer URL that it cannot parse, and again at each restart.
#[tokio::test]
async fn urls_that_etcd_cannot_parse_are_refused() {
    const INVALID: &str = "etcdserver: given member URLs are invalid";
    let Some(mut mixed) = Mixed::start("odd peer URLs in a mixed cluster", &[STEADY]).await else { return };
    mixed.cluster.stop(0).await;
    mixed.take_over(0).await;
    let cluster = &mixed.cluster;
    let refused = [
        "http://[::1%lo]:1",
        "http://a b@127.0.0.1:1",
        "http://%zz@127.0.0.1:1",
        "http://é@127.0.0.1:1",
        "unix://a b:1",
        "unix://a:b",
        "unix://a%41:1",
        "unix:///nowhere/50%",
        "unix:///nowhere/a\tb",
    ];
    for leader in [0, 1] {
        cluster.transfer_leadership_to(leader).await;
        for url in refused {
            for via in [1, 0] {
                let added = add_member(cluster, via, url, true).await;
                assert_eq!(added.expect_err(url).message(), INVALID, "{url}");
            }
            let update = pb::MemberUpdateRequest { id: cluster.id(2), peer_ur_ls: vec![url.to_owned()] };
            assert_eq!(
                cluster_client(cluster, 0).member_update(update).await.expect_err(url).message(),
                INVALID
            );
        }
    }
    let odd = ["http://[::1%25lo]:1", "http://a%41:b@127.0.0.1:1", "unix://a:1", "unix:///nowhere/a b%25"];
    let members = add_member(cluster, 0, &odd.join(","), true).await.expect("the learner is added");
    for member in 0..3 {
        assert_eq!(list_members(cluster, member).await.len(), members.len());
    }
}

/// If the entry for a second learner were committed, etcd 3.6 would add the learner and Decklog would not.
#[tokio::test]
async fn a_second_learner_never_enters_the_log() {
    let cluster = Cluster::start_with(1, Options::with_flags(&["--max-learners=2"])).await;
    let (succeeded, text) = decklog(&["move", "back", "--to=3.6", "--endpoints", &cluster.urls()[0]]).await;
    assert!(succeeded, "{text}");
    add_member(&cluster, 0, "http://127.0.0.1:1", true).await.expect("the first learner is added");
    let before = cluster.status(0).await.raft_index;
    let refused = add_member(&cluster, 0, "http://127.0.0.1:2", true).await.expect_err("one is the limit");
    assert!(refused.message().contains("too many learner"), "{refused}");
    assert_eq!(cluster.status(0).await.raft_index, before);
}
