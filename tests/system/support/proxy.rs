//! Runs `decklog gateway` or `decklog grpc-proxy` on a free loopback port. Dropping it ends its process.

use std::fs::{self, File};
use std::process::{Command, Stdio};

use tempfile::TempDir;
use tonic::transport::{Channel, Endpoint};

use super::certificates::{Authority, CertificateOptions};
use super::ports::free_port;
use super::server::{Process, decklog_program};
use super::until::wait_for_sync;

pub struct Proxy {
    pub process: Process,
    pub port: u16,
    args: Vec<String>,
    /// The working directory, which holds the log output.
    pub directory: TempDir,
}

impl Proxy {
    pub async fn grpc(endpoints: &[String], flags: &[&str]) -> Self {
        Self::start("grpc-proxy", endpoints, flags).await
    }

    pub async fn gateway(endpoints: &[String], flags: &[&str]) -> Self {
        Self::start("gateway", endpoints, flags).await
    }

    /// Starts a gRPC proxy with TLS on both sides. Clients see the certificate `server`, and members see a new one
    /// without a Common Name.
    pub async fn grpc_with_tls(endpoints: &[String], authority: &Authority, flags: &[&str]) -> Self {
        authority.sign("", &CertificateOptions::default());
        let files = [
            ("cacert", "ca.crt"),
            ("cert", ".crt"),
            ("key", ".key"),
            ("cert-file", "server.crt"),
            ("key-file", "server.key"),
        ];
        let files = files.map(|(flag, name)| format!("--{flag}={}", authority.file(name)));
        Self::grpc(endpoints, &[&files.each_ref().map(String::as_str), flags].concat()).await
    }

    async fn start(command: &str, endpoints: &[String], flags: &[&str]) -> Self {
        let (port, directory) = (free_port(), tempfile::tempdir().expect("a temporary folder"));
        let addresses =
            [format!("--listen-addr=127.0.0.1:{port}"), format!("--endpoints={}", endpoints.join(","))];
        let args = [&[command, "start", &addresses[0], &addresses[1]], flags].concat();
        let args: Vec<_> = args.into_iter().map(str::to_owned).collect();
        Self { process: launch(&args, &directory).await, port, args, directory }
    }

    pub async fn kill_and_start(&mut self) {
        self.process.signal("KILL");
        self.process.ended().await.expect("the proxy ends");
        self.process = launch(&self.args, &self.directory).await;
    }

    pub fn url(&self) -> String {
        format!("http://127.0.0.1:{}", self.port)
    }

    pub fn secure_url(&self) -> String {
        format!("https://127.0.0.1:{}", self.port)
    }

    /// A new connection.
    pub fn channel(&self) -> Channel {
        Endpoint::from_shared(self.url()).expect("a valid URL").connect_lazy()
    }

    pub fn log(&self) -> String {
        fs::read_to_string(self.directory.path().join("log")).expect("the log is readable")
    }
}

/// Starts the proxy, and waits for the log line by which scripts detect that it is ready.
async fn launch(args: &[String], directory: &TempDir) -> Process {
    let path = directory.path().join("log");
    let mut command = Command::new(decklog_program());
    command
        .args(args)
        .current_dir(directory)
        .stdin(Stdio::null())
        .stderr(File::create(&path).expect("a log file"));
    let mut process = Process(command.spawn().expect("the program starts"));
    let line = if args[0] == "gateway" { "ready to proxy client requests" } else { "started gRPC proxy" };
    let log = || fs::read_to_string(&path).expect("the log is readable");
    wait_for_sync(|| (log().contains(line) || process.status().is_some()).then_some(())).await;
    assert!(log().contains(line), "the proxy does not start: {}", log());
    process
}
