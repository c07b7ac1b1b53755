//! Tests a server's output: the log format, level and destinations, systemd notifications, `--version` and `--help`.

use std::fs;
use std::os::unix::net::UnixDatagram;

use decklog::internal::wire::etcdserverpb::StatusRequest;
use decklog::internal::wire::etcdserverpb::maintenance_client::MaintenanceClient;

use super::{LIMIT, run_in};
use crate::support::peers::peer_or_skip;
use crate::support::ports::free_port;
use crate::support::server::{Launch, Server, decklog_program};

const READY: &str = "ready to serve client requests";

/// Starts and stops a server and returns its log.
async fn log_of(flags: &[&str]) -> String {
    let server = Server::start(decklog_program(), flags).await;
    server.stop().await.log()
}

/// The first line of a JSON log that has this message.
fn line_of(log: &str, message: &str) -> serde_json::Value {
    let mut lines = log.lines().filter_map(|line| serde_json::from_str::<serde_json::Value>(line).ok());
    lines.find(|line| line["msg"] == message).unwrap_or_else(|| panic!("{message:?} is missing in {log}"))
}

/// The messages that systemd would get, up to the first one that contains `text`.
fn notifications_until(socket: &UnixDatagram, text: &str) -> Vec<String> {
    socket.set_read_timeout(Some(LIMIT)).expect("the limit is above zero");
    let (mut messages, mut buffer) = (Vec::<String>::new(), [0; 4096]);
    while !messages.last().is_some_and(|last| last.contains(text)) {
        let length = socket.recv(&mut buffer).unwrap_or_else(|error| panic!("{error} after {messages:?}"));
        messages.push(String::from_utf8_lossy(&buffer[..length]).into_owned());
    }
    messages
}

#[tokio::test]
async fn json_lines_have_the_fields_of_etcd() {
    let log = log_of(&["--logger=zap"]).await;
    let lines: Vec<serde_json::Value> = log
        .lines()
        .map(|line| serde_json::from_str(line).unwrap_or_else(|error| panic!("{line}: {error}")))
        .collect();
    for line in &lines {
        let fields: Vec<&String> = line.as_object().expect("the line is a JSON object").keys().collect();
        for field in ["level", "ts", "caller", "msg"] {
            assert!(line[field].is_string(), "{field} is missing in {fields:?}");
        }
    }
    let count = |text: &str| lines.iter().filter(|line| line["msg"] == text).count();
    assert_eq!((count(READY), count("stopping"), count("stopped")), (1, 1, 1), "{log}");
}

#[tokio::test]
async fn console_lines_are_plain_text() {
    let log = log_of(&["--log-format=console"]).await;
    assert!(log.lines().any(|line| line.contains("INFO") && line.contains(READY)), "{log}");
    assert!(!log.contains('{') && !log.contains('\u{1b}'), "{log}");
}

#[tokio::test]
async fn log_level_filters_lines() {
    assert_eq!(log_of(&["--log-level=error"]).await, "");
    assert!(!log_of(&["--log-level=info"]).await.contains("\"level\":\"debug\""));
}

/// The test harness sends the server's stdout and stderr to one file.
#[tokio::test]
async fn every_output_gets_all_lines() {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let (one, two) = (dir.path().join("one"), dir.path().join("two"));
    let both = format!("--log-outputs={},{}", one.display(), two.display());
    assert_eq!(log_of(&[&both]).await, "");
    let first = fs::read_to_string(&one).expect("the log file exists");
    assert!(first.contains(READY) && first.contains("\"stopped\""), "{first}");
    assert_eq!(fs::read_to_string(&two).expect("the log file exists"), first);
    // A restart appends to the file.
    let with_stderr = format!("--log-outputs={},stderr", one.display());
    let second = log_of(&[&with_stderr]).await;
    assert_eq!(fs::read_to_string(&one).expect("the log file exists"), format!("{first}{second}"));
    assert!(log_of(&["--log-outputs=stdout"]).await.contains(READY));
}

/// Even if log output goes only to a file, a startup error is also printed on stderr.
#[tokio::test]
async fn a_failed_startup_is_logged_and_printed() {
    let server = Server::start(decklog_program(), &[]).await;
    let other = tempfile::tempdir().expect("a temporary folder");
    let url = server.launch.client_url();
    let (listen, advertise) =
        (format!("--listen-client-urls={url}"), format!("--advertise-client-urls={url}"));
    let output = run_in(other.path(), decklog_program(), &[&listen, &advertise, "--log-outputs=log"], &[]);
    assert_eq!(output.code, Some(1));
    let (stderr, log) =
        (output.stderr_text(), fs::read_to_string(other.path().join("log")).expect("the log file exists"));
    assert!(stderr.starts_with("decklog: cannot listen on ") && stderr.lines().count() == 1, "{stderr}");
    let last: serde_json::Value =
        serde_json::from_str(log.lines().last().expect("the log has a line")).expect("the line is JSON");
    assert_eq!(format!("decklog: {}\n", last["error"].as_str().expect("the error is a string")), stderr);
}

#[tokio::test]
async fn an_ignored_flag_warns_once() {
    let log = log_of(&["--max-wals=7", "--max-snapshots=5"]).await;
    let warnings: Vec<&str> = log.lines().filter(|line| line.contains("has no effect")).collect();
    // An explicit default causes no warning.
    assert!(warnings.len() == 1 && warnings[0].contains("--max-wals"), "{log}");
}

#[tokio::test]
async fn unknown_variables_only_cause_warnings() {
    let mut launch = Launch::new(decklog_program(), &[]);
    launch.variables.push(("ETCD_SERVICE_HOST".into(), "10.0.0.1".into()));
    launch.variables.push(("ETCD_MAX_TXN_OPS".into(), "64".into()));
    let log = Server::launch(launch).await.stop().await.log();
    let warnings = super::warnings(&log);
    assert!(
        warnings.len() == 1 && warnings[0].contains("unrecognized environment variable ETCD_SERVICE_HOST"),
        "{log}"
    );
}

#[tokio::test]
async fn bitnami_passwords_warn_that_the_server_stays_open() {
    let mut launch = Launch::new(decklog_program(), &[]);
    let names = ["ETCD_ROOT_PASSWORD", "ETCD_ROOT_PASSWORD_FILE"];
    launch.variables.extend(names.map(|name| (name.into(), "open-sesame".into())));
    launch.variables.push(("BITNAMI_APP_NAME".into(), "etcd".into()));
    let log = Server::launch(launch).await.stop().await.log();
    for name in names {
        let warning = format!("{name}: it does not enable authentication; use --initial-root-password-file");
        assert!(log.contains(&warning) && !log.contains("open-sesame"), "{log}");
    }
}

#[tokio::test]
async fn systemd_is_notified_when_ready() {
    for name in ["notify", "@"] {
        let mut launch = Launch::new(decklog_program(), &[]);
        let abstract_name = format!("decklog-{}-{}", std::process::id(), launch.client_port);
        let (socket, path) = if name == "@" {
            use std::os::linux::net::SocketAddrExt;
            let address = std::os::unix::net::SocketAddr::from_abstract_name(&abstract_name)
                .expect("the name is short enough");
            (UnixDatagram::bind_addr(&address), format!("@{abstract_name}").into())
        } else {
            let path = launch.folder.path().join(name);
            (UnixDatagram::bind(&path), path.into_os_string())
        };
        let socket = socket.expect("the socket can be bound");
        launch.variables.push(("NOTIFY_SOCKET".into(), path));
        let server = Server::launch(launch).await;
        let messages = notifications_until(&socket, "READY");
        // The startup status line must be cleared before the server reports that it is ready.
        assert!(messages.ends_with(&["STATUS=".to_owned(), "READY=1".to_owned()]), "{messages:?}");
        server.stop().await;
    }
}

#[tokio::test]
async fn waiting_member_logs_its_version_and_tells_systemd_why() {
    let mut launch = Launch::new(decklog_program(), &["--initial-cluster-state=auto"]);
    let absent = format!("http://127.0.0.1:{}", free_port());
    launch.more_flags.push(format!("--initial-cluster=one={},two={absent}", launch.peer_url()));
    let path = launch.folder.path().join("notify");
    let socket = UnixDatagram::bind(&path).expect("the socket can be bound");
    launch.variables.push(("NOTIFY_SOCKET".into(), path.into()));
    let mut server = Server::spawn(launch);
    assert!(server.wait_for_log(r#""msg":"waiting""#).await);
    assert_eq!(
        line_of(&server.launch.log(), "starting Decklog")["version"],
        decklog::internal::version::DECKLOG_VERSION
    );
    let messages = notifications_until(&socket, &absent);
    assert!(messages.iter().all(|message| message.starts_with("STATUS=")), "{messages:?}");
}

#[tokio::test]
async fn log_reports_directories_limits_and_ids() {
    let flags =
        ["--data-dir=data", "--wal-dir=wal", "--quota-backend-bytes=50000000", "--memory-limit=300000000"];
    let server = Server::start(decklog_program(), &flags).await;
    let status = MaintenanceClient::new(server.channel.clone()).status(StatusRequest {}).await;
    let header = status.expect("the server answers").into_inner().header.expect("a header");
    let launch = server.stop().await;
    let start = line_of(&launch.log(), "starting Decklog");
    for (field, name) in [("data_dir", "data"), ("wal_dir", "wal")] {
        assert_eq!(start[field].as_str(), launch.folder.path().join(name).to_str(), "{start}");
    }
    assert!(start["quota_bytes"] == 50_000_000 && start["memory_limit"] == 300_000_000, "{start}");
    let opened = line_of(&launch.log(), "opened the data directory");
    assert_eq!(opened["member"], format!("{:x}", header.member_id));
    assert_eq!(opened["cluster"], format!("{:x}", header.cluster_id));
}

#[test]
fn version_output_matches_etcd() {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let output = run_in(dir.path(), decklog_program(), &["--version"], &[]);
    let text = output.stdout_text();
    assert_eq!((output.code, output.stderr_text().as_str()), (Some(0), ""));
    let keys = |text: &str| -> Vec<String> {
        text.lines().map(|line| line.split_once(": ").expect("a key and a value").0.to_owned()).collect()
    };
    assert_eq!(keys(&text), ["etcd Version", "Git SHA", "Go Version", "Go OS/Arch"]);
    assert!(text.starts_with("etcd Version: 3.7.1\n") && text.contains("decklog 0."), "{text}");
    if let Some(etcd) = peer_or_skip("version_output_matches_etcd", "etcd") {
        assert_eq!(keys(&run_in(dir.path(), &etcd, &["--version"], &[]).stdout_text()), keys(&text));
    }
}

/// Regression test: the help of each tool described the whole project.
#[test]
fn help_of_each_tool_describes_it() {
    let dir = tempfile::tempdir().expect("a temporary folder");
    for (tool, description) in [
        ("bench", "Benchmark a server and report throughput, latency, errors and server CPU time"),
        ("health", "Check the health of each endpoint. Exits with 0 if all are healthy, or 1 otherwise"),
        ("inspect", "Show a data directory's IDs, WAL, store, tables and checksums without modifying it"),
    ] {
        let output = run_in(dir.path(), decklog_program(), &[tool, "--help"], &[]);
        assert_eq!(output.code, Some(0), "{}", output.stderr_text());
        assert_eq!(output.stdout_text().lines().next(), Some(description));
    }
}

#[test]
fn help_lists_the_flags() {
    let dir = tempfile::tempdir().expect("a temporary folder");
    for flag in ["--help", "-h", "-help"] {
        let output = run_in(dir.path(), decklog_program(), &[flag], &[]);
        assert_eq!((output.code, output.stderr_text().as_str()), (Some(0), ""), "{flag}");
        for name in ["--name", "--data-dir", "--listen-client-urls", "--quota-backend-bytes", "--config-file"]
        {
            assert!(output.stdout_text().contains(name), "the output of {flag} lacks {name}");
        }
    }
}
