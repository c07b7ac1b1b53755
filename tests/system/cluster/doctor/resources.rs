//! Tests of the doctor's findings about quotas, disks, the backup and memory.

use std::fs;

use super::*;
use crate::support::bad_disk;
use crate::support::libraries::library_or_skip;
use crate::support::ports::free_port;
use crate::support::server::Server;

/// Fills 85 % of a quota of 4 MB.
async fn fill(cluster: &Cluster, key: impl Fn(usize) -> String) -> i64 {
    let mut revision = 0;
    for number in 0..34 {
        revision = cluster.put_at(0, key(number), "classified".repeat(10_000)).await;
    }
    revision
}

#[tokio::test]
async fn each_cause_of_a_full_store_has_its_own_remedy() {
    for binary in server_binaries() {
        let is_etcd = binary != decklog_program();
        // etcd's file grows in steps, which could raise the alarm. So the quota is lowered only after the writes.
        let (small, large) = (["--quota-backend-bytes=4000000"], ["--quota-backend-bytes=100000000"]);
        let (mut cluster, url) = start(&binary, 1, &[]).await;
        fill(&cluster, |_| "key".to_owned()).await;
        restart(&mut cluster, 0, &small).await;
        let report = finds(&url, &[if is_etcd { "warning space" } else { "warning history" }]).await;
        assert_eq!(report.has("defrag"), is_etcd);
        assert_eq!(decklog(&format!("doctor --strict --interval=0 --endpoints={url}")).await.code, Some(1));
        report.run_remedy(&url, "etcdctl").await;
        finds(&url, &[]).await;

        if is_etcd {
            restart(&mut cluster, 0, &large).await;
            let revision = fill(&cluster, |_| "key".to_owned()).await;
            ctl(&url, &format!("compaction --physical {revision}")).await;
            // etcd counts the freed pages only after further writes or a restart.
            restart(&mut cluster, 0, &small).await;
            finds(&url, &["warning space"]).await.says("is in use").run_remedy(&url, "etcdctl defrag").await;
            finds(&url, &[]).await;
        }

        // Create far more revisions than keys, although most bytes belong to current values.
        restart(&mut cluster, 0, &large).await;
        for _ in 0..100 {
            cluster.put_at(0, "heartbeat", "").await;
        }
        fill(&cluster, |number| format!("/classified/{number}")).await;
        restart(&mut cluster, 0, &["--quota-backend-bytes=3000000"]).await;
        until("a write is refused", async || {
            decklog(&format!("ctl --endpoints={url} put a b")).await.stderr_text().contains("space exceeded")
        })
        .await;
        let report =
            finds(&url, &["problem alarm"]).await.says("NOSPACE").says("raise --quota-backend-bytes");
        assert!(!report.has("classified") && report.has("compaction --physical") == is_etcd, "{}", report.0);
        assert!(report.run_remedy(&url, "decklog").await.contains("/classified/"));
        restart(&mut cluster, 0, &large).await;
        finds(&url, &["problem alarm"]).await.run_remedy(&url, "etcdctl alarm disarm").await;
        finds(&url, &[]).await;
    }
}

#[tokio::test]
async fn a_slow_disk_is_found() {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let Some(library) = library_or_skip("a_slow_disk_is_found", "bad_disk", dir.path()) else { return };
    let cluster = Cluster::start_customized(1, Options::default(), |_, launch| {
        launch.variables = bad_disk::variables(&library, launch.folder.path());
    })
    .await;
    bad_disk::inject(cluster.work_dir(0), "slow-sync", "data");
    for _ in 0..12 {
        cluster.put_at(0, "key", "value").await;
    }
    finds(&cluster.urls()[0], &["warning disk"]).await.says("Since startup");
}

#[tokio::test]
async fn a_failing_backup_is_found() {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let (target, away) = (dir.path().join("target"), dir.path().join("away"));
    fs::create_dir(&target).expect("the folder is made");
    let (cluster, url) = start(decklog_program(), 1, &[&format!("--backup-to={}", target.display())]).await;
    fs::write(&away, "").expect("the file is written");
    let exchange = || {
        use rustix::fs::{CWD, RenameFlags, renameat_with};
        renameat_with(CWD, &target, CWD, &away, RenameFlags::EXCHANGE)
            .expect("a file and the folder are exchanged");
    };
    exchange();
    cluster.put_at(0, "key", "value").await;
    finds(&format!("{url} --interval=2s"), &["warning backup"]).await;
    exchange();
    assert!(!finds(&format!("{url} --interval=2s"), &[]).await.has("continuous backup"));
}

#[tokio::test]
async fn refused_calls_are_found_while_they_last() {
    let (cluster, url) = start(decklog_program(), 1, &["--memory-limit=64Mi"]).await;
    for number in 0..20 {
        cluster.put_at(0, format!("key-{number}"), vec![0; 1 << 20]).await;
    }
    let greedy = async {
        loop {
            decklog(&format!("ctl --endpoints={url} get key --prefix --sort-by=VALUE")).await;
        }
    };
    tokio::select! {
        report = finds(&url, &["warning memory"]) => drop(report.says("rejecting requests")),
        () = greedy => {}
    }
    finds(&url, &[]).await;
}

#[tokio::test]
async fn a_full_prefix_and_different_quotas_are_found() {
    let (mut cluster, url) = start(decklog_program(), 3, &["--prefix-quota=app/*/=5keys"]).await;
    for number in 0..4 {
        finds(&url, &[]).await;
        cluster.put_at(0, format!("app/a/{number}"), "").await;
    }
    let report = finds(&url, &["warning space"]).await.says(r#"\"app/a/\" is at 80% of its quota of 5 keys"#);
    assert!(report.remedy().contains("raise --prefix-quota on all members"));
    for member in 0..3 {
        cluster.stop(member).await;
        let flags = &mut cluster.launch_of_stopped(member).more_flags;
        flags.retain(|flag| !flag.starts_with("--prefix-quota"));
        flags.extend((member < 2).then(|| "--prefix-quota=app/*/=50keys".to_owned()));
        cluster.launch(member).await;
    }
    let report = finds(&url, &["warning space"]).await.says("limited to 50 keys on m0, m1, but not on m2");
    assert_eq!(report.remedy(), "Set the same --prefix-quota on all members.");
    restart(&mut cluster, 2, &["--prefix-quota=app/*/=50keys"]).await;
    finds(&url, &[]).await;
}

/// The client port serves no metrics, as under k3s, and etcd 3.5 reports its quota only in its metrics.
#[tokio::test]
async fn a_full_store_without_metrics_gets_a_remedy_that_works() {
    let Some(etcd) = peer_or_skip("a_full_store_without_metrics_gets_a_remedy_that_works", "etcd") else {
        return;
    };
    let http = format!("--listen-client-http-urls=http://127.0.0.1:{}", free_port());
    let server = Server::start(&etcd, &[&http, "--quota-backend-bytes=2000000"]).await;
    let url = server.launch.client_url();
    let put = format!("put key {}", "x".repeat(100_000));
    until("a write is refused", async || {
        decklog(&format!("ctl --endpoints={url} {put}")).await.stderr_text().contains("space exceeded")
    })
    .await;
    let report =
        finds(&url, &["problem alarm", "skipped"]).await.says("compaction --physical").says("defrag");
    report.run_remedy(&url, "etcdctl").await;
    ctl(&url, &put).await;
    finds(&url, &["skipped"]).await;
}

#[tokio::test]
async fn a_member_without_fsync_is_found() {
    let server = Server::start(decklog_program(), &["--unsafe-no-fsync"]).await;
    finds(&server.launch.client_url(), &["warning disk"]).await.says("without --unsafe-no-fsync");
}
