//! Tests the image and the compose file in `deploy/` with three containers on their own network. One container is
//! isolated and then reconnected. All names contain this process's ID, and the test always removes what it created.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use serde_json::Value;
use tempfile::TempDir;

use crate::support::captured::{CapturedProcess, Output};
use crate::support::peers::{peer_or_skip, skip_on_this_machine};
use crate::support::server::decklog_program;
use crate::support::until::until_within;

const TEST: &str = "containers_form_a_cluster";
const LIMIT: Duration = Duration::from_secs(240);
const SERVICES: [&str; 3] = ["a", "b", "c"];
/// Frequent health checks make the test faster.
const QUICK_PROBES: &str = "
services:
  a: {healthcheck: {interval: 1s}}
  b: {healthcheck: {interval: 1s}}
  c: {healthcheck: {interval: 1s}}
";

fn run(command: &mut Command) -> Output {
    CapturedProcess::run(command, "", LIMIT).unwrap_or_else(|error| panic!("{command:?}: {error}"))
}

/// Runs a command that must succeed, and returns its stdout.
fn stdout_of(command: &mut Command) -> String {
    let output = run(command);
    assert_eq!(output.code, Some(0), "{command:?}: {}{}", output.stdout_text(), output.stderr_text());
    output.stdout_text().trim().to_owned()
}

fn docker(args: &[&str]) -> String {
    stdout_of(Command::new("docker").args(args))
}

/// Checks whether a Docker engine responds. Without one, the test is skipped, even in CI.
fn has_engine() -> bool {
    let version = Command::new("docker").args(["version", "--format", "{{.Server.Version}}"]).output();
    let responds = version.is_ok_and(|output| output.status.success());
    if !responds {
        skip_on_this_machine(TEST, "no Docker engine answers");
    }
    responds
}

/// The command for compose files: `docker compose`, or else `docker-compose`.
fn compose_or_skip() -> Option<Vec<PathBuf>> {
    let plugin = Command::new("docker").args(["compose", "version"]).output();
    if plugin.is_ok_and(|output| output.status.success()) {
        return Some(vec!["docker".into(), "compose".into()]);
    }
    Some(vec![peer_or_skip(TEST, "docker-compose")?])
}

struct Project {
    /// The name of the project and of the image.
    name: String,
    dir: TempDir,
    etcdctl: PathBuf,
    compose: Vec<PathBuf>,
}

impl Project {
    fn compose(&self, args: &[&str]) -> String {
        let deploy = concat!(env!("CARGO_MANIFEST_DIR"), "/deploy/compose.yaml");
        let mut command = Command::new(&self.compose[0]);
        command.args(&self.compose[1..]).args(["--project-name", &self.name, "--file", deploy, "--file"]);
        command.arg(self.dir.path().join("probes.yaml")).args(args).env("DECKLOG_IMAGE", &self.name);
        for port in ["DECKLOG_PORT_A", "DECKLOG_PORT_B", "DECKLOG_PORT_C"] {
            command.env(port, "127.0.0.1:");
        }
        stdout_of(&mut command)
    }

    fn label(&self) -> String {
        format!("label=com.docker.compose.project={}", self.name)
    }

    /// The container of a service.
    fn container(&self, service: &str) -> String {
        let service = format!("label=com.docker.compose.service={service}");
        let id = docker(&["ps", "--all", "--quiet", "--filter", &self.label(), "--filter", &service]);
        assert!(!id.is_empty() && !id.contains('\n'), "{service}: {id:?}");
        id
    }

    /// The address of a service on this machine. It changes whenever the container joins the network again.
    fn endpoint(&self, service: &str) -> String {
        docker(&["port", &self.container(service), "2379/tcp"])
    }

    fn endpoints(&self, services: &[&str]) -> String {
        services.iter().map(|service| self.endpoint(service)).collect::<Vec<_>>().join(",")
    }

    fn etcdctl(&self, endpoints: &str, args: &[&str]) -> Output {
        let endpoints = format!("--endpoints={endpoints}");
        run(Command::new(&self.etcdctl).args([endpoints.as_str(), "--command-timeout=30s"]).args(args))
    }

    async fn put(&self, service: &str, key: &str, value: &str) {
        let endpoint = self.endpoint(service);
        until_within(LIMIT, &format!("{service} puts {key}"), async || {
            self.etcdctl(&endpoint, &["put", key, value]).code == Some(0)
        })
        .await;
    }

    fn get(&self, service: &str, key: &str) -> String {
        let output = self.etcdctl(&self.endpoint(service), &["get", key, "--print-value-only"]);
        assert_eq!(output.code, Some(0), "{}", output.stderr_text());
        output.stdout_text().trim().to_owned()
    }

    /// The service of the leader.
    fn leader(&self) -> &'static str {
        for service in SERVICES {
            let output = self.etcdctl(&self.endpoint(service), &["endpoint", "status", "--write-out=json"]);
            let response: Value = serde_json::from_str(&output.stdout_text()).expect("the status is JSON");
            let status = &response[0]["Status"];
            if status["leader"] == status["header"]["member_id"] {
                return service;
            }
        }
        panic!("the cluster has no leader")
    }

    fn health(&self, service: &str) -> String {
        docker(&["inspect", "--format", "{{.State.Health.Status}}", &self.container(service)])
    }

    /// Enables authentication, and then runs the command that Docker uses as the health check.
    async fn check_health_with_users(&self) {
        let (endpoint, container) = (self.endpoint("a"), self.container("a"));
        for args in [&["user", "add", "root:secret"][..], &["auth", "enable"]] {
            let output = self.etcdctl(&endpoint, args);
            assert_eq!(output.code, Some(0), "{args:?}: {}", output.stderr_text());
        }
        let check = docker(&["inspect", "--format", "{{json .Config.Healthcheck.Test}}", &container]);
        let check: Vec<String> = serde_json::from_str(&check).expect("CMD and the words of a command");
        until_within(LIMIT, "the health check passes without a login", async || {
            run(Command::new("docker").args(["exec", &container]).args(&check[1..])).code == Some(0)
        })
        .await;
    }

    /// Returns the log output of a service's container so far.
    fn log(&self, service: &str) -> String {
        run(Command::new("docker").args(["logs", &self.container(service)])).stderr_text()
    }

    async fn wait_until_all_are_healthy(&self) {
        until_within(LIMIT, "all containers are healthy", async || {
            SERVICES.iter().all(|service| self.health(service) == "healthy")
        })
        .await;
    }

    /// Waits until all members have the same revision and hash.
    async fn wait_until_equal(&self) {
        let endpoints = self.endpoints(&SERVICES);
        until_within(LIMIT, "all members have the same hash", async || {
            let output = self.etcdctl(&endpoints, &["endpoint", "hashkv", "--write-out=json"]);
            let Ok(Value::Array(members)) = serde_json::from_str(&output.stdout_text()) else {
                return false;
            };
            let hash = |member: &Value| {
                (member["HashKV"]["hash"].clone(), member["HashKV"]["header"]["revision"].clone())
            };
            members.len() == 3 && members.iter().all(|member| hash(member) == hash(&members[0]))
        })
        .await;
    }

    /// The ids of the project's containers, networks and volumes.
    fn resources(&self) -> Result<[(&'static str, String); 3], String> {
        let list = |args: &[&str]| {
            let listed =
                Command::new("docker").args(args).args(["--quiet", "--filter", &self.label()]).output();
            let output = listed.map_err(|error| error.to_string())?;
            let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
            if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
        };
        Ok([
            ("container", list(&["ps", "--all"])?),
            ("network", list(&["network", "ls"])?),
            ("volume", list(&["volume", "ls"])?),
        ])
    }
}

impl Drop for Project {
    /// Removes the project's containers, networks, volumes and image. Must not panic, because it also runs while a
    /// failed test unwinds.
    fn drop(&mut self) {
        let failed = std::thread::panicking();
        let run = |args: &[&str]| Command::new("docker").args(args).output();
        let resources = self.resources();
        if let Err(error) = &resources {
            eprintln!("cannot list and remove the containers of {}: {error}", self.name);
        }
        for (kind, ids) in resources.into_iter().flatten() {
            for id in ids.split_whitespace() {
                if failed && kind == "container" {
                    println!("the log of {id}: {:?}", run(&["logs", "--tail", "40", id]));
                }
                let args: &[&str] =
                    if kind == "container" { &["rm", "--force", id] } else { &[kind, "rm", id] };
                drop(run(args));
            }
        }
        drop(run(&["image", "rm", &self.name]));
    }
}

#[tokio::test]
async fn containers_form_a_cluster() {
    if !has_engine() {
        return;
    }
    let (Some(etcdctl), Some(compose)) = (peer_or_skip(TEST, "etcdctl"), compose_or_skip()) else {
        return;
    };
    let dir = tempfile::tempdir().expect("a temporary folder");
    fs::write(dir.path().join("probes.yaml"), QUICK_PROBES).expect("the file can be written");
    let project = Project { name: format!("decklog-test-{}", std::process::id()), dir, etcdctl, compose };
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/deploy/image.sh");
    println!("{}", stdout_of(Command::new(script).arg(decklog_program()).arg(&project.name)));
    project.compose(&["up", "--detach"]);

    // Each member accepts a write, and the next member returns it.
    for (index, service) in SERVICES.into_iter().enumerate() {
        project.put(service, service, "before").await;
        assert_eq!(project.get(SERVICES[(index + 1) % 3], service), "before");
    }
    project.wait_until_all_are_healthy().await;

    let isolated = project.leader();
    let others: Vec<&str> = SERVICES.into_iter().filter(|service| *service != isolated).collect();
    let (container, network) = (project.container(isolated), format!("{}_members", project.name));
    docker(&["network", "disconnect", &network, &container]);
    until_within(LIMIT, "the isolated member reports that it is unhealthy", async || {
        let probe = run(Command::new("docker").args(["exec", &container, "/decklog", "health"]));
        probe.code == Some(1) && probe.stderr_text().contains("is unhealthy: ")
    })
    .await;
    for service in &others {
        for number in 0..5 {
            project.put(service, &format!("{service}{number}"), "meanwhile").await;
        }
        until_within(LIMIT, "the log has both elections", async || {
            project.log(service).matches("\"elected leader\"").count() >= 2
        })
        .await;
    }
    until_within(LIMIT, "the isolated member logs that it has no leader", async || {
        project.log(isolated).contains("\"no leader\"")
    })
    .await;
    docker(&["network", "connect", "--alias", isolated, &network, &container]);
    until_within(LIMIT, "the reconnected member answers", async || {
        let endpoint = run(Command::new("docker").args(["port", &container, "2379/tcp"])).stdout_text();
        project.etcdctl(endpoint.trim(), &["get", "a"]).code == Some(0)
    })
    .await;
    project.wait_until_equal().await;
    assert_eq!(project.get(isolated, &format!("{}4", others[0])), "meanwhile");
    project.put(isolated, "after", "all").await;
    project.wait_until_equal().await;
    project.wait_until_all_are_healthy().await;

    // All members stop cleanly, and the volumes keep the data.
    project.compose(&["stop", "--timeout", "120"]);
    for service in SERVICES {
        let code = docker(&["inspect", "--format", "{{.State.ExitCode}}", &project.container(service)]);
        assert_eq!(code, "0", "{service}");
    }
    project.compose(&["up", "--detach"]);
    project.put("a", "again", "yes").await;
    for service in SERVICES {
        assert_eq!(
            (project.get(service, "after"), project.get(service, "again")),
            ("all".into(), "yes".into())
        );
    }
    project.check_health_with_users().await;
    project.compose(&["down", "--volumes", "--timeout", "120"]);
    let resources = project.resources().expect("docker can list the project");
    assert!(resources.iter().all(|(_, ids)| ids.is_empty()), "docker compose down has left {resources:?}");
}

#[test]
fn cleanup_after_a_failure_does_not_panic() {
    let failed = std::thread::spawn(|| {
        let dir = tempfile::tempdir().expect("a temporary folder");
        // No engine accepts this name, so the cleanup fails.
        let name = "no=such\0project".to_owned();
        let _project = Project { name, dir, etcdctl: PathBuf::new(), compose: Vec::new() };
        panic!("this test fails on purpose");
    });
    assert!(failed.join().is_err());
}
