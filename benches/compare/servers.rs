//! Members with fresh directories and free loopback ports. A dropped member ends its process.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// The time limit for the start of a member.
const LIMIT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// This flag serves clients over TLS. Health and metrics stay available without TLS for the bench itself.
pub const AUTO_TLS: &str = "--auto-tls";
pub const PEER_AUTO_TLS: &str = "--peer-auto-tls";
/// The number of log lines to print when a member ends early.
const LAST_LINES: usize = 5;

/// The compared servers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Etcd,
    Decklog,
}

/// The paths of both programs.
pub struct Programs {
    pub etcd: String,
    pub decklog: String,
}

impl Programs {
    /// The program of this kind.
    pub fn of(&self, kind: Kind) -> &str {
        match kind {
            Kind::Etcd => &self.etcd,
            Kind::Decklog => &self.decklog,
        }
    }
}

/// The order of the kinds in a round. It alternates, so that neither always runs on a warm machine.
pub fn round_order(round: usize) -> [Kind; 2] {
    if round % 2 == 1 { [Kind::Decklog, Kind::Etcd] } else { [Kind::Etcd, Kind::Decklog] }
}

/// The machine of a member or client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Machine {
    Shared,
    /// Simulates a separate machine: idle CPU priority, and data in memory instead of the shared disk.
    Separate,
}

impl Machine {
    fn directory(self) -> PathBuf {
        match self {
            Self::Shared => std::env::temp_dir(),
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
        }
    }
}

/// A member's process with its settings.
pub struct Member {
    program: String,
    args: Vec<String>,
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
/// etcd is not installed.
pub fn find_etcd() -> Result<String, String> {
    let peers = std::env::var("DECKLOG_PEERS").unwrap_or_default();
    let path = std::env::var("PATH").unwrap_or_default();
    let folders = peers.split(':').flat_map(|folder| [folder.to_owned(), format!("{folder}/bin")]);
    let mut candidates =
        folders.chain(path.split(':').map(str::to_owned)).map(|folder| format!("{folder}/etcd"));
    candidates.find(|candidate| PathBuf::from(candidate).is_file()).ok_or_else(|| {
        "etcd is neither in $DECKLOG_PEERS nor in PATH; tests/peers.sh DIR fetches it".to_owned()
    })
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
fn free_ports() -> std::io::Result<(u16, u16)> {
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
        if extra_flags.iter().any(|flag| flag == AUTO_TLS) {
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
        let child = self.child.as_mut().ok_or("the member was not started")?;
        let pid = rustix::process::Pid::from_child(child);
        rustix::process::kill_process(pid, rustix::process::Signal::TERM)
            .map_err(|error| error.to_string())?;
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

    /// The sum of some metrics without labels.
    ///
    /// # Errors
    /// A metric is missing.
    pub fn metrics(&self, names: &[&str]) -> Result<f64, String> {
        let text = get(self.client_port, "/metrics").map_err(|error| format!("metrics: {error}"))?;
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
        while !is_healthy(self.client_port) {
            self.check_runs()?;
            if began.elapsed() > LIMIT {
                return Err(format!("{} does not serve in time", self.program));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// # Errors
    /// The process has ended.
    pub fn check_runs(&mut self) -> Result<(), String> {
        let child = self.child.as_mut().ok_or("the member was not started")?;
        match child.try_wait().map_err(|error| error.to_string())? {
            Some(status) => {
                let log = std::fs::read_to_string(self.log()).unwrap_or_default();
                let lines: Vec<_> = log.lines().collect();
                let last = lines[lines.len().saturating_sub(LAST_LINES)..].join("\n");
                Err(format!("{} ended: {status}; {}\n{last}", self.program, self.args.join(" ")))
            }
            None => Ok(()),
        }
    }
}

impl Cluster {
    /// Starts `size` members with additional flags, and waits until all are healthy.
    ///
    /// # Errors
    /// A member does not serve in time.
    pub async fn start(program: &str, size: usize, extra_flags: &[&str]) -> Result<Self, String> {
        let extra_flags: Vec<String> = extra_flags.iter().map(ToString::to_string).collect();
        let members =
            (0..size).map(|place| Member::new(program, &format!("m{place}"), &extra_flags, Machine::Shared));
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

fn is_healthy(port: u16) -> bool {
    get(port, "/health").is_ok_and(|answer| answer.contains("\"health\":\"true\""))
}

/// Sends an HTTP request to a server on loopback, and returns the response.
fn get(port: u16, path: &str) -> std::io::Result<String> {
    let mut stream = TcpStream::connect(("127.0.0.1", port))?;
    stream.set_read_timeout(Some(Duration::from_secs(2)))?;
    write!(stream, "GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")?;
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
