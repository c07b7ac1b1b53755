//! Tests of `decklog restore` as operators use it: time formats, whole clusters, snapshots for etcd, and mistakes.

use std::fs;
use std::process::Command;

use decklog::internal::wire::etcdserverpb as pb;
use decklog::internal::wire::etcdserverpb::kv_client::KvClient;

use super::{Backup, KEY, fixture, now, pairs_at, put, s3, state_of};
use crate::cluster::members::{Cluster, Options, channel};
use crate::support::peers::peer_or_skip;
use crate::support::server::{Launch, Server, decklog_program};

#[tokio::test]
async fn a_time_has_exactly_the_acknowledged_writes() {
    let backup = Backup::in_dir();
    let server = backup.serve(&[]).await;
    let mut times = Vec::new();
    for value in ["1", "2", "3"] {
        put(&server, "key", value).await;
        times.push((value, now()));
    }
    put(&server, "key", "last").await;
    server.stop().await;
    for (value, time) in times {
        assert_eq!(backup.restored_state(&["--time", &time]).await.texts(), [format!("key={value}")]);
    }
    backup.restore(&["--dry-run"]).await.succeeds_with(&["revision 5 ", "this is the latest restore point"]);
    backup.restore(&["--time=10 minutes ago"]).await.fails_with(&["too early; the oldest restore point"]);
    backup.restore(&["--revision=6"]).await.fails_with(&["the backup ends with revision 5 "]);
}

/// The last member is restored while the first two are already running and writing to the same backup.
#[tokio::test]
async fn a_cluster_is_restored_to_an_earlier_revision() {
    let backup = Backup::in_dir();
    let mut cluster =
        Cluster::start_customized(3, Options::default(), |_, launch| backup.enable(launch)).await;
    backup.wait_until_saved(1, 1).await;
    let good = cluster.put_at(0, "key", "good").await;
    let bad = cluster.put_at(0, "key", "bad").await;
    backup.wait_until_saved(1, bad).await;
    for member in 0..3 {
        cluster.kill(member);
    }
    let revision = format!("--revision={good}");
    backup.restore_member(cluster.launch_of_stopped(0), &[&revision]).await.fails_with(&["not empty"]);
    (0..3).for_each(|member| cluster.delete_data(member));
    let first = backup.restore_member(cluster.launch_of_stopped(0), &[&revision]).await;
    let point = first.succeeds_with(&["It continues at revision 2000000000."]).between("Point:  ", ";");
    backup.restore_member(cluster.launch_of_stopped(1), &[&revision]).await.succeeds_with(&[point]);
    cluster.launch_members(&[0, 1]).await;
    let new = cluster.put_at(0, "new", "1").await;
    assert!(new > 2_000_000_000);
    backup.wait_until_saved(2, new).await;
    let late = backup.restore_member(cluster.launch_of_stopped(2), &[&revision]).await;
    late.fails_with(&[
        &format!("to join the cluster of timeline 2: --point {point}"),
        "for a new cluster: --point ",
    ]);
    backup.restore_member(cluster.launch_of_stopped(2), &["--point", point]).await.succeeds_with(&[point]);
    cluster.launch(2).await;
    cluster.wait_until_equal().await;
    let old = pairs_at(&channel(&cluster.urls()[2]), bad).await.expect_err("old revisions are compacted");
    assert!(old.message().ends_with("has been compacted"), "{old}");

    let again = backup.restored(&["--timeline=2"]).await;
    assert_eq!(state_of(&again).await.texts(), ["key=good", "new=1"]);
    assert_eq!(put(&again, "next", "").await, 4_000_000_001);
    assert_eq!(backup.restored_state(&[&format!("--revision={bad}")]).await.texts(), ["key=bad"]);
    let bumped = backup.restore(&["--dry-run", "--timeline=2", "--bump-revision=1500000000"]).await;
    bumped.succeeds_with(&["at revision 6000000000."]);

    // Timeline 2 started from a different restore point, so this restore is unambiguous without `--point`.
    cluster.kill(2);
    cluster.delete_data(2);
    let other = backup.restore_member(cluster.launch_of_stopped(2), &[&format!("--revision={bad}")]).await;
    other.succeeds_with(&["Restored "]);
}

#[tokio::test]
async fn different_restore_points_give_different_cluster_ids() {
    let (backup, launch) = (fixture::unpack("plain"), Launch::new(decklog_program(), &[]));
    let mut ids = Vec::new();
    for revision in ["--revision=4", "--revision=5"] {
        backup.restore_member(&launch, &[revision]).await.succeeds_with(&["Restored "]);
        let server = Server::launch(launch.clone()).await;
        let response = KvClient::new(server.channel.clone())
            .range(pb::RangeRequest { key: "a".into(), ..Default::default() })
            .await;
        ids.push(response.expect("an answer").into_inner().header.expect("a header").cluster_id);
        fs::remove_dir_all(server.stop().await.data_dir()).expect("the directory exists");
    }
    assert_ne!(ids[0], ids[1]);
}

#[tokio::test]
async fn etcd_starts_from_a_restore_point() {
    let binaries = ["etcd", "etcdutl"].map(|name| peer_or_skip("etcd_starts_from_a_restore_point", name));
    let [Some(etcd), Some(etcdutl)] = binaries else { return };
    let backup = fixture::unpack("encrypted");
    let flags = ["--revision=5", "--to-snapshot=moment.db"];
    backup.restore(&flags).await.succeeds_with(&["Wrote moment.db"]);
    backup.restore(&flags).await.fails_with(&["moment.db already exists"]);
    let launch = Launch::new(&etcd, &[]);
    let mut command = Command::new(etcdutl);
    command.args(["snapshot", "restore"]).arg(backup.dir.path().join("moment.db"));
    let restored = command
        .args(launch.args().iter().filter(|arg| !arg.contains("listen") && !arg.contains("client")))
        .output();
    assert!(restored.as_ref().is_ok_and(|output| output.status.success()), "{restored:?}");
    let server = Server::launch(launch).await;
    assert_eq!(state_of(&server).await, backup.restored_state(&flags[..1]).await);
    assert_eq!(put(&server, "next", "").await, 2_000_000_001);
}

#[tokio::test]
async fn a_dry_run_and_a_mistake_write_nothing() {
    let backup = fixture::unpack("plain");
    backup.restore(&["--dry-run"]).await.succeeds_with(&["Found:  revision 10 ", "Nothing was written"]);
    backup.restore(&["--dry-run", "--name=stranger"]).await.fails_with(&["stranger"]);
    backup.restore(&["--prefix=a"]).await.fails_with(&["--into"]);
    backup.restore(&["--into=127.0.0.1:1"]).await.fails_with(&["--prefix"]);
    backup.restore(&["--revision=2", "--time=1h ago"]).await.fails_with(&["cannot be used with"]);
    backup.restore(&["--to-snapshot=no/such/folder"]).await.fails_with(&["no/such/folder: No such file"]);
    backup.restore(&["--timeline=2"]).await.fails_with(&["has no timeline 2"]);
    backup.run(&["backup", "list", "elsewhere"]).await.fails_with(&["there is no backup in elsewhere"]);
    assert_eq!(fs::read_dir(backup.dir.path()).expect("the folder exists").count(), 2);
}

#[tokio::test]
async fn key_files_work_however_they_are_saved() {
    let mut backup = fixture::unpack("encrypted");
    let windows = format!("\u{feff}# the key\r\n\r\n {KEY} \r\n");
    let utf16: Vec<u8> = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let hex = "F2F2759B4734C90D2606ADA7DEFD12EA8D325EAE615356C973DC374FBA4BE1A1";
    for content in [windows.into_bytes(), utf16, hex.into()] {
        backup.set_keys(content);
        backup.restore(&["--dry-run"]).await.succeeds_with(&["Found:"]);
    }
}

#[tokio::test]
async fn invalid_settings_fail_startup() {
    let refused = async |backup: &Backup, flags: &[&str], text: &str| {
        let launch = backup.launch(flags);
        assert_eq!(launch.spawn().ended().await.and_then(|status| status.code()), Some(1), "{text}");
        assert!(launch.log().contains(text) && !launch.data_dir().exists(), "{text}: {}", launch.log());
    };
    let mut backup = Backup::in_dir();
    refused(&backup, &["--backup-keep=7"], "it must be a duration such as 36h or 7d").await;
    refused(&backup, &["--backup-key-file=none"], "cannot use the key file none: No such file").await;
    for content in ["", "my password is long enough to seem like a key", "c2hvcnQ="] {
        backup.set_keys(content);
        refused(&backup, &[], "generate a key with: openssl rand -base64 32").await;
    }
    for url in ["gs://bucket/prefix", "s3:/bucket", "s3://", "s3://127.0.0.1:9000/bucket"] {
        refused(
            &Backup { url: url.to_owned(), ..s3::backup_at("http://127.0.0.1:1") },
            &[],
            "s3://BUCKET/PREFIX",
        )
        .await;
    }
    refused(&s3::backup_at("127.0.0.1:1"), &[], "AWS_ENDPOINT_URL must be a URL").await;
    backup = s3::backup_at("http://127.0.0.1:1");
    backup.variables.push(("AWS_SESSION_TOKEN".into(), "two\nlines".into()));
    refused(&backup, &[], "AWS_SESSION_TOKEN has a line break").await;
    backup.run(&["--backup-keep=1d"]).await.fails_with(&["it requires --backup-to"]);
}

#[tokio::test]
async fn a_fresh_volume_counts_as_empty() {
    let (backup, launch) = (fixture::unpack("plain"), Launch::new(decklog_program(), &[]));
    fs::create_dir_all(launch.data_dir().join("lost+found")).expect("the folder is created");
    backup.restore_member(&launch, &["--revision=2"]).await.succeeds_with(&["Restored "]);
    assert_eq!(state_of(&Server::launch(launch).await).await.texts(), ["a=1"]);
}
