//! Runs a cluster in one temporary directory. Its URLs are Unix sockets with relative paths, so copies of the cluster
//! can run at the same time.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use bytes::Bytes;
use decklog::internal::wire::etcdserverpb::StatusRequest;
use decklog::internal::wire::etcdserverpb::maintenance_client::MaintenanceClient;
use futures_util::future::join_all;
use tempfile::TempDir;
use tokio::time::timeout;
use tonic::transport::Channel;

use super::contents::{self, Contents, Expected, Item, Write};
use super::files;
use crate::cluster::members::channel;
use crate::support::server::{Process, decklog_program};
use crate::support::until::{until, wait_for};

/// The number of rounds of writes in a prepared cluster.
pub const PREPARED_ROUNDS: i64 = 8;
/// After this time, a request is repeated, or its outcome counts as unknown.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// Enough space for the writes of a test, so that the WAL prepares no further segment.
const SEGMENT_FREE_BYTES: u64 = 640 << 10;
const PRINTED_LINES: usize = 25;
const FLAGS: [&str; 6] = [
    "--initial-cluster-state=auto",
    "--election-timeout=500",
    "--backend-batch-interval=5ms",
    "--snapshot-catchup-entries=20",
    "--strict-reconfig-check=false",
    "--bcrypt-cost=4",
];

/// A cluster and its expected contents. `processes` is declared first, so that they are killed before the directory is
/// removed.
pub struct TestCluster {
    processes: Vec<Option<Process>>,
    directory: TempDir,
    pub expected: Expected,
    /// More flags. `{}` becomes the number of the member.
    pub flags: Vec<String>,
    /// The compiled `bad_disk.c`.
    pub library: Option<PathBuf>,
}

impl TestCluster {
    pub fn empty(size: usize) -> Self {
        let directory = tempfile::tempdir().expect("a temporary folder");
        let processes = (0..size).map(|_| None).collect();
        Self { processes, directory, expected: Expected::default(), flags: Vec::new(), library: None }
    }

    /// Creates stopped members with keys, leases and users. The first segment of each WAL is gone, so the WAL cannot
    /// rebuild the store.
    pub async fn prepared(size: usize) -> Self {
        let mut cluster = Self::empty(size);
        cluster.start_all().await;
        cluster.stop_all().await;
        cluster.members().for_each(|member| files::shorten_segment(&cluster.data(member), 64 << 10));
        cluster.start_all().await;
        for number in 1..=PREPARED_ROUNDS {
            cluster.write(0, contents::round(number, None)).await;
        }
        until("the logs are cut", async || {
            cluster.write(0, vec![contents::put("filler", "x", 1)]).await;
            let first = ["member/wal/0000000000000001*"];
            cluster.members().all(|member| files::matching(&cluster.data(member), &first).is_empty())
        })
        .await;
        cluster.stop_all().await;
        cluster
            .members()
            .for_each(|member| files::shorten_segment(&cluster.data(member), SEGMENT_FREE_BYTES));
        // The copy has holes, so further copies are cheap.
        cluster.copy()
    }

    pub fn copy(&self) -> Self {
        let mut copy = Self::empty(self.processes.len());
        self.members().for_each(|member| files::copy(&self.data(member), &copy.data(member)));
        copy.expected = self.expected.clone();
        copy
    }

    pub fn members(&self) -> std::ops::Range<usize> {
        0..self.processes.len()
    }

    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    pub fn data(&self, member: usize) -> PathBuf {
        self.file("data", member)
    }

    pub fn file(&self, kind: &str, member: usize) -> PathBuf {
        self.directory().join(format!("{kind}-{member}"))
    }

    /// Returns a member's log output across all its restarts.
    pub fn log(&self, member: usize) -> String {
        fs::read_to_string(self.file("log", member)).unwrap_or_default()
    }

    pub fn channel(&self, member: usize) -> Channel {
        channel(&format!("unix://{}:1", self.file("client", member).display()))
    }

    /// Returns the flags that both the server and `snapshot restore` need for a member.
    pub fn member_flags(&self, member: usize) -> [String; 4] {
        let all: Vec<_> = self.members().map(|member| format!("m-{member}=unix://peer-{member}:2")).collect();
        [
            format!("--name=m-{member}"),
            format!("--data-dir={}", self.data(member).display()),
            format!("--initial-cluster={}", all.join(",")),
            format!("--initial-advertise-peer-urls=unix://peer-{member}:2"),
        ]
    }

    /// Kills the member if it runs, and starts it.
    pub fn start(&mut self, member: usize) {
        self.kill(member);
        let log = File::options().create(true).append(true).open(self.file("log", member));
        let child = Command::new(decklog_program())
            .args(self.member_flags(member))
            .arg(format!("--listen-peer-urls=unix://peer-{member}:2"))
            .arg(format!("--listen-client-urls=unix://client-{member}:1"))
            .arg(format!("--advertise-client-urls=unix://client-{member}:1"))
            .args(FLAGS)
            .args(self.flags.iter().map(|flag| flag.replace("{}", &member.to_string())))
            .envs(self.library.iter().map(|library| ("LD_PRELOAD", library)))
            .env("DECKLOG_BAD_DISK", self.file("fault", member))
            .env("DECKLOG_BAD_DISK_MET", self.file("met", member))
            // Reading the system's certificates would take a noticeable part of each start.
            .env("SSL_CERT_FILE", "/dev/null")
            .env_remove("SSL_CERT_DIR")
            .current_dir(self.directory())
            .stdin(Stdio::null())
            .stderr(log.expect("a log file"))
            .spawn();
        self.processes[member] = Some(Process(child.expect("the server starts")));
    }

    pub async fn start_all(&mut self) {
        self.members().for_each(|member| self.start(member));
        for member in self.members() {
            self.check(member).await.expect("a healthy member serves");
        }
    }

    pub fn kill(&mut self, member: usize) {
        self.processes[member] = None;
    }

    pub async fn stop(&mut self, member: usize) {
        let mut process = self.processes[member].take().expect("the member runs");
        process.signal("TERM");
        assert!(process.ended().await.is_some_and(|status| status.success()), "the stop has failed");
    }

    pub async fn stop_all(&mut self) {
        for member in self.members() {
            self.stop(member).await;
        }
    }

    /// The reason that a member has given, if it has ended by itself.
    pub fn exit_reason(&mut self, member: usize) -> Option<String> {
        let status = self.processes[member].as_mut()?.status()?;
        assert_eq!(status.code(), Some(1), "member {member} ended with {status}");
        let reason = self.log(member).lines().rfind(|line| line.starts_with("decklog: ")).map(str::to_owned);
        Some(reason.expect("a member says why it ends"))
    }

    pub async fn leader(&self) -> usize {
        let leader = wait_for(async || {
            for member in self.members() {
                let status = MaintenanceClient::new(self.channel(member)).status(StatusRequest {}).await;
                let status = status.ok()?.into_inner();
                if status.leader == status.header?.member_id {
                    return Some(member);
                }
            }
            None
        });
        leader.await.expect("a member leads")
    }

    /// Sends the writes at the same time, once. Returns those that were not acknowledged.
    pub async fn try_write(&mut self, member: usize, writes: Vec<Write>) -> Vec<Write> {
        let channel = self.channel(member);
        let sent = writes
            .iter()
            .map(|write| timeout(REQUEST_TIMEOUT, contents::send(channel.clone(), write.clone())));
        let (results, mut unacknowledged) = (join_all(sent).await, Vec::new());
        for (write, result) in writes.into_iter().zip(results) {
            if matches!(result, Ok(Ok(()))) {
                self.expected.acknowledge(write);
            } else {
                self.expected.allow(write.clone());
                unacknowledged.push(write);
            }
        }
        unacknowledged
    }

    /// Repeats the writes until all are acknowledged.
    pub async fn write(&mut self, member: usize, mut writes: Vec<Write>) {
        until("a healthy member accepts writes", async || {
            writes = self.try_write(member, std::mem::take(&mut writes)).await;
            writes.is_empty()
        })
        .await;
    }

    /// Adds the root user and enables authentication. No writes may follow, because they carry no token.
    pub async fn enable_authentication(&mut self) {
        for item in [Item::User("root".to_owned()), Item::Authentication] {
            self.write(0, vec![(item, Some(Bytes::new()))]).await;
        }
    }

    async fn try_read(&self, member: usize) -> Option<Contents> {
        timeout(REQUEST_TIMEOUT, contents::read(self.channel(member))).await.ok()?.ok()
    }

    /// Waits for the contents of a member, or for the reason of its exit.
    pub async fn read(&mut self, member: usize) -> Result<Contents, String> {
        let outcome = wait_for(async || match self.exit_reason(member) {
            Some(reason) => Some(Err(reason)),
            None => self.try_read(member).await.map(Ok),
        });
        outcome.await.unwrap_or_else(|| panic!("member {member} neither serves nor stops"))
    }

    /// Reads a member's contents once. Returns whether it responded, and panics if the contents are wrong.
    pub async fn try_check(&self, member: usize) -> bool {
        self.try_read(member).await.inspect(|found| self.expected.check(found)).is_some()
    }

    /// Waits until a member serves, and panics if its contents are wrong. Returns the exit message if it exits instead.
    pub async fn check(&mut self, member: usize) -> Result<(), String> {
        let found = self.read(member).await?;
        self.expected.check(&found);
        Ok(())
    }
}

impl Drop for TestCluster {
    fn drop(&mut self) {
        for member in
            self.members().filter(|member| std::thread::panicking() && self.file("log", *member).exists())
        {
            let log = self.log(member);
            let lines: Vec<_> = log.lines().collect();
            println!(
                "--- member {member}\n{}",
                lines[lines.len().saturating_sub(PRINTED_LINES)..].join("\n")
            );
        }
    }
}
