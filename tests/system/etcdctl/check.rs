//! Tests that `etcdctl check perf` and `check datascale` complete and print their results. `check perf` may report a
//! failure on a slow machine.

use std::process::Command;
use std::time::Duration;

use crate::support::captured::{CapturedProcess, Output};
use crate::support::peers::peer_or_skip;
use crate::support::server::{Server, decklog_program};

/// `check perf` writes for 60 s with any `--load`.
const LIMIT: Duration = Duration::from_secs(120);

async fn check(test: &str, args: &[&str]) -> Option<(Output, String)> {
    let etcdctl = peer_or_skip(test, "etcdctl")?;
    let server = Server::start(decklog_program(), &[]).await;
    let mut command = Command::new(etcdctl);
    command.arg(format!("--endpoints=127.0.0.1:{}", server.launch.client_port)).arg("check").args(args);
    let output = CapturedProcess::run(&mut command, "", LIMIT).unwrap_or_else(|error| panic!("{error}"));
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    println!("{text}{}", String::from_utf8_lossy(&output.stderr));
    Some((output, text))
}

#[tokio::test]
async fn check_perf_completes() {
    let args = ["perf", "--load=s", "--auto-compact", "--auto-defrag"];
    let Some((output, text)) = check("check_perf_completes", &args).await else { return };
    for part in ["Compacted with revision", "Defragmented", "Throughput", "Slowest request", "Stddev"] {
        assert!(text.contains(part), "the output lacks {part}: {text:?}");
    }
    let passed = text.ends_with("\nPASS\n");
    assert!(passed || text.ends_with("\nFAIL\n"), "{text:?}");
    assert_eq!(output.code, Some(if passed { 0 } else { 1 }), "{text:?}");
}

#[tokio::test]
async fn check_datascale_passes() {
    let args = ["datascale", "--load=s", "--auto-compact", "--auto-defrag"];
    let Some((output, text)) = check("check_datascale_passes", &args).await else { return };
    for part in ["Compacted with revision", "Defragmented", "PASS: Approximate system memory used"] {
        assert!(text.contains(part), "the output lacks {part}: {text:?}");
    }
    assert_eq!(output.code, Some(0));
}
