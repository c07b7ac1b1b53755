//! Tests that a command acts only on the server and the keys that the user has specified.

use std::process::Command;

use crate::support::captured::CapturedProcess;
use crate::support::server::{Server, decklog_program};
use crate::support::until::LIMIT;

const KUBE: &str = "bench kube --nodes=3 --objects=20 --warm-up=0 --seconds=1";
const PUTS: &str = "etcd_mvcc_put_total";

/// Runs Decklog in the server's working directory, with `ETCDCTL_ENDPOINTS` set to the server. As in a shell, `words`
/// may start with `ETCDCTL_` variables. Checks the exit code and that the output contains `part`, and returns stdout.
pub fn expect(server: &Server, words: &str, code: i32, part: &str) -> String {
    let (variables, args): (Vec<_>, Vec<_>) = words.split(' ').partition(|word| word.starts_with("ETCDCTL_"));
    let mut command = Command::new(decklog_program());
    command.current_dir(server.launch.folder.path()).env("ETCDCTL_ENDPOINTS", server.launch.client_url());
    command.envs(variables.iter().filter_map(|variable| variable.split_once('='))).args(args);
    let output = CapturedProcess::run(&mut command, "", LIMIT).expect("the command ends");
    let text = output.stdout_text() + &output.stderr_text();
    assert!(output.code == Some(code) && text.contains(part), "{words}: {:?}: {text}", output.code);
    output.stdout_text()
}

#[tokio::test]
async fn a_flag_or_the_variable_selects_the_server() {
    let (named, other) =
        (Server::start(decklog_program(), &[]).await, Server::start(decklog_program(), &[]).await);
    let (url, other_url) = (named.launch.client_url(), other.launch.client_url());
    expect(&named, "bench fill --keys=5", 0, "");
    for flag in ["--endpoint", "--endpoints"] {
        expect(&named, &format!("bench fill --keys=1 {flag}={other_url}"), 0, "");
        expect(&named, &format!("health {flag}={other_url}"), 0, &format!("{other_url} is healthy"));
    }
    assert_eq!((named.metric(PUTS), other.metric(PUTS)), (5.0, 2.0));
    expect(&named, "health", 0, &format!("{url} is healthy"));
    let both = format!("{url} is healthy\ndecklog health: unix:///none cannot be reached");
    expect(&named, &format!("ETCDCTL_ENDPOINTS=unix:///none,{url} health"), 1, &both);
    for words in ["health", "bench put", KUBE] {
        expect(&named, &format!("{words} --endpoints=,"), 1, "at least one Endpoint");
    }
}

#[tokio::test]
async fn only_the_endpoints_flag_overrides_srv_discovery() {
    // The empty label keeps any lookup from leaving this machine.
    const DOMAIN: &str = "ETCDCTL_DISCOVERY_SRV=other..invalid";
    let server = Server::start(decklog_program(), &[]).await;
    let commands = ["health", "bench fill --keys=1", KUBE, "snapshot save file", "resize --clear", "du"];
    for words in commands {
        expect(&server, &format!("{DOMAIN} {words}"), 1, "dns lookup errors");
    }
    assert_eq!(server.metric(PUTS), 0.0);
    let flag = format!("--endpoints={}", server.launch.client_url());
    for words in commands {
        expect(&server, &format!("{DOMAIN} {words} {flag}"), 0, "");
    }
}

#[tokio::test]
async fn the_kubernetes_load_spares_foreign_keys() {
    let server = Server::start(decklog_program(), &[]).await;
    let compacting = format!("{KUBE} --compaction-interval=1");
    expect(&server, "bench fill --keys=3", 0, "");
    expect(&server, "ctl put service/leader 10.20.30.40", 0, "OK");
    expect(&server, &compacting, 1, "such as service/leader, and this run would");
    assert_eq!(server.metric(PUTS), 4.0);
    expect(&server, KUBE, 0, &format!("the target is {}", server.launch.client_url()));
    expect(&server, KUBE, 0, "steady");
    // Each of these foreign keys sorts between the benchmark's keys, or overwrites one.
    for key in [
        "/registry/pods/namespace-01/web",
        "/registry/pods/namespace-01/pod-00000001-web",
        "/registry/pods/default/web",
        "/registry/minions/node-1",
        "/registry/minions/node-000001",
    ] {
        expect(&server, &format!("ctl put {key} 10.20.30.40"), 0, "OK");
        expect(&server, KUBE, 1, &format!("such as {key},"));
    }
    expect(&server, &format!("{compacting} --allow-foreign-keys"), 0, "steady");
}
