//! The harness for cluster tests: starts, stops and queries members that are real processes. The members are numbered
//! from 0.

mod hashes;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use decklog::internal::wire::etcdserverpb::kv_client::KvClient;
use decklog::internal::wire::etcdserverpb::maintenance_client::MaintenanceClient;
use decklog::internal::wire::etcdserverpb::{PutRequest, RangeRequest, StatusRequest};
use futures_util::future::join_all;
use tempfile::TempDir;
use tonic::Status;
use tonic::transport::{Channel, Endpoint};

use crate::cluster::network::Network;
use crate::cluster::recorder::is_expected;
use crate::support::server::{Launch, Process, Server, decklog_program};
use crate::support::small_disk::SmallDisk;
use crate::support::transfers::try_transfer;
use crate::support::until::{until, wait_for};
use hashes::wait_until_equal;

/// A request that has no response after this time is retried, because it may have been forwarded to a leader that has
/// failed.
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// Enough for the store and for the two spare segments that the WAL preallocates.
const SMALL_DISK_MEBIBYTES: u32 = 200;
const SPACE_AGAIN: &str = "there is space on the disk again";

pub struct Cluster {
    servers: Vec<Option<Server>>,
    launches: Vec<Option<Launch>>,
    urls: Vec<String>,
    ids: Vec<u64>,
    /// The name and peer URL of each member.
    initial_cluster: Vec<String>,
    /// The network between the members.
    pub network: Network,
    /// The binary that members run if they join later. They also get `flags`.
    binary: PathBuf,
    flags: Vec<String>,
    /// Each disk is dropped before the directory in which it is mounted.
    disks: BTreeMap<usize, (SmallDisk, TempDir)>,
}

/// The newest acknowledged revision of each key.
pub type Acknowledged = BTreeMap<String, i64>;

/// The settings of a cluster.
pub struct Options {
    /// The server binary: Decklog, or another server that accepts etcd's flags.
    pub binary: PathBuf,
    /// The seed of random network faults.
    pub seed: u64,
    pub flags: Vec<String>,
    /// The member with a small disk of its own.
    pub small_disk: Option<usize>,
}

impl Options {
    pub fn with_flags(flags: &[&str]) -> Self {
        Self { flags: flags.iter().map(ToString::to_string).collect(), ..Self::default() }
    }

    /// Returns options that disable the strict reconfiguration check, so members can be replaced before their
    /// connections count as healthy.
    pub fn without_reconfig_check(seed: u64) -> Self {
        Self { seed, ..Self::with_flags(&["--strict-reconfig-check=false"]) }
    }
}

impl Default for Options {
    fn default() -> Self {
        let binary = decklog_program().to_owned();
        Self { binary, seed: 0, flags: Vec::new(), small_disk: None }
    }
}

impl Cluster {
    pub async fn start(size: usize) -> Self {
        Self::start_with(size, Options::default()).await
    }

    pub async fn start_with(size: usize, options: Options) -> Self {
        Self::start_customized(size, options, |_, _| ()).await
    }

    /// `customize` can change the settings of each member before its first start.
    pub async fn start_customized(
        size: usize,
        options: Options,
        customize: impl FnMut(usize, &mut Launch),
    ) -> Self {
        let mut cluster = Self::prepare(size, options, customize).await;
        cluster.launch_all().await;
        cluster
    }

    /// Configures a cluster without starting its members. `customize` can change each member's settings.
    pub async fn prepare(
        size: usize,
        options: Options,
        mut customize: impl FnMut(usize, &mut Launch),
    ) -> Self {
        let mut cluster = Self {
            servers: Vec::new(),
            launches: Vec::new(),
            urls: Vec::new(),
            ids: Vec::new(),
            initial_cluster: Vec::new(),
            network: Network::new(options.seed),
            binary: options.binary.clone(),
            flags: options.flags.clone(),
            disks: BTreeMap::new(),
        };
        for _ in 0..size {
            cluster.add_member(&options.binary, &options.flags).await;
        }
        if let Some(member) = options.small_disk {
            cluster.mount_small_disk(member);
        }
        for (member, launch) in cluster.launches.iter_mut().flatten().enumerate() {
            launch.more_flags.push(format!("--initial-cluster={}", cluster.initial_cluster.join(",")));
            customize(member, launch);
        }
        cluster
    }

    /// Puts the data of a stopped member on a small disk, if this process may mount one.
    fn mount_small_disk(&mut self, member: usize) {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let (test, path) = ("the full disk of a member", dir.path().join("small"));
        if let Some(disk) = SmallDisk::mount(test, &path, SMALL_DISK_MEBIBYTES) {
            let flag = format!("--data-dir={}", path.join("data").display());
            self.launches[member].as_mut().expect("the member is stopped").more_flags.push(flag);
            self.disks.insert(member, (disk, dir));
        }
    }

    /// Configures another member, and opens the proxy port through which its peers reach it. Returns its number and its
    /// peer URL.
    async fn add_member(&mut self, binary: &Path, flags: &[String]) -> (usize, String) {
        let member = self.launches.len();
        let mut launch = Launch::new(binary, &[]);
        let url = format!("http://127.0.0.1:{}", self.network.add(member, launch.peer_port).await);
        self.initial_cluster.push(format!("m{member}={url}"));
        launch.more_flags = vec![format!("--name=m{member}"), format!("--initial-advertise-peer-urls={url}")];
        launch.more_flags.extend_from_slice(flags);
        self.urls.push(launch.client_url());
        self.launches.push(Some(launch));
        self.servers.push(None);
        self.ids.push(0);
        (member, url)
    }

    /// Prepares a member that will join. Returns its number and its peer URL. The cluster does not know it yet.
    pub async fn prepare_member(&mut self) -> (usize, String) {
        let (member, url) = {
            let (binary, flags) = (self.binary.clone(), self.flags.clone());
            self.add_member(&binary, &flags).await
        };
        self.join_at_next_start(member);
        (member, url)
    }

    /// At its next start, the member joins the existing cluster.
    fn join_at_next_start(&mut self, member: usize) {
        let flag = format!("--initial-cluster={}", self.initial_cluster.join(","));
        let launch = self.launches[member].as_mut().expect("the member is stopped");
        launch.more_flags.extend([flag, "--initial-cluster-state=existing".to_owned()]);
    }

    pub fn urls(&self) -> &[String] {
        &self.urls
    }

    pub fn peer_url(&self, member: usize) -> String {
        self.initial_cluster[member].split_once('=').expect("each entry has a name and a URL").1.to_owned()
    }

    pub async fn launch(&mut self, member: usize) {
        self.launch_members(&[member]).await;
    }

    /// Starts all stopped members together.
    pub async fn launch_all(&mut self) {
        let all: Vec<usize> = (0..self.launches.len()).collect();
        self.launch_members(&all).await;
    }

    /// Starts those of these members that are stopped, together.
    pub async fn launch_members(&mut self, members: &[usize]) {
        let mut started = Vec::new();
        for member in members {
            if let Some(launch) = self.launches[*member].take() {
                let server = Server::spawn(launch);
                self.network.set_process(*member, server.process.id());
                started.push((*member, server));
            }
        }
        join_all(started.iter_mut().map(|(_, server)| server.wait_until_it_serves())).await;
        for (member, server) in started {
            self.servers[member] = Some(server);
            self.ids[member] = self.status(member).await.header.expect("the response has a header").member_id;
        }
    }

    pub fn kill(&mut self, member: usize) {
        self.launches[member] = Some(self.servers[member].take().expect("the member runs").kill());
    }

    /// Kills a member and restarts it with another binary.
    pub async fn replace_binary(&mut self, member: usize, binary: &Path) {
        self.kill(member);
        binary.clone_into(&mut self.launch_of_stopped(member).program);
        self.launch(member).await;
    }

    /// The settings of a stopped member.
    pub fn launch_of_stopped(&mut self, member: usize) -> &mut Launch {
        self.launches[member].as_mut().expect("the member is stopped")
    }

    /// Returns whether a member is stopped or has exited by itself. In either case, it can be launched again.
    pub fn has_exited(&mut self, member: usize) -> bool {
        let Some(server) = self.servers[member].as_mut() else { return true };
        let exit = server.exit_report();
        if let Some(exit) = &exit {
            println!("member {member} ended by itself: {exit}");
            self.kill(member);
        }
        exit.is_some()
    }

    /// The small disk of a member, if it has one.
    pub fn disk(&self, member: usize) -> Option<&SmallDisk> {
        self.disks.get(&member).map(|(disk, _)| disk)
    }

    /// Returns whether a member's log output last reported its disk as full.
    pub fn is_disk_full(&self, member: usize) -> bool {
        let log = self.log(member);
        let newest = |text| log.rfind(text).map_or(0, |at| at + 1);
        newest("the disk is full") > newest(SPACE_AGAIN)
    }

    /// Deletes the data of a stopped member, which then joins as a new one.
    pub fn prepare_replacement(&mut self, member: usize) {
        fs::remove_dir_all(self.data_dir(member)).expect("the data directory exists");
        self.join_at_next_start(member);
    }

    /// The data directory of a running or stopped member.
    pub fn data_dir(&self, member: usize) -> PathBuf {
        let default = self.launch_of(member).folder.path().join("data");
        self.disk(member).map_or(default, |disk| disk.path.join("data"))
    }

    /// The format number of a member's data directory. A release refuses a directory whose format it does not know.
    pub fn data_format(&self, member: usize) -> u64 {
        let text = std::fs::read(self.data_dir(member).join("member/decklog.json")).expect("it has data");
        let identity: serde_json::Value = serde_json::from_slice(&text).expect("the file is JSON");
        identity["format"].as_u64().expect("the format is a number")
    }

    /// Returns a member's log output since it was last started.
    pub fn log(&self, member: usize) -> String {
        self.launch_of(member).log()
    }

    /// Adds flags for the next starts of a stopped member.
    pub fn add_flags(&mut self, member: usize, flags: &[&str]) {
        let launch = self.launches[member].as_mut().expect("the member is stopped");
        launch.more_flags.extend(flags.iter().map(ToString::to_string));
    }

    /// Removes the flags that `add_flags` added last.
    pub fn remove_flags(&mut self, member: usize, count: usize) {
        let flags = &mut self.launches[member].as_mut().expect("the member is stopped").more_flags;
        flags.truncate(flags.len() - count);
    }

    /// Deletes the data of a stopped member.
    pub fn delete_data(&self, member: usize) {
        fs::remove_dir_all(self.data_dir(member)).expect("the data directory is removed");
    }

    /// Waits until a spawned member exits with code 1. Returns its log output.
    pub async fn wait_for_failure(&self, member: usize, mut process: Process) -> String {
        let status = process.ended().await;
        let log = self.log(member);
        assert_eq!(status.and_then(|status| status.code()), Some(1), "the member did not fail: {log}");
        log
    }

    /// Waits until a member's log output contains `text`.
    pub async fn wait_for_log(&self, member: usize, text: &str) {
        self.wait_for_any_log_text(member, &[text]).await;
    }

    /// Waits until a member's log output contains one of `texts`.
    async fn wait_for_any_log_text(&self, member: usize, texts: &[&str]) {
        let has_text = async || texts.iter().any(|text| self.log(member).contains(text)).then_some(());
        assert!(wait_for(has_text).await.is_some(), "the log has none of {texts:?}: {}", self.log(member));
    }

    /// Starts a stopped member, waits until its log output contains one of `texts`, and kills it after the delay
    /// `after`.
    pub async fn start_and_kill(&self, member: usize, texts: &[&str], after: Duration) {
        let process = self.spawn(member);
        self.wait_for_any_log_text(member, texts).await;
        drop(tokio::time::timeout(after, std::future::pending::<()>()).await);
        drop(process);
    }

    /// Starts a stopped member, and does not wait until it serves.
    pub fn spawn(&self, member: usize) -> Process {
        let process = self.launches[member].as_ref().expect("the member is stopped").spawn();
        self.network.set_process(member, process.id());
        process
    }

    fn launch_of(&self, member: usize) -> &Launch {
        let up = self.servers[member].as_ref().map(|server| &server.launch);
        self.launches[member].as_ref().or(up).expect("the member runs or is stopped")
    }

    pub fn signal(&self, member: usize, signal: &str) {
        let server = self.servers[member].as_ref().expect("the member runs");
        server.signal(signal);
    }

    /// Returns the port on which a member listens for its peers.
    pub fn peer_port(&self, member: usize) -> u16 {
        self.launch_of(member).peer_port
    }

    /// Returns the temporary directory that holds a member's files.
    pub fn work_dir(&self, member: usize) -> &Path {
        self.launch_of(member).folder.path()
    }

    pub fn id(&self, member: usize) -> u64 {
        self.ids[member]
    }

    /// Stops a member with SIGTERM, as a supervisor does.
    pub async fn stop(&mut self, member: usize) {
        self.launches[member] = Some(self.servers[member].take().expect("the member runs").stop().await);
    }

    /// Waits until a member exits with code 0. Returns its log output.
    pub async fn wait_for_exit(&mut self, member: usize) -> String {
        let server = self.servers[member].as_mut().expect("the member runs");
        let status = server.process.ended().await;
        let log = server.launch.log();
        assert_eq!(
            status.and_then(|status| status.code()),
            Some(0),
            "the member did not end in order: {log}"
        );
        self.kill(member);
        log
    }

    /// Starts a member, and waits until it fails. Returns its log.
    pub async fn start_until_failure(&mut self, member: usize) -> String {
        self.wait_for_failure(member, self.spawn(member)).await
    }

    pub async fn status(&self, member: usize) -> decklog::internal::wire::etcdserverpb::StatusResponse {
        self.try_status(member).await.expect("the member answers")
    }

    /// Requests a member's status. The request fails if the member is unhealthy, because it then rejects clients.
    async fn try_status(
        &self,
        member: usize,
    ) -> Result<decklog::internal::wire::etcdserverpb::StatusResponse, Status> {
        let mut client = MaintenanceClient::new(channel(&self.urls[member]));
        Ok(client.status(StatusRequest {}).await?.into_inner())
    }

    pub async fn term(&self, member: usize) -> u64 {
        self.status(member).await.raft_term
    }

    /// The leader, once a running member knows one that runs.
    pub async fn leader(&self) -> usize {
        let up: Vec<_> = (0..self.servers.len()).filter(|member| self.servers[*member].is_some()).collect();
        self.leader_known_to_first(&up).await
    }

    pub async fn leader_known_to(&self, member: usize) -> usize {
        self.leader_known_to_first(&[member]).await
    }

    /// Waits until the first of `members` that responds reports a running leader, and returns that leader.
    async fn leader_known_to_first(&self, members: &[usize]) -> usize {
        let leader = wait_for(async || {
            for member in members {
                if let Ok(status) = self.try_status(*member).await {
                    let known = self.ids.iter().position(|id| *id == status.leader);
                    return known.filter(|leader| self.servers[*leader].is_some());
                }
            }
            None
        });
        leader.await.expect("a leader is elected")
    }

    /// Makes a member the leader. Repeats the transfer, because it may fail on a busy machine.
    pub async fn transfer_leadership_to(&self, member: usize) {
        until("the member takes over the leadership", async || {
            let leader = self.leader_known_to(member).await;
            if leader != member {
                drop(try_transfer(channel(&self.urls[leader]), self.id(member)).await);
            }
            self.try_status(member).await.is_ok_and(|status| status.leader == self.id(member))
        })
        .await;
    }

    /// Writes through one member until the write is acknowledged. Returns its revision.
    pub async fn put_at(&self, member: usize, key: impl Into<Bytes>, value: impl Into<Bytes>) -> i64 {
        let request = PutRequest { key: key.into(), value: value.into(), ..PutRequest::default() };
        let mut client = KvClient::new(channel(&self.urls[member]));
        let response = retry_until_ok(async || client.put(request.clone()).await).await;
        response.into_inner().header.expect("the response has a header").revision
    }

    /// Returns 1 if `key` exists and 0 if not, using a linearizable read at `member`.
    pub async fn count_at(&self, member: usize, key: &'static str) -> i64 {
        let request = RangeRequest { key: key.into(), ..RangeRequest::default() };
        let mut client = KvClient::new(channel(&self.urls[member]));
        retry_until_ok(async || client.range(request.clone()).await).await.into_inner().count
    }

    /// Checks that all members reach the same data, with all acknowledged writes.
    pub async fn check(&self, acknowledged: &Acknowledged) {
        self.check_members(&(0..self.urls.len()).collect::<Vec<_>>(), acknowledged).await;
    }

    /// Checks that these members reach the same data, with all acknowledged writes.
    pub async fn check_members(&self, members: &[usize], acknowledged: &Acknowledged) {
        let urls: Vec<_> = members.iter().map(|member| &self.urls[*member]).collect();
        wait_until_equal(&urls).await;
        for url in urls {
            for (key, revision) in acknowledged {
                let request = RangeRequest { key: key.clone().into(), ..RangeRequest::default() };
                let mut client = KvClient::new(channel(url));
                let response =
                    retry_until_ok(async || client.range(request.clone()).await).await.into_inner();
                let found =
                    response.kvs.first().map(|pair| pair.decode().expect("the pair is valid").mod_revision);
                assert!(found >= Some(*revision), "{key}: acknowledged at {revision}, found {found:?}");
            }
        }
    }

    /// Waits until all members have the same data.
    pub async fn wait_until_equal(&self) {
        wait_until_equal(&self.urls.iter().collect::<Vec<_>>()).await;
    }
}

/// Repeats a request until it succeeds. Leaders and connections may be lost meanwhile.
pub async fn retry_until_ok<T>(mut request: impl AsyncFnMut() -> Result<T, Status>) -> T {
    let mut last_error = None;
    let response = wait_for(async || {
        match tokio::time::timeout(RETRY_AFTER, request()).await {
            Ok(Ok(response)) => return Some(response),
            Ok(Err(status)) => {
                // etcd drops proposals during a transfer of leadership.
                let is_dropped = status.message() == "raft proposal dropped";
                assert!(is_dropped || is_expected(&status), "unexpected error: {status}");
                last_error = Some(status);
            }
            Err(_elapsed) => {}
        }
        None
    });
    let response = response.await;
    response.unwrap_or_else(|| panic!("the request never succeeded: {last_error:?}"))
}

pub fn channel(url: &str) -> Channel {
    Endpoint::from_shared(url.to_owned()).expect("the URL is valid").connect_lazy()
}
