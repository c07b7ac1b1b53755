//! Tests of auto mode (`--initial-cluster-state=auto`) with real processes. A member keeps its flags across restarts,
//! unless a test changes them. This file holds the shared helpers.

mod addresses_and_volumes;
mod bootstrap;
mod damage;
mod forced_recovery;
mod joining;
mod majority;
mod restored_alone;
mod restoring;
mod split_brain;
mod standby;

use std::fs;
use std::net::TcpStream;
use std::path::{Path, PathBuf};

use decklog::internal::wire::etcdserverpb as pb;
use decklog::internal::wire::etcdserverpb::cluster_client::ClusterClient;
use decklog::internal::wire::etcdserverpb::kv_client::KvClient;
use rustix::fs::{CWD, RenameFlags, renameat_with};

use crate::cluster::members::{channel, retry_until_ok};
use crate::support::http_client::{self, HttpResponse};
use crate::support::ports::free_port;
use crate::support::server::{Launch, Process, decklog_program};
use crate::support::until::{until, wait_for_sync};

/// Disables the strict reconfiguration check, which would delay most membership changes until the members have been
/// connected for five seconds.
const FAST: &str = "--strict-reconfig-check=false";

/// A set of members named `m-0`, `m-1` and so on, each identified by its index. None is running at first.
struct Hosts {
    launches: Vec<Launch>,
    probe_ports: Vec<u16>,
    processes: Vec<Option<Process>>,
}

impl Hosts {
    /// Prepares `count` members, and lists the first `initial_count` of them in `--initial-cluster`.
    fn new(count: usize, initial_count: usize, flags: &[&str]) -> Self {
        let mut launches: Vec<_> = (0..count).map(|_| Launch::new(decklog_program(), flags)).collect();
        let list: Vec<_> =
            (0..initial_count).map(|host| format!("m-{host}={}", launches[host].peer_url())).collect();
        let probe_ports: Vec<_> = (0..count).map(|_| free_port()).collect();
        for (host, launch) in launches.iter_mut().enumerate() {
            launch.more_flags.extend([
                format!("--name=m-{host}"),
                format!("--initial-cluster={}", list.join(",")),
                format!("--listen-metrics-urls=http://127.0.0.1:{}", probe_ports[host]),
                "--initial-cluster-state=auto".to_owned(),
            ]);
        }
        Self { launches, probe_ports, processes: (0..count).map(|_| None).collect() }
    }

    /// Prepares `count` members, bootstraps a cluster from the first three, and writes the key `first`.
    async fn bootstrapped(count: usize, flags: &[&str]) -> Self {
        let mut hosts = Self::new(count, 3, flags);
        hosts.start_until_ready(&[0, 1, 2]).await;
        hosts.put(0, "first").await;
        hosts.until_names_are_saved(3).await;
        hosts
    }

    /// Waits until each initial member has saved the names of all initial members. A member learns its peers' names
    /// from the raft log, and saves them once a second. If the cluster is killed earlier, messages contain URLs where
    /// the tests expect names.
    async fn until_names_are_saved(&self, initial_count: usize) {
        let has_all = |launch: &Launch| {
            let saved = fs::read_to_string(launch.data_dir().join("member/members.json")).unwrap_or_default();
            (0..initial_count).all(|host| saved.contains(&format!(r#""m-{host}""#)))
        };
        until("the founders have saved all names", async || {
            self.launches[..initial_count].iter().all(has_all)
        })
        .await;
    }

    fn add_flag(&mut self, flag: &str) {
        self.launches.iter_mut().for_each(|launch| launch.more_flags.push(flag.to_owned()));
    }

    fn start(&mut self, hosts: &[usize]) {
        for host in hosts {
            self.processes[*host] = None;
            self.processes[*host] = Some(self.launches[*host].spawn());
        }
    }

    async fn start_until_ready(&mut self, hosts: &[usize]) {
        self.start(hosts);
        self.until_ready(hosts).await;
    }

    fn kill(&mut self, hosts: &[usize]) {
        hosts.iter().for_each(|host| self.processes[*host] = None);
    }

    fn lose_data(&mut self, hosts: &[usize]) {
        self.kill(hosts);
        hosts.iter().for_each(|host| {
            fs::remove_dir_all(self.launches[*host].data_dir()).expect("it has a directory")
        });
    }

    /// Kills the member and moves its data directory away. Returns the directory's new path.
    fn unmount(&mut self, host: usize) -> PathBuf {
        self.kill(&[host]);
        let away = self.launches[host].folder.path().join("away");
        fs::rename(self.launches[host].data_dir(), &away).expect("it has a directory");
        away
    }

    /// Atomically replaces the member's data directory with `volume`, even while the member's process is waiting.
    fn mount(&self, host: usize, volume: &Path) {
        let directory = self.launches[host].data_dir();
        fs::create_dir_all(&directory).expect("the mount point exists");
        renameat_with(CWD, volume, CWD, &directory, RenameFlags::EXCHANGE)
            .expect("the folders are exchanged");
        fs::remove_dir_all(volume).expect("the covered files are removed");
    }

    fn signal(&self, hosts: &[usize], signal: &str) {
        hosts.iter().for_each(|host| self.processes[*host].as_ref().expect("it runs").signal(signal));
    }

    /// Waits until the member reports `reason` for not serving. Returns the `--continue-alone=CODE` flag that it
    /// suggests.
    async fn recovery_flag(&mut self, host: usize, reason: &str) -> String {
        self.until_waiting(host, reason).await;
        majority::flag_in(&self.until_waiting(host, "--continue-alone=").await)
    }

    fn has_member(&self, host: usize) -> bool {
        self.launches[host].data_dir().join("member/decklog.json").exists()
    }

    /// Sends a GET request to the member's metrics port. Returns `None` while the port is closed, and panics if the
    /// process has exited.
    fn probe(&mut self, host: usize, path: &str) -> Option<HttpResponse> {
        let exit_status = self.processes[host].as_mut().expect("it was started").status();
        assert_eq!(exit_status, None, "{}", self.launches[host].log());
        let mut stream = TcpStream::connect(("127.0.0.1", self.probe_ports[host])).ok()?;
        let request = format!("GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n");
        std::io::Write::write_all(&mut stream, request.as_bytes()).ok()?;
        http_client::read(&mut stream).ok()
    }

    async fn until_ready(&mut self, hosts: &[usize]) {
        for host in hosts {
            let ready =
                wait_for_sync(|| self.probe(*host, "/readyz").filter(|response| response.status == 200))
                    .await;
            assert!(ready.is_some(), "m-{host} is not ready: {}", self.logs());
        }
    }

    /// Waits until both `/readyz` and the log output contain `reason`, and checks that `/livez` succeeds. Returns the
    /// body of `/readyz`.
    async fn until_waiting(&mut self, host: usize, reason: &str) -> String {
        let found = wait_for_sync(|| {
            let response = self.probe(host, "/readyz").filter(|response| response.body.contains(reason))?;
            self.launches[host].log().contains(reason).then_some(response)
        });
        let Some(response) = found.await else { panic!("m-{host} does not say {reason:?}: {}", self.logs()) };
        assert_eq!((response.status, self.probe(host, "/livez").map(|live| live.status)), (503, Some(200)));
        response.body
    }

    async fn until_logged(&self, host: usize, text: &str) {
        let found = wait_for_sync(|| self.launches[host].log().contains(text).then_some(())).await;
        assert!(found.is_some(), "m-{host} does not log {text:?}: {}", self.logs());
    }

    /// Starts a member with additional flags, and checks that it exits with code 1. Returns its log output.
    async fn start_until_failure(&self, host: usize, flags: &[&str]) -> String {
        let mut launch = self.launches[host].clone();
        launch.more_flags.extend(flags.iter().map(ToString::to_string));
        assert_eq!(
            launch.spawn().ended().await.and_then(|status| status.code()),
            Some(1),
            "{}",
            launch.log()
        );
        launch.log()
    }

    fn logs(&self) -> String {
        self.launches
            .iter()
            .enumerate()
            .map(|(host, launch)| format!("\n--- m-{host}\n{}", launch.log()))
            .collect()
    }

    /// Writes `key` through this host, and returns the revision of the write.
    async fn put(&self, host: usize, key: &'static str) -> i64 {
        let request = pb::PutRequest { key: key.into(), ..pb::PutRequest::default() };
        let mut client = KvClient::new(channel(&self.launches[host].client_url()));
        let response = retry_until_ok(async || client.put(request.clone()).await).await;
        response.into_inner().header.expect("a header").revision
    }

    /// Returns the cluster ID and the members, sorted by name.
    async fn members(&self, host: usize) -> (u64, Vec<pb::Member>) {
        let mut client = ClusterClient::new(channel(&self.launches[host].client_url()));
        let request = pb::MemberListRequest { linearizable: true };
        let mut response = retry_until_ok(async || client.member_list(request).await).await.into_inner();
        response.members.sort_by(|one, other| one.name.cmp(&other.name));
        (response.header.expect("a header").cluster_id, response.members)
    }

    /// Checks that exactly these hosts vote in one cluster, and that each has exactly these keys.
    async fn check(&self, hosts: &[usize], keys: &[&str]) {
        let (cluster, members) = self.members(hosts[0]).await;
        let listed: Vec<_> = members.into_iter().map(|member| (member.name, member.is_learner)).collect();
        assert_eq!(listed, hosts.iter().map(|host| (format!("m-{host}"), false)).collect::<Vec<_>>());
        for host in hosts {
            let request = pb::RangeRequest { key: "a".into(), range_end: "z".into(), ..Default::default() };
            let mut client = KvClient::new(channel(&self.launches[*host].client_url()));
            let response = retry_until_ok(async || client.range(request.clone()).await).await.into_inner();
            let found: Vec<_> = response.kvs.iter().map(|pair| pair.decode().expect("a pair").key).collect();
            assert_eq!(found, keys, "m-{host}");
            assert_eq!(response.header.expect("a header").cluster_id, cluster, "m-{host}");
        }
    }
}
