//! Tests tokens at a lagging member. A new token is valid there immediately. A revoked token stays revoked, even while
//! the lagging member still accepts it.

use decklog::internal::wire::v3lockpb::LockRequest;
use decklog::internal::wire::v3lockpb::lock_client::LockClient;
use prost::Message;
use tonic::Code;

use super::*;
use crate::cluster::elections::STEADY;
use crate::cluster::network::Link;
use crate::support::http_client;
use crate::support::until::until;

/// Changes root's password, which revokes all of root's tokens.
async fn change_password(endpoint: &Channel) {
    retry_until_ok(async || {
        let token = log_in(endpoint, "root").await?;
        let (name, password) = ("root".to_owned(), PASSWORD.to_owned());
        let change = pb::AuthUserChangePasswordRequest { name, password, ..Default::default() };
        AuthClient::new(endpoint.clone()).user_change_password(with_token(change, &token)).await
    })
    .await;
}

/// Makes a serializable read, which the member serves without contacting its peers.
async fn read_locally(endpoint: &Channel, token: &str) -> Result<(), Status> {
    let range = pb::RangeRequest { key: "own/a".into(), serializable: true, ..Default::default() };
    KvClient::new(endpoint.clone()).range(with_token(range, token)).await.map(drop)
}

fn has_pending_proposals(url: &str) -> bool {
    let port = url.rsplit(':').next().and_then(|port| port.parse().ok()).expect("the URL has a port");
    !http_client::get(port, "/metrics").body.contains("\netcd_server_proposals_pending 0\n")
}

/// Starts a cluster, and blocks all messages to one follower. Returns the cluster, the follower, and a revoked root
/// token that only this follower still accepts.
async fn lagging_follower(flags: &[&str]) -> (Cluster, usize, String) {
    let cluster = Cluster::start_with(3, Options::with_flags(flags)).await;
    let leader = cluster.leader().await;
    let (follower, endpoint) = ((leader + 1) % 3, channel(&cluster.urls()[leader]));
    prepare(&endpoint).await.expect("users and keys are created");
    let token = retry_until_ok(async || log_in(&channel(&cluster.urls()[follower]), "root").await).await;
    for other in [leader, (leader + 2) % 3] {
        cluster.network.set(other, follower, Link { is_blocked: true, ..Link::default() });
    }
    change_password(&endpoint).await;
    (cluster, follower, token)
}

#[tokio::test]
async fn a_lagging_member_cannot_revive_a_revoked_token() {
    let (cluster, follower, token) = lagging_follower(&["--bcrypt-cost=4", "--auth-token-ttl=8"]).await;
    let url = &cluster.urls()[follower];
    let endpoint = channel(url);
    // On a very slow machine the token expires first.
    until("the follower announces the session", async || {
        read_locally(&endpoint, &token).await.is_err() || has_pending_proposals(url)
    })
    .await;
    cluster.network.heal();
    until("the announcement is over", async || !has_pending_proposals(url)).await;
    for url in cluster.urls() {
        let endpoint = channel(url);
        // After a login, the member has applied all earlier entries.
        retry_until_ok(async || log_in(&endpoint, "idle").await).await;
        let put = with_token(pb::PutRequest { key: "a".into(), ..Default::default() }, &token);
        let refused = KvClient::new(endpoint).put(put).await.expect_err("the token has ended");
        assert_eq!(refused.code(), Code::Unauthenticated, "{refused}");
    }
}

/// Covers the calls for which `apply` does not check the caller's auth revision.
#[tokio::test]
async fn a_revoked_token_changes_nothing_through_lagging_members() {
    let (cluster, follower, token) = lagging_follower(&["--bcrypt-cost=4", STEADY]).await;
    let endpoint = channel(&cluster.urls()[follower]);
    read_locally(&endpoint, &token).await.expect("the follower still accepts the token");
    let paths =
        ["LeaseGrant", "Compact", "MemberUpdate", "Alarm", "Downgrade", "UserList", "RoleList", "RoleAdd"];
    let mut calls = calls::all("", &cluster.peer_url(follower));
    calls.retain(|call| paths.iter().any(|path| call.path.ends_with(path)));
    let responses = calls.iter().map(|call| response_text_once(&endpoint, &token, call));
    let lock = with_token(LockRequest { name: "lock".into(), lease: 0 }, &token);
    let mut locks = LockClient::new(endpoint.clone());
    let (responses, locked, ()) =
        tokio::join!(futures_util::future::join_all(responses), locks.lock(lock), async {
            // This read shares its connection with the pending calls, and is sent after them.
            read_locally(&endpoint, &token).await.expect("the follower still accepts the token");
            cluster.network.heal();
        });
    locked.expect_err("the token has ended");
    for (call, response) in calls.iter().zip(responses) {
        let is_refused = response.starts_with("Unauthenticated") || response.contains("request timed out");
        assert!(is_refused, "{}: {response}", call.name);
    }
    let leases = retry_until_ok(async || {
        let list = with_token(pb::LeaseLeasesRequest {}, &log_in(&endpoint, "root").await?);
        LeaseClient::new(endpoint.clone()).lease_leases(list).await
    });
    assert_eq!(leases.await.get_ref().leases.len(), [OWN_LEASE, OTHERS_LEASE].len());
}

#[tokio::test]
async fn a_token_may_arrive_before_authentication_is_applied() {
    let cluster = Cluster::start_with(3, Options::with_flags(&["--bcrypt-cost=4"]).steady()).await;
    let leader = cluster.leader().await;
    let follower = (leader + 1) % 3;
    let (at_leader, at_follower) = (channel(&cluster.urls()[leader]), channel(&cluster.urls()[follower]));
    read_locally(&at_follower, "").await.expect("the follower serves");
    for other in [leader, (leader + 2) % 3] {
        cluster.network.set(other, follower, Link { is_blocked: true, ..Link::default() });
    }
    prepare(&at_leader).await.expect("users and keys are created");
    let token = log_in(&at_leader, "part").await.expect("the password is correct");
    let (response, ()) = tokio::join!(read(&at_follower, &token), async {
        // This read shares the connection of the read with the token, and is sent after it.
        read_locally(&at_follower, "").await.expect("the follower still needs no login");
        cluster.network.heal();
    });
    match response {
        Ok(count) => assert_eq!(count, 1),
        // Only a very slow machine gets here.
        Err(refused) => assert_eq!(refused.code(), Code::Unavailable, "{refused}"),
    }
}

/// A client may send the headers of a call with a good token, and its message much later.
#[tokio::test]
async fn a_token_is_checked_when_the_message_arrives() {
    let server = Server::start(decklog_program(), &["--bcrypt-cost=4"]).await;
    prepare(&server.channel).await.expect("users and keys are created");
    let token = log_in(&server.channel, "root").await.expect("the password is correct");
    let (send, message) = tokio::sync::mpsc::channel(1);
    let request = with_token(tokio_stream::wrappers::ReceiverStream::new(message), &token);
    let mut client = Grpc::new(server.channel.clone());
    client.ready().await.expect("the channel is connected");
    let path = "/etcdserverpb.Lease/LeaseGrant".parse().expect("the path is valid");
    let (response, ()) = tokio::join!(client.client_streaming(request, path, RawCodec), async {
        change_password(&server.channel).await;
        let grant = pb::LeaseGrantRequest { id: 0, ttl: 600 };
        // The call may be refused already.
        drop({ send }.send(Bytes::from(grant.encode_to_vec())).await);
    });
    assert_eq!(response.expect_err("the token has ended").code(), Code::Unauthenticated);
}
