//! Tests that outages of the source, the follower, the network and the target are reported, and leave no gap.

use super::{
    DOWNLOAD_LIMIT, DOWNLOADS, Follower, LONG_TIMEOUTS, Route, calls, check_unbroken, ctl, empty_target,
    etcd, etcd_and_target, put_with_lease, start_load,
};
use crate::cluster::backup::outages::{FAILURES, break_target, repair_target};
use crate::cluster::backup::s3::S3;
use crate::cluster::backup::{Backup, GAPS, KEY, now, put};
use crate::cluster::members::{Cluster, Options, channel};
use crate::cluster::network::Link;
use crate::support::http_client;
use crate::support::server::Server;
use crate::support::until::{until, until_within};

#[derive(Clone, Copy, Debug)]
enum MemberFault {
    Killed,
    Stopped,
    Frozen,
    /// The member is cut off from its peers. It keeps serving a watch, which stays silent.
    Isolated,
}

#[tokio::test]
async fn killed_members_leave_no_gap() {
    check_member_faults(&[MemberFault::Killed], &LONG_TIMEOUTS).await;
}

#[tokio::test]
async fn restarted_frozen_and_isolated_members_leave_no_gap() {
    check_member_faults(&[MemberFault::Stopped, MemberFault::Frozen, MemberFault::Isolated], &[]).await;
}

/// Each fault hits all three members in turn, and therefore also the one that serves the watch.
async fn check_member_faults(faults: &[MemberFault], flags: &[&str]) {
    let (Some(binary), backup) = (etcd(), empty_target()) else { return };
    let mut cluster = Cluster::start_with(3, Options { binary, ..Options::default() }).await;
    let mut follower = Follower::spawn(&backup, &cluster.urls().join(","), flags);
    follower.wait_for_status("/readyz", 200).await;
    let mut revisions = Vec::new();
    for (fault, member) in faults.iter().flat_map(|fault| (0..3).map(move |member| (fault, member))) {
        println!("member {member}: {fault:?}");
        let others = [(member + 1) % 3, (member + 2) % 3];
        let _load = start_load(&channel(&cluster.urls()[others[0]]));
        match fault {
            MemberFault::Killed => cluster.kill(member),
            MemberFault::Stopped => cluster.stop(member).await,
            MemberFault::Frozen => cluster.signal(member, "STOP"),
            MemberFault::Isolated => {
                for (from, to) in others.into_iter().flat_map(|other| [(member, other), (other, member)]) {
                    cluster.network.set(from, to, Link { is_blocked: true, ..Link::default() });
                }
            }
        }
        revisions.push(cluster.put_at(others[0], "key", "during").await);
        follower.wait_until_current().await;
        let saved = format!("--revision={}", revisions[revisions.len() - 1]);
        backup.restore(&["--dry-run", &saved]).await.succeeds_with(&[]);
        match fault {
            MemberFault::Killed | MemberFault::Stopped => cluster.launch(member).await,
            MemberFault::Frozen => cluster.signal(member, "CONT"),
            MemberFault::Isolated => cluster.network.heal(),
        }
        cluster.put_at(member, "key", "after").await;
    }
    assert_eq!(follower.metric(GAPS).await, 0.0);
    follower.stop().await;
    check_unbroken(&backup, &channel(&cluster.urls()[0]), &revisions).await;
}

#[tokio::test]
async fn outages_of_each_side_leave_no_gap() {
    let Some((mut source, _, backup)) = etcd_and_target().await else { return };
    let (route, _load) = (Route::to(&source).await, start_load(&source.channel));
    let mut follower = route.follow(&backup, &[]).await;
    follower.wait_until_current().await;

    source.signal("STOP");
    follower.wait_for_status("/readyz", 503).await;
    assert!(http_client::get(follower.metrics_port, "/readyz").body.contains("may not be saved"));
    follower.wait_for_log("the backup is behind").await;
    source.signal("CONT");
    follower.wait_until_current().await;

    let launch = source.kill();
    follower.wait_for_status("/readyz", 503).await;
    follower.wait_for_status("/livez", 200).await;
    source = Server::launch(launch).await;
    follower.wait_until_current().await;

    route.set(Link { is_blocked: true, ..Link::default() });
    let partitioned = write_during_outage(&source).await;
    follower.wait_for_status("/readyz", 503).await;
    route.set(Link::default());
    follower.wait_until_current().await;

    follower.process.signal("STOP");
    let frozen = write_during_outage(&source).await;
    follower.process.signal("CONT");
    follower.wait_until_current().await;

    drop(follower);
    let killed = write_during_outage(&source).await;
    route.follow(&backup, &[]).await.restorable_time(&backup).await;
    for (_, time) in [&partitioned, &frozen, &killed] {
        backup.restore(&["--dry-run", "--time", time]).await.fails_with(&["unreliable timestamps"]);
    }
    assert_eq!(calls(&source, "Snapshot").await, 0.0, "downloads since etcd's restart");
    check_unbroken(&backup, &source.channel, &[partitioned.0, frozen.0, killed.0]).await;
}

/// Lets a lease begin and expire unseen by the follower. Returns a later revision and time. The lease outlasts the
/// 3 s of writes that a restore to a time may lack.
async fn write_during_outage(source: &Server) -> (i64, String) {
    put_with_lease(&source.channel, 77, 5).await;
    until("the lease expires", async || ctl(source, "get leased/77").await.is_empty()).await;
    (put(source, "key", "during").await, now())
}

#[tokio::test]
async fn an_outage_of_a_directory_leaves_no_gap() {
    let backup = empty_target();
    check_target_outage(&backup, || break_target(&backup), || repair_target(&backup)).await;
}

#[tokio::test]
async fn an_outage_of_seaweedfs_leaves_no_gap_in_an_encrypted_backup() {
    let Some(s3) = S3::start("backup follow with S3").await.filter(|_| etcd().is_some()) else { return };
    // A follower refuses a missing bucket. SeaweedFS creates it for the first object of this member.
    s3.backup().serve(&[]).await;
    let mut backup = s3.backup();
    backup.set_keys(KEY);
    check_target_outage(&backup, || s3.process.signal("STOP"), || s3.process.signal("CONT")).await;
    backup.variables.retain(|(name, _)| name != "ETCD_BACKUP_KEY_FILE");
    backup.restore(&["--dry-run"]).await.fails_with(&["--backup-key-file"]);
}

async fn check_target_outage(backup: &Backup, begin: impl Fn(), end: impl Fn()) {
    let Some((source, url, _)) = etcd_and_target().await else { return };
    let (mut follower, _load) = (Follower::start(backup, &url, &[]).await, start_load(&source.channel));
    begin();
    let during = put(&source, "key", "during").await;
    follower.wait_for_status("/readyz", 503).await;
    until_within(DOWNLOAD_LIMIT, "a failure is counted", async || follower.metric(FAILURES).await > 0.0)
        .await;
    end();
    follower.wait_for_status("/readyz", 200).await;
    assert_eq!((follower.metric(GAPS).await, follower.metric(DOWNLOADS).await), (0.0, 1.0));
    let after = put(&source, "key", "after").await;
    follower.stop().await;
    check_unbroken(backup, &source.channel, &[during, after]).await;
}
