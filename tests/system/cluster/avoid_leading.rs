//! Tests `--avoid-leading`, also in clusters with members of an earlier release or of etcd.
//!
//! In most tests, the *far* member has the flag and a high latency to the two *near* members.

use std::time::{Duration, Instant};

use decklog::internal::wire::etcdserverpb::LeaseKeepAliveRequest;
use decklog::internal::wire::etcdserverpb::lease_client::LeaseClient;
use tokio::task::JoinSet;
use tonic::Status;

use crate::cluster::leases::grant;
use crate::cluster::members::{Cluster, Options, channel, retry_until_ok};
use crate::cluster::network::Link;
use crate::support::bad_disk;
use crate::support::libraries::library_or_skip;
use crate::support::peers::peer_or_skip;
use crate::support::server::decklog_program;
use crate::support::until::{LIMIT, until, until_within};

const FLAG: &str = "--avoid-leading";
const TRANSFER_LOG: &str = "this member has --avoid-leading: transferring leadership";
const NEAR: [usize; 2] = [0, 1];
const FAR: usize = 2;
/// Well above the ten election timeouts after which a leader with `--avoid-leading` transfers its leadership.
const TRANSFER_OVERDUE_AFTER: Duration = Duration::from_secs(14);
/// How long a member with `--avoid-leading` waits after one transfer attempt before it makes another.
const RETRY_PAUSE: Duration = Duration::from_secs(600);
/// The lease TTL in seconds. Each test runs for longer, so a lease that is not renewed expires.
const TTL: i64 = 8;

/// A lease whose client renews it at all members.
struct HeldLease {
    id: i64,
    _renewals: JoinSet<()>,
}

impl HeldLease {
    async fn grant(cluster: &Cluster) -> Self {
        let id = grant(cluster, 0, TTL).await;
        let keep_alive = |url: String| async move {
            let mut ticks = tokio::time::interval(Duration::from_secs(1));
            loop {
                ticks.tick().await;
                // Ignore failed renewals, because the test may have stopped this member.
                drop(tokio::time::timeout(2 * ticks.period(), renew(&url, id)).await);
            }
        };
        Self { id, _renewals: cluster.urls().iter().cloned().map(keep_alive).collect() }
    }

    async fn check(&self, cluster: &Cluster) {
        let ttl = retry_until_ok(async || renew(&cluster.urls()[0], self.id).await).await;
        assert_eq!(ttl, Some(TTL), "the lease has expired");
    }
}

async fn renew(url: &str, id: i64) -> Result<Option<i64>, Status> {
    let request = tokio_stream::once(LeaseKeepAliveRequest { id });
    let mut responses = LeaseClient::new(channel(url)).lease_keep_alive(request).await?.into_inner();
    Ok(responses.message().await?.map(|response| response.ttl))
}

fn delay_far_member(cluster: &Cluster) {
    let link = Link { delay: Duration::from_millis(50), ..Link::default() };
    for near in NEAR {
        cluster.network.set(near, FAR, link);
        cluster.network.set(FAR, near, link);
    }
}

async fn restart(cluster: &mut Cluster, member: usize) {
    cluster.stop(member).await;
    cluster.launch(member).await;
    cluster.put_at(member, "key", "value").await;
}

/// Restarts an etcd member as Decklog, with `--take-over` and `flags`.
async fn take_over(cluster: &mut Cluster, member: usize, flags: &[&str]) {
    cluster.stop(member).await;
    cluster.add_flags(member, &[&["--take-over"], flags].concat());
    cluster.launch_of_stopped(member).program = decklog_program().to_owned();
    cluster.launch(member).await;
}

/// Waits until a near member leads. On a busy machine, the far member's transfer may fail. Only in that case does the
/// wait include `RETRY_PAUSE`.
async fn wait_for_near_leader(cluster: &Cluster) {
    let is_near = async || cluster.leader_known_to(FAR).await != FAR;
    until("the far member hands over", async || is_near().await || cluster.log(FAR).contains(TRANSFER_LOG))
        .await;
    until_within(RETRY_PAUSE + LIMIT, "a near member leads", is_near).await;
}

/// Makes the far member the leader, and waits until it has transferred the leadership away. Returns the line that it
/// logged for the transfer. Retries if an election replaces the far member first.
async fn undo_move_leader(cluster: &Cluster) -> String {
    for _ in 0..5 {
        cluster.transfer_leadership_to(FAR).await;
        wait_for_near_leader(cluster).await;
        if let Some(line) = cluster.log(FAR).lines().find(|line| line.contains(TRANSFER_LOG)) {
            return line.to_owned();
        }
    }
    panic!("the far member logs no handover: {}", cluster.log(FAR));
}

#[tokio::test]
async fn a_near_member_leads_after_each_restart() {
    let mut cluster = Cluster::start_customized(3, Options::default(), |member, launch| {
        if member == FAR {
            launch.more_flags.push(FLAG.to_owned());
        }
    })
    .await;
    delay_far_member(&cluster);
    let lease = HeldLease::grant(&cluster).await;
    undo_move_leader(&cluster).await;
    for near in NEAR {
        // The restart clears the far member's pause between transfer attempts.
        restart(&mut cluster, FAR).await;
        cluster.transfer_leadership_to(near).await;
        // During this write, the new leader learns from its followers' responses which of them avoid leading.
        cluster.put_at(FAR, "key", "value").await;
        restart(&mut cluster, near).await;
        println!("member {} follows member {near} as the leader", cluster.leader().await);
        wait_for_near_leader(&cluster).await;
    }
    lease.check(&cluster).await;
    cluster.wait_until_equal().await;
}

#[tokio::test]
async fn beside_etcd_leadership_moves_only_to_decklog_members() {
    let Some(binary) = peer_or_skip("--avoid-leading beside etcd", "etcd") else { return };
    let mut cluster = Cluster::start_with(3, Options { binary, ..Options::default() }).await;
    cluster.wait_for_log(FAR, "set initial cluster version").await;
    take_over(&mut cluster, FAR, &[FLAG]).await;
    delay_far_member(&cluster);
    let lease = HeldLease::grant(&cluster).await;
    for (stopped, leader) in [(0, 1), (1, 0)] {
        cluster.stop(stopped).await;
        cluster.transfer_leadership_to(leader).await;
        // This read succeeds only if etcd accepts a heartbeat response that reports `--avoid-leading`.
        assert_eq!(cluster.count_at(leader, "absent").await, 0);
        cluster.launch(stopped).await;
    }
    restart(&mut cluster, FAR).await;
    cluster.transfer_leadership_to(FAR).await;
    write_past_transfer_deadline(&cluster).await;
    assert!(!cluster.log(FAR).contains(TRANSFER_LOG), "{}", cluster.log(FAR));

    take_over(&mut cluster, 1, &[]).await;
    let line = undo_move_leader(&cluster).await;
    assert!(line.contains(&format!("{:x}", cluster.id(1))), "{line}");
    lease.check(&cluster).await;
    cluster.wait_until_equal().await;
}

#[tokio::test]
async fn beside_two_members_with_the_flag_a_slow_leader_transfers() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let test = "--avoid-leading beside a slow disk";
    let Some(library) = library_or_skip(test, "bad_disk", directory.path()) else { return };
    let cluster = Cluster::start_customized(3, Options::default(), |member, launch| match member {
        0 => launch.variables = bad_disk::variables(&library, launch.folder.path()),
        _ => launch.more_flags.push(FLAG.to_owned()),
    })
    .await;
    cluster.transfer_leadership_to(0).await;
    bad_disk::inject(cluster.work_dir(0), "slow-sync", "data");
    until("the slow leader hands over", async || {
        cluster.transfer_leadership_to(0).await;
        cluster.put_at(0, "key", "value").await;
        cluster.log(0).contains("this leader's disk is much slower than a follower's")
    })
    .await;
    until("another member leads", async || {
        cluster.put_at(1, "key", "value").await;
        cluster.leader_known_to(1).await != 0
    })
    .await;
    let transfers = || [1, 2].map(|member| cluster.log(member).matches(TRANSFER_LOG).count());
    let before = transfers();
    write_past_transfer_deadline(&cluster).await;
    assert_eq!(transfers(), before, "the slow member gets the leadership back");
}

async fn write_past_transfer_deadline(cluster: &Cluster) {
    let started = Instant::now();
    until("a handover would be overdue", async || {
        cluster.put_at(0, "key", "value").await;
        started.elapsed() > TRANSFER_OVERDUE_AFTER
    })
    .await;
}
