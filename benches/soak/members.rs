//! Runs members on loopback ports, with TLS, users, a backup and an audit log. Clients authenticate as root with their
//! certificate.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use decklog::internal::net::{Dialer, Target, Tls, TlsArguments};
use decklog::internal::wire::etcdserverpb as pb;
use decklog::internal::wire::etcdserverpb::kv_client::KvClient;
use decklog::internal::wire::etcdserverpb::maintenance_client::MaintenanceClient;
use futures_util::future::join_all;
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use serde_json::Value;
use tempfile::TempDir;
use tonic::transport::{Channel, Endpoint};

use crate::clock::FastClock;
use crate::launch::{Launch, Process, decklog_program};
use crate::level::Level;
use crate::{operations, retry};

pub const PASSWORD: &str = "secret";
/// The CA expires shortly after the simulated year, so the members must have logged a warning by then.
const CA_DAYS: u32 = 380;
const FLAGS: [&str; 14] = [
    "--memory-limit=256MiB",
    "--cert-file=root.crt",
    "--key-file=root.key",
    "--trusted-ca-file=ca.crt",
    "--client-cert-auth",
    "--peer-cert-file=root.crt",
    "--peer-key-file=root.key",
    "--peer-trusted-ca-file=ca.crt",
    "--peer-client-cert-auth",
    "--peer-cert-allowed-cn=root",
    "--bcrypt-cost=4",
    "--backup-to=backup",
    "--enable-log-rotation",
    r#"--log-rotation-config-json={"maxsize": 1, "maxbackups": 2}"#,
];

/// A running cluster. The processes are dropped before their directory.
pub struct Members {
    processes: Vec<Process>,
    launches: Vec<Launch>,
    tls: Tls,
    pub clock: FastClock,
    /// The working directory of all members.
    dir: Arc<TempDir>,
}

impl Members {
    pub async fn start(size: usize, flags: &[&str]) -> Self {
        let dir = Arc::new(tempfile::tempdir().expect("a temporary folder"));
        write_certificates(dir.path());
        let [cacert, cert, key] = ["ca.crt", "root.crt", "root.key"].map(|name| Some(dir.path().join(name)));
        let tls = TlsArguments { cacert, cert, key, ..TlsArguments::default() }.load().expect("valid files");
        let prepare = |member| {
            let mut launch = Launch::new(decklog_program(), &[&FLAGS, flags].concat());
            launch.folder = dir.clone();
            let client = format!("https://127.0.0.1:{}", launch.client_port);
            launch.more_flags.extend([
                format!("--listen-client-urls={client}"),
                format!("--advertise-client-urls={client}"),
                format!("--data-dir=m{member}/data"),
                format!("--audit-log=m{member}/audit.log"),
            ]);
            launch
        };
        let mut launches: Vec<_> = (0..size).map(prepare).collect();
        Launch::form_cluster(&mut launches, "https");
        let clock = FastClock::new(dir.path());
        let mut members = Self { processes: Vec::new(), launches, tls, clock, dir };
        members.processes = members.all().map(|member| members.spawn(member)).collect();
        members.write("first").await;
        let ctl =
            format!("ctl --endpoints={} --cacert=ca.crt --cert=root.crt --key=root.key", members.url(0));
        for args in [&format!("user add root:{PASSWORD}"), "user grant-role root root", "auth enable"] {
            members.run(&format!("{ctl} {args}"));
        }
        members
    }

    pub fn all(&self) -> std::ops::Range<usize> {
        0..self.launches.len()
    }

    fn url(&self, member: usize) -> String {
        self.launches[member].flag("--advertise-client-urls").expect("each member has this flag")
    }

    /// Runs `decklog` with the space-separated `args` in the members' working directory, and returns its output.
    pub fn run(&self, args: &str) -> String {
        let output = self.command().args(args.split(' ')).output().expect("the program starts");
        assert!(output.status.success(), "{args}: {output:?}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    fn command(&self) -> Command {
        let mut command = self.clock.command(&std::path::absolute(decklog_program()).expect("a valid path"));
        // Return freed pages immediately. By default the allocator keeps them for a second and then until its next use,
        // which may never come in an idle member.
        command.current_dir(self.dir.path()).env("MIMALLOC_PURGE_DELAY", "0");
        command
    }

    /// Returns the flags that identify a member, which both the server and `decklog restore` take.
    pub fn member_flags(&self, member: usize) -> String {
        let flag = |name| format!("{name}={}", self.launches[member].flag(name).expect("each member has it"));
        ["--name", "--data-dir", "--initial-cluster", "--initial-advertise-peer-urls"].map(flag).join(" ")
    }

    fn spawn(&self, member: usize) -> Process {
        fs::create_dir_all(self.member_dir(member)).expect("the folder is created");
        let log = File::options().create(true).append(true).open(self.log_path(member));
        let mut command = self.command();
        command.args(self.launches[member].args());
        Process::spawn(command, log.expect("a log file"))
    }

    pub fn signal(&self, member: usize, name: &str) {
        self.processes[member].signal(name);
    }

    pub fn stop(&mut self, member: usize) {
        self.signal(member, "TERM");
        assert!(self.processes[member].0.wait().is_ok_and(|status| status.success()), "the stop has failed");
    }

    pub fn start_again(&mut self, member: usize) {
        self.processes[member] = self.spawn(member);
    }

    /// Returns the directory that holds the member's data directory and audit log.
    pub fn member_dir(&self, member: usize) -> PathBuf {
        self.dir.path().join(format!("m{member}"))
    }

    fn log_path(&self, member: usize) -> PathBuf {
        self.member_dir(member).with_extension("log")
    }

    /// Returns the member's log output, across all restarts.
    pub fn log(&self, member: usize) -> String {
        fs::read_to_string(self.log_path(member)).expect("the log exists")
    }

    pub fn level(&self, member: usize) -> Level {
        Level::of(self.processes[member].id(), &self.member_dir(member), &self.dir.path().join("backup"))
    }

    pub fn dialer(&self, member: usize) -> Dialer {
        Dialer { target: Target::of(&self.url(member)).expect("a valid URL"), tls: self.tls.clone() }
    }

    pub fn connect(&self, member: usize) -> Channel {
        connect(self.dialer(member))
    }

    pub async fn status(&self, member: usize) -> pb::StatusResponse {
        let request =
            || async { MaintenanceClient::new(self.connect(member)).status(pb::StatusRequest {}).await };
        retry(request).await.into_inner()
    }

    /// Writes the key `last`, waits until all members have applied the write, and returns its revision.
    pub async fn write(&self, value: &str) -> i64 {
        let put = pb::PutRequest { key: "last".into(), value: value.to_owned().into(), ..Default::default() };
        let response = retry(|| async { KvClient::new(self.connect(0)).put(put.clone()).await }).await;
        for member in self.all().skip(1) {
            self.read(member).await;
        }
        response.into_inner().header.expect("a header").revision
    }

    /// The value of the key `last`, by a linearizable read.
    pub async fn read(&self, member: usize) -> String {
        let range = pb::RangeRequest { key: "last".into(), ..Default::default() };
        let response =
            retry(|| async { KvClient::new(self.connect(member)).range(range.clone()).await }).await;
        String::from_utf8_lossy(&response.get_ref().kvs[0].decode().expect("a valid pair").value).into_owned()
    }

    /// Advances the clock, writes a key, and waits until that write is in the backup. By then, the members' timers have
    /// fired and the short leases have expired.
    pub async fn pass_time(&self, seconds: u64) {
        let channels: Vec<_> = self.all().map(|member| self.connect(member)).collect();
        for _ in 0..seconds {
            self.tick(&channels).await;
        }
        let revision = self.write("passed").await;
        retry(|| async {
            let saved = self.backup_span()["to"]["revision"].as_i64();
            if saved >= Some(revision) {
                return Ok(());
            }
            // The backup saves every three seconds.
            self.tick(&channels).await;
            Err(format!("the backup ends at {saved:?}, and lacks revision {revision}"))
        })
        .await;
    }

    /// Advances the clock by one second, and waits for a linearizable read on each channel. A longer jump could look
    /// like a stalled disk or a dead peer, which would move the leadership or close a connection.
    async fn tick(&self, channels: &[Channel]) {
        self.clock.advance(1);
        join_all(channels.iter().map(|channel| retry(|| operations::read(channel.clone(), None)))).await;
    }

    /// Returns the latest span of restore points without a gap, as `backup list` reports it.
    pub fn backup_span(&self) -> Value {
        let listed = self.command().args(["backup", "list", "-w", "json", "backup"]).output();
        let report: Value =
            serde_json::from_slice(&listed.expect("the program starts").stdout).unwrap_or_default();
        report["timelines"][0]["spans"].as_array().and_then(|spans| spans.last().cloned()).unwrap_or_default()
    }

    /// Removes all history.
    pub async fn compact(&self) {
        retry(|| async {
            let request = pb::CompactionRequest { revision: self.write("compacted").await, physical: true };
            KvClient::new(self.connect(0)).compact(request).await
        })
        .await;
    }
}

impl Drop for Members {
    fn drop(&mut self) {
        if std::thread::panicking() {
            std::mem::forget(self.dir.clone());
            println!("the logs and the data of the members stay in {}", self.dir.path().display());
        }
    }
}

/// A channel with a connection of its own, which it opens at its first call.
pub fn connect(dialer: Dialer) -> Channel {
    Endpoint::from_static("http://localhost").connect_with_connector_lazy(dialer)
}

fn write_certificates(dir: &Path) {
    let params = |name: &str, days: u32| {
        let mut params = CertificateParams::new(["127.0.0.1".to_owned()]).expect("a valid address");
        params.distinguished_name.push(DnType::CommonName, name);
        params.not_after = (SystemTime::now() + Duration::from_hours(24) * days).into();
        params
    };
    let [ca_key, key] = [(); 2].map(|()| KeyPair::generate().expect("a key"));
    let mut ca = params("soak CA", CA_DAYS);
    ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let ca_pem = ca.self_signed(&ca_key).expect("signed").pem();
    let pem = params("root", 2 * CA_DAYS).signed_by(&key, &Issuer::new(ca, ca_key)).expect("signed").pem();
    for (name, text) in [("ca.crt", ca_pem), ("root.crt", pem), ("root.key", key.serialize_pem())] {
        fs::write(dir.join(name), text).expect("the file is written");
    }
}
