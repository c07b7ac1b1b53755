//! Runs members whose data directory outlives their process, so that tests can stop or kill them and examine the data.

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};

use decklog::internal::wire::etcdserverpb::cluster_client::ClusterClient;
use decklog::internal::wire::etcdserverpb::kv_client::KvClient;
use decklog::internal::wire::etcdserverpb::lease_client::LeaseClient;
use decklog::internal::wire::etcdserverpb::maintenance_client::MaintenanceClient;
use decklog::internal::wire::etcdserverpb::watch_client::WatchClient;
use tonic::transport::Channel;

use crate::support::bad_disk;
use crate::support::server::{Launch, Server, decklog_program};
use crate::support::until::until;

const READY: &str = "ready to serve client requests";
const VERIFIED: &str = "verified all data in the store";

/// The data directory and the launch settings of a member.
#[derive(Clone)]
pub struct Member {
    pub data: PathBuf,
    launch: Launch,
    /// The value of `--initial-cluster`.
    cluster: String,
}

/// A running server. Dropping it kills the process.
pub struct Process {
    server: Server,
    pub channel: Channel,
}

/// The exit status and the log of an ended process.
#[derive(Debug)]
pub struct EndedProcess {
    pub status: ExitStatus,
    pub log: String,
}

impl Member {
    /// A member with its data in `data`, on free ports.
    pub fn new(data: &Path) -> Self {
        let launch = Launch::new(decklog_program(), &[]);
        let cluster = format!("one={}", launch.peer_url());
        Self { data: data.to_owned(), launch, cluster }
    }

    /// A second member, which joins after `first` has added it.
    pub fn joining(data: &Path, first: &Self) -> Self {
        let mut member = Self::new(data);
        member.cluster = format!("{},two={}", first.cluster, member.peer_url());
        let flags = ["--name=two".to_owned(), "--initial-cluster-state=existing".to_owned()];
        member.launch.more_flags.extend(flags);
        member
    }

    /// Returns a copy of this member's settings with another data directory.
    pub fn in_directory(&self, data: &Path) -> Self {
        Self { data: data.to_owned(), ..self.clone() }
    }

    pub fn client_url(&self) -> String {
        self.launch.client_url()
    }

    pub fn peer_url(&self) -> String {
        self.launch.peer_url()
    }

    /// Returns a copy of this member's settings with an additional environment variable.
    pub fn with_variable(&self, name: &str, value: impl Into<OsString>) -> Self {
        let mut member = self.clone();
        member.launch.variables.push((name.into(), value.into()));
        member
    }

    /// Returns a copy of this member's settings that preloads `bad_disk.c`. Tests then inject faults through
    /// `directory`.
    pub fn with_bad_disk(&self, library: &Path, directory: &Path) -> Self {
        let mut member = self.clone();
        member.launch.variables.extend(bad_disk::variables(library, directory));
        member
    }

    /// The output of `decklog health`.
    pub fn health(&self) -> String {
        let tool =
            Command::new(decklog_program()).args(["health", "--endpoint", &self.client_url()]).output();
        let output = tool.expect("`decklog health` runs");
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
    }

    /// Starts the server and waits until it serves. Panics with the log if it ends before.
    pub async fn start(&self) -> Process {
        match self.try_start().await {
            Ok(process) => process,
            Err(ended) => panic!("the server did not start: {}\n{}", ended.status, ended.log),
        }
    }

    /// Starts the server, and waits until it serves or ends.
    pub async fn try_start(&self) -> Result<Process, EndedProcess> {
        let mut launch = self.launch.clone();
        launch.more_flags.push(format!("--data-dir={}", self.data.display()));
        launch.more_flags.push(format!("--initial-cluster={}", self.cluster));
        let server = Server::spawn(launch);
        Process { channel: server.channel.clone(), server }.wait_for_log_line(READY).await
    }
}

impl Process {
    /// Kills the process. Data in the system's page cache survives.
    pub fn kill(self) {
        drop(self.server.kill());
    }

    /// Runs `work` while no thread of the server runs, so that its files do not change.
    pub async fn while_paused(&self, work: impl FnOnce()) {
        self.server.signal("STOP");
        let threads = format!("/proc/{}/task", self.server.process.id());
        let is_stopped = |thread: fs::DirEntry| {
            fs::read_to_string(thread.path().join("status")).is_ok_and(|status| status.contains("(stopped)"))
        };
        let all_are_stopped =
            async || fs::read_dir(&threads).expect("the process exists").flatten().all(is_stopped);
        until("all threads have stopped", all_are_stopped).await;
        work();
        self.server.signal("CONT");
    }

    /// Waits until the server has verified all data in the store, or ends.
    pub async fn wait_until_verified(self) -> Result<Self, EndedProcess> {
        self.wait_for_log_line(VERIFIED).await
    }

    async fn wait_for_log_line(mut self, text: &str) -> Result<Self, EndedProcess> {
        if self.server.wait_for_log(text).await { Ok(self) } else { Err(self.wait_for_end().await) }
    }

    /// Sends SIGTERM, and waits for the end.
    pub async fn stop(&mut self) -> EndedProcess {
        self.server.signal("TERM");
        self.wait_for_end().await
    }

    /// Waits until the process ends. Panics if it keeps running.
    pub async fn wait_for_end(&mut self) -> EndedProcess {
        let status = self.server.process.ended().await;
        let status = status.unwrap_or_else(|| panic!("the server keeps running; its log:\n{}", self.log()));
        EndedProcess { status, log: self.log() }
    }

    /// Returns the server's log output so far.
    pub fn log(&self) -> String {
        self.server.launch.log()
    }

    pub fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.channel.clone()).max_decoding_message_size(usize::MAX)
    }

    pub fn lease(&self) -> LeaseClient<Channel> {
        LeaseClient::new(self.channel.clone())
    }

    pub fn watch(&self) -> WatchClient<Channel> {
        WatchClient::new(self.channel.clone()).max_decoding_message_size(usize::MAX)
    }

    pub fn cluster(&self) -> ClusterClient<Channel> {
        ClusterClient::new(self.channel.clone())
    }

    pub fn maintenance(&self) -> MaintenanceClient<Channel> {
        MaintenanceClient::new(self.channel.clone())
    }
}
