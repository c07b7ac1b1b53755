//! How long writes pause when the disk of the leader is full, fails or hangs, with Decklog and with etcd. It needs root.
//! The leader of three members has its own ext4 volume. curl writes through a follower, and gives each put half a
//! second. The result is the longest time between two acknowledged puts.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use base64::prelude::{BASE64_STANDARD, Engine};
use decklog::internal::wire::etcdserverpb as pb;
use decklog::internal::wire::etcdserverpb::maintenance_client::MaintenanceClient;

use crate::client;
use crate::load::output_of;
use crate::options::Options;
use crate::servers::{Cluster, Machine};

/// For each fault: its name, the shell command that injects it, and the longest write pause allowed for Decklog, in
/// seconds.
const FAULTS: [(&str, &str, u64); 3] = [
    // Both commands fail when the space is used up.
    ("full", "fallocate --length 1G disk/most || cat /dev/zero >disk/rest || true", 3),
    // ext4 aborts the filesystem in the same way after a device error.
    ("failing", "mount -o remount,abort disk || ! touch disk/probe", 3),
    ("hanging", "fsfreeze --freeze disk", 10),
];
const MOUNT: &str =
    "mkdir disk && truncate --size 1G image && mkfs.ext4 -q -m 0 image && mount -o loop image disk";
const CURL: &str = "--silent --fail --noproxy * --max-time 0.5 --data-binary @put";
/// Large values soon use up the space that the servers have allocated in advance.
const VALUE_BYTES: usize = 128 << 10;
const CALL_LIMIT: Duration = Duration::from_millis(500);
const TIMEOUT: Duration = Duration::from_secs(20);
const TIME_UNDER_NEW_LEADER: Duration = Duration::from_secs(3);

/// Runs a shell command in a directory on drop.
struct Cleanup<'a>(&'a Path, &'a str);

impl Drop for Cleanup<'_> {
    fn drop(&mut self) {
        if let Err(error) = shell(self.0, self.1) {
            eprintln!("compare: {error}");
        }
    }
}

pub async fn measure(options: &Options) -> Result<(), String> {
    let mut result = Ok(());
    println!("| program | disk | pause, ms | outcome |\n| --- | --- | --- | --- |");
    for (name, binary) in [("Decklog", &options.decklog), ("etcd", &options.etcd()?)] {
        for (fault, command, limit) in FAULTS {
            let (pause, outcome) = run(binary, command).await?;
            println!(
                "| {name} | {fault} | {} | {} |",
                pause.as_millis(),
                outcome.err().unwrap_or("new leader")
            );
            if name == "Decklog" && (outcome.is_err() || pause > Duration::from_secs(limit)) {
                result = Err(format!("with a {fault} disk, no other member takes over within {limit} s"));
            }
        }
    }
    result
}

/// Injects `fault` on the leader's disk. Returns the longest write pause, and an error unless writes resumed under a
/// new leader.
async fn run(binary: &str, fault: &str) -> Result<(Duration, Result<(), &'static str>), String> {
    let dir = tempfile::tempdir().map_err(|error| error.to_string())?;
    let dir = dir.path();
    let value = BASE64_STANDARD.encode(Vec::from_iter(rand::random_iter::<u8>().take(VALUE_BYTES)));
    let put = serde_json::json!({"key": "a2V5", "value": value});
    std::fs::write(dir.join("put"), put.to_string()).map_err(|error| error.to_string())?;
    shell(dir, MOUNT)?;
    let _unmount = Cleanup(dir, "umount disk");
    let mut cluster = Cluster::prepare(Machine::Shared, binary, 3, &[])?;
    cluster.members[0].settings.more_flags.push(format!("--data-dir={}/disk/data", dir.display()));
    let cluster = cluster.launch().await?;
    let first = make_first_lead(&cluster.endpoints()).await?;
    // `_thaw` is dropped before the cluster, because a process on a frozen disk cannot exit. The command's failure on a
    // disk that is not frozen is ignored.
    let _thaw = Cleanup(dir, "fsfreeze --unfreeze disk || true");
    shell(dir, fault)?;

    let follower = cluster.members[1].endpoint();
    let mut curl = Command::new("curl");
    curl.args(CURL.split(' ')).arg(format!("{follower}/v3/kv/put")).current_dir(dir);
    let (mut last, mut longest, mut outcome) = (Instant::now(), Duration::ZERO, Err("the leader stays"));
    let mut end = last + TIMEOUT;
    while Instant::now() < end {
        tokio::task::yield_now().await;
        if !curl.output().map_err(|error| format!("curl: {error}"))?.status.success() {
            continue;
        }
        (longest, last) = (longest.max(last.elapsed()), Instant::now());
        if outcome.is_err()
            && member_and_leader_ids(&follower).await.is_some_and(|(_, leader)| ![0, first].contains(&leader))
        {
            (outcome, end) = (Ok(()), last + TIME_UNDER_NEW_LEADER);
        }
    }
    let silence = last.elapsed();
    Ok(if silence > longest { (silence, Err("writes have not resumed")) } else { (longest, outcome) })
}

/// Transfers leadership to the first member, and returns its ID once the second member follows it.
async fn make_first_lead(endpoints: &[String]) -> Result<u64, String> {
    let started = Instant::now();
    while started.elapsed() < TIMEOUT {
        if let (Some((first, _)), Some((_, leader))) =
            (member_and_leader_ids(&endpoints[0]).await, member_and_leader_ids(&endpoints[1]).await)
        {
            if leader == first {
                return Ok(first);
            }
            let leader = client::channel(&endpoints[client::leader(endpoints).await?])?;
            // Ignore errors: the next iteration checks whether the leadership transfer succeeded.
            drop(
                MaintenanceClient::new(leader).move_leader(pb::MoveLeaderRequest { target_id: first }).await,
            );
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    Err("the first member does not become the leader".to_owned())
}

/// Returns the member's ID and the ID of its leader.
async fn member_and_leader_ids(endpoint: &str) -> Option<(u64, u64)> {
    let mut member = MaintenanceClient::new(client::channel(endpoint).ok()?);
    let status = tokio::time::timeout(CALL_LIMIT, member.status(pb::StatusRequest {})).await.ok()?.ok()?;
    Some((status.get_ref().header.as_ref()?.member_id, status.get_ref().leader))
}

fn shell(dir: &Path, command: &str) -> Result<(), String> {
    output_of(Command::new("sh").args(["-c", command]).current_dir(dir)).map(drop)
}
