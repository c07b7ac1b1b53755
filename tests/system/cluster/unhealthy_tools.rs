//! Tests what an operator can use while a member is unhealthy: Decklog's commands, the deployments' health probes, and
//! a rolling upgrade. Member 0 is the unhealthy member, and comes first in each list of endpoints.

use std::process::Command;

use futures_util::future::join_all;
use tokio::task::spawn_blocking;

use crate::cluster::doctor::{ctl, decklog, finds};
use crate::cluster::members::{Acknowledged, Cluster, Options};
use crate::cluster::releases::previous_binary;
use crate::support::bad_disk;
use crate::support::captured::{CapturedProcess, Output};
use crate::support::http_client;
use crate::support::libraries::library_or_skip;
use crate::support::ports::free_port;
use crate::support::server::decklog_program;
use crate::support::small_disk::SmallDisk;
use crate::support::until::{LIMIT, until};

const CAUSE: &str = "has no space";
const NOT_READY_MESSAGE: &str = "is not ready, and its /readyz reports: \"disk failed: the disk holding the ";

/// Starts a cluster in which member 0 has a small disk and member 1 leads. Returns the cluster and member 0's metrics
/// port, or `None` if the disk cannot be mounted.
async fn start(size: usize, options: Options) -> Option<(Cluster, u16)> {
    let (options, port) = (Options { small_disk: Some(0), ..options }, free_port());
    let cluster = Cluster::start_customized(size, options, |member, launch| {
        launch
            .more_flags
            .extend((member == 0).then(|| format!("--listen-metrics-urls=http://127.0.0.1:{port}")));
    });
    let cluster = cluster.await;
    cluster.transfer_leadership_to(1).await;
    cluster.disk(0).is_some().then_some((cluster, port))
}

fn disk(cluster: &Cluster) -> &SmallDisk {
    cluster.disk(0).expect("the start has checked that")
}

/// Writes until member 0 reports that it rejects clients. A member notices a disk fault only when it writes to the
/// disk.
async fn write_until_unhealthy(cluster: &Cluster, metrics_port: u16) {
    until("the member is sick", async || {
        cluster.put_at(1, "large", vec![7; 256 << 10]).await;
        let request = b"GET /metrics HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n";
        std::net::TcpStream::connect(("127.0.0.1", metrics_port)).is_ok()
            && http_client::raw(metrics_port, request)
                .is_ok_and(|response| response.body.contains("\ndecklog_refuses_clients 1\n"))
    })
    .await;
}

async fn ctl_v2(args: String) -> Output {
    let mut command = Command::new(decklog_program());
    command
        .env("ETCDCTL_API", "2")
        .args(["ctl", "--timeout=30s", "--total-timeout=50s"])
        .args(args.split(' '));
    let output = spawn_blocking(move || CapturedProcess::run(&mut command, "", LIMIT));
    output.await.expect("no panic").expect("the command ends")
}

#[tokio::test]
async fn commands_report_an_unhealthy_member_and_fail_over() {
    let Some((cluster, port)) = start(3, Options::with_flags(&["--enable-v2"]).steady()).await else {
        return;
    };
    let (unhealthy, all) = (&cluster.urls()[0], cluster.urls().join(","));
    // The lock command keeps its connection to member 0, and writes again when it exits to release the lock.
    let mut lock = Command::new(decklog_program());
    let lock = CapturedProcess::spawn(lock.args(["ctl", "lock", "name", "--ttl=600", "--endpoints", &all]));
    until("the lock is held", async || lock.output_so_far().contains("name/")).await;
    disk(&cluster).fill();
    write_until_unhealthy(&cluster, port).await;

    let commands = ["ctl put key value", "ctl endpoint status", "ctl endpoint health", "du", "top"];
    for output in
        join_all(commands.map(async |args| decklog(&format!("{args} --endpoints={unhealthy}")).await)).await
    {
        assert!(output.code == Some(1) && output.stderr_text().contains(NOT_READY_MESSAGE), "{output:?}");
    }
    let health = decklog(&format!("health --endpoints={unhealthy}")).await;
    assert!(health.code == Some(1) && health.stderr_text().contains(CAUSE), "{health:?}");
    let set = ctl_v2(format!("--no-sync --endpoints={unhealthy} set key value")).await.stderr_text();
    assert!(set.contains(NOT_READY_MESSAGE) && !set.contains("may have happened"), "{set}");

    let commands = ["ctl put key value", "ctl member list", "ctl alarm list", "du", "resize 3"];
    for args in commands {
        let output = decklog(&format!("{args} --command-timeout=50s --endpoints={all}")).await;
        assert_eq!(output.code, Some(0), "{args}: {output:?}");
    }
    assert_eq!(ctl_v2(format!("--no-sync --endpoints={all} set key value")).await.code, Some(0));
    let status = decklog(&format!("move status --endpoints={all}")).await;
    assert!((status.stdout_text() + &status.stderr_text()).contains(NOT_READY_MESSAGE), "{status:?}");
    lock.signal("TERM");
    let ended = spawn_blocking(move || lock.wait_for_end(LIMIT)).await.expect("no panic").expect("it ends");
    let queue_keys =
        decklog(&format!("ctl get --prefix name/ --command-timeout=50s --endpoints={all}")).await;
    assert_eq!(
        (ended.code, queue_keys.code, queue_keys.stdout_text().as_str()),
        (Some(0), Some(0), ""),
        "{ended:?}"
    );
}

#[tokio::test]
async fn an_unhealthy_member_stays_live_and_doctor_gives_a_remedy() {
    let Some((cluster, port)) = start(3, Options::default()).await else { return };
    disk(&cluster).fill();
    write_until_unhealthy(&cluster, port).await;
    // The Helm chart and kubeadm probe the metrics URL. Earlier versions of kubeadm use the `/health` variants.
    for liveness in ["/livez", "/health?exclude=NOSPACE&serializable=true", "/health?serializable=true"] {
        assert_eq!(http_client::get(port, liveness).status, 200, "{liveness}");
    }
    for readiness in ["/readyz", "/health?serializable=false"] {
        let response = http_client::get(port, readiness);
        assert!(response.status == 503 && response.body.contains(CAUSE), "{readiness}: {}", response.body);
    }

    let all = cluster.urls().join(",");
    for endpoints in [&all, &cluster.urls()[0], &cluster.urls()[1]] {
        finds(endpoints, &["problem disk", "skipped"])
            .await
            .says("The member is unhealthy")
            .says(CAUSE)
            .says("free up space");
    }
    disk(&cluster).free_space();
    finds(&all, &[]).await;
}

/// Member 0's client port serves only gRPC, so `decklog doctor` has to get the cause from the metrics URL.
#[tokio::test]
async fn doctor_reports_a_stalled_wal() {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let Some(library) = library_or_skip("the doctor and a hanging log", "bad_disk", dir.path()) else {
        return;
    };
    let port = free_port();
    let cluster = Cluster::start_customized(3, Options::default(), |member, launch| {
        if member == 0 {
            launch.variables = bad_disk::variables(&library, launch.folder.path());
            launch.more_flags.push(format!("--listen-metrics-urls=http://127.0.0.1:{port}"));
            launch.more_flags.push(format!("--listen-client-http-urls=http://127.0.0.1:{}", free_port()));
        }
    });
    let cluster = cluster.await;
    cluster.transfer_leadership_to(1).await;
    bad_disk::inject(cluster.work_dir(0), "hanging-sync", "data/member/wal");
    write_until_unhealthy(&cluster, port).await;
    let args = format!("{} --metrics-urls=http://127.0.0.1:{port}", cluster.urls().join(","));
    finds(&args, &["problem lag", "skipped"]).await.says("the disk holding the WAL is stalled");
    bad_disk::clear(cluster.work_dir(0));
    finds(&args, &[]).await;
}

/// With five members, a quorum remains while one member is unhealthy and another restarts.
#[tokio::test]
async fn a_cluster_upgrades_while_one_member_is_unhealthy() {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let Some(old) = previous_binary(dir.path()) else { return };
    let Some((mut cluster, port)) = start(5, Options { binary: old, ..Options::default() }).await else {
        return;
    };
    let (all, mut acknowledged) = (cluster.urls().join(","), Acknowledged::new());
    disk(&cluster).fill();
    write_until_unhealthy(&cluster, port).await;
    let mut unhealthy = None;
    // The unhealthy member first runs the old release, under an old and then a new leader. Then it is upgraded itself.
    for (member, leader) in [(2, 1), (3, 2), (0, 1), (4, 2), (1, 2)] {
        cluster.transfer_leadership_to(leader).await;
        cluster.stop(member).await;
        cluster.launch_of_stopped(member).program = decklog_program().to_owned();
        if member == 0 {
            unhealthy = Some(cluster.spawn(0));
            // Even an unhealthy member must report that it is ready, because systemd waits for that.
            cluster.wait_for_log(0, "ready to serve client requests").await;
        } else {
            cluster.launch(member).await;
        }
        write_until_unhealthy(&cluster, port).await;
        ctl(&all, "put key value").await;
        let key = format!("after {member}");
        acknowledged.insert(key.clone(), cluster.put_at(leader, key, "value").await);
    }
    let health = decklog(&format!("ctl endpoint health --endpoints={}", cluster.urls()[0])).await;
    assert!(health.stderr_text().contains(NOT_READY_MESSAGE), "{health:?}");
    disk(&cluster).free_space();
    cluster.put_at(0, "healed", "value").await;
    cluster.check(&acknowledged).await;
    drop(unhealthy);
}
