//! Deleted objects of a namespace come back from the backup, under a running API server.

use std::process::Command;

use super::{Api, Store};
use crate::support::captured::CapturedProcess;
use crate::support::peers::peer_or_skip;
use crate::support::server::decklog_program;
use crate::support::until::{LIMIT, until};

const TEST: &str = "deleted_objects_come_back_from_the_backup";

/// The standard output of a command that succeeds, or else all its output.
fn run(command: &mut Command) -> Result<String, String> {
    let output = CapturedProcess::run(command, "", LIMIT)?;
    if output.code == Some(0) {
        Ok(output.stdout_text())
    } else {
        Err(output.stdout_text() + &output.stderr_text())
    }
}

#[tokio::test]
async fn deleted_objects_come_back_from_the_backup() {
    let programs = ["kube-apiserver", "kubectl"].map(|name| peer_or_skip(TEST, name));
    let [Some(api_server), Some(kubectl)] = &programs else { return };
    let folder = tempfile::tempdir().expect("a temporary folder");
    let backup = folder.path().join("backup").display().to_string();
    let store = Store::start_with(&[format!("--backup-to={backup}")]).await;
    let api = Api::start((api_server, kubectl), &store, &[]);
    api.wait_until_ready().await;
    let kubectl = |words: &str| {
        let mut command = Command::new(kubectl);
        command.arg(format!("--server=http://127.0.0.1:{}", api.port)).arg("--cache-dir").arg(folder.path());
        run(command.arg("--namespace=shop").args(words.split(' '))).expect(words)
    };
    let decklog = |args: &[&str]| run(Command::new(decklog_program()).args(args));
    kubectl("create namespace shop");
    kubectl("create configmap prices --from-literal=tea=3");
    kubectl("create secret generic till --from-literal=code=1234");
    kubectl("create deployment web --image=web --replicas=2");
    let show = "get configmaps,secrets,deployments --output=custom-columns=:metadata.name,:metadata.uid,:data,:spec.replicas";
    let before = kubectl(show);
    assert!(before.contains("map[tea:3]") && before.contains("till") && before.contains("web"), "{before}");

    let time = chrono::Utc::now().to_rfc3339();
    kubectl("delete configmaps,secrets,deployments --all");
    assert_eq!(kubectl(show).trim(), "");
    let prefixes =
        ["configmaps", "secrets", "deployments"].map(|kind| format!("--prefix=/registry/{kind}/shop/"));
    let prefixes = prefixes.each_ref().map(String::as_str);
    until("the backup shows the deletions", async || {
        let changes = decklog(&[&["backup", "changes", &backup], &prefixes[..]].concat());
        changes.is_ok_and(|changes| changes.matches("  deleted  /registry/").count() == 3)
    })
    .await;

    let tls = [("cacert", "ca.crt"), ("cert", "client.crt"), ("key", "client.key")];
    let tls = tls.map(|(flag, file)| format!("--{flag}={}", store.authority.file(file)));
    let restore = ["restore", "--from", &backup, "--time", &time, "--into", &store.urls.join(",")];
    let said = decklog(&[&restore[..], &prefixes, &tls.each_ref().map(String::as_str)].concat());
    assert!(said.as_ref().is_ok_and(|said| said.contains("Keys put back: 3")), "{said:?}");
    assert_eq!(kubectl(show), before);
    kubectl("scale deployment web --replicas=3");
}
