//! Members with fresh directories and free loopback ports. A dropped member ends its process.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use rustix::process::Signal;

use crate::{floor, usage};

/// The time limit for the start of a member.
const LIMIT: Duration = Duration::from_secs(60);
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
    /// See `floor`. Only some loads run on it.
    Floor,
}

/// The paths of the programs.
pub struct Programs {
    pub etcd: String,
    pub decklog: String,
    pub floor: String,
}

impl Programs {
    /// The program of this kind.
    pub fn of(&self, kind: Kind) -> &str {
        match kind {
            Kind::Etcd => &self.etcd,
            Kind::Decklog => &self.decklog,
            Kind::Floor => &self.floor,
        }
    }

    /// Like `Cluster::start`, also for the floor.
    ///
    /// # Errors
    /// A member does not serve in time.
    pub async fn start(&self, kind: Kind, size: usize, flags: &[&str]) -> Result<Cluster, String> {
        let flags = if kind == Kind::Floor { &[floor::FLAG] } else { flags };
        Cluster::start(self.of(kind), size, flags).await
    }
}

/// The order of the kinds in a round. It alternates, so that neither always runs on a warm machine.
pub fn round_order(round: usize) -> [Kind; 2] {
    if round % 2 == 1 { [Kind::Decklog, Kind::Etcd] } else { [Kind::Etcd, Kind::Decklog] }
}

/// Like `round_order`, with the floor between the two if it is wanted.
pub fn round_order_with(has_floor: bool, round: usize) -> Vec<Kind> {
    let [first, last] = round_order(round);
    if has_floor { vec![first, Kind::Floor, last] } else { vec![first, last] }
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

    pub fn command(self, program: impl AsRef<OsStr>) -> Command {
        match self {
            Self::Shared => Command::new(program),
            Self::Separate => {
                let mut command = Command::new("chrt");
                command.args(["--idle", "0"]).arg(program);
                command
            }
            Self::Limited(mib) => {
                let mut command = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/support/limited.sh"));
                command.env("LIMITED_MIB", mib.to_string()).env("LIMITED_PROGRAM", program);
                command
            }
        }
    }
}

/// A member's process with its settings.
pub struct Member {
    program: String,
    pub args: Vec<String>,
    machine: Machine,
    child: Option<Child>,
    pub directory: PathBuf,
    client_port: u16,
    endpoint: String,
    pub peer_url: String,
}

/// Members that started together.
pub struct Cluster {
    pub members: Vec<Member>,
    /// The time from the start of the processes until all members were healthy.
    pub started_in: Duration,
    program: String,
    extra_flags: Vec<String>,
}

/// # Errors
/// The program is not installed. The message names the script that fetches it.
pub fn find_program(name: &str, script: &str) -> Result<String, String> {
    let peers = std::env::var("DECKLOG_PEERS").unwrap_or_default();
    let path = std::env::var("PATH").unwrap_or_default();
    let folders = peers.split(':').flat_map(|folder| [folder.to_owned(), format!("{folder}/bin")]);
    let mut candidates =
        folders.chain(path.split(':').map(str::to_owned)).map(|folder| format!("{folder}/{name}"));
    candidates
        .find(|candidate| PathBuf::from(candidate).is_file())
        .ok_or_else(|| format!("{name} is neither in $DECKLOG_PEERS nor in PATH; {script} DIR fetches it"))
}

/// The version of an etcd program, such as "3.7.1".
///
/// # Errors
/// The program does not run, or tells no version.
pub fn etcd_version(program: &str) -> Result<String, String> {
    let output = std::process::Command::new(program).arg("--version").output();
    let output = output.map_err(|error| format!("{program}: {error}"))?;
    let text = String::from_utf8_lossy(&output.stdout);
    let version = text.lines().find_map(|line| line.strip_prefix("etcd Version: "));
    version.map(str::to_owned).ok_or_else(|| format!("{program} --version names no version of etcd"))
}

/// Two different ports. Both listeners are open at the same time.
pub fn free_ports() -> std::io::Result<(u16, u16)> {
    let (first, second) = (TcpListener::bind("127.0.0.1:0")?, TcpListener::bind("127.0.0.1:0")?);
    Ok((first.local_addr()?.port(), second.local_addr()?.port()))
}

impl Member {
    /// Prepares a member without starting it, because its cluster is not known yet.
    fn new(program: &str, name: &str, extra_flags: &[String], machine: Machine) -> Result<Self, String> {
        let (client_port, peer_port) = free_ports().map_err(|error| error.to_string())?;
        let scheme = if extra_flags.iter().any(|flag| flag == PEER_AUTO_TLS) { "https" } else { "http" };
        let (client, peer) =
            (format!("http://127.0.0.1:{client_port}"), format!("{scheme}://127.0.0.1:{peer_port}"));
        let folder = format!("decklog-compare-{}-{client_port}", std::process::id());
        let directory = machine.directory().join(folder);
        let mut args = vec![
            format!("--name={name}"),
            "--log-level=error".to_owned(),
            format!("--data-dir={}", directory.display()),
            format!("--listen-client-urls={client}"),
            format!("--advertise-client-urls={client}"),
            format!("--listen-peer-urls={peer}"),
            format!("--initial-advertise-peer-urls={peer}"),
        ];
        args.extend_from_slice(extra_flags);
        let mut endpoint = client.clone();
        if extra_flags.iter().any(|flag| flag == AUTO_TLS || flag.starts_with(CERT_FILE)) {
            let (port, _) = free_ports().map_err(|error| error.to_string())?;
            endpoint = format!("https://127.0.0.1:{port}");
            args.push(format!("--listen-client-urls={client},{endpoint}"));
        }
        let program = program.to_owned();
        Ok(Self { program, args, machine, child: None, directory, client_port, endpoint, peer_url: peer })
    }

    /// Starts the process without waiting until it serves.
    ///
    /// # Errors
    /// The process cannot be started.
    pub fn launch(&mut self) -> Result<(), String> {
        let log = File::create(self.log()).map_err(|error| format!("cannot create the log file: {error}"))?;
        let child = self
            .machine
            .command(&self.program)
            .args(&self.args)
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()
            .map_err(|error| format!("{}: {error}", self.program))?;
        self.child = Some(child);
        Ok(())
    }

    /// The log file, next to the data directory.
    fn log(&self) -> PathBuf {
        self.directory.with_extension("log")
    }

    /// Ends the process with SIGKILL.
    pub fn kill(&mut self) {
        if let Some(mut child) = self.child.take()
            && let Err(error) = child.kill().and_then(|()| child.wait())
        {
            eprintln!("compare: cannot end a server: {error}");
        }
    }

    /// Ends the process with SIGTERM, and waits for its end.
    ///
    /// # Errors
    /// The process does not end in time.
    pub async fn terminate(&mut self) -> Result<(), String> {
        self.signal(Signal::TERM)?;
        let child = self.child.as_mut().ok_or("the member was not started")?;
        let began = Instant::now();
        while child.try_wait().map_err(|error| error.to_string())?.is_none() {
            if began.elapsed() > LIMIT {
                return Err(format!("{} does not end in time", self.program));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        self.child = None;
        Ok(())
    }

    /// # Errors
    /// The member does not run.
    pub fn signal(&self, signal: Signal) -> Result<(), String> {
        let pid = rustix::process::Pid::from_child(self.child.as_ref().ok_or("the member was not started")?);
        rustix::process::kill_process(pid, signal).map_err(|error| error.to_string())
    }

    /// Kills the process, and starts it in a cgroup with this many MiB. Its files and its program leave the page cache
    /// first, because a cgroup does not count the pages that others have loaded.
    ///
    /// # Errors
    /// The process ends, or does not serve in time.
    pub async fn restart_limited(&mut self, mib: u32) -> Result<(), String> {
        self.kill();
        for path in [&self.directory, &PathBuf::from(&self.program)] {
            usage::drop_cached(path).map_err(|error| format!("{}: {error}", path.display()))?;
        }
        self.machine = Machine::Limited(mib);
        self.launch()?;
        self.wait_until_healthy().await
    }

    /// # Errors
    /// The member does not respond.
    pub fn metrics_text(&self) -> Result<String, String> {
        get(self.client_port, "/metrics").map_err(|error| match error.kind() {
            std::io::ErrorKind::WouldBlock => "the server did not answer a scrape in time".to_owned(),
            _ => format!("a scrape of the server failed: {error}"),
        })
    }

    /// The sum of some metrics without labels.
    ///
    /// # Errors
    /// A metric is missing.
    pub fn metrics(&self, names: &[&str]) -> Result<f64, String> {
        let text = self.metrics_text()?;
        let value = |name: &&str| {
            let line = text.lines().find_map(|line| line.strip_prefix(*name)?.strip_prefix(' '));
            line.and_then(|value| value.trim().parse::<f64>().ok()).ok_or_else(|| format!("no metric {name}"))
        };
        names.iter().map(value).sum()
    }

    pub fn endpoint(&self) -> String {
        self.endpoint.clone()
    }

    pub fn pid(&self) -> Option<u32> {
        self.child.as_ref().map(Child::id)
    }

    /// The id of the running process.
    ///
    /// # Errors
    /// The member does not run.
    pub fn running(&self) -> Result<u32, String> {
        self.pid().ok_or_else(|| format!("{} does not run", self.program))
    }

    /// # Errors
    /// The process ends, or does not serve in time.
    pub async fn wait_until_healthy(&mut self) -> Result<(), String> {
        let began = Instant::now();
        while !self.is_healthy() {
            self.check_runs()?;
            if began.elapsed() > LIMIT {
                return Err(format!("{} does not serve in time", self.program));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    fn is_healthy(&self) -> bool {
        // The floor speaks only gRPC, and listens when it is ready.
        if self.args.iter().any(|arg| arg == floor::FLAG) {
            return TcpStream::connect(("127.0.0.1", self.client_port)).is_ok();
        }
        get(self.client_port, "/health").is_ok_and(|answer| answer.contains("\"health\":\"true\""))
    }

    /// # Errors
    /// The process has ended.
    pub fn check_runs(&mut self) -> Result<(), String> {
        let child = self.child.as_mut().ok_or("the member was not started")?;
        match child.try_wait().map_err(|error| error.to_string())? {
            Some(status) => Err(format!(
                "{} ended: {status}; {}\n{}",
                self.program,
                self.args.join(" "),
                self.end_of_log()
            )),
            None => Ok(()),
        }
    }

    pub fn end_of_log(&self) -> String {
        let log = std::fs::read_to_string(self.log()).unwrap_or_default();
        let lines: Vec<_> = log.lines().collect();
        lines[lines.len().saturating_sub(LAST_LINES)..].join("\n")
    }
}

impl Cluster {
    /// Starts `size` members with additional flags, and waits until all are healthy.
    ///
    /// # Errors
    /// A member does not serve in time.
    pub async fn start(program: &str, size: usize, extra_flags: &[&str]) -> Result<Self, String> {
        Self::start_on(Machine::Shared, program, size, extra_flags).await
    }

    /// Like `start`, with each member on such a machine.
    ///
    /// # Errors
    /// A member does not serve in time.
    pub async fn start_on(
        machine: Machine,
        program: &str,
        size: usize,
        extra_flags: &[&str],
    ) -> Result<Self, String> {
        let extra_flags: Vec<String> = extra_flags.iter().map(ToString::to_string).collect();
        let members =
            (0..size).map(|place| Member::new(program, &format!("m{place}"), &extra_flags, machine));
        let members = members.collect::<Result<_, _>>()?;
        let mut cluster =
            Self { members, started_in: Duration::ZERO, program: program.to_owned(), extra_flags };
        let initial = cluster.initial();
        let began = Instant::now();
        for member in &mut cluster.members {
            member.args.push(format!("--initial-cluster={initial}"));
            member.launch()?;
        }
        for member in &mut cluster.members {
            member.wait_until_healthy().await?;
        }
        cluster.started_in = began.elapsed();
        Ok(cluster)
    }

    fn initial(&self) -> String {
        let named = self.members.iter().enumerate();
        named.map(|(place, member)| format!("m{place}={}", member.peer_url)).collect::<Vec<_>>().join(",")
    }

    /// A new member for this cluster, not started yet.
    ///
    /// # Errors
    /// There is no free port.
    pub fn new_member(&self, machine: Machine) -> Result<Member, String> {
        let name = format!("m{}", self.members.len());
        let mut member = Member::new(&self.program, &name, &self.extra_flags, machine)?;
        member.args.push("--initial-cluster-state=existing".to_owned());
        member.args.push(format!("--initial-cluster={},{name}={}", self.initial(), member.peer_url));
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

/// Sends an HTTP request to a server on loopback, and returns the response. HTTP/1.0 keeps chunk headers out of it.
fn get(port: u16, path: &str) -> std::io::Result<String> {
    let mut stream = TcpStream::connect(("127.0.0.1", port))?;
    stream.set_read_timeout(Some(Duration::from_secs(2)))?;
    write!(stream, "GET {path} HTTP/1.0\r\nHost: localhost\r\n\r\n")?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    Ok(answer)
}

impl Drop for Member {
    fn drop(&mut self) {
        self.kill();
        let removed = [
            (self.directory.clone(), std::fs::remove_dir_all(&self.directory)),
            (self.log(), std::fs::remove_file(self.log())),
        ];
        for (path, result) in removed {
            if let Err(error) = result
                && error.kind() != std::io::ErrorKind::NotFound
            {
                eprintln!("compare: cannot remove {}: {error}", path.display());
            }
        }
    }
}
