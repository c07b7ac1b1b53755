//! Tests which clients the gRPC proxy accepts, and whose permissions their requests have. `cluster/users/callers.rs`
//! compares every call with etcd.

use std::fs;
use std::time::Duration;

use decklog::internal::net::{Dialer, Target, TlsArguments};
use decklog::internal::wire::etcdserverpb as pb;
use decklog::internal::wire::v3lockpb::LockRequest;
use decklog::internal::wire::v3lockpb::lock_client::LockClient;
use pb::auth_client::AuthClient;
use pb::kv_client::KvClient;
use tonic::Code;
use tonic::transport::{Channel, Endpoint};

use super::start::startup_error;
use super::{create, next, proxied, put, read, watch, with_token};
use crate::support::certificates::{Authority, CertificateOptions};
use crate::support::http_client::get;
use crate::support::peers::peer_or_skip;
use crate::support::proxy::Proxy;
use crate::support::server::{Server, decklog_program};
use crate::support::until::until;
use crate::targets::expect;
use crate::tls::{self, authority, client_tls, with_tls};

pub(super) fn secure_channel(proxy: &Proxy, tls: &TlsArguments) -> Channel {
    let target = Target::of(&proxy.secure_url()).expect("a valid URL");
    let dialer = Dialer { target, tls: tls.load().expect("the files are valid") };
    Endpoint::from_shared(proxy.url()).expect("a valid URL").connect_with_connector_lazy(dialer)
}

/// Enables authentication. The users root and ann have all permissions, and bob has none.
fn enable_users(server: &Server) {
    for words in [
        "user add root:word",
        "user add ann:word",
        "user add bob:word",
        "user grant-role root root",
        "user grant-role ann root",
        "auth enable",
    ] {
        expect(server, &format!("ctl {words} --command-timeout=60s"), 0, "");
    }
}

async fn log_in(channel: &Channel, name: &str) -> String {
    let request = pb::AuthenticateRequest { name: name.to_owned(), password: "word".to_owned() };
    AuthClient::new(channel.clone()).authenticate(request).await.expect("the login works").into_inner().token
}

#[tokio::test]
async fn each_call_has_only_the_permissions_of_its_own_token() {
    let (server, proxy) = proxied(&[]).await;
    let channel = proxy.channel();
    put(&channel, "a", "secret").await.expect("written");
    enable_users(&server);
    let (root, ann, bob) =
        tokio::join!(log_in(&channel, "root"), log_in(&channel, "ann"), log_in(&channel, "bob"));
    assert_eq!(read(&channel, &ann, "a", "").await.expect("ann may read"), ["a=secret"]);
    assert_eq!(read(&channel, &bob, "a", "").await.expect_err("bob may not").code(), Code::PermissionDenied);
    assert_eq!(
        read(&channel, "", "a", "").await.expect_err("no user").message(),
        "etcdserver: user name is empty"
    );
    assert_eq!(get(proxy.port, "/health").status, 200);

    // etcd's proxy would serve all the following watches with the first watch's token.
    let mut first = watch(&channel, &ann, vec![create("a")]).await;
    assert!(!next(&mut first).await.canceled);
    assert!(next(&mut watch(&channel, &bob, vec![create("a")]).await).await.canceled);
    let removal = with_token(pb::AuthUserDeleteRequest { name: "ann".to_owned() }, &root);
    AuthClient::new(channel.clone()).user_delete(removal).await.expect("ann's token ends");
    let mut second = watch(&channel, &root, vec![create("a")]).await;
    assert!(!next(&mut second).await.canceled);
    let write = with_token(pb::PutRequest { key: "a".into(), ..Default::default() }, &root);
    KvClient::new(channel).put(write).await.expect("written");
    assert_eq!(next(&mut second).await.events.len(), 1);
}

/// The proxy must not fail over when a client cancels a call, because etcd extends a token's lifetime only at the
/// member that receives it. In this test, the second server never knew the token, so a failover would be noticed.
#[tokio::test]
async fn an_abandoned_call_keeps_the_login() {
    let Some(etcd) = peer_or_skip("an_abandoned_call_keeps_the_login", "etcd") else { return };
    let flags = ["--bcrypt-cost=4", "--unsafe-no-fsync"];
    let servers =
        <[Server; 2]>::from(tokio::join!(Server::start(&etcd, &flags), Server::start(&etcd, &flags)));
    servers.iter().for_each(enable_users);
    let proxy = Proxy::grpc(&servers.each_ref().map(|server| server.launch.client_url()), &[]).await;
    let channel = proxy.channel();
    let token = log_in(&channel, "ann").await;
    let mut leases = pb::lease_client::LeaseClient::new(channel.clone());
    for id in [1, 2] {
        leases
            .lease_grant(with_token(pb::LeaseGrantRequest { id, ttl: 600 }, &token))
            .await
            .expect("granted");
    }
    let mut locks = LockClient::new(channel.clone());
    let lock = |lease| with_token(LockRequest { name: "lock".into(), lease }, &token);
    locks.lock(lock(1)).await.expect("the lock is free");
    for _ in 0..3 {
        tokio::time::timeout(Duration::from_millis(200), locks.lock(lock(2))).await.expect_err("it is taken");
        read(&channel, &token, "a", "").await.expect("the token is still valid");
    }
}

#[tokio::test]
async fn a_certificate_with_a_common_name_is_refused_at_startup_and_on_reload() {
    let (_dir, authority) = authority();
    authority.sign("root", &CertificateOptions::default());
    let named = format!("--cert={} --key={}", authority.file("root.crt"), authority.file("root.key"));
    assert!(
        startup_error(&format!("grpc-proxy start {named}"))
            .contains("cert has non empty Common Name (\"root\")")
    );

    let trust = format!("--trusted-ca-file={}", authority.file("ca.crt"));
    let (launch, url) =
        with_tls(decklog_program(), &authority, &[&trust, "--client-cert-auth", "--bcrypt-cost=4"]);
    let server = Server::launch(launch).await;
    enable_users(&server);
    let proxy = Proxy::grpc_with_tls(&[url], &authority, &[&trust]).await;
    let assert_no_permissions = async || {
        let channel = secure_channel(&proxy, &client_tls(&authority, "root"));
        let refused = read(&channel, "", "a", "").await;
        assert_eq!(refused.expect_err("no certificate names the user").code(), Code::PermissionDenied);
        // A member would allow the following requests for any client certificate, including the proxy's.
        let mut with_empty_token = tonic::Request::new(pb::LeaseGrantRequest { ttl: 60, id: 0 });
        with_empty_token.metadata_mut().insert("token", "".parse().expect("the value is ASCII"));
        let mut leases = pb::lease_client::LeaseClient::new(channel.clone());
        for refused in [
            leases.lease_grant(pb::LeaseGrantRequest { ttl: 60, id: 0 }).await.err(),
            leases.lease_grant(with_empty_token).await.err(),
            leases.lease_revoke(pb::LeaseRevokeRequest { id: 1 }).await.err(),
            pb::cluster_client::ClusterClient::new(channel)
                .member_list(pb::MemberListRequest::default())
                .await
                .err(),
        ] {
            assert_eq!(refused.expect("there is no user").message(), "etcdserver: user name is empty");
        }
    };
    assert_no_permissions().await;
    for extension in [".crt", ".key"] {
        fs::copy(authority.file(&format!("root{extension}")), authority.file(extension)).expect("copied");
    }
    until("the new certificate is refused", async || proxy.log().contains("non empty Common Name")).await;
    assert_no_permissions().await;
    authority.sign("", &CertificateOptions::default());
    until("a renewed one is used", async || proxy.log().contains("certificate files are in use")).await;
    assert_no_permissions().await;
}

#[tokio::test]
async fn a_trusted_ca_alone_requires_client_certificates() {
    let (dir, authority) = authority();
    let (launch, url) = with_tls(decklog_program(), &authority, &[]);
    let _server = Server::launch(launch).await;
    authority.sign("lost", &CertificateOptions { serial: 9, ..CertificateOptions::default() });
    authority.revoke(&[9]);
    let (trust, list) = (authority.file("ca.crt"), authority.file("crl.der"));
    let second = format!("https://127.0.0.1:{}", crate::support::ports::free_port());
    let flags = ["--trusted-ca-file", &trust, "--client-crl-file", &list, "--metrics-addr", &second];
    let proxy = Proxy::grpc_with_tls(&[url], &authority, &flags).await;
    let other_ca = Authority::new(&dir.path().join("other"));
    other_ca.sign("client", &CertificateOptions::default());
    let trusted = client_tls(&authority, "client");
    for refused in [
        TlsArguments { cert: None, key: None, ..trusted.clone() },
        TlsArguments { cacert: trusted.cacert.clone(), ..client_tls(&other_ca, "client") },
        client_tls(&authority, "lost"),
    ] {
        assert!(put(&secure_channel(&proxy, &refused), "a", "1").await.is_err(), "{refused:?}");
        assert!(tls::get(&second, &refused).await.is_err(), "{refused:?}");
    }
    assert!(put(&proxy.channel(), "a", "1").await.is_err(), "plain text");
    assert_eq!(put(&secure_channel(&proxy, &trusted), "a", "1").await.expect("written").revision, 2);
    assert_eq!(tls::get(&second, &trusted).await.as_deref(), Ok("HTTP/1.1 404"));
    authority.revoke(&[9, 2]);
    until("a new revocation counts", async || tls::get(&proxy.secure_url(), &trusted).await.is_err()).await;
}

#[tokio::test]
async fn members_need_a_trusted_certificate() {
    let ((_dir, authority), (_other_dir, other_ca)) = (authority(), authority());
    let (launch, url) = with_tls(decklog_program(), &other_ca, &[]);
    let (_server, members) = (Server::launch(launch).await, [url]);
    let proxy = Proxy::grpc(&members, &["--cacert", &authority.file("ca.crt")]).await;
    assert_eq!(put(&proxy.channel(), "a", "1").await.expect_err("untrusted").code(), Code::Unavailable);
    until("the log has the cause", async || proxy.log().contains("not signed by a trusted CA")).await;

    let proxy = Proxy::grpc(&members, &["--insecure-skip-tls-verify", "--auto-tls"]).await;
    let unverified = TlsArguments { insecure_skip_tls_verify: true, ..TlsArguments::default() };
    put(&secure_channel(&proxy, &unverified), "a", "1").await.expect("written");
    assert!(proxy.directory.path().join("default.proxy/fixtures/proxy/cert.pem").exists());
}
