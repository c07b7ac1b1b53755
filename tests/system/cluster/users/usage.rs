//! Tests that usage reports show a caller only the keys that it may read.

use decklog::internal::wire::usage::usage_client::UsageClient;
use decklog::internal::wire::usage::{LoadRequest, SpaceRequest};
use tonic::Code;

use super::*;

#[tokio::test]
async fn usage_shows_only_readable_keys() {
    let server = Server::start(decklog_program(), &["--bcrypt-cost=4"]).await;
    prepare(&server.channel).await.expect("users and keys are created");
    let mut usage = UsageClient::new(server.channel.clone());
    for (token, code) in [("", Code::InvalidArgument), ("abc.7", Code::Unauthenticated)] {
        let space = usage.space(with_token(SpaceRequest::default(), token)).await.expect_err("no user");
        let load = usage.load(with_token(LoadRequest::default(), token)).await.expect_err("no user");
        assert_eq!((space.code(), load.code()), (code, code));
    }
    // A denied call must not leave its key prefix in the load report.
    let part = log_in(&server.channel, "part").await.expect("the password is correct");
    let mut kv = KvClient::new(channel(&server.launch.client_url()));
    for key in ["own/b", "planted/a"] {
        let put = kv.put(with_token(pb::PutRequest { key: key.into(), ..Default::default() }, &part)).await;
        assert_eq!(put.is_ok(), key == "own/b");
    }
    let everything = "away/ given other own/ seen theirs";
    let expected = [
        ("idle", (0, ""), ""),
        ("part", (4, "own/ seen"), "own/"),
        ("all", (8, everything), " away/ own/"),
        ("root", (8, everything), " away/ own/"),
    ];
    let names =
        |names: BTreeSet<Bytes>| String::from_utf8_lossy(&Vec::from_iter(names).join(&b' ')).into_owned();
    for (user, (keys, children), busy) in expected {
        let token = log_in(&server.channel, user).await.expect("the password is correct");
        let space =
            usage.space(with_token(SpaceRequest::default(), &token)).await.expect("allowed").into_inner();
        assert_eq!(space.total.map(|total| total.keys), Some(keys), "{user}");
        assert_eq!(names(space.children.into_iter().map(|child| child.prefix).collect()), children, "{user}");
        let load =
            usage.load(with_token(LoadRequest::default(), &token)).await.expect("allowed").into_inner();
        assert_eq!(names(load.prefixes.into_iter().map(|row| row.prefix).collect()), busy, "{user}");
        assert_eq!(load.clients.iter().any(|client| client.user == "part"), user == "root", "{user}");
    }
    let away = SpaceRequest { prefix: "away/".into(), ..Default::default() };
    let space = usage.space(with_token(away, &part)).await.expect("allowed").into_inner();
    assert_eq!((space.children.len(), space.total.map(|total| total.live_bytes)), (0, Some(0)));
}

#[tokio::test]
async fn quotas_reveal_nothing_about_unreadable_keys() {
    let server = Server::start(decklog_program(), &["--bcrypt-cost=4", "--prefix-quota=*/=9kB,o=1MB"]).await;
    prepare(&server.channel).await.expect("users and keys are created");
    let part = log_in(&server.channel, "part").await.expect("the password is correct");
    for (key, code) in [("own/b", Code::ResourceExhausted), ("away/b", Code::PermissionDenied)] {
        let put = pb::PutRequest { key: key.into(), value: vec![0; 9000].into(), ..Default::default() };
        let refusal = KvClient::new(server.channel.clone()).put(with_token(put, &part)).await.expect_err(key);
        assert_eq!(refusal.code(), code);
    }
    for (user, visible) in [("idle", &[][..]), ("part", &["own/"]), ("all", &["away/", "o", "own/"])] {
        let report =
            crate::prefix_quotas::du(&server.launch.client_url(), &[&format!("--user={user}:{PASSWORD}")]);
        let quotas = report["quotas"].as_array().into_iter().flatten();
        let prefixes: BTreeSet<_> = quotas.filter_map(|quota| quota["prefix"].as_str()).collect();
        assert_eq!(Vec::from_iter(prefixes), visible, "{user}");
    }
}
