//! Tests that outages of the source, the follower, the network and the target are reported, and leave no gap.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::{StreamExt, stream};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use super::{
    DOWNLOAD_LIMIT, DOWNLOADS, Follower, LONG_TIMEOUTS, Route, calls, check_unbroken, ctl, empty_target,
    etcd, etcd_and_target, put_with_lease, start_load,
};
use crate::cluster::backup::outages::{FAILURES, break_target, repair_target};
use crate::cluster::backup::s3::{S3, backup_at};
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

/// The S3 client repeats the PUT of the claim, which is then refused because the object exists.
#[tokio::test]
async fn a_lost_response_to_the_claim_of_a_catch_up_leaves_no_gap() {
    let Some(s3) = S3::start("backup follow with a lost response").await else { return };
    let Some((source, url, _)) = etcd_and_target().await else { return };
    let direct = s3.backup();
    direct.serve(&[]).await;
    let (_, endpoint) =
        direct.variables.iter().find(|(name, _)| name == "AWS_ENDPOINT_URL").expect("it is set");
    let address = endpoint.to_string_lossy().replace("http://", "");
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let backup = backup_at(&format!("http://{}", listener.local_addr().expect("an address")));
    let is_lost = Arc::new(AtomicBool::new(false));
    let shared = is_lost.clone();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(lose_first_claim(client, address.clone(), shared.clone()));
        }
    });

    let first = put(&source, "key", "saved").await;
    Follower::start(&backup, &url, &[]).await.stop().await;
    stream::iter(0..120).for_each_concurrent(50, async |_| _ = put(&source, "key", "missed").await).await;
    Follower::start(&backup, &url, &[]).await.stop().await;
    assert!(is_lost.load(Ordering::Relaxed));
    check_unbroken(&backup, &source.channel, &[first + 60]).await;
}

/// Relays a connection to the S3 server at `address`, but replaces the response to the first claim with status 500.
async fn lose_first_claim(
    mut client: TcpStream,
    address: String,
    is_lost: Arc<AtomicBool>,
) -> std::io::Result<()> {
    const FAILURE: &[u8] =
        b"HTTP/1.1 500 Internal Server Error\r\nConnection: close\r\nContent-Length: 0\r\n\r\n";
    let mut server = TcpStream::connect(address).await?;
    let (mut request, mut response, mut is_claim) =
        (Vec::with_capacity(8192), Vec::with_capacity(8192), false);
    loop {
        let bytes = tokio::select! {
            bytes = client.read_buf(&mut request) => bytes?,
            bytes = server.read_buf(&mut response) => bytes?,
        };
        is_claim |= request.starts_with(b"PUT ") && String::from_utf8_lossy(&request).contains("catch-up-");
        if bytes == 0 {
            return Ok(());
        }
        if is_claim && !response.is_empty() && !is_lost.swap(true, Ordering::Relaxed) {
            return client.write_all(FAILURE).await;
        }
        server.write_all(&request).await?;
        client.write_all(&response).await?;
        request.clear();
        response.clear();
    }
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
