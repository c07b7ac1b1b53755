//! Starts Decklog, or any other binary that accepts etcd's flags, on free loopback ports. Tests and benchmarks include
//! this file next to `ports.rs`. Nothing here waits for a member to serve, because each including crate has its own
//! client.

use std::ffi::OsString;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{Arc, LazyLock};

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use super::ports::free_port;

/// Returns the binary under test: `$DECKLOG_PROGRAM` if it is set, or else the one that Cargo built with the tests.
pub fn decklog_program() -> &'static Path {
    static PROGRAM: LazyLock<PathBuf> = LazyLock::new(|| {
        std::env::var_os("DECKLOG_PROGRAM").unwrap_or(env!("CARGO_BIN_EXE_decklog").into()).into()
    });
    &PROGRAM
}

/// The binary, flags, ports and working directory of a server. Reusing a `Launch` restarts the same member.
#[derive(Clone)]
pub struct Launch {
    pub program: PathBuf,
    /// Extra flags, which follow the default flags and override them.
    pub more_flags: Vec<String>,
    pub variables: Vec<(OsString, OsString)>,
    /// The working directory of the process. It holds the log output and, unless a flag says otherwise, the data.
    pub folder: Arc<TempDir>,
    pub client_port: u16,
    pub peer_port: u16,
}

/// A child process that is killed on drop.
pub struct Process(pub Child);

impl Launch {
    pub fn new(binary: &Path, more_flags: &[&str]) -> Self {
        Self {
            program: binary.to_owned(),
            more_flags: more_flags.iter().map(ToString::to_string).collect(),
            variables: Vec::new(),
            folder: Arc::new(tempfile::tempdir().expect("a temporary folder")),
            client_port: free_port(),
            peer_port: free_port(),
        }
    }

    /// Returns the settings for the members `m0`, `m1`, ... of a new cluster.
    pub fn cluster(binary: &Path, size: usize, more_flags: &[&str]) -> Vec<Self> {
        let mut members: Vec<_> = (0..size).map(|_| Self::new(binary, more_flags)).collect();
        Self::form_cluster(&mut members, "http");
        members
    }

    /// Names the members `m0`, `m1`, ..., and gives each the peer URLs of all.
    pub fn form_cluster<'a>(members: impl IntoIterator<Item = &'a mut Self>, peer_scheme: &str) {
        let members = Vec::from_iter(members);
        let url = |member: &Self| format!("{peer_scheme}://127.0.0.1:{}", member.peer_port);
        let named = members.iter().enumerate().map(|(index, member)| format!("m{index}={}", url(member)));
        let all = named.collect::<Vec<_>>().join(",");
        for (index, member) in members.into_iter().enumerate() {
            let peer_url = url(member);
            let flags = [
                format!("--name=m{index}"),
                format!("--listen-peer-urls={peer_url}"),
                format!("--initial-advertise-peer-urls={peer_url}"),
                format!("--initial-cluster={all}"),
            ];
            member.more_flags.splice(..0, flags);
        }
    }

    pub fn client_url(&self) -> String {
        url(self.client_port)
    }

    pub fn peer_url(&self) -> String {
        url(self.peer_port)
    }

    pub fn data_dir(&self) -> PathBuf {
        self.folder.path().join("data")
    }

    /// The server's stdout and stderr since its last start.
    pub fn log(&self) -> String {
        fs::read_to_string(self.folder.path().join("log"))
            .unwrap_or_else(|error| format!("the log cannot be read: {error}"))
    }

    /// All flags of the server.
    pub fn args(&self) -> Vec<String> {
        let (client_url, peer_url) = (self.client_url(), self.peer_url());
        let mut args = vec![
            "--name=one".to_owned(),
            format!("--data-dir={}", self.data_dir().display()),
            format!("--listen-client-urls={client_url}"),
            format!("--advertise-client-urls={client_url}"),
            format!("--listen-peer-urls={peer_url}"),
            format!("--initial-advertise-peer-urls={peer_url}"),
            format!("--initial-cluster=one={peer_url}"),
        ];
        args.extend_from_slice(&self.more_flags);
        args
    }

    /// The effective value of a flag, such as `--name`.
    pub fn flag(&self, name: &str) -> Option<String> {
        self.args().iter().rev().find_map(|arg| Some(arg.strip_prefix(name)?.strip_prefix('=')?.to_owned()))
    }

    /// Starts the process without waiting for it to serve.
    pub fn spawn(&self) -> Process {
        self.spawn_with(Command::new(&self.program))
    }

    /// Starts the process through `command`, which may wrap the binary, for example in valgrind.
    pub fn spawn_with(&self, mut command: Command) -> Process {
        command.args(self.args()).envs(self.variables.iter().cloned()).current_dir(self.folder.path());
        Process::spawn(command, File::create(self.folder.path().join("log")).expect("a log file"))
    }
}

fn url(port: u16) -> String {
    format!("http://127.0.0.1:{port}")
}

impl Process {
    /// Starts a command whose stdout and stderr go to `log`.
    pub fn spawn(mut command: Command, log: File) -> Self {
        let stdout = log.try_clone().expect("a second handle of the log file");
        let child = command.stdin(Stdio::null()).stdout(stdout).stderr(log).spawn();
        Self(
            child.unwrap_or_else(|error| panic!("cannot start {}: {error}", command.get_program().display())),
        )
    }

    pub fn id(&self) -> u32 {
        self.0.id()
    }

    /// Sends a signal, such as `INT`.
    pub fn signal(&self, name: &str) {
        let signal = match name {
            "CONT" => Signal::CONT,
            "HUP" => Signal::HUP,
            "INT" => Signal::INT,
            "KILL" => Signal::KILL,
            "QUIT" => Signal::QUIT,
            "STOP" => Signal::STOP,
            "TERM" => Signal::TERM,
            _ => panic!("unknown signal {name}"),
        };
        kill_process(Pid::from_child(&self.0), signal)
            .unwrap_or_else(|error| panic!("cannot signal {}: {error}", self.id()));
    }

    /// The exit status, once the process has ended.
    pub fn status(&mut self) -> Option<ExitStatus> {
        self.0.try_wait().expect("a child of this process")
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // This fails when the process has already ended.
        if self.0.kill().is_ok()
            && let Err(error) = self.0.wait()
        {
            eprintln!("cannot end process {}: {error}", self.0.id());
        }
    }
}
