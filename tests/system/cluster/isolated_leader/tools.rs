//! Tests `decklog ctl` and the console with several endpoints, when the first endpoint is isolated from its cluster or
//! the quorum is lost.

use std::process::Command;

use tokio::task::spawn_blocking;

use super::{Blocked, isolate};
use crate::cluster::members::{Cluster, Options};
use crate::etcdctl::builtin;
use crate::support::captured::CapturedProcess;
use crate::support::http_client;
use crate::support::ports::free_port;
use crate::support::server::decklog_program;
use crate::support::until::{LIMIT, until};

/// Runs an etcdctl command and returns its output. Uses another thread, because the test's thread forwards the peer
/// traffic and must not block.
async fn etcdctl(flags: &str, args: &str) -> String {
    let args = format!("{flags} {args}");
    spawn_blocking(move || builtin::stdout(&args)).await.expect("the command succeeds")
}

/// Returns flags that list all endpoints, starting with member `first`, and set timeouts that suffice for a busy
/// machine.
fn endpoint_flags(cluster: &Cluster, first: usize) -> String {
    let urls: Vec<_> = (0..3).map(|offset| cluster.urls()[(first + offset) % 3].as_str()).collect();
    format!("--endpoints={} --command-timeout=30s --dial-timeout=30s", urls.join(","))
}

async fn enable_users(flags: &str) -> String {
    etcdctl(flags, "user add root:secret").await;
    etcdctl(flags, "auth enable").await;
    format!("{flags} --user=root:secret")
}

#[tokio::test]
async fn etcdctl_skips_a_member_without_a_leader() {
    let cluster = Cluster::start_with(3, Options::with_flags(&["--bcrypt-cost=4"])).await;
    let isolated = cluster.leader().await;
    let flags = endpoint_flags(&cluster, isolated);
    etcdctl(&flags, "put key before").await;
    isolate(&cluster, isolated, Blocked::Both);
    // This read arrives while the member still believes that it leads.
    assert_eq!(etcdctl(&flags, "get key").await, "key\nbefore\n");
    until("the member has lost its leader", async || cluster.status(isolated).await.leader == 0).await;
    for args in ["put key after", "member list", "lease grant 60", "get key --stream", "lock name true"] {
        etcdctl(&flags, args).await;
    }
    assert_eq!(etcdctl(&flags, "endpoint status --cluster").await.lines().count(), 3);
    // A serializable read needs no leader.
    let alone = format!("--endpoints={0},{0} --command-timeout=30s", cluster.urls()[isolated]);
    assert_eq!(etcdctl(&alone, "get key --consistency=s").await, "key\nbefore\n");
    assert_eq!(etcdctl(&enable_users(&flags).await, "get key").await, "key\nafter\n");
}

/// The console must work without a quorum. It must therefore keep its token, because a login needs a quorum.
#[tokio::test]
async fn the_console_keeps_its_token_without_a_quorum() {
    let mut cluster = Cluster::start_with(3, Options::with_flags(&["--bcrypt-cost=4"]).steady()).await;
    let (root, port) = (enable_users(&endpoint_flags(&cluster, 0)).await, free_port());
    let mut command = Command::new(decklog_program());
    let console = CapturedProcess::spawn(command.args(format!("ui --port={port} {root}").split(' ')));
    let started = spawn_blocking(move || (console.wait_for_lines(1, LIMIT), console)).await;
    let (printed, _console) = started.expect("the thread does not panic");
    let printed = String::from_utf8(printed.expect("the console starts")).expect("the link is text");
    let secret =
        printed.split("secret=").nth(1).and_then(|rest| rest.lines().next()).expect("it has a secret");
    // The last member has applied the login once it has applied a later write.
    etcdctl(&root, "put key value").await;
    etcdctl(&format!("{} --user=root:secret", endpoint_flags(&cluster, 2)), "get key").await;
    cluster.kill(0);
    cluster.kill(1);
    let request = format!(
        "POST /v3/maintenance/status HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: close\r\n\
         decklog-secret: {secret}\r\nContent-Length: 2\r\n\r\n{{}}"
    );
    let response = http_client::raw(port, request.as_bytes()).expect("the console answers");
    assert!(response.body.contains(&format!("\"member_id\":\"{}\"", cluster.id(2))), "{}", response.body);
}
