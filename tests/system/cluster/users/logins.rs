//! Tests passwords, the token flags, and calls with an old token or without one. etcd gets the same requests.

use std::path::PathBuf;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use decklog::internal::wire::v3electionpb::election_client::ElectionClient;
use decklog::internal::wire::v3electionpb::{CampaignRequest, LeaderKey, ProclaimRequest};
use decklog::internal::wire::v3lockpb::LockRequest;
use decklog::internal::wire::v3lockpb::lock_client::LockClient;

use super::*;
use crate::support::server::Launch;

fn binaries(test: &str) -> impl Iterator<Item = PathBuf> {
    [decklog_program().to_owned()].into_iter().chain(peer_or_skip(test, "etcd"))
}

/// A server with users, and a token of root.
async fn with_users(binary: &Path, flags: &[&str]) -> (Server, String) {
    let server = Server::start(binary, &[&["--bcrypt-cost=4"], flags].concat()).await;
    prepare(&server.channel).await.expect("users and keys are created");
    let root = log_in(&server.channel, "root").await.expect("the password is correct");
    (server, root)
}

#[tokio::test]
async fn a_token_ttl_of_zero_means_the_default() {
    for binary in binaries("a_token_ttl_of_zero_means_the_default") {
        let (server, root) = with_users(&binary, &["--auth-token-ttl=0"]).await;
        assert_eq!(read(&server.channel, &root).await.expect("the token is valid"), 1);
    }
}

#[tokio::test]
async fn a_password_can_be_changed_by_its_hash() {
    let hash = bcrypt::hash("new", 4).expect("the password is hashed");
    let base64 = BASE64_STANDARD.encode(&hash);
    for binary in binaries("a_password_can_be_changed_by_its_hash") {
        let (server, root) = with_users(&binary, &[]).await;
        let auth = || AuthClient::new(server.channel.clone());
        let change = async |hashed_password| {
            let change = pb::AuthUserChangePasswordRequest {
                name: "part".to_owned(),
                hashed_password,
                ..Default::default()
            };
            auth().user_change_password(with_token(change, &root)).await
        };
        let refused = change(hash.clone()).await.expect_err("the hash is not in base64");
        assert_eq!(refused.message(), "auth: authentication failed, password was given for no password user");
        log_in(&server.channel, "part").await.expect("the old password is still correct");
        // The `base64` command wraps its output after 76 characters.
        change(format!("{}\n{}\n", &base64[..76], &base64[76..])).await.expect("root may change this");
        log_in(&server.channel, "part").await.expect_err("the old password is wrong");
        let login = pb::AuthenticateRequest { name: "part".to_owned(), password: "new".to_owned() };
        auth().authenticate(login).await.expect("the new password is correct");
    }
}

#[tokio::test]
async fn a_caller_without_a_login_gets_no_lease() {
    for binary in binaries("a_caller_without_a_login_gets_no_lease") {
        let (server, root) = with_users(&binary, &[]).await;
        let lock = LockRequest { name: "a".into(), lease: 0 };
        LockClient::new(server.channel.clone()).lock(lock).await.expect_err("there is no user");
        let mut elections = ElectionClient::new(server.channel.clone());
        let campaign = CampaignRequest { name: "a".into(), ..Default::default() };
        elections.campaign(campaign).await.expect_err("there is no user");
        let leader = Some(LeaderKey { name: "a".into(), key: "a/1".into(), ..Default::default() });
        elections
            .proclaim(ProclaimRequest { leader, value: "b".into() })
            .await
            .expect_err("there is no user");
        let list = with_token(pb::LeaseLeasesRequest {}, &root);
        let list = LeaseClient::new(server.channel.clone()).lease_leases(list).await.expect("root may list");
        assert_eq!(list.get_ref().leases.len(), [OWN_LEASE, OTHERS_LEASE].len());
    }
}

/// Makes calls with signed tokens (JWTs) that were issued before a role change. Returns a description of each call with
/// its response.
async fn responses_to_old_tokens(binary: &Path, key: &Path) -> Vec<(String, String)> {
    // Deployment templates leave the unused options of `--auth-token` empty.
    let jwt = format!("--auth-token=jwt,sign-method=HS256,priv-key={},pub-key=,ttl=", key.display());
    let (server, root) = with_users(binary, &[&jwt]).await;
    let part = log_in(&server.channel, "part").await.expect("the password is correct");
    let change = with_token(pb::AuthRoleAddRequest { name: "new".to_owned() }, &root);
    AuthClient::new(server.channel.clone()).role_add(change).await.expect("root may change this");
    let names = [
        "LeaseGrant",
        "LeaseKeepAlive",
        "LeaseLeases",
        "LeaseTimeToLive",
        "List",
        "Status",
        "Alarm",
        "RoleAdd",
    ];
    let mut calls = calls::all("", &server.launch.peer_url());
    calls.retain(|call| names.iter().any(|name| call.name.contains(name)));
    let mut responses = Vec::new();
    for (user, token) in [("root", root), ("part", part)] {
        for call in calls.iter().cloned().chain(calls::ranges().take(1)) {
            responses.push((
                format!("{user}: {}", call.name),
                response_text(&server.channel, &token, &call).await,
            ));
        }
    }
    responses
}

#[tokio::test]
async fn old_signed_tokens_have_the_same_permissions_as_in_etcd() {
    let Some(etcd) = peer_or_skip("old_signed_tokens_have_the_same_permissions_as_in_etcd", "etcd") else {
        return;
    };
    let key = tempfile::NamedTempFile::new().expect("a temporary file");
    std::fs::write(&key, [7; 32]).expect("the key file is written");
    let (expected, found) = tokio::join!(
        responses_to_old_tokens(&etcd, key.path()),
        responses_to_old_tokens(decklog_program(), key.path())
    );
    let differences = expected.iter().zip(&found).filter(|((description, expected), (_, found))| {
        expected != found && !calls::is_intended(description, expected, found)
    });
    let differences: Vec<_> = differences.collect();
    assert!(differences.is_empty(), "etcd and Decklog differ: {differences:#?}");
}

#[tokio::test]
async fn an_empty_secret_is_refused_at_startup() {
    let key = tempfile::NamedTempFile::new().expect("a temporary file");
    let jwt = format!("--auth-token=jwt,sign-method=HS256,priv-key={}", key.path().display());
    let (status, launch) = Server::spawn(Launch::new(decklog_program(), &[&jwt])).ended().await;
    assert!(
        !status.success() && launch.log().contains("has no key for HS256: it is empty"),
        "{}",
        launch.log()
    );
    assert!(!launch.data_dir().exists());
}
