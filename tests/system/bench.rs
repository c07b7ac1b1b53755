//! Runs `decklog bench` against a real server, and checks that its counts match the server's.

use std::process::{Command, Stdio};

use serde_json::Value;

use crate::support::captured::{CapturedProcess, Output};
use crate::support::server::{Server, decklog_program};
use crate::support::until::{LIMIT, until};

const PUTS: &str = "etcd_mvcc_put_total";

fn bench(server: &Server, args: &[&str]) -> Command {
    let mut command = Command::new(decklog_program());
    let pid = server.process.id().to_string();
    command.args(["bench", "--json", "--endpoint", &server.launch.client_url(), "--pid", &pid]).args(args);
    command.stdin(Stdio::piped());
    command
}

fn parse_result(output: Result<Output, String>) -> Value {
    let output = output.expect("the tool ends in time");
    assert_eq!(output.code, Some(0), "{output:?}");
    let result: Value = serde_json::from_str(&output.stdout_text()).expect("valid JSON");
    assert_eq!(result["errors"], serde_json::json!({}), "{result}");
    result
}

fn run(server: &Server, args: &[&str]) -> Value {
    parse_result(CapturedProcess::run(&mut bench(server, args), "", LIMIT))
}

#[tokio::test]
async fn all_cases_run_without_errors() {
    let server = Server::start(decklog_program(), &[]).await;
    let small = ["--clients", "20", "--keys", "20", "--fill", "--total", "40", "--warm-up", "0"];
    let cases: [&[&str]; 10] = [
        &["put"],
        &["put", "--rate", "1000"],
        &["range", "--serializable"],
        &["txn-put"],
        &["mixed"],
        &["watch-latency"],
        &["lease-keepalive"],
        &["range-many"],
        &["range-many", "--limit", "5"],
        &["range-many", "--count-only"],
    ];
    for case in cases {
        let result = run(&server, &[case, &small].concat());
        assert!(result["operations"].as_u64() >= Some(40), "{case:?}: {result}");
        assert!(result["server_cpu_us_per_operation"].as_f64() > Some(0.0), "{case:?}: {result}");
        // A put passes through several threads that sleep in between. Other cases may keep one thread busy for the
        // whole run, without any context switch.
        let switches = result["server_context_switches_per_operation"].as_f64().expect("it is measured");
        assert!(switches > 0.0 || case[0] != "put", "{case:?}: {result}");
    }
}

#[tokio::test]
async fn fill_puts_every_key_once() {
    let server = Server::start(decklog_program(), &[]).await;
    let result = run(&server, &["fill", "--keys", "321", "--clients", "7"]);
    assert_eq!(result["operations"], 321, "{result}");
    assert_eq!(server.metric(PUTS), 321.0);
}

/// A put counts as finished once all watchers of its key have its event. Only then does the next put begin.
#[tokio::test]
async fn event_counts_match_the_puts() {
    let server = Server::start(decklog_program(), &[]).await;
    let args = ["--clients", "30", "--streams", "4", "--warm-up", "0"];
    let result = run(&server, &[&["watch-fanout", "--total", "300"], args.as_slice()].concat());
    assert_eq!(result["operations"], result["events"], "{result}");
    let puts = server.metric(PUTS);
    assert!(result["events"].as_f64() <= Some(30.0 * puts), "{puts} puts: {result}");
    assert!(result["events"].as_f64() > Some(30.0 * (puts - 2.0)), "{puts} puts: {result}");

    let keys = run(&server, &[&["watch-keys", "--writers", "5", "--total", "300"], args.as_slice()].concat());
    let gap = keys["operations"].as_i64().expect("a number") - keys["events"].as_i64().expect("a number");
    assert!(gap.abs() <= 5, "{keys}");
}

#[tokio::test]
async fn steered_run_follows_standard_input() {
    let server = Server::start(decklog_program(), &[]).await;
    let mut running = CapturedProcess::spawn(&mut bench(
        &server,
        &["put", "--clients", "2", "--steered", "--seconds", "0"],
    ));
    until("the warm-up has begun", async || server.metric(PUTS) >= 20.0).await;
    let before = server.metric(PUTS);
    running.write("\n");
    until("the measured puts have begun", async || server.metric(PUTS) >= before + 100.0).await;
    let result = parse_result(running.end(LIMIT));
    let counted = result["operations"].as_f64().expect("a number");
    assert!(counted > 0.0 && counted <= server.metric(PUTS) - 20.0, "{result}");
}

#[tokio::test]
async fn a_hanging_server_is_reported() {
    let server = Server::start(decklog_program(), &[]).await;
    let mut running = CapturedProcess::spawn(&mut bench(&server, &["put", "--clients", "2", "--steered"]));
    until("the warm-up has begun", async || server.metric(PUTS) >= 20.0).await;
    server.signal("STOP");
    running.write("\n");
    let output = running.end(LIMIT).expect("the tool ends in time");
    server.signal("CONT");
    assert!(output.stdout_text().contains("a client got no response"), "{output:?}");
}

/// With 500 clients and 5 puts per second, each client's second put is scheduled long after the run ends. The results
/// of the first puts must still be counted.
#[tokio::test]
async fn rate_limited_clients_keep_their_results() {
    let server = Server::start(decklog_program(), &[]).await;
    let result = run(&server, &["put", "--clients", "500", "--rate", "5", "--total", "3", "--warm-up", "0"]);
    assert!(result["operations"].as_u64() >= Some(3), "{result}");
}

#[tokio::test]
async fn kubernetes_load_runs_without_errors() {
    let server = Server::start(decklog_program(), &[]).await;
    let (url, pid) = (server.launch.client_url(), server.process.id().to_string());
    let mut command = Command::new(decklog_program());
    command.args(["bench", "kube", "--json", "--endpoint", &url, "--pid", &pid]).args([
        "--nodes",
        "30",
        "--objects",
        "250",
        "--page",
        "100",
        "--churn",
        "20",
        "--seconds",
        "2",
        "--warm-up",
        "1",
    ]);
    let output = CapturedProcess::run(&mut command, "", LIMIT).expect("the tool ends in time");
    assert_eq!(output.code, Some(0), "{output:?}");
    let result: Value = serde_json::from_str(&output.stdout_text()).expect("valid JSON");
    for phase in ["fill", "start", "steady", "restart"] {
        assert!(result[phase]["server_cpu_seconds"].as_f64() > Some(0.0), "{phase}: {result}");
        for (request, figures) in result[phase]["requests"].as_object().expect("an object") {
            assert_eq!(figures["errors"], serde_json::json!({}), "{phase}, {request}: {result}");
        }
    }
    let count = |phase: &str, request: &str| result[phase]["requests"][request]["count"].as_u64();
    assert_eq!(count("fill", "create pod"), Some(250), "{result}");
    assert_eq!((count("start", "watch"), count("restart", "watch")), (Some(58), Some(58)), "{result}");
    // Pods have three pages, each other resource has one.
    assert_eq!(count("start", "list page"), Some(60), "{result}");
    for request in ["renew lease", "create pod", "update pod", "delete pod", "create event", "event", "get"] {
        assert!(count("steady", request) > Some(0), "{request}: {result}");
    }
}
