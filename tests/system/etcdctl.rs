//! Runs scripts of etcdctl commands against real etcd and Decklog, and expects the same output. Decklog's built-in
//! etcdctl also runs the scripts, and must print the same output as the real etcdctl. `etcdctl/scripts` has one script
//! per subject.

pub mod builtin;
mod check;
mod common_usage;
mod connections;
mod differences;
mod mirror;
mod normalizer;
mod script;
mod side;
pub mod terminal;

use std::path::Path;
use std::thread;

use crate::support::peers::peer_or_skip;
use crate::support::server::{Server, decklog_program};
use script::Script;
use side::Side;

/// Additional flags for the etcd and Decklog servers.
#[derive(Default)]
struct Flags<'a> {
    etcd: &'a [&'a str],
    decklog: &'a [&'a str],
}

/// Runs a script against etcd and Decklog, with both the real and the built-in etcdctl. Panics with a list of every
/// step that fails or differs.
async fn compare(test: &str, script: &str, flags: Flags<'_>) {
    let (Some(etcd), Some(etcdctl)) = (peer_or_skip(test, "etcd"), peer_or_skip(test, "etcdctl")) else {
        return;
    };
    let script = Script::parse(script);
    let etcd_flags = [&["--unsafe-no-fsync"], flags.etcd].concat();
    let (_dir, builtin) = builtin::etcdctl_symlink();
    let side = async |server: &Path, flags: &[&str], client: &Path| {
        Side::new(Server::start(server, flags).await, client).await
    };
    let mut sides: [Side; 4] = tokio::join!(
        side(&etcd, &etcd_flags, &etcdctl),
        side(decklog_program(), flags.decklog, &etcdctl),
        side(&etcd, &etcd_flags, &builtin),
        side(decklog_program(), flags.decklog, &builtin),
    )
    .into();
    let [expected, found, builtin_on_etcd, builtin_on_decklog] = thread::scope(|scope| {
        let runs = sides.each_mut().map(|side| scope.spawn(|| side.run(&script)));
        runs.map(|run| run.join().expect("the thread does not panic"))
    });
    let mut failures = differences::unlisted(&script, "etcd", &expected, &builtin_on_etcd);
    failures += &differences::unlisted(&script, "Decklog", &found, &builtin_on_decklog);
    for ((step, expected), found) in script.steps.iter().zip(&expected).zip(&found) {
        println!("line {}: {}\n{}\n", step.line, step.text, found.as_ref().unwrap_or_else(|error| error));
        let is_expected = match (expected, found, &step.differs) {
            (Ok(expected), Ok(found), None) => expected == found,
            (Ok(expected), Ok(found), Some(text)) => found.contains(text) && !expected.contains(text),
            _ => false,
        };
        if !is_expected {
            let [expected, found] = [expected, found].map(|side| match side {
                Ok(text) => text.clone(),
                Err(error) => format!("FAILED: {error}"),
            });
            failures +=
                &format!("\nline {}: {}\n--- etcd\n{expected}\n--- decklog\n{found}\n", step.line, step.text);
        }
    }
    assert!(failures.is_empty(), "etcdctl {test} differs:{failures}\ndecklog's log:\n{}", sides[1].log());
}

#[tokio::test]
async fn put() {
    compare("put", include_str!("etcdctl/scripts/put.txt"), Flags::default()).await;
}

#[tokio::test]
async fn get() {
    compare("get", include_str!("etcdctl/scripts/get.txt"), Flags::default()).await;
}

#[tokio::test]
async fn del() {
    compare("del", include_str!("etcdctl/scripts/del.txt"), Flags::default()).await;
}

#[tokio::test]
async fn txn() {
    compare("txn", include_str!("etcdctl/scripts/txn.txt"), Flags::default()).await;
}

#[tokio::test]
async fn watch() {
    let flags = Flags {
        etcd: &["--experimental-watch-progress-notify-interval=1s"],
        decklog: &["--watch-progress-notify-interval=1s"],
    };
    compare("watch", include_str!("etcdctl/scripts/watch.txt"), flags).await;
}

#[tokio::test]
async fn lease() {
    compare("lease", include_str!("etcdctl/scripts/lease.txt"), Flags::default()).await;
}

#[tokio::test]
async fn compaction() {
    compare("compaction", include_str!("etcdctl/scripts/compaction.txt"), Flags::default()).await;
}

#[tokio::test]
async fn alarm() {
    let quota = ["--quota-backend-bytes=131072"];
    let flags = Flags { etcd: &quota, decklog: &quota };
    compare("alarm", include_str!("etcdctl/scripts/alarm.txt"), flags).await;
}

#[tokio::test]
async fn lock() {
    compare("lock", include_str!("etcdctl/scripts/lock.txt"), Flags::default()).await;
}

#[tokio::test]
async fn endpoint() {
    compare("endpoint", include_str!("etcdctl/scripts/endpoint.txt"), Flags::default()).await;
}

#[tokio::test]
async fn member() {
    compare("member", include_str!("etcdctl/scripts/member.txt"), Flags::default()).await;
}

#[tokio::test]
async fn without_users() {
    compare("without_users", include_str!("etcdctl/scripts/no_users.txt"), Flags::default()).await;
}

#[tokio::test]
async fn users_and_roles() {
    compare("users_and_roles", include_str!("etcdctl/scripts/auth.txt"), Flags::default()).await;
}

#[tokio::test]
async fn command_lines() {
    compare("command_lines", include_str!("etcdctl/scripts/command_lines.txt"), Flags::default()).await;
}

#[tokio::test]
async fn restart() {
    compare("restart", include_str!("etcdctl/scripts/restart.txt"), Flags::default()).await;
}
