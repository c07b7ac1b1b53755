//! Tests that a follower saves exactly what a healthy source had, and leaves that source unchanged.

use std::fs;
use std::path::Path;

use decklog::internal::net::{Dialer, Target};
use decklog::internal::wire::etcdserverpb as pb;
use decklog::internal::wire::etcdserverpb::kv_client::KvClient;
use decklog::internal::wire::etcdserverpb::lease_client::LeaseClient;
use decklog::internal::wire::etcdserverpb::request_op::Request;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tonic::transport::{Channel, Endpoint};

use super::{
    DOWNLOAD_LIMIT, DOWNLOADS, Follower, calls, check_unbroken, ctl, empty_target, enable_users, etcd,
    etcd_and_target, put_with_lease, revoke, spans, start_load, status, tls_flags, with_client_certificates,
};
use crate::cluster::backup::restore_points::change_leases_and_users;
use crate::cluster::backup::{Backup, GAPS, State, now, pairs_at, put, state_of};
use crate::cluster::releases::previous_binary;
use crate::support::certificates::{Authority, CertificateOptions};
use crate::support::seeds::seed;
use crate::support::server::{Launch, Server, decklog_program};
use crate::support::until::{until, until_within};
use crate::tls;

/// A lease that is revoked and granted again with another TTL.
const REUSED: i64 = 77;

#[tokio::test]
async fn a_mixed_load_on_etcd_is_restored() {
    let Some(etcd) = etcd() else { return };
    check_mixed_load(&etcd).await;
}

#[tokio::test]
async fn a_mixed_load_on_decklog_is_restored() {
    check_mixed_load(decklog_program()).await;
}

/// The source has TLS and users. It stays under load during three full backups.
async fn check_mixed_load(binary: &Path) {
    let ((_dir, authority), backup) = (tls::authority(), empty_target());
    let mut random = SmallRng::seed_from_u64(seed());
    authority.sign("root", &CertificateOptions::default());
    let (launch, url) = with_client_certificates(binary, &authority);
    let source = launch_as_root(launch, &url, &authority).await;
    enable_users(&source).await;
    put_with_lease(&source.channel, REUSED, 5000).await;
    let (load, [ca, cert, key]) = (start_load(&source.channel), tls_flags(&authority));
    let flags = [&ca, &cert, &key, "--user=root:secret"];
    let follower = Follower::start(&backup, &url, &flags).await;
    follower.wait_for_log("the first restore point exists").await;

    // Leases without keys and users are exact only after a full backup, so only these points compare them.
    let (mut states, mut revisions) = (Vec::new(), Vec::new());
    for count in [2, 3] {
        let first = put(&source, "mark", "").await;
        // A running follower could notice the first change, and start a full backup that lacks the others.
        follower.process.signal("STOP");
        for _ in 0..3 {
            change_leases_and_users(&source.channel, &mut random).await;
        }
        // The watch does not show this lease, because it has no key.
        let unused = pb::LeaseGrantRequest { id: 0, ttl: 8000 };
        LeaseClient::new(source.channel.clone()).lease_grant(unused).await.expect("granted");
        backup.run(&["backup", "request-base", "URL"]).await.succeeds_with(&[]);
        follower.process.signal("CONT");
        follower.wait_for_full_backups(count).await;
        // Only the change log has these two TTLs.
        revoke(&source.channel, REUSED).await;
        put_with_lease(&source.channel, REUSED, 6000 + count as i64).await;
        put_with_lease(&source.channel, 100 + count as i64, 7000).await;
        follower.wait_until_current().await;
        let last = put(&source, "mark", "").await;
        states.push((last, state_of(&source).await));
        revisions.extend([random.random_range(first..last), random.random_range(first..last)]);
        put(&source, "mark", "").await;
    }
    let deletion = create_and_delete_many_keys(&source.channel).await;
    revisions.extend([deletion - 1, deletion]);
    assert_eq!((follower.metric(GAPS).await, follower.metric(DOWNLOADS).await), (0.0, 3.0));
    follower.stop().await;
    drop(load);

    let released = previous_binary(backup.dir.path());
    for binary in released.as_deref().into_iter().chain([decklog_program()]) {
        let verified = backup.run_binary(binary, &["backup", "verify", "URL"]).await;
        let text = &verified.succeeds_with(&["intact", "full backups: 3"]).text;
        assert_eq!(text.matches("matches the server's hash").count(), 2, "{text}");
    }
    let pairs = async |revision| pairs_at(&source.channel, revision).await.expect("the source responds");
    for (revision, state) in states {
        let expected = State { pairs: pairs(revision).await, ..state };
        assert_eq!(restored_state(&backup, revision, &authority).await, expected, "at {revision}");
    }
    for revision in revisions {
        let state = restored_state(&backup, revision, &authority).await;
        assert!(state.pairs == pairs(revision).await, "revision {revision} differs");
        let exists = |lease| lease == 0 || state.leases.iter().any(|(id, _)| *id == lease);
        assert!(state.pairs.iter().all(|pair| exists(pair.lease)), "revision {revision} lacks a lease");
    }
}

/// Starts a server whose channel presents the certificate of the user `root`.
pub(super) async fn launch_as_root(launch: Launch, url: &str, authority: &Authority) -> Server {
    let tls = tls::client_tls(authority, "root").load().expect("the files are valid");
    let dialer = Dialer { target: Target::of(url).expect("a valid URL"), tls };
    let endpoint = Endpoint::from_shared(launch.client_url()).expect("a valid URL");
    Server { channel: endpoint.connect_with_connector_lazy(dialer), ..Server::launch(launch).await }
}

/// Restores a revision, checks that authentication is still enabled, and reads the state as root.
pub(super) async fn restored_state(backup: &Backup, revision: i64, authority: &Authority) -> State {
    let (launch, url) = with_client_certificates(decklog_program(), authority);
    backup.restore_member(&launch, &["--revision", &revision.to_string()]).await.succeeds_with(&[]);
    let server = launch_as_root(launch, &url, authority).await;
    let anonymous =
        ["ctl", "get", "mark", "--command-timeout=60s", "--endpoints", &server.launch.client_url()];
    backup.run(&anonymous).await.fails_with(&["user name is empty"]);
    state_of(&server).await
}

/// Returns the revision of the deletion, whose events exceed gRPC's default message limit of 4 MiB.
async fn create_and_delete_many_keys(channel: &Channel) -> i64 {
    let mut kv = KvClient::new(channel.clone());
    for batch in 0..50 {
        let puts = (0..100).map(|number| {
            let key = format!("many/{batch}/{number:x<1000}").into();
            pb::RequestOp { request: Some(Request::RequestPut(pb::PutRequest { key, ..Default::default() })) }
        });
        kv.txn(pb::TxnRequest { success: puts.collect(), ..Default::default() }).await.expect("written");
    }
    let all = pb::DeleteRangeRequest { key: "many/".into(), range_end: "many0".into(), prev_kv: false };
    kv.delete_range(all).await.expect("deleted").into_inner().header.expect("a header").revision
}

/// A watch outlives its token, but the read barrier, lease lookups and downloads each need a valid one.
#[tokio::test]
async fn expired_tokens_are_replaced() {
    let Some(etcd) = etcd() else { return };
    let ((_dir, authority), backup) = (tls::authority(), empty_target());
    authority.sign("root", &CertificateOptions::default());
    let (mut launch, url) = with_client_certificates(&etcd, &authority);
    fs::write(launch.folder.path().join("key"), "secret").expect("the file can be written");
    launch.more_flags.push("--auth-token=jwt,priv-key=key,sign-method=HS256,ttl=3s".to_owned());
    let source = launch_as_root(launch, &url, &authority).await;
    enable_users(&source).await;
    let flags = ["--user=root:secret"];
    let follower = Follower::start(&backup, &source.launch.client_url(), &flags).await;
    let logins = async || calls(&source, "Authenticate").await;
    let before = logins().await;
    until("two tokens have expired", async || logins().await >= before + 2.0).await;
    put_with_lease(&source.channel, 1, 7000).await;
    follower.wait_until_current().await;
    let (revision, state) = (put(&source, "key", "value").await, state_of(&source).await);
    put(&source, "key", "later").await;
    follower.request_full_backup(&backup, 2).await;
    follower.stop().await;
    assert_eq!(spans(&backup).await, [[1..=revision + 1]]);
    assert_eq!(restored_state(&backup, revision, &authority).await, state);
}

#[tokio::test]
async fn a_time_is_restored_unless_it_is_within_an_outage() {
    let Some((source, url, backup)) = etcd_and_target().await else { return };
    let (follower, _load) = (Follower::start(&backup, &url, &[]).await, start_load(&source.channel));
    put(&source, "key", "before").await;
    follower.wait_until_current().await;
    until("a time has reliable timestamps around it", async || {
        let (time, later) = (now(), put(&source, "mark", "").await);
        follower.wait_until_current().await;
        let result = backup.restore(&["--dry-run", "--time", &time]).await;
        if result.succeeded {
            let state = backup.restored_state(&["--time", &time]).await;
            assert!(state.texts().contains(&"key=before".to_owned()));
            assert!(state.pairs.iter().all(|pair| pair.mod_revision < later), "a later write is restored");
        }
        result.succeeded
    })
    .await;

    follower.stop().await;
    let (revision, time) = (put(&source, "key", "during").await, now());
    let follower = Follower::start(&backup, &url, &[]).await;
    follower.restorable_time(&backup).await;
    let refused = backup.restore(&["--dry-run", "--time", &time]).await;
    let named = refused.fails_with(&["unreliable timestamps"]).between("one of the revisions ", ";");
    let named: Vec<i64> = named.split(" to ").map(|text| text.parse().expect("a revision")).collect();
    assert!((named[0]..=named[1]).contains(&revision), "{revision}: {}", refused.text);
    check_unbroken(&backup, &source.channel, &[revision]).await;
}

#[tokio::test]
async fn a_follower_prunes_expired_restore_points() {
    let Some((source, url, backup)) = etcd_and_target().await else { return };
    let follower = Follower::start(&backup, &url, &["--backup-keep=10s"]).await;
    let (_load, oldest) = (start_load(&source.channel), backup.path("timeline-1/log/0000000/0000000005"));
    until("a segment follows the first full backup", async || oldest.exists()).await;
    until_within(DOWNLOAD_LIMIT, "that segment is pruned", async || !oldest.exists()).await;
    let last = put(&source, "key", "last").await;
    follower.stop().await;
    backup.restore(&["--dry-run", "--revision=1"]).await.fails_with(&["too early"]);
    check_unbroken(&backup, &source.channel, &[*spans(&backup).await[0][0].start(), last]).await;
}

/// The raft index would also reveal writes without a revision, such as a lease or an alarm request. Only the
/// checks for changed users may raise it.
#[tokio::test]
async fn an_idle_source_is_unchanged_and_downloaded_once_across_restarts() {
    let Some((source, url, backup)) = etcd_and_target().await else { return };
    let revision = put(&source, "key", "value").await;
    until("etcd has set its cluster version", async || source.launch.log().contains("enabled capabilities"))
        .await;
    let observe = async || {
        let status = status(&source).await;
        let checks = calls(&source, "AuthStatus").await as u64;
        (status.header, status.raft_index - checks, ctl(&source, "member list").await)
    };
    let before = observe().await;
    Follower::start(&backup, &url, &[]).await.stop().await;
    drop(Follower::start(&backup, &url, &[]).await);
    let follower = Follower::start(&backup, &url, &[]).await;
    follower.wait_until_current().await;
    until("only AuthStatus has raised the raft index", async || observe().await == before).await;
    let last = put(&source, "key", "last").await;
    follower.stop().await;
    assert_eq!(calls(&source, "Snapshot").await, 1.0);
    check_unbroken(&backup, &source.channel, &[revision, last]).await;
}
