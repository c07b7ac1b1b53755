//! Tests that open watches follow changes of users, roles and the authentication status.

use decklog::internal::wire::etcdserverpb as pb;
use decklog::internal::wire::v3electionpb::LeaderRequest;
use decklog::internal::wire::v3electionpb::election_client::ElectionClient;
use futures_util::StreamExt;
use pb::watch_client::WatchClient;
use pb::watch_request::RequestUnion;
use tonic::{Code, Status, Streaming};

use super::{TIMEOUT, log_in, prepare, with_token};
use crate::cluster::resize::expect;
use crate::support::server::{Server, decklog_program};

const DENIED: &str = "rpc error: code = PermissionDenied desc = etcdserver: permission denied";

async fn as_root(server: &Server, args: &str) {
    let flags = "--user=root:secret --dial-timeout=30s --command-timeout=30s";
    expect(&format!("ctl {args} {flags} --endpoints={}", server.launch.client_url()), 0, "").await;
}

/// Opens a stream with one watcher for each range. Their IDs count from 0.
async fn watch(
    server: &Server,
    token: &str,
    ranges: &[(&'static str, &'static str)],
) -> Streaming<pb::WatchResponse> {
    let create = |&(key, end): &(&'static str, &'static str)| {
        let create = pb::WatchCreateRequest { key: key.into(), range_end: end.into(), ..Default::default() };
        pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
    };
    let requests: Vec<_> = ranges.iter().map(create).collect();
    let requests = with_token(tokio_stream::iter(requests).chain(tokio_stream::pending()), token);
    let opened = WatchClient::new(server.channel.clone()).watch(requests).await;
    let mut responses = opened.expect("the stream opens").into_inner();
    for _ in ranges {
        let response = next(&mut responses).await.expect("the stream is open");
        assert!(response.created && !response.canceled, "{response:?}");
    }
    responses
}

async fn next<T>(responses: &mut Streaming<T>) -> Result<T, Status> {
    let response = tokio::time::timeout(TIMEOUT, responses.message()).await.expect("a response arrives");
    response.map(|response| response.expect("the stream does not end without an error"))
}

/// Returns the watch ID, the number of events and the reason for a cancellation in the next response.
async fn summary(responses: &mut Streaming<pb::WatchResponse>) -> (i64, usize, Option<String>) {
    let response = next(responses).await.expect("the stream stays open");
    (response.watch_id, response.events.len(), response.canceled.then_some(response.cancel_reason))
}

#[tokio::test]
async fn only_watches_that_lose_their_permission_are_cancelled() {
    let server = Server::start(decklog_program(), &["--bcrypt-cost=4"]).await;
    prepare(&server.channel).await.expect("users and keys are created");
    let token = async |user| log_in(&server.channel, user).await.expect("the password is correct");
    let mut part = watch(&server, &token("part").await, &[("own/", "own0"), ("seen", "")]).await;
    let mut all = watch(&server, &token("all").await, &[("seen", "\0")]).await;

    // A new password revokes the token, but not the user's permissions.
    let change = pb::AuthUserChangePasswordRequest {
        name: "part".into(),
        password: "new".into(),
        ..Default::default()
    };
    let mut auth = pb::auth_client::AuthClient::new(server.channel.clone());
    auth.user_change_password(with_token(change, &token("root").await)).await.expect("root may do this");
    for args in ["role revoke-permission part own/ own0", "put own/a secret", "put seen 1"] {
        as_root(&server, args).await;
    }
    assert_eq!(summary(&mut part).await, (0, 0, Some(DENIED.to_owned())));
    assert_eq!(summary(&mut part).await, (1, 1, None));
    assert_eq!(summary(&mut all).await, (0, 1, None));

    // A watcher is cancelled even if none of its keys changes.
    as_root(&server, "user delete part").await;
    assert_eq!(summary(&mut part).await, (1, 0, Some(DENIED.to_owned())));
    as_root(&server, "put seen 2").await;
    assert_eq!(summary(&mut all).await, (0, 1, None));
}

#[tokio::test]
async fn enabling_authentication_ends_anonymous_streams() {
    let server = Server::start(decklog_program(), &["--bcrypt-cost=4"]).await;
    let mut anonymous = watch(&server, "", &[("late", "")]).await;
    prepare(&server.channel).await.expect("authentication is enabled");
    as_root(&server, "put late secret").await;
    assert_eq!(next(&mut anonymous).await.map_err(|status| status.code()), Err(Code::Unavailable));
}

#[tokio::test]
async fn an_election_observer_ends_with_its_permission() {
    let server = Server::start(decklog_program(), &["--bcrypt-cost=4"]).await;
    prepare(&server.channel).await.expect("users and keys are created");
    let token = log_in(&server.channel, "all").await.expect("the password is correct");
    let request = with_token(LeaderRequest { name: "away".into() }, &token);
    let observed = ElectionClient::new(server.channel.clone()).observe(request).await;
    let mut leaders = observed.expect("the stream opens").into_inner();
    next(&mut leaders).await.expect("the key away/a leads");
    as_root(&server, "user revoke-role all all").await;
    as_root(&server, "put away/a secret").await;
    assert_eq!(next(&mut leaders).await.map_err(|status| status.code()), Err(Code::PermissionDenied));
}
