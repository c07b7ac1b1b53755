//! Tests membership changes that are requested at any of three members. Afterwards, every member has the same member
//! list, also after a restart. A removed member stops and cannot return.

use decklog::internal::wire::etcdserverpb as pb;
use decklog::internal::wire::etcdserverpb::cluster_client::ClusterClient;
use decklog::internal::wire::etcdserverpb::kv_client::KvClient;
use tonic::Status;
use tonic::transport::Channel;

use crate::cluster::elections::is_interrupted;
use crate::cluster::members::{Cluster, channel, retry_until_ok};
use crate::support::until::wait_for;

/// As in etcd, a member ID is derived from the peer URLs and the current second, so two additions within one second
/// need different URLs.
const UNUSED_URLS: [&str; 2] = ["http://127.0.0.1:1", "http://127.0.0.1:2"];

pub fn cluster_client(cluster: &Cluster, member: usize) -> ClusterClient<Channel> {
    ClusterClient::new(channel(&cluster.urls()[member]))
}

pub async fn add_member(
    cluster: &Cluster,
    member: usize,
    url: &str,
    is_learner: bool,
) -> Result<Vec<pb::Member>, Status> {
    let peer_ur_ls = url.split(',').map(str::to_owned).collect();
    let request = pb::MemberAddRequest { peer_ur_ls, is_learner };
    Ok(cluster_client(cluster, member).member_add(request).await?.into_inner().members)
}

/// Adds a member with one peer URL, and returns the member list. If an election interrupts the request, retries it
/// unless the list shows that it took effect.
pub async fn add_despite_elections(
    cluster: &Cluster,
    member: usize,
    url: &str,
    is_learner: bool,
) -> Result<Vec<pb::Member>, Status> {
    let result = wait_for(async || match add_member(cluster, member, url, is_learner).await {
        Err(status) if is_interrupted(&status) => {
            let members = list_members(cluster, member).await;
            let is_added = members.iter().any(|listed| listed.peer_ur_ls == [url]);
            is_added.then_some(Ok(members))
        }
        result => Some(result),
    });
    result.await.expect("the addition is answered")
}

pub async fn remove_member(cluster: &Cluster, member: usize, id: u64) -> Result<Vec<pb::Member>, Status> {
    Ok(cluster_client(cluster, member)
        .member_remove(pb::MemberRemoveRequest { id })
        .await?
        .into_inner()
        .members)
}

pub async fn list_members(cluster: &Cluster, member: usize) -> Vec<pb::Member> {
    let request = pb::MemberListRequest { linearizable: true };
    retry_until_ok(async || cluster_client(cluster, member).member_list(request).await)
        .await
        .into_inner()
        .members
}

/// Retries a membership change while it fails with "unhealthy cluster". The strict reconfiguration check counts a peer
/// connection only once it is five seconds old.
pub async fn retry_while_unhealthy<T>(request: impl AsyncFnMut() -> Result<T, Status>) -> T {
    retry_on_error("etcdserver: unhealthy cluster", request).await
}

/// Repeats a request while it fails with this error.
async fn retry_on_error<T>(error: &str, mut request: impl AsyncFnMut() -> Result<T, Status>) -> T {
    let result = wait_for(async || match request().await {
        Err(status) if status.message() == error => None,
        result => Some(result),
    });
    let result = result.await.unwrap_or_else(|| panic!("the request still fails with {error:?}"));
    result.unwrap_or_else(|status| panic!("unexpected error: {status}"))
}

fn error_text<T>(result: Result<T, Status>) -> String {
    result.err().expect("the request is refused").message().to_owned()
}

#[tokio::test]
async fn every_member_accepts_membership_changes() {
    let cluster = Cluster::start_steady(3).await;
    let leader = cluster.leader().await;
    let (follower, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let members =
        retry_while_unhealthy(async || add_member(&cluster, follower, UNUSED_URLS[0], true).await).await;
    let learner = members.iter().find(|member| member.is_learner).expect("the new member is a learner").id;
    for member in 0..3 {
        assert_eq!(list_members(&cluster, member).await, members, "member list of member {member}");
    }
    for member in [follower, other, leader] {
        let too_many = error_text(add_member(&cluster, member, UNUSED_URLS[1], true).await);
        assert_eq!(too_many, "etcdserver: too many learner members in cluster");
        let both_urls = UNUSED_URLS[..2].join(",");
        let duplicate = error_text(add_member(&cluster, member, &both_urls, false).await);
        assert_eq!(duplicate, "etcdserver: Peer URLs already exists");
        let early =
            cluster_client(&cluster, member).member_promote(pb::MemberPromoteRequest { id: learner }).await;
        let not_in_sync = "etcdserver: can only promote a learner member which is in sync with leader";
        assert_eq!(error_text(early), not_in_sync);
    }
    let request = pb::MemberUpdateRequest { id: learner, peer_ur_ls: vec![UNUSED_URLS[1].to_owned()] };
    cluster_client(&cluster, other).member_update(request).await.expect("the learner is updated");
    let updated = list_members(&cluster, follower)
        .await
        .into_iter()
        .find(|member| member.id == learner)
        .expect("the learner is listed");
    assert_eq!((updated.peer_ur_ls, updated.is_learner), (vec![UNUSED_URLS[1].to_owned()], true));
    assert_eq!(remove_member(&cluster, other, learner).await.expect("the learner is removed").len(), 3);
    assert_eq!(error_text(remove_member(&cluster, follower, learner).await), "etcdserver: member not found");
    assert_eq!(list_members(&cluster, follower).await.len(), 3);
}

/// The limit is checked where changes are ordered. So only one of two concurrent additions succeeds.
#[tokio::test]
async fn concurrent_additions_respect_the_learner_limit() {
    let cluster = Cluster::start_steady(3).await;
    retry_while_unhealthy(async || add_member(&cluster, 0, UNUSED_URLS[0], true).await).await;
    for round in 0..5 {
        let learner = list_members(&cluster, 1)
            .await
            .into_iter()
            .find(|member| member.is_learner)
            .expect("a learner is listed");
        remove_member(&cluster, 0, learner.id).await.expect("the learner is removed");
        let [left, right] = [100, 200].map(|port| format!("http://127.0.0.1:{}", port + round));
        let added = tokio::join!(add_member(&cluster, 1, &left, true), add_member(&cluster, 2, &right, true));
        let successes = [&added.0, &added.1].iter().filter(|result| result.is_ok()).count();
        let learners = list_members(&cluster, 0).await.iter().filter(|member| member.is_learner).count();
        assert_eq!((successes, learners), (1, 1), "expected one success: {added:?}");
    }
}

#[tokio::test]
async fn a_removed_member_stops() {
    let mut cluster = Cluster::start_steady(3).await;
    let leader = cluster.leader().await;
    let (follower, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let id = cluster.id(other);
    assert_eq!(retry_while_unhealthy(async || remove_member(&cluster, follower, id).await).await.len(), 2);
    // Regression test: a read at the removed member blocked until the member had stopped. The read must fail with a
    // connection error, which is the only kind of `Status` that has a source.
    let read = pb::MemberListRequest { linearizable: true };
    let refusal = wait_for(async || cluster_client(&cluster, other).member_list(read).await.err()).await;
    assert!(
        refusal.as_ref().is_some_and(|status| std::error::Error::source(status).is_some()),
        "{refusal:?}"
    );
    let log = cluster.wait_for_exit(other).await;
    assert!(log.contains("removed from the cluster"), "the member did not log its removal: {log}");
    // The data directory remembers the removal. Bitnami's scripts look for these words.
    let log = cluster.start_until_failure(other).await;
    assert!(
        log.contains("the member has been permanently removed from the cluster"),
        "the start did not report the removal: {log}"
    );
    check_write_and_read(&cluster, follower, leader).await;
}

/// Regression test: raft panicked in a leader that had removed itself. The leader must transfer its leadership first.
#[tokio::test]
async fn a_removed_leader_transfers_leadership_and_stops() {
    let mut cluster = Cluster::start_steady(3).await;
    let leader = cluster.leader().await;
    let (follower, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let id = cluster.id(leader);
    assert_eq!(retry_while_unhealthy(async || remove_member(&cluster, leader, id).await).await.len(), 2);
    let log = cluster.wait_for_exit(leader).await;
    assert!(log.contains("removed from the cluster"), "the member did not log its removal: {log}");
    check_write_and_read(&cluster, follower, other).await;
    // The second to last member is removed, whether it leads or not. The last one continues alone, also after a crash.
    let id = cluster.id(other);
    assert_eq!(retry_while_unhealthy(async || remove_member(&cluster, follower, id).await).await.len(), 1);
    cluster.wait_for_exit(other).await;
    cluster.kill(follower);
    cluster.launch(follower).await;
    check_write_and_read(&cluster, follower, follower).await;
}

/// Regression test: a restarted member had no connection to a leader that had been added while it was down.
#[tokio::test]
async fn a_restarted_member_follows_an_unknown_leader() {
    let mut cluster = Cluster::start(4).await;
    let leader = cluster.leader().await;
    let (follower, down) = ((leader + 1) % 4, (leader + 2) % 4);
    cluster.kill(down);
    let (member, url) = cluster.prepare_member().await;
    retry_while_unhealthy(async || add_despite_elections(&cluster, follower, &url, false).await).await;
    cluster.launch(member).await;
    cluster.transfer_leadership_to(member).await;
    cluster.launch(down).await;
    check_write_and_read(&cluster, down, member).await;
}

/// Regression test: the member waited for a leader forever. It had not seen its removal, and ignored its peers'
/// responses.
#[tokio::test]
async fn a_member_removed_while_down_cannot_start() {
    let mut cluster = Cluster::start_steady(3).await;
    let leader = cluster.leader().await;
    let (follower, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let id = cluster.id(other);
    cluster.kill(other);
    assert_eq!(retry_while_unhealthy(async || remove_member(&cluster, follower, id).await).await.len(), 2);
    let log = cluster.start_until_failure(other).await;
    assert!(
        log.contains("has been permanently removed from the cluster"),
        "the start did not report the removal: {log}"
    );
    check_write_and_read(&cluster, follower, leader).await;
    // The remaining members still know of the removal after a restart.
    cluster.stop(follower).await;
    cluster.stop(leader).await;
    cluster.launch_members(&[follower, leader]).await;
    assert_eq!(error_text(remove_member(&cluster, follower, id).await), "etcdserver: member not found");
    assert_eq!(list_members(&cluster, leader).await.len(), 2);
    check_write_and_read(&cluster, leader, follower).await;
}

/// A learner catches up, and serves only the requests that are allowed for learners. After its promotion, it votes.
#[tokio::test]
async fn a_new_learner_catches_up_and_is_promoted() {
    let mut cluster = Cluster::start_steady(3).await;
    let leader = cluster.leader().await;
    let follower = (leader + 1) % 3;
    cluster.put_at(follower, "k", "before").await;
    let (member, url) = cluster.prepare_member().await;
    let members = retry_while_unhealthy(async || add_member(&cluster, follower, &url, true).await).await;
    let id = members.iter().find(|member| member.is_learner).expect("the new member is a learner").id;
    cluster.launch(member).await;
    assert_eq!(cluster.id(member), id, "the member runs under another id");
    let read = async |serializable: bool| {
        let request = pb::RangeRequest { key: "k".into(), serializable, ..pb::RangeRequest::default() };
        KvClient::new(channel(&cluster.urls()[member])).range(request).await
    };
    let not_for_learners = "etcdserver: rpc not supported for learner";
    assert_eq!(error_text(read(false).await), not_for_learners);
    assert_eq!(read(true).await.expect("a learner answers serializable reads").into_inner().count, 1);
    let request = pb::MemberListRequest { linearizable: false };
    assert_eq!(error_text(cluster_client(&cluster, member).member_list(request).await), not_for_learners);
    let not_in_sync = "etcdserver: can only promote a learner member which is in sync with leader";
    let promoted = retry_on_error(not_in_sync, async || {
        cluster_client(&cluster, follower).member_promote(pb::MemberPromoteRequest { id }).await
    });
    assert!(promoted.await.into_inner().members.iter().all(|member| !member.is_learner));
    // The member learns of its promotion from the log.
    retry_on_error(not_for_learners, async || read(false).await).await;
    let members = list_members(&cluster, member).await;
    assert!(
        members.iter().any(|member| member.id == id && !member.name.is_empty()),
        "the new member has no name: {members:?}"
    );
    check_write_and_read(&cluster, member, leader).await;
    cluster.stop(member).await;
    cluster.launch(member).await;
    assert_eq!(list_members(&cluster, member).await, members);
    check_write_and_read(&cluster, leader, member).await;
}

pub async fn check_write_and_read(cluster: &Cluster, writer: usize, reader: usize) {
    cluster.put_at(writer, "k", "v").await;
    assert_eq!(cluster.count_at(reader, "k").await, 1);
}

/// Clients read the list without a barrier, and the v2 API has none.
#[tokio::test]
async fn a_follower_lists_a_change_as_soon_as_it_confirms_it() {
    let options = crate::cluster::members::Options::with_flags(&["--strict-reconfig-check=false"]);
    let cluster = Cluster::start_with(3, options.steady()).await;
    let client = cluster_client(&cluster, (cluster.leader().await + 1) % 3);
    let listed_urls = async |id: u64| {
        let list = client.clone().member_list(pb::MemberListRequest::default()).await.expect("listed");
        list.into_inner().members.into_iter().find(|member| member.id == id).map(|member| member.peer_ur_ls)
    };
    for round in 0..40 {
        let [first, second] = [1, 2].map(|port| vec![format!("http://127.0.1.{}:{port}", round + 1)]);
        let request = pb::MemberAddRequest { peer_ur_ls: first.clone(), is_learner: true };
        let added = client.clone().member_add(request).await.expect("added").into_inner();
        let id = added.member.expect("the new member").id;
        assert_eq!(listed_urls(id).await, Some(first));
        let request = pb::MemberUpdateRequest { id, peer_ur_ls: second.clone() };
        client.clone().member_update(request).await.expect("updated");
        assert_eq!(listed_urls(id).await, Some(second));
        client.clone().member_remove(pb::MemberRemoveRequest { id }).await.expect("removed");
        assert_eq!(listed_urls(id).await, None);
    }
}
