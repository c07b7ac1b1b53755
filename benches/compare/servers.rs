//! Runs etcd or Decklog members with fresh directories and free loopback ports. Dropping a member kills its process.

use std::ffi::OsStr;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use decklog::internal::telemetry::Scrape;

use crate::launch::{Launch, Process};
use crate::ports::free_port;
use crate::{floor, usage};

/// How long to wait for a member to start or to exit.
const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// With either of these flags, clients use TLS. Health and metrics stay available without TLS for the bench itself.
pub const AUTO_TLS: &str = "--auto-tls";
pub const CERT_FILE: &str = "--cert-file=";
pub const PEER_AUTO_TLS: &str = "--peer-auto-tls";
/// The number of log lines to print when a member fails.
const LAST_LINES: usize = 5;

/// The compared servers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Etcd,
    Decklog,
    /// Another build of Decklog, such as the last release.
    Baseline,
    /// The minimal server in module `floor`, which supports only some loads.
    Floor,
}

/// The paths of the server binaries.
pub struct Binaries {
    pub etcd: String,
    pub decklog: String,
    pub baseline: Option<String>,
    pub floor: String,
}

impl Binaries {
    /// Returns the path of the binary for `kind`.
    pub fn of(&self, kind: Kind) -> &str {
        match kind {
            Kind::Etcd => &self.etcd,
            Kind::Decklog => &self.decklog,
            Kind::Baseline => self.baseline.as_ref().expect("a round has a baseline only if one is given"),
            Kind::Floor => &self.floor,
        }
    }

    /// Returns the order in which the servers run in a round. The order rotates, so that no server always runs on a
    /// warm machine.
    pub fn round_order(&self, round: usize) -> Vec<Kind> {
        let mut kinds = vec![Kind::Etcd, Kind::Decklog];
        kinds.extend(self.baseline.is_some().then_some(Kind::Baseline));
        let first = round % kinds.len();
        kinds.rotate_left(first);
        kinds
    }

    /// Returns the order in which the servers run in a round, with the minimal server second if `has_floor` is set.
    pub fn round_order_with(&self, has_floor: bool, round: usize) -> Vec<Kind> {
        let mut kinds = self.round_order(round);
        if has_floor {
            kinds.insert(1, Kind::Floor);
        }
        kinds
    }

    /// Starts `size` members of `kind`, and waits until all are healthy. `flags` is ignored for the minimal server.
    ///
    /// # Errors
    /// A member does not serve in time.
    pub async fn start(&self, kind: Kind, size: usize, flags: &[&str]) -> Result<Cluster, String> {
        let flags = if kind == Kind::Floor { &[floor::FLAG] } else { flags };
        Cluster::start(self.of(kind), size, flags).await
    }
}

/// The machine of a member or client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Machine {
    Shared,
    /// Simulates a separate machine: idle CPU priority, and data in memory instead of the shared disk.
    Separate,
    /// A cgroup with this many MiB of memory, as in a container. It needs root.
    Limited(u32),
}

impl Machine {
    fn directory(self) -> PathBuf {
        match self {
            Self::Shared | Self::Limited(_) => std::env::temp_dir(),
            Self::Separate => PathBuf::from("/dev/shm"),
        }
    }

    pub fn command(self, binary: impl AsRef<OsStr>) -> Command {
        match self {
            Self::Shared => Command::new(binary),
            Self::Separate => {
                let mut command = Command::new("chrt");
                command.args(["--idle", "0"]).arg(binary);
                command
            }
            Self::Limited(mib) => {
                let mut command =
                    Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/support/limited.sh"));
                command.env("LIMITED_MIB", mib.to_string()).env("LIMITED_PROGRAM", binary);
                command
            }
        }
    }
}

/// A member's process with its settings. The process is dropped before its directory.
pub struct Member {
    process: Option<Process>,
    pub settings: Launch,
    machine: Machine,
    endpoint: String,
    http_port: u16,
}

/// Members that started together.
pub struct Cluster {
    pub members: Vec<Member>,
    /// The time from the start of the processes until all members were healthy.
    pub started_in: Duration,
    extra_flags: Vec<String>,
}

/// # Errors
/// The binary is not installed. The message explains how to fetch `package`, which contains it.
pub fn find_binary(name: &str, package: &str) -> Result<String, String> {
    let variable = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
    let cache = variable("XDG_CACHE_HOME").or_else(|| Some(variable("HOME")? + "/.cache"));
    let peers = variable("DECKLOG_PEERS").or_else(|| Some(cache? + "/decklog/peers")).unwrap_or_default();
    let path = variable("PATH").unwrap_or_default();
    let dirs = peers.split(':').flat_map(|dir| [dir.to_owned(), format!("{dir}/bin")]);
    let mut candidates = dirs.chain(path.split(':').map(str::to_owned)).map(|dir| format!("{dir}/{name}"));
    absolute(candidates.find(|candidate| Path::new(candidate).is_file()).ok_or_else(|| {
        format!(
            "{name} is neither in $DECKLOG_PEERS nor in PATH; `tests/support/fetch.sh {package}` fetches it"
        )
    })?)
}

/// Makes a binary's path absolute, because members run in their own directories. A name without a slash is unchanged.
///
/// # Errors
/// There is no working directory.
pub fn absolute(binary: String) -> Result<String, String> {
    if !binary.contains('/') {
        return Ok(binary);
    }
    Ok(std::path::absolute(binary).map_err(|error| error.to_string())?.display().to_string())
}

/// Returns the version of an etcd binary, such as "3.7.1".
///
/// # Errors
/// The binary does not run, or prints no version.
pub fn etcd_version(binary: &str) -> Result<String, String> {
    version(binary, "etcd Version: ")
}

/// The text after `label` in the output of `--version`.
pub fn version(binary: &str, label: &str) -> Result<String, String> {
    let output = std::process::Command::new(binary).arg("--version").output();
    let output = output.map_err(|error| format!("{binary}: {error}"))?;
    let text = String::from_utf8_lossy(&output.stdout);
    let version = text.lines().find_map(|line| line.strip_prefix(label));
    version
        .map(str::to_owned)
        .ok_or_else(|| format!("{binary} --version prints no line that starts with {label:?}"))
}

impl Member {
    /// Prepares a member without starting it, because its cluster is not known yet.
    fn new(binary: &Path, extra_flags: &[String], machine: Machine) -> Result<Self, String> {
        let dir = tempfile::tempdir_in(machine.directory()).map_err(|error| error.to_string())?;
        let mut settings = Launch { folder: Arc::new(dir), ..Launch::new(binary, &["--log-level=error"]) };
        settings.more_flags.extend_from_slice(extra_flags);
        let mut endpoint = settings.client_url();
        if extra_flags.iter().any(|flag| flag == AUTO_TLS || flag.starts_with(CERT_FILE)) {
            endpoint = format!("https://127.0.0.1:{}", free_port());
            settings.more_flags.push(format!("--listen-client-urls={},{endpoint}", settings.client_url()));
        }
        Ok(Self { process: None, http_port: settings.client_port, settings, machine, endpoint })
    }

    /// Moves health and metrics to a separate port. The client ports then serve only gRPC, which saves etcd much CPU
    /// with TLS.
    pub fn separate_http_port(&mut self) {
        self.http_port = free_port();
        self.settings
            .more_flags
            .push(format!("--listen-client-http-urls=http://127.0.0.1:{}", self.http_port));
    }

    /// Starts the process without waiting until it serves.
    pub fn launch(&mut self) {
        self.process = Some(self.settings.spawn_with(self.machine.command(&self.settings.program)));
    }

    /// Kills the process with SIGKILL.
    pub fn kill(&mut self) {
        self.process = None;
    }

    /// Sends SIGTERM, and waits for the process to exit.
    ///
    /// # Errors
    /// The process does not exit in time.
    pub async fn terminate(&mut self) -> Result<(), String> {
        let mut process = self.process.take().ok_or("the member was not started")?;
        process.signal("TERM");
        let started = Instant::now();
        while process.status().is_none() {
            if started.elapsed() > TIMEOUT {
                return Err(format!("{} does not end in time", self.settings.program.display()));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// # Errors
    /// The member does not run.
    pub fn signal(&self, name: &str) -> Result<(), String> {
        self.process.as_ref().ok_or("the member was not started")?.signal(name);
        Ok(())
    }

    /// Kills the process, and restarts it in a cgroup limited to `mib` MiB. Its data files and binary are first evicted
    /// from the page cache, because a cgroup is not charged for pages that were loaded outside it.
    ///
    /// # Errors
    /// The process exits, or does not serve in time.
    pub async fn restart_limited(&mut self, mib: u32) -> Result<(), String> {
        self.kill();
        for path in [&self.settings.data_dir(), &self.settings.program] {
            usage::drop_cached(path).map_err(|error| format!("{}: {error}", path.display()))?;
        }
        self.machine = Machine::Limited(mib);
        self.launch();
        // The results page quotes this error, so it must not contain a local path.
        let path = self.settings.program.display().to_string();
        self.wait_until_healthy().await.map_err(|why| why.replace(&path, "the server"))
    }

    /// # Errors
    /// The member does not respond.
    pub fn scrape(&self) -> Result<Scrape, String> {
        get(self.http_port, "/metrics").map(|text| Scrape::new(&text)).map_err(|error| match error.kind() {
            std::io::ErrorKind::WouldBlock => "the server did not answer a scrape in time".to_owned(),
            _ => format!("a scrape of the server failed: {error}"),
        })
    }

    /// The sum of some metrics.
    ///
    /// # Errors
    /// A metric is missing.
    pub fn metrics(&self, names: &[&str]) -> Result<f64, String> {
        let scrape = self.scrape()?;
        names.iter().map(|name| scrape.sum(name).ok_or_else(|| format!("no metric {name}"))).sum()
    }

    pub fn endpoint(&self) -> String {
        self.endpoint.clone()
    }

    pub fn peer_url(&self) -> String {
        self.settings.flag("--initial-advertise-peer-urls").expect("each member has this flag")
    }

    fn pid(&self) -> Option<u32> {
        self.process.as_ref().map(Process::id)
    }

    /// The id of the running process.
    ///
    /// # Errors
    /// The member does not run.
    pub fn running_pid(&self) -> Result<u32, String> {
        self.pid().ok_or_else(|| format!("{} does not run", self.settings.program.display()))
    }

    /// # Errors
    /// The process exits, or does not serve in time.
    pub async fn wait_until_healthy(&mut self) -> Result<(), String> {
        let started = Instant::now();
        while !self.is_healthy() {
            self.check_running()?;
            if started.elapsed() > TIMEOUT {
                return Err(format!("{} did not start serving in time", self.settings.program.display()));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    fn is_healthy(&self) -> bool {
        // The minimal server has no HTTP health endpoint, and listens only once it is ready.
        if self.settings.more_flags.iter().any(|arg| arg == floor::FLAG) {
            return TcpStream::connect(("127.0.0.1", self.settings.client_port)).is_ok();
        }
        get(self.http_port, "/health").is_ok_and(|response| response.contains("\"health\":\"true\""))
    }

    /// # Errors
    /// The process has exited.
    pub fn check_running(&mut self) -> Result<(), String> {
        let process = self.process.as_mut().ok_or("the member was not started")?;
        let Some(status) = process.status() else { return Ok(()) };
        let (binary, args) = (self.settings.program.display(), self.settings.args().join(" "));
        Err(format!("{binary} ended: {status}; {args}\n{}", self.log_tail()))
    }

    pub fn log_tail(&self) -> String {
        let log = self.settings.log();
        let lines: Vec<_> = log.lines().collect();
        lines[lines.len().saturating_sub(LAST_LINES)..].join("\n")
    }
}

impl Cluster {
    /// Starts `size` members with additional flags, and waits until all are healthy.
    ///
    /// # Errors
    /// A member does not serve in time.
    pub async fn start(binary: &str, size: usize, extra_flags: &[&str]) -> Result<Self, String> {
        Self::start_on(Machine::Shared, binary, size, extra_flags).await
    }

    /// Starts `size` members on the given kind of machine, and waits until all are healthy.
    ///
    /// # Errors
    /// A member does not serve in time.
    pub async fn start_on(
        machine: Machine,
        binary: &str,
        size: usize,
        extra_flags: &[&str],
    ) -> Result<Self, String> {
        Self::prepare(machine, binary, size, extra_flags)?.launch().await
    }

    /// Creates the directories and settings of `size` members, without starting them.
    ///
    /// # Errors
    /// A directory cannot be created.
    pub fn prepare(
        machine: Machine,
        binary: &str,
        size: usize,
        extra_flags: &[&str],
    ) -> Result<Self, String> {
        let extra_flags: Vec<String> = extra_flags.iter().map(ToString::to_string).collect();
        let members = (0..size).map(|_| Member::new(Path::new(binary), &extra_flags, machine));
        let mut members = members.collect::<Result<Vec<_>, _>>()?;
        Launch::form_cluster(
            members.iter_mut().map(|member| &mut member.settings),
            peer_scheme(&extra_flags),
        );
        Ok(Self { members, started_in: Duration::ZERO, extra_flags })
    }

    /// Starts the prepared members, and waits until all are healthy.
    ///
    /// # Errors
    /// A member does not serve in time.
    pub async fn launch(mut self) -> Result<Self, String> {
        let started = Instant::now();
        self.members.iter_mut().for_each(Member::launch);
        for member in &mut self.members {
            member.wait_until_healthy().await?;
        }
        self.started_in = started.elapsed();
        Ok(self)
    }

    /// A new member for this cluster, not started yet.
    ///
    /// # Errors
    /// Its directory cannot be created.
    pub fn new_member(&self, machine: Machine) -> Result<Member, String> {
        let mut member = Member::new(&self.first()?.settings.program, &self.extra_flags, machine)?;
        let mut others: Vec<_> = self.members.iter().map(|other| other.settings.clone()).collect();
        Launch::form_cluster(others.iter_mut().chain([&mut member.settings]), peer_scheme(&self.extra_flags));
        member.settings.more_flags.push("--initial-cluster-state=existing".to_owned());
        Ok(member)
    }

    /// # Errors
    /// The cluster has no member.
    pub fn first(&self) -> Result<&Member, String> {
        self.members.first().ok_or_else(|| "the cluster has no member".to_owned())
    }

    pub fn endpoints(&self) -> Vec<String> {
        self.members.iter().map(Member::endpoint).collect()
    }

    pub fn pids(&self) -> Vec<u32> {
        self.members.iter().filter_map(Member::pid).collect()
    }
}

fn peer_scheme(flags: &[String]) -> &'static str {
    if flags.iter().any(|flag| flag == PEER_AUTO_TLS) { "https" } else { "http" }
}

/// Sends an HTTP request to a server on loopback, and returns the response. HTTP/1.0 keeps chunk headers out of it.
pub fn get(port: u16, path: &str) -> std::io::Result<String> {
    let mut stream = TcpStream::connect(("127.0.0.1", port))?;
    stream.set_read_timeout(Some(Duration::from_secs(2)))?;
    write!(stream, "GET {path} HTTP/1.0\r\nHost: localhost\r\n\r\n")?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    Ok(response)
}
