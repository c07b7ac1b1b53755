//! The processes of the control plane. They listen only on loopback.

use std::fs::File;
use std::process::Command;
use std::time::{Duration, Instant};

use serde_json::json;

use super::COMPACTION_INTERVAL;
use super::api::{Api, TOKEN};
use crate::certificates::Certificates;
use crate::launch::Process;
use crate::ports::free_port;
use crate::servers;

const START_LIMIT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// With Kubernetes' leader election, a component could exit during a restart of the store. The default rate limits would
/// stretch the creation of the first pods.
const COMPONENT_FLAGS: [&str; 4] =
    ["--leader-elect=false", "--secure-port=0", "--kube-api-qps=200", "--kube-api-burst=400"];

/// A Kubernetes control plane process, which is killed on drop.
struct Component {
    name: &'static str,
    process: Process,
    log: String,
}

impl Component {
    fn start(name: &'static str, flags: &[String], files: &Certificates) -> Result<Self, String> {
        let binary = servers::find_binary(name, "kubernetes")?;
        let log = files.file(&format!("{name}.log"));
        let output = File::create(&log).map_err(|error| format!("{log}: {error}"))?;
        let mut command = Command::new(binary);
        command.args(flags);
        Ok(Self { name, process: Process::spawn(command, output), log })
    }

    fn check_running(&mut self) -> Result<(), String> {
        let Some(status) = self.process.status() else { return Ok(()) };
        let log = std::fs::read_to_string(&self.log).unwrap_or_default();
        Err(format!("{} ended: {status}; {}", self.name, log.lines().last().unwrap_or_default()))
    }
}

pub struct Components {
    pub api: Api,
    processes: Vec<Component>,
}

impl Components {
    /// Starts the API server, scheduler and controller manager. Returns when pods can be created.
    pub async fn start(store: &str, files: &Certificates) -> Result<Self, String> {
        let port = free_port();
        write_credentials(port, files).map_err(|error| format!("credentials: {error}"))?;
        let mut server = Component::start("kube-apiserver", &api_server_flags(store, port, files), files)?;
        let started = Instant::now();
        let api = loop {
            server.check_running()?;
            match Api::connect(port, files.file("ca.crt").as_ref()).await {
                Ok(api) => break api,
                Err(error) if started.elapsed() > START_LIMIT => {
                    return Err(format!("kube-apiserver: {error}"));
                }
                Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
            }
        };
        let mut this = Self { api, processes: vec![server] };
        this.wait_until_ready().await?;
        let mut flags = COMPONENT_FLAGS.map(str::to_owned).to_vec();
        flags.push(format!("--kubeconfig={}", files.file("kubeconfig")));
        this.processes.push(Component::start("kube-scheduler", &flags, files)?);
        flags.push(format!("--service-account-private-key-file={}", files.file("tls.key")));
        this.processes.push(Component::start("kube-controller-manager", &flags, files)?);
        this.wait_for("/api/v1/namespaces/default/serviceaccounts/default").await?;
        Ok(this)
    }

    /// Waits until the API server is ready, which requires that it can reach the store.
    pub async fn wait_until_ready(&mut self) -> Result<(), String> {
        self.wait_for("/readyz").await
    }

    async fn wait_for(&mut self, path: &str) -> Result<(), String> {
        let started = Instant::now();
        while let Err(error) = self.api.text(path).await {
            self.check_all_running()?;
            if started.elapsed() > START_LIMIT {
                return Err(error);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    pub fn check_all_running(&mut self) -> Result<(), String> {
        self.processes.iter_mut().try_for_each(Component::check_running)
    }
}

fn write_credentials(port: u16, files: &Certificates) -> std::io::Result<()> {
    let cluster =
        json!({"server": format!("https://127.0.0.1:{port}"), "certificate-authority": files.file("ca.crt")});
    let kubeconfig = json!({
        "apiVersion": "v1", "kind": "Config", "current-context": "admin",
        "clusters": [{"name": "local", "cluster": cluster}],
        "users": [{"name": "admin", "user": {"token": TOKEN}}],
        "contexts": [{"name": "admin", "context": {"cluster": "local", "user": "admin"}}],
    });
    std::fs::write(files.file("kubeconfig"), kubeconfig.to_string())?;
    std::fs::write(files.file("tokens"), format!("{TOKEN},admin,1,system:masters\n"))
}

fn api_server_flags(store: &str, port: u16, files: &Certificates) -> Vec<String> {
    let with_files = [
        ("etcd-cafile", "ca.crt"),
        ("etcd-certfile", "tls.crt"),
        ("etcd-keyfile", "tls.key"),
        ("tls-cert-file", "tls.crt"),
        ("tls-private-key-file", "tls.key"),
        ("token-auth-file", "tokens"),
        ("service-account-key-file", "tls.crt"),
        ("service-account-signing-key-file", "tls.key"),
    ];
    let others = [
        format!("--etcd-servers={store}"),
        format!("--etcd-compaction-interval={}s", COMPACTION_INTERVAL.as_secs()),
        format!("--secure-port={port}"),
        "--bind-address=127.0.0.1".to_owned(),
        // Nothing connects to this address, but it must not be a loopback address.
        "--advertise-address=192.0.2.10".to_owned(),
        "--authorization-mode=RBAC".to_owned(),
        "--service-account-issuer=https://kubernetes.default.svc".to_owned(),
        "--service-cluster-ip-range=10.96.0.0/16".to_owned(),
    ];
    with_files
        .map(|(flag, name)| format!("--{flag}={}", files.file(name)))
        .into_iter()
        .chain(others)
        .collect()
}
