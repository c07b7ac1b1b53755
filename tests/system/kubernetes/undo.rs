//! Tests that `decklog restore --to-manifests` and kubectl bring Kubernetes objects back while the real controllers run.
//! The tests type shell commands, as a user would. This file holds the shared helpers.

mod live_objects;
mod namespace;
mod volumes;

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::{Value, json};

use super::ApiServer;
use super::control_plane::start_component;
use crate::cluster::backup::{Backup, CommandResult, put};
use crate::support::captured::CapturedProcess;
use crate::support::peers::peer_or_skip;
use crate::support::server::{Server, decklog_program};
use crate::support::until::{LIMIT, until};

const PROGRAMS: [&str; 4] = ["helm", "kube-apiserver", "kube-controller-manager", "kubectl"];
/// The flag with which Decklog decrypts the Secrets of the running API server.
const KEYS: &str = "--encryption-provider-config current.json";

/// An API server and a controller manager on one member. There are no nodes, so pods stay pending.
struct ControlPlane {
    _controllers: CapturedProcess,
    api: ApiServer,
    store: Store,
}

/// A single member, and the directory in which a test's commands run.
struct Store {
    server: Server,
    /// Its directory is the working directory, and has the programs in `bin`.
    backup: Backup,
}

impl Store {
    /// Starts Decklog with a continuous backup. Returns `None` if a program is missing.
    async fn decklog(test: &str) -> Option<Self> {
        let backup = Backup::in_dir();
        link_programs(test, backup.dir.path())?;
        Some(Self { server: backup.serve(&[]).await, backup })
    }

    /// Starts etcd, without a backup. Returns `None` if a program is missing.
    async fn etcd(test: &str) -> Option<Self> {
        let backup = crate::follow::empty_target();
        link_programs(test, backup.dir.path())?;
        Some(Self { server: Server::start(&peer_or_skip(test, "etcd")?, &[]).await, backup })
    }

    fn path(&self, name: &str) -> PathBuf {
        self.backup.dir.path().join(name)
    }

    /// Returns a new revision, which follows all writes so far.
    async fn mark(&self) -> i64 {
        put(&self.server, "mark", "").await
    }

    async fn wait_for_backup(&self) {
        self.backup.wait_until_saved(1, self.mark().await).await;
    }

    /// Starts an API server on `url` that encrypts Secrets with the key `name`, whose bytes all are `byte`.
    async fn start_api(&self, url: &str, (name, byte): (&str, u8), flags: &[&str]) -> ApiServer {
        let secret = BASE64_STANDARD.encode([byte; 32]);
        let providers = json!([{ "aescbc": { "keys": [{ "name": name, "secret": secret }] } }]);
        let encryption = json!({
            "apiVersion": "apiserver.config.k8s.io/v1", "kind": "EncryptionConfiguration",
            "resources": [{ "resources": ["secrets"], "providers": providers }],
        });
        let file = self.path(&format!("{name}.json"));
        fs::write(&file, encryption.to_string()).expect("written");
        let encryption = format!("--encryption-provider-config={}", file.display());
        let flags = [&["--etcd-cafile=", "--etcd-certfile=", "--etcd-keyfile=", &encryption], flags].concat();
        let (_dir, authority) = crate::tls::authority();
        let programs = (&*self.path("bin/kube-apiserver"), &*self.path("bin/kubectl"));
        let api = ApiServer::start_on(programs, &[url.to_owned()], &authority, &flags);
        api.wait_until_ready().await;
        api
    }
}

impl ControlPlane {
    async fn start(store: Store, api_flags: &[&str]) -> Self {
        let api = store.start_api(&store.server.launch.client_url(), ("current", 1), api_flags).await;
        let flags = [
            format!("--service-account-private-key-file={}", api.file("apiserver.key")),
            "--kube-api-qps=500".to_owned(),
            "--kube-api-burst=500".to_owned(),
            "--pvclaimbinder-sync-period=1s".to_owned(),
        ];
        let controllers = start_component(&store.path("bin/kube-controller-manager"), &api, &flags);
        let plane = Self { _controllers: controllers, api, store };
        plane.wait_for_collection();
        plane
    }

    /// Prepares a shell script that ends when a command fails. `$B` is the backup, and `$STORE` is the member's URL.
    fn shell(&self, script: &str) -> Command {
        println!("$ {script}");
        let path = format!("{}:/usr/bin:/bin", self.store.path("bin").display());
        let mut command = Command::new("sh");
        command.args(["-ec", script]).current_dir(&self.store.backup.dir).env_clear().env("PATH", path);
        command.envs([("HOME", self.store.path("")), ("TMPDIR", self.store.path(""))]);
        command.env("KUBECONFIG", self.api.file("kubeconfig")).env("ETCDCTL_COMMAND_TIMEOUT", "60s");
        command.env("B", &self.store.backup.url).env("STORE", self.store.server.launch.client_url());
        command
    }

    /// Runs a shell script whose exit code must be 0 or 1.
    #[track_caller]
    fn sh(&self, script: &str) -> CommandResult {
        let output = CapturedProcess::run(&mut self.shell(script), "", LIMIT).expect(script);
        let text = output.stdout_text() + &output.stderr_text();
        assert!(matches!(output.code, Some(0 | 1)), "{script}: {:?}: {text}", output.code);
        CommandResult { succeeded: output.code == Some(0), text }
    }

    /// Runs a shell script that must succeed, and returns its stdout.
    #[track_caller]
    fn run(&self, script: &str) -> String {
        run(&mut self.shell(script)).expect(script)
    }

    #[track_caller]
    fn create(&self, yaml: &str) {
        fs::write(self.store.path("input.yaml"), yaml).expect("written");
        self.run("kubectl create -f input.yaml");
    }

    /// Waits until `kubectl get` with these arguments prints `expected`.
    async fn wait_for(&self, arguments: &str, expected: &str) {
        let command = format!("kubectl get {arguments}");
        until(&format!("{command} prints {expected:?}"), async || self.sh(&command).text.trim() == expected)
            .await;
    }

    /// Waits until kubectl knows this many custom kinds.
    async fn wait_for_custom_kinds(&self, count: usize) {
        let list = || self.sh("kubectl api-resources --api-group test.example -o name").text;
        until("the CRDs are served", async || list().matches(".test.example\n").count() == count).await;
    }

    /// Waits until the garbage collector has deleted a new orphan, and thus has seen the earlier ConfigMaps.
    fn wait_for_collection(&self) {
        let owners = json!([{ "apiVersion": "v1", "kind": "Secret", "name": "none", "uid": "0" }]);
        let metadata = json!({ "name": "orphan", "ownerReferences": owners });
        self.create(&json!({ "apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata }).to_string());
        self.run("kubectl wait --for=delete configmap/orphan --timeout=50s");
    }

    /// Returns the objects that `kubectl get` lists, by kind and name, without the fields that change by themselves.
    #[track_caller]
    fn objects(&self, arguments: &str) -> BTreeMap<String, Value> {
        let list = self.run(&format!("kubectl get {arguments} -o json"));
        let mut list: Value = serde_json::from_str(&list).expect("JSON");
        let objects = list["items"].as_array_mut().expect("a list").drain(..).map(|mut object| {
            (object["status"], object["metadata"]["resourceVersion"]) = (Value::Null, Value::Null);
            let name =
                [&object["kind"], &object["metadata"]["name"]].map(|text| text.as_str().expect("text"));
            (name.join("/"), object)
        });
        objects.collect()
    }

    /// Checks that `--into` refuses what these flags select from the backup, and runs the command that it suggests.
    #[track_caller]
    fn to_manifests(&self, flags: &str) -> CommandResult {
        let refusal = self.sh(&format!("decklog restore --from $B {flags} --into $STORE"));
        let suggestion = refusal.fails_with(&["belongs to Kubernetes"]).text.lines().last().expect("a line");
        self.sh(&format!("rm -f objects.yaml; {suggestion} {KEYS}"))
    }

    /// Runs each kubectl command that a restore has printed. The result is a success if all succeed.
    #[track_caller]
    fn follow(&self, restore: &CommandResult) -> CommandResult {
        let lines = restore.succeeds_with(&["\nkubectl "]).text.lines();
        let results: Vec<_> = lines
            .filter(|line| line.starts_with("kubectl ") || line.starts_with("sed "))
            .map(|line| self.sh(line))
            .collect();
        let succeeded = results.iter().all(|result| result.succeeded);
        CommandResult { succeeded, text: results.into_iter().map(|result| result.text).collect() }
    }

    /// Writes manifests, and sends them with the printed commands.
    #[track_caller]
    fn restore(&self, flags: &str) -> CommandResult {
        self.follow(&self.to_manifests(flags))
    }
}

/// Runs a command. Returns its stdout if it succeeds, or its stdout and stderr as the error.
pub fn run(command: &mut Command) -> Result<String, String> {
    let output = CapturedProcess::run(command, "", LIMIT)?;
    if output.code == Some(0) {
        Ok(output.stdout_text())
    } else {
        Err(output.stdout_text() + &output.stderr_text())
    }
}

/// Links Decklog and the `PROGRAMS` into `dir/bin`. Returns `None` if one is missing.
fn link_programs(test: &str, dir: &Path) -> Option<()> {
    let bin = dir.join("bin");
    fs::create_dir(&bin).expect("created");
    symlink(decklog_program(), bin.join("decklog")).expect("linked");
    for name in PROGRAMS {
        symlink(peer_or_skip(test, name)?, bin.join(name)).expect("linked");
    }
    Some(())
}
