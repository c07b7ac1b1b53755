//! Tests with other versions: an upgrade of the source, and the previous release of Decklog that reads the backup.

use std::collections::VecDeque;
use std::path::Path;

use decklog::internal::wire::etcdserverpb as pb;
use decklog::internal::wire::etcdserverpb::kv_client::KvClient;
use futures_util::future::join_all;

use super::restore_points::{launch_as_root, restored_state};
use super::{
    Follower, LONG_TIMEOUTS, check_unbroken, ctl, empty_target, enable_users, etcd, etcd_and_target,
    put_with_lease, spans, start_load, tls_flags, with_client_certificates,
};
use crate::cluster::backup::{Backup, GAPS, KEY, pairs_at, put, state_of};
use crate::cluster::releases::previous_binary;
use crate::support::certificates::CertificateOptions;
use crate::support::peers::peer_or_skip;
use crate::support::server::{Launch, Server, decklog_program};
use crate::support::until::wait_for;
use crate::tls;

/// The source has three members, TLS and users. Each member is under load whenever it runs.
#[tokio::test]
async fn a_rolling_upgrade_of_etcd_leaves_no_gap() {
    let (Some(old), Some(new)) = (peer_or_skip("an upgrade under a follower", "etcd-oldest"), etcd()) else {
        return;
    };
    let ((_dir, authority), backup) = (tls::authority(), empty_target());
    authority.sign("root", &CertificateOptions::default());
    let (mut launches, urls): (Vec<Launch>, Vec<String>) =
        (0..3).map(|_| with_client_certificates(&old, &authority)).unzip();
    Launch::form_cluster(&mut launches, "http");
    let starts = launches.into_iter().zip(&urls).map(|(launch, url)| launch_as_root(launch, url, &authority));
    let mut members = VecDeque::from(join_all(starts).await);
    enable_users(&members[0]).await;
    put_with_lease(&members[0].channel, 1, 5000).await;
    let loads: Vec<_> = members.iter().map(|member| start_load(&member.channel)).collect();
    let [ca, cert, key] = tls_flags(&authority);
    let follower = Follower::start(&backup, &urls.join(","), &[&ca, &cert, &key, "--user=root:secret"]).await;

    let mut revisions = Vec::new();
    for url in &urls {
        let launch = members.pop_front().expect("there are members").stop().await;
        revisions.push(put_despite_elections(&members[0]).await);
        let upgraded = launch_as_root(Launch { program: new.clone(), ..launch }, url, &authority).await;
        revisions.push(put_despite_elections(&upgraded).await);
        members.push_back(upgraded);
        follower.wait_until_current().await;
    }
    // `verify` compares the replayed change log with this full backup, which covers the revisions between the samples.
    follower.request_full_backup(&backup, 2).await;
    assert_eq!(follower.metric(GAPS).await, 0.0);
    follower.stop().await;
    drop(loads);

    backup.verify().await.succeeds_with(&["intact", "matches the server's hash"]);
    assert_eq!(Vec::from_iter(spans(&backup).await.iter().map(Vec::len)), [1], "spans per timeline");
    for revision in revisions {
        let expected = wait_for(async || pairs_at(&members[0].channel, revision).await.ok()).await;
        let restored = restored_state(&backup, revision, &authority).await;
        assert!(restored.pairs == expected.expect("the source responds"), "revision {revision} differs");
    }
}

/// Repeats a put until it is acknowledged, and returns its revision.
async fn put_despite_elections(member: &Server) -> i64 {
    let request = pb::PutRequest { key: "mark".into(), ..Default::default() };
    let response = wait_for(async || KvClient::new(member.channel.clone()).put(request.clone()).await.ok());
    response.await.expect("the member accepts writes").into_inner().header.expect("a header").revision
}

/// Each follower compares its full backup with a change log that the other release has written.
#[tokio::test]
async fn a_follower_is_upgraded_and_rolled_back_without_a_gap() {
    let Some((source, url, backup)) = etcd_and_target().await else { return };
    let Some(released) = previous_binary(backup.dir.path()) else { return };
    let mut revisions = Vec::new();
    for (id, binary) in [(1, &*released), (2, decklog_program()), (3, &*released)] {
        let mut follower = Follower::spawn_binary(binary, &backup, &url, &LONG_TIMEOUTS);
        follower.wait_for_status("/readyz", 200).await;
        if id > 1 {
            follower.request_full_backup(&backup, 1).await;
        }
        put_with_lease(&source.channel, id, 5000 + id).await;
        revisions.push(put(&source, "key", "value").await);
        follower.stop().await;
        assert_eq!(backup.restored_state(&[]).await, state_of(&source).await, "after follower {id}");
    }
    check_unbroken(&backup, &source.channel, &revisions).await;
    backup
        .run_binary(&released, &["backup", "verify", "URL"])
        .await
        .succeeds_with(&["full backups: 3", "intact"]);
}

#[tokio::test]
async fn the_previous_release_reads_the_backup() {
    let (plain, mut encrypted) = (empty_target(), empty_target());
    encrypted.set_keys(KEY);
    let Some(released) = previous_binary(plain.dir.path()) else { return };
    tokio::join!(check_reader(&released, &plain), check_reader(&released, &encrypted));
}

/// Lets a follower save a key and its deletion. Then recovers the key with each command of `reader`.
async fn check_reader(reader: &Path, backup: &Backup) {
    let Some((source, url, _)) = etcd_and_target().await else { return };
    let (follower, load) = (Follower::start(backup, &url, &[]).await, start_load(&source.channel));
    put(&source, "/shop/key", "saved").await;
    let time = follower.restorable_time(backup).await;
    ctl(&source, "del /shop/key").await;
    follower.stop().await;
    drop(load);

    let run = async |line: &str| backup.run_binary(reader, &Vec::from_iter(line.split(' '))).await;
    let end = format!("to   revision {} ", spans(backup).await[0][0].end());
    run("backup list URL").await.succeeds_with(&[&end]);
    run("backup changes URL --prefix=/shop/")
        .await
        .succeeds_with(&["created  /shop/key", "deleted  /shop/key"]);
    let get = format!("-- {} ctl get /shop/key --command-timeout=60s", reader.display());
    run(&format!("open URL --time={time} {get}")).await.succeeds_with(&["/shop/key\nsaved\n"]);

    let restore = async |flags: &str| run(&format!("restore --from URL --time={time} {flags}")).await;
    restore("--to-snapshot=restored.db").await.succeeds_with(&[]);
    run(&format!("open restored.db {get}")).await.succeeds_with(&["/shop/key\nsaved\n"]);
    restore(&format!("--into={url} --prefix=/shop/ --command-timeout=60s")).await.succeeds_with(&[]);
    assert_eq!(ctl(&source, "get /shop/key").await, "/shop/key\nsaved\n");

    let launch = Launch::new(reader, &[]);
    let member = launch
        .args()
        .into_iter()
        .filter(|arg| !arg.starts_with("--listen") && !arg.starts_with("--advertise"));
    restore(&Vec::from_iter(member).join(" ")).await.succeeds_with(&["Restored "]);
    let restored = state_of(&Server::launch(launch).await).await;
    assert_eq!(restored.texts()[0], "/shop/key=saved");
}
