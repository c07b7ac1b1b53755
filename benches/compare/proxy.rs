//! Starts `grpc-proxy` or `gateway` of either server in front of a cluster.

use std::fs::{self, File};
use std::process::Command;
use std::time::{Duration, Instant};

use tokio::time::sleep;

use crate::launch::Process;
use crate::ports::free_port;
use crate::servers::Cluster;

const START_LIMIT: Duration = Duration::from_secs(30);

/// Dropping a proxy kills its process.
pub struct Proxy {
    pub process: Process,
    pub address: String,
}

impl Proxy {
    pub async fn start(binary: &str, kind: &str, cluster: &Cluster) -> Result<Self, String> {
        let (address, dir) = (format!("127.0.0.1:{}", free_port()), cluster.first()?.settings.folder.path());
        let endpoints = cluster.members.iter().map(|member| member.settings.client_url());
        let endpoints = Vec::from_iter(endpoints).join(",").replace("http://", "");
        let mut command = Command::new(binary);
        command.args([kind, "start", "--listen-addr", &address, "--endpoints", &endpoints]).current_dir(dir);
        if kind == "grpc-proxy" {
            command.args(["--advertise-client-url", &address]);
        }
        let (log, started) = (dir.join(&address), Instant::now());
        let mut process = Process::spawn(command, File::create(&log).map_err(|error| error.to_string())?);
        // Wait for a log line, because a probe connection would advance the gateway's round-robin choice of members.
        loop {
            let text = fs::read_to_string(&log).map_err(|error| error.to_string())?;
            if text.contains("ready to proxy client requests") || text.contains("started gRPC proxy") {
                return Ok(Self { process, address });
            }
            if process.status().is_some() || started.elapsed() > START_LIMIT {
                return Err(format!("{binary} {kind} does not serve:\n{text}"));
            }
            sleep(Duration::from_millis(50)).await;
        }
    }
}
