//! Tests that Decklog members serve once an obstacle to mixing is gone: authentication that was disabled again, or an
//! unsupported etcd version that was upgraded.

use std::time::Duration;

use decklog::internal::wire::etcdserverpb as pb;
use decklog::internal::wire::etcdserverpb::auth_client::AuthClient;
use decklog::internal::wire::etcdserverpb::kv_client::KvClient;
use tokio::time::timeout;
use tonic::Request;

use super::{Mixed, decklog, etcd_3_5_or_skip, etcd_with_version};
use crate::cluster::elections::STEADY;
use crate::cluster::members::{channel, retry_until_ok};
use crate::cluster::membership::add_member;
use crate::cluster::tls::use_https;
use crate::support::server::decklog_program;
use crate::support::until::until;

/// A client that is logged in as root at member 1, which runs etcd.
struct Root {
    url: String,
    token: String,
}

impl Root {
    async fn enable_authentication(mixed: &Mixed) -> Self {
        let url = mixed.cluster.urls()[1].clone();
        mixed.cluster.transfer_leadership_to(1).await;
        for args in ["user add root:root", "user grant-role root root", "auth enable"] {
            let line = format!("ctl --command-timeout=30s --endpoints {url} {args}");
            let (succeeded, text) = decklog(&line.split(' ').collect::<Vec<_>>()).await;
            assert!(succeeded, "{args}: {text}");
        }
        let login = pb::AuthenticateRequest { name: "root".into(), password: "root".into() };
        let login = retry_until_ok(async || AuthClient::new(channel(&url)).authenticate(login.clone()).await);
        Self { token: login.await.into_inner().token, url }
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.metadata_mut().insert("token", self.token.parse().expect("a token is ASCII"));
        request
    }

    async fn put(&self, bytes: usize) {
        let put = pb::PutRequest { key: "key".into(), value: vec![7; bytes].into(), ..Default::default() };
        retry_until_ok(async || KvClient::new(channel(&self.url)).put(self.request(put.clone())).await).await;
    }

    async fn disable_authentication(self) {
        let disabled =
            AuthClient::new(channel(&self.url)).auth_disable(self.request(pb::AuthDisableRequest {})).await;
        disabled.expect("root may");
    }
}

#[tokio::test]
async fn a_member_returns_when_authentication_is_disabled() {
    let Some(mut mixed) =
        Mixed::start("authentication in a mixed cluster", &["--bcrypt-cost=4", STEADY]).await
    else {
        return;
    };
    mixed.cluster.stop(0).await;
    mixed.take_over(0).await;
    let root = Root::enable_authentication(&mixed).await;
    mixed.cluster.wait_for_log(0, "authentication is on").await;
    root.put(1).await;
    // A login is a write, so it must not succeed at the Decklog member, however long the client waits.
    let login = pb::AuthenticateRequest { name: "root".into(), password: "root".into() };
    let mut at_decklog = AuthClient::new(channel(&mixed.cluster.urls()[0]));
    let result = timeout(Duration::from_secs(2), at_decklog.authenticate(login)).await;
    assert!(!matches!(result, Ok(Ok(_))), "{result:?}");

    let comparisons = || mixed.cluster.log(0).matches("all members have the same data").count();
    let before = comparisons();
    root.disable_authentication().await;
    assert_eq!(mixed.cluster.count_at(0, "key").await, 1);
    until("the member compares its data", async || comparisons() > before).await;
    mixed.cluster.transfer_leadership_to(0).await;
    mixed.cluster.put_at(1, "key", "after").await;
    mixed.cluster.wait_until_equal().await;
}

/// The new member replays the leader's raft log from the first entry, including the periods with authentication and
/// with etcd 3.4. Large values separate the entries that start and end each period.
#[tokio::test]
async fn a_new_member_replays_earlier_limits() {
    let Some(etcd) = etcd_3_5_or_skip("the log of an upgraded cluster") else { return };
    let dir = tempfile::tempdir().expect("a temporary folder");
    let mut mixed = Mixed::start_unchecked(
        etcd_with_version(&etcd, "3.4.99", dir.path()),
        2,
        &["--bcrypt-cost=4", STEADY],
    )
    .await;
    mixed.cluster.wait_for_log(1, "set initial cluster version").await;
    let root = Root::enable_authentication(&mixed).await;
    for _ in 0..16 {
        root.put(1 << 20).await;
    }
    root.disable_authentication().await;
    let cluster = &mut mixed.cluster;
    for _ in 0..16 {
        cluster.put_at(1, "key", vec![7; 1 << 20]).await;
    }
    for member in 0..2 {
        cluster.kill(member);
        cluster.launch_of_stopped(member).program.clone_from(&etcd);
    }
    cluster.launch_all().await;
    for member in 0..2 {
        cluster.wait_for_log(member, "\"to\":\"3.5\"").await;
    }

    let (new, url) = cluster.prepare_member().await;
    let launch = cluster.launch_of_stopped(new);
    launch.program = decklog_program().to_owned();
    use_https(launch);
    add_member(cluster, 0, &url.replace("http", "https"), false).await.expect("the member is added");
    cluster.launch(new).await;
    cluster.put_at(new, "key", "joined").await;
    cluster.wait_until_equal().await;
}
