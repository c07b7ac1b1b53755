//! Tests that the clients of an unhealthy member fail over to its peers, and that it still responds to probes. Member 0
//! is the unhealthy member.

use std::error::Error;
use std::fs::{self, File};
use std::path::Path;
use std::process::Command;

use decklog::internal::wire::etcdserverpb::kv_client::KvClient;
use decklog::internal::wire::etcdserverpb::lease_client::LeaseClient;
use decklog::internal::wire::etcdserverpb::{DeleteRangeRequest, LeaseGrantRequest, RangeRequest};
use decklog::internal::wire::v3lockpb::lock_client::LockClient;
use decklog::internal::wire::v3lockpb::{LockRequest, UnlockRequest};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::timeout;
use tonic::{Code, Status};

use super::{STORE_FULL, SmallDiskCluster, get, port, put, stall, stallable_cluster, stallable_cluster_with};
use crate::cluster::members::{Cluster, channel, retry_until_ok};
use crate::cluster::membership::{add_despite_elections, retry_while_unhealthy};
use crate::support::bad_disk;
use crate::support::http_client::raw;
use crate::support::libraries::library_or_skip;
use crate::support::not_serving::assert_not_serving;
use crate::support::peers::peer_or_skip;
use crate::support::roaming::{self, RoamingClient};
use crate::support::scrape::Scrape;
use crate::support::server::{Process, decklog_program};
use crate::support::until::{LIMIT, until};

pub const UNHEALTHY: &str = "rejects clients so that they fail over";
const RECOVERED: &str = "accepts clients again";

async fn connect(cluster: &Cluster) -> RoamingClient {
    RoamingClient::connect(cluster.urls().iter().map(|url| channel(url)).collect()).await
}

fn command(binary: &Path, endpoints: &[String], args: &str) -> Command {
    let mut command = Command::new(binary);
    command.args(args.split(' ')).args(["--command-timeout=60s", "--endpoints", &endpoints.join(",")]);
    command
}

/// Runs a command on another thread, because the test's thread forwards the traffic between the members. Returns its
/// output.
async fn run(mut command: Command) -> String {
    let output = spawn_blocking(move || command.output()).await.expect("no panic").expect("the program runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

pub fn lock(cluster: &Cluster, member: usize, lease: i64) -> JoinHandle<Result<(), Status>> {
    let mut locks = LockClient::new(channel(&cluster.urls()[member]));
    tokio::spawn(async move { locks.lock(LockRequest { name: "lock".into(), lease }).await.map(drop) })
}

pub async fn unlock(cluster: &Cluster, key: &'static str) {
    let mut locks = LockClient::new(channel(&cluster.urls()[1]));
    retry_until_ok(async || locks.unlock(UnlockRequest { key: key.into() }).await).await;
}

pub async fn grant(cluster: &Cluster, id: i64, ttl: i64) {
    let mut leases = LeaseClient::new(channel(&cluster.urls()[1]));
    leases.lease_grant(LeaseGrantRequest { id, ttl }).await.expect("the lease is granted");
}

/// Grants leases 1 to 3, takes a lock with lease 1, and queues lease 2 for that lock at member 0. Returns the waiting
/// call.
pub async fn wait_for_lock(cluster: &Cluster) -> JoinHandle<Result<(), Status>> {
    for id in 1..=3 {
        grant(cluster, id, 600).await;
    }
    lock(cluster, 1, 1).await.expect("no panic").expect("the lock is free");
    let waiter = lock(cluster, 0, 2);
    until("the waiter has a place", async || cluster.count_at(0, "lock/2").await == 1).await;
    waiter
}

#[tokio::test]
async fn no_write_fails_while_one_member_fills_up() {
    let Some(etcdctl) = peer_or_skip("no_write_fails_while_one_member_fills_up", "etcdctl") else { return };
    let Some(small) = SmallDiskCluster::start("--data-dir", 1).await else { return };
    let (cluster, urls) = (&small.cluster, small.cluster.urls());
    cluster.transfer_leadership_to(1).await;
    let mut client = connect(cluster).await;
    let events = small.dir.path().join("events");
    let mut watch = command(&etcdctl, &urls[..1], &format!("watch --rev=1 {}", roaming::KEY));
    let _watch = Process(watch.stdout(File::create(&events).expect("a file")).spawn().expect("it starts"));

    small.disks[0].fill();
    until("the member is sick", async || {
        client.put("large", 256 << 10).await.expect("no write fails");
        cluster.log(0).contains(UNHEALTHY)
    })
    .await;
    client.check().await;
    for (binary, prefix) in [(etcdctl.as_path(), ""), (decklog_program(), "ctl ")] {
        for args in ["put key value", "get key"].repeat(4) {
            run(command(binary, urls, &format!("{prefix}{args}"))).await;
        }
    }
    assert_eq!(assert_not_serving(port(cluster, 0)), format!("[-]disk failed: {STORE_FULL}\n\n"));
    assert_eq!(Scrape::parse(&get(cluster, 0, "/metrics").body).value("decklog_refuses_clients", &[]), 1.0);

    small.disks[0].free_space();
    cluster.put_at(0, roaming::KEY, "healed").await;
    let has_resumed = async || fs::read_to_string(&events).is_ok_and(|text| text.contains("healed"));
    until("a watch with only this endpoint resumes", has_resumed).await;
}

/// Prevents this bug: a lock call that the unhealthy member had cancelled kept its key in the lock's queue, and blocked
/// later waiters.
#[tokio::test]
async fn clients_leave_a_voter_with_a_stalled_wal_but_not_a_learner() {
    let Some(mut cluster) = stallable_cluster_with(3, &["--host-whitelist=127.0.0.1"]).await else { return };
    cluster.transfer_leadership_to(1).await;
    let (mut client, waiter) = (connect(&cluster).await, wait_for_lock(&cluster).await);
    let next = lock(&cluster, 2, 3);
    let learner = add_stallable_learner(&mut cluster).await;
    let mut json_watch = TcpStream::connect(("127.0.0.1", port(&cluster, 0))).await.expect("it listens");
    let request = "POST /v3/watch HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: 33\r\n\r\n";
    let request = format!(r#"{request}{{"create_request":{{"key":"YQ=="}}}}"#);
    json_watch.write_all(request.as_bytes()).await.expect("the connection is open");
    stall(&cluster, learner, "wal");
    cluster.put_at(1, "the learner", "stalls first").await;
    stall(&cluster, 0, "wal");
    client.check().await;

    let ended = timeout(LIMIT, waiter).await.expect("the wait ends").expect("no panic");
    assert!(ended.as_ref().is_err_and(|status| status.source().is_some()), "no broken connection: {ended:?}");
    let mut response = String::new();
    timeout(LIMIT, json_watch.read_to_string(&mut response)).await.expect("it is cut").expect("it is text");
    assert!(response.contains(r#""created":true"#) && !response.contains("error"), "{response}");
    assert!(assert_not_serving(port(&cluster, 0)).contains("the disk holding the WAL is stalled"));
    let wrong_host = raw(port(&cluster, 0), b"GET /metrics HTTP/1.1\r\nHost: other\r\n\r\n");
    assert!(wrong_host.is_err(), "the list of hosts is ignored");
    let read = RangeRequest { key: "lock/1".into(), serializable: true, ..RangeRequest::default() };
    let found = KvClient::new(channel(&cluster.urls()[learner])).range(read).await;
    assert_eq!(found.expect("the learner serves").into_inner().count, 1);

    unlock(&cluster, "lock/1").await;
    bad_disk::clear(cluster.work_dir(0));
    timeout(LIMIT, next)
        .await
        .expect("the place is given up")
        .expect("no panic")
        .expect("the next one's turn");
    cluster.wait_for_log(0, RECOVERED).await;
    cluster.put_at(0, "after", "value").await;
    assert!(!cluster.log(learner).contains(UNHEALTHY));
}

async fn add_stallable_learner(cluster: &mut Cluster) -> usize {
    let (learner, url) = cluster.prepare_member().await;
    let launch = cluster.launch_of_stopped(learner);
    let library = library_or_skip("a hanging learner", "bad_disk", launch.folder.path());
    launch.variables = bad_disk::variables(&library.expect("the voters have it"), launch.folder.path());
    retry_while_unhealthy(async || add_despite_elections(cluster, 1, &url, true).await).await;
    cluster.launch(learner).await;
    learner
}

#[tokio::test]
async fn a_cancelled_wait_at_a_stalled_member_frees_no_lock() {
    let Some(cluster) = stallable_cluster(3).await else { return };
    cluster.transfer_leadership_to(1).await;
    let waiter = wait_for_lock(&cluster).await;
    stall(&cluster, 0, "wal");
    for key in ["the member", "stalls"] {
        cluster.put_at(1, key, "value").await;
    }
    waiter.abort();
    unlock(&cluster, "lock/1").await;
    until("the repeated call gets the lock", async || lock(&cluster, 1, 2).await.expect("no panic").is_ok())
        .await;
    bad_disk::clear(cluster.work_dir(0));
    cluster.put_at(0, "after", "value").await;
    assert_eq!(cluster.count_at(1, "lock/2").await, 1, "the stalled member has deleted the holder's key");
}

#[tokio::test]
async fn clients_with_a_password_log_in_at_a_healthy_member() {
    let Some(etcdctl) = peer_or_skip("logins next to a sick member", "etcdctl") else { return };
    let Some(cluster) = stallable_cluster(3).await else { return };
    cluster.transfer_leadership_to(1).await;
    stall(&cluster, 0, "wal");
    for args in ["user add root:secret", "user grant-role root root", "auth enable"] {
        run(command(&etcdctl, &cluster.urls()[1..2], args)).await;
    }
    cluster.wait_for_log(0, UNHEALTHY).await;
    for _ in 0..9 {
        run(command(&etcdctl, cluster.urls(), "--user=root:secret --dial-timeout=60s put key value")).await;
    }
    // With two endpoints, the client alternates between the healthy and the unhealthy member for the login and the
    // following stream.
    for number in 0..4 {
        let events = cluster.work_dir(1).join(format!("events-{number}"));
        let mut watch = command(
            &etcdctl,
            &cluster.urls()[..2],
            "--user=root:secret --dial-timeout=60s watch --rev=1 key",
        );
        let _watch =
            Process(watch.stdout(File::create(&events).expect("a file")).spawn().expect("it starts"));
        until("the watch delivers", async || {
            fs::read_to_string(&events).is_ok_and(|it| it.contains("value"))
        })
        .await;
    }
}

#[tokio::test]
async fn with_one_member_down_and_one_full_deletions_still_work() {
    let Some(mut small) = SmallDiskCluster::start("--data-dir", 1).await else { return };
    small.cluster.transfer_leadership_to(1).await;
    small.cluster.kill(2);
    small.disks[0].fill();
    let cluster = &small.cluster;
    for member in [1, 0] {
        let lacks_space = |status: Status| status.code() == Code::ResourceExhausted;
        until("puts are refused", async || {
            put(cluster, member, "key", 128 << 10).await.is_err_and(lacks_space)
        })
        .await;
        let mut kv = KvClient::new(channel(&cluster.urls()[member]));
        let request = DeleteRangeRequest { key: "key".into(), ..DeleteRangeRequest::default() };
        retry_until_ok(async || kv.delete_range(request.clone()).await).await;
    }
}
