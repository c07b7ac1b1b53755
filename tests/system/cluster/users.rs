//! Compares permission checks with etcd's, for each call by each kind of user, at a leader and at a follower. Also
//! tests the lifetime of tokens.

mod callers;
mod calls;
mod logins;
mod tokens;
mod usage;
mod watches;

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use decklog::internal::wire::authpb::permission::Type;
use decklog::internal::wire::authpb::{Permission, UserAddOptions};
use decklog::internal::wire::{RawCodec, etcdserverpb as pb};
use futures_util::StreamExt;
use pb::auth_client::AuthClient;
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use tonic::client::Grpc;
use tonic::transport::Channel;
use tonic::{Request, Status};

use crate::cluster::members::{Cluster, Options, channel, retry_until_ok};
use crate::support::peers::peer_or_skip;
use crate::support::server::{Server, decklog_program};
use crate::support::until::wait_for_within;
use calls::{Call, OTHERS_LEASE, OWN_LEASE};

/// Longer than any of these calls takes.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The error that etcd returns just after it has lost a connection between members, which happens on a busy machine.
const UNHEALTHY: &str = "Unavailable: etcdserver: unhealthy cluster";
/// The password of all users.
const PASSWORD: &str = "secret";
/// A user without a role, one with some keys, one with all keys, and one with the role root.
const USERS: [&str; 4] = ["idle", "part", "all", "root"];

fn permission(kind: Type, key: &'static str, range_end: &'static str) -> Permission {
    Permission { perm_type: kind.into(), key: key.into(), range_end: range_end.into() }
}

fn with_token<T>(message: T, token: &str) -> Request<T> {
    let mut request = Request::new(message);
    if !token.is_empty() {
        request.metadata_mut().insert("token", token.parse().expect("the value is ASCII"));
    }
    request
}

async fn log_in(endpoint: &Channel, user: &str) -> Result<String, Status> {
    let request = pb::AuthenticateRequest { name: user.to_owned(), password: PASSWORD.to_owned() };
    Ok(AuthClient::new(endpoint.clone()).authenticate(request).await?.into_inner().token)
}

/// Creates users with roles, keys and leases, and enables authentication.
async fn prepare(endpoint: &Channel) -> Result<(), Status> {
    let mut auth = AuthClient::new(endpoint.clone());
    let roles = [
        (
            "part",
            vec![
                permission(Type::Readwrite, "own/", "own0"),
                permission(Type::Read, "seen", ""),
                permission(Type::Write, "given", ""),
            ],
        ),
        ("all", vec![permission(Type::Readwrite, "\0", "\0")]),
    ];
    for (name, permissions) in roles {
        auth.role_add(pb::AuthRoleAddRequest { name: name.to_owned() }).await?;
        for permission in permissions {
            let request =
                pb::AuthRoleGrantPermissionRequest { name: name.to_owned(), perm: Some(permission) };
            auth.role_grant_permission(request).await?;
        }
    }
    for user in USERS {
        let request = pb::AuthUserAddRequest {
            name: user.to_owned(),
            password: PASSWORD.to_owned(),
            options: Some(UserAddOptions { no_password: false }),
            ..Default::default()
        };
        auth.user_add(request).await?;
        if user != "idle" {
            let request = pb::AuthUserGrantRoleRequest { user: user.to_owned(), role: user.to_owned() };
            auth.user_grant_role(request).await?;
        }
    }
    let mut leases = LeaseClient::new(endpoint.clone());
    for id in [OWN_LEASE, OTHERS_LEASE] {
        leases.lease_grant(pb::LeaseGrantRequest { id, ttl: 6000 }).await?;
    }
    let mut kv = KvClient::new(endpoint.clone());
    let keys = [
        ("own/a", 0),
        ("other", 0),
        ("away/a", 0),
        ("seen", 0),
        ("given", 0),
        ("own/leased", OWN_LEASE),
        ("theirs", OTHERS_LEASE),
    ];
    for (key, lease) in keys {
        kv.put(pb::PutRequest { key: key.into(), lease, ..Default::default() }).await?;
    }
    auth.auth_enable(pb::AuthEnableRequest {}).await?;
    Ok(())
}

/// Makes a call, and returns the response or error as text. Retries while etcd reports an unhealthy cluster.
async fn response_text(endpoint: &Channel, token: &str, call: &Call) -> String {
    let response = wait_for_within(TIMEOUT, async || {
        let text = response_text_once(endpoint, token, call).await;
        (text != UNHEALTHY).then_some(text)
    });
    response.await.unwrap_or_else(|| "no answer".to_owned())
}

async fn response_text_once(endpoint: &Channel, token: &str, call: &Call) -> String {
    let mut client = Grpc::new(endpoint.clone());
    client.ready().await.expect("the channel is connected");
    let path = call.path.parse().expect("the path is valid");
    let message = tokio_stream::once(call.message.clone());
    let response = if call.stays_open {
        client.streaming(with_token(message.chain(tokio_stream::pending()), token), path, RawCodec).await
    } else {
        client.streaming(with_token(message, token), path, RawCodec).await
    };
    let first = match response {
        Ok(mut responses) => responses.get_mut().message().await,
        Err(status) => Err(status),
    };
    match first {
        Ok(Some(response)) => (call.describe)(response),
        Ok(None) => "the stream ended".to_owned(),
        Err(status) => format!("{:?}: {}", status.code(), status.message()),
    }
}

/// Returns the name and token of each caller: one without a token, one with an invalid token, one with a token from
/// before a password change, and one for each user.
async fn callers(endpoint: &Channel) -> Vec<(&'static str, String)> {
    let old = log_in(endpoint, "idle").await.expect("the password is correct");
    let root = log_in(endpoint, "root").await.expect("the password is correct");
    let name = "idle".to_owned();
    let request =
        pb::AuthUserChangePasswordRequest { name, password: PASSWORD.to_owned(), ..Default::default() };
    let changed = AuthClient::new(endpoint.clone()).user_change_password(with_token(request, &root)).await;
    changed.expect("root may change this");
    let mut callers =
        vec![("no token", String::new()), ("a wrong token", "abc.7".to_owned()), ("an old token", old)];
    for user in USERS {
        callers.push((user, log_in(endpoint, user).await.expect("the password is correct")));
    }
    callers
}

/// Starts a cluster, and makes every call as every caller. Returns a description of each call with its response.
async fn response_table(binary: &Path, flags: &[&str]) -> Vec<(String, String)> {
    let options = Options { binary: binary.to_owned(), ..Options::with_flags(flags) };
    let cluster = Cluster::start_with(3, options.steady()).await;
    let leader = cluster.leader().await;
    prepare(&channel(&cluster.urls()[leader])).await.expect("users and keys are created");
    let mut lines = Vec::new();
    for (role, member) in [("leader", leader), ("follower", (leader + 1) % 3)] {
        let endpoint = channel(&cluster.urls()[member]);
        for (caller, token) in callers(&endpoint).await {
            for call in calls::all(&format!("{role}-{}", caller.replace(' ', "-")), &cluster.peer_url(member))
            {
                let response = response_text(&endpoint, &token, &call).await;
                lines.push((format!("{caller} at the {role}: {}", call.name), response));
            }
        }
    }
    lines
}

#[tokio::test]
async fn permissions_match_etcd() {
    let Some(etcd) = peer_or_skip("permissions_match_etcd", "etcd") else { return };
    let decklog = decklog_program();
    let flags = ["--bcrypt-cost=4", "--unsafe-no-fsync"];
    let (expected, found) = tokio::join!(response_table(&etcd, &flags), response_table(decklog, &flags[..1]));
    let mut differences = Vec::new();
    for ((description, expected), (_, found)) in expected.iter().zip(&found) {
        if expected != found && !calls::is_intended(description, expected, found) {
            differences.push(format!("{description}\n  etcd:    {expected}\n  decklog: {found}"));
        }
    }
    assert!(
        differences.is_empty(),
        "{} of {} answers differ:\n{}",
        differences.len(),
        found.len(),
        differences.join("\n")
    );
}

/// RangeStream needs the same permissions as Range. The cluster comparison with etcd omits it, because etcd 3.5 has no
/// RangeStream.
#[tokio::test]
async fn a_range_stream_needs_the_permissions_of_range() {
    let cluster = Cluster::start_with(3, Options::with_flags(&["--bcrypt-cost=4"]).steady()).await;
    let leader = cluster.leader().await;
    prepare(&channel(&cluster.urls()[leader])).await.expect("users and keys are created");
    let mut responses = BTreeSet::new();
    for member in [leader, (leader + 1) % 3] {
        let endpoint = channel(&cluster.urls()[member]);
        for (caller, token) in callers(&endpoint).await {
            for range in calls::ranges() {
                let stream = Call { path: "/etcdserverpb.KV/RangeStream", ..range.clone() };
                let expected = response_text(&endpoint, &token, &range).await;
                assert_eq!(
                    response_text(&endpoint, &token, &stream).await,
                    expected,
                    "{caller}: {}",
                    range.name
                );
                responses.insert(expected);
            }
        }
    }
    let expected = [
        "InvalidArgument: etcdserver: key is not provided",
        "InvalidArgument: etcdserver: user name is empty",
        "PermissionDenied: etcdserver: permission denied",
        "Unauthenticated: etcdserver: invalid auth token",
        "allowed",
    ];
    assert_eq!(responses, expected.map(str::to_owned).into());
}

async fn read(endpoint: &Channel, token: &str) -> Result<i64, Status> {
    let range = pb::RangeRequest { key: "own/a".into(), ..Default::default() };
    Ok(KvClient::new(endpoint.clone()).range(with_token(range, token)).await?.into_inner().count)
}

/// Every member accepts a token, even after the member that issued it is gone.
#[tokio::test]
async fn a_token_outlives_the_member_that_issued_it() {
    let mut cluster = Cluster::start_with(3, Options::with_flags(&["--bcrypt-cost=4"]).steady()).await;
    let leader = cluster.leader().await;
    let endpoint = channel(&cluster.urls()[leader]);
    prepare(&endpoint).await.expect("users and keys are created");
    let token = log_in(&endpoint, "part").await.expect("the password is correct");
    for url in cluster.urls() {
        assert_eq!(read(&channel(url), &token).await.expect("the member accepts the token"), 1);
    }
    cluster.kill(leader);
    for member in [(leader + 1) % 3, (leader + 2) % 3] {
        let endpoint = channel(&cluster.urls()[member]);
        assert_eq!(retry_until_ok(async || read(&endpoint, &token).await).await, 1);
    }
}

/// Every server that has the signing key accepts a JWT, whichever server issued it. The test checks etcd, and Decklog
/// after a restart.
#[tokio::test]
async fn etcd_and_decklog_accept_each_others_tokens() {
    let Some(etcd) = peer_or_skip("etcd_and_decklog_accept_each_others_tokens", "etcd") else { return };
    let directory = tempfile::tempdir().expect("a temporary directory");
    let key = directory.path().join("key");
    std::fs::write(&key, Bytes::from_static(&[7; 32])).expect("the key file is written");
    let jwt = format!("--auth-token=jwt,sign-method=HS256,priv-key={},ttl=10m", key.display());
    let flags = ["--bcrypt-cost=4", jwt.as_str()];
    let decklog = decklog_program();
    let (etcd_server, decklog_server) =
        tokio::join!(Server::start(&etcd, &flags), Server::start(decklog, &flags));
    let mut tokens = Vec::new();
    for server in [&etcd_server, &decklog_server] {
        prepare(&server.channel).await.expect("users and keys are created");
        tokens.push(log_in(&server.channel, "part").await.expect("the password is correct"));
    }
    let Server { process, launch, .. } = decklog_server;
    drop(process);
    for server in [etcd_server, Server::launch(launch).await] {
        for token in &tokens {
            assert_eq!(read(&server.channel, token).await.expect("the server accepts the token"), 1);
        }
        let root = log_in(&server.channel, "root").await.expect("the password is correct");
        let change = with_token(pb::AuthRoleAddRequest { name: "new".to_owned() }, &root);
        AuthClient::new(server.channel.clone()).role_add(change).await.expect("root may change this");
        let refused =
            read(&server.channel, &tokens[0]).await.expect_err("a token from before a change is refused");
        assert_eq!(refused.message(), "etcdserver: revision of auth store is old");
    }
}

#[tokio::test]
async fn changes_of_users_are_logged_with_names() {
    let mut server = Server::start(decklog_program(), &["--bcrypt-cost=4"]).await;
    prepare(&server.channel).await.expect("users and keys");
    let root = log_in(&server.channel, "root").await.expect("the password is right");
    let grant = pb::AuthUserGrantRoleRequest { user: "idle".to_owned(), role: "part".to_owned() };
    let granted = AuthClient::new(server.channel.clone()).user_grant_role(with_token(grant, &root)).await;
    granted.expect("root may");
    assert!(server.wait_for_log(r#""rpc":"UserGrantRole","by":"root","user":"idle","role":"part""#).await);
}
