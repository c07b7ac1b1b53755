//! Tests log outputs that block or are full. The server must keep running, and the log output must report how many
//! lines were dropped. The submodules cover the types of outputs, rotation, slow-call warnings, and values that contain
//! line breaks.

mod journal;
mod outputs;
mod rotation;
mod slow_calls;

use std::env;
use std::fs::{self, File};
use std::io::{PipeReader, PipeWriter, Read, Write, pipe};
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread;

use decklog::internal::config::LogConfig;
use decklog::internal::wire::etcdserverpb::alarm_request::AlarmAction;
use decklog::internal::wire::etcdserverpb::kv_client::KvClient;
use decklog::internal::wire::etcdserverpb::maintenance_client::MaintenanceClient;
use decklog::internal::wire::etcdserverpb::{AlarmRequest, AlarmType, PutRequest, RangeRequest};
use decklog::internal::{server, telemetry};
use serde_json::Value;
use tonic::transport::Endpoint;

use crate::support::captured::CapturedProcess;
use crate::support::http_client;
use crate::support::server::{Launch, Process, Server, decklog_program};
use crate::support::small_disk::SmallDisk;
use crate::support::until::{LIMIT, until};

const READY: &str = "ready to serve client requests";
const UNHEALTHY: &str = "serving /health false";
const DROPPED: &str = "decklog_log_lines_dropped_total";
/// The capacity of a pipe.
const PIPE_BYTES: usize = 64 << 10;

/// Starts a server with this stderr, and waits until it serves.
async fn start(launch: Launch, stderr: impl Into<Stdio>) -> Server {
    let mut command = Command::new(decklog_program());
    command.args(launch.args()).current_dir(launch.folder.path()).stdin(Stdio::null()).stdout(Stdio::null());
    let child = command.stderr(stderr).spawn().expect("the server is started");
    let channel = Endpoint::from_shared(launch.client_url()).expect("a valid address").connect_lazy();
    let mut server = Server { process: Process(child), launch, channel };
    server.wait_until_it_serves().await;
    server
}

async fn set_alarm(server: &Server, action: AlarmAction) {
    let request = AlarmRequest { action: action.into(), member_id: 1, alarm: AlarmType::Nospace.into() };
    MaintenanceClient::new(server.channel.clone()).alarm(request).await.expect("the alarm is changed");
}

/// Requests `/health` repeatedly. The NOSPACE alarm must be active, so that each request logs a warning.
fn request_health(server: &Server, times: usize) {
    for _ in 0..times {
        let response = http_client::get(server.launch.client_port, "/health");
        assert!(response.body.contains("ALARM NOSPACE"), "{response:?}");
    }
}

async fn put_and_get(server: &Server) {
    let mut kv = KvClient::new(server.channel.clone());
    let put = PutRequest { key: "key".into(), value: "value".into(), ..Default::default() };
    kv.put(put).await.expect("the key is written");
    let range = RangeRequest { key: "key".into(), ..Default::default() };
    assert_eq!(kv.range(range).await.expect("the key is read").into_inner().count, 1);
}

fn open_to_append(path: &Path) -> File {
    File::options().create(true).append(true).open(path).expect("the file is opened")
}

fn parse_lines(log: &str) -> Vec<Value> {
    log.lines()
        .map(|line| serde_json::from_str(line).unwrap_or_else(|error| panic!("{error}: {line}")))
        .collect()
}

fn count(lines: &[Value], message: &str) -> usize {
    lines.iter().filter(|line| line["msg"] == message).count()
}

/// Threads that log must not wait for a full pipe, because that would also block all their connections.
#[tokio::test]
async fn blocked_pipe_does_not_stop_the_server() {
    let (mut reader, writer) = pipe().expect("a pipe");
    let server = start(Launch::new(decklog_program(), &[]), writer).await;
    set_alarm(&server, AlarmAction::Activate).await;
    request_health(&server, 2000);
    set_alarm(&server, AlarmAction::Deactivate).await;
    put_and_get(&server).await;
    // The shutdown succeeds, although the last lines cannot be written.
    server.stop().await;
    let mut log = String::new();
    reader.read_to_string(&mut log).expect("valid text");
    assert!(count(&parse_lines(&log), UNHEALTHY) > 100, "{log}");
}

#[tokio::test]
async fn dropped_lines_are_counted_and_logged() {
    let (reader, writer) = pipe().expect("a pipe");
    let server = start(Launch::new(decklog_program(), &["--log-level=debug"]), writer).await;
    until("lines are dropped", async || {
        for _ in 0..100 {
            put_and_get(&server).await;
        }
        server.metric(DROPPED) > 0.0
    })
    .await;
    let log = thread::spawn(move || read_all(reader));
    let mut dropped = 0.0;
    until("no more lines are dropped", async || {
        let before = std::mem::replace(&mut dropped, server.metric(DROPPED));
        before == dropped
    })
    .await;
    server.stop().await;
    let lines = parse_lines(&log.join().expect("the reader does not panic"));
    assert_eq!(count(&lines, "stopped"), 1);
    let reports = lines.iter().filter(|line| line["msg"].as_str().expect("text").contains("missing here"));
    let reports: Vec<f64> = reports.map(|line| line["lines"].as_f64().expect("a number")).collect();
    assert_eq!(reports.iter().sum::<f64>(), dropped, "{reports:?}");
}

fn read_all(mut reader: PipeReader) -> String {
    let mut text = String::new();
    reader.read_to_string(&mut text).expect("valid text");
    text
}

/// The process must not abort when a log line does not fit on the disk.
#[tokio::test]
async fn logging_resumes_after_a_full_disk() {
    let launch = Launch::new(decklog_program(), &[]);
    let path = launch.folder.path().join("disk");
    let Some(disk) = SmallDisk::mount("logging_resumes_after_a_full_disk", &path, 1) else {
        return;
    };
    let (stderr, log) = (disk.path.join("stderr"), disk.path.join("log"));
    let mut launch = launch;
    launch.more_flags.push(format!("--log-outputs=stderr,{}", log.display()));
    let server = start(launch, open_to_append(&stderr)).await;
    set_alarm(&server, AlarmAction::Activate).await;
    disk.fill();
    request_health(&server, 500);
    let read = |path: &Path| fs::read_to_string(path).expect("valid text");
    for path in [&stderr, &log] {
        assert!(read(path).matches(UNHEALTHY).count() < 500);
    }
    disk.free_space();
    for path in [&stderr, &log] {
        until("all lines are written", async || read(path).matches(UNHEALTHY).count() == 500).await;
        parse_lines(&read(path));
    }
    // A truncated last line does not spoil the first line of the next process.
    disk.fill();
    request_health(&server, 100);
    let launch = server.stop().await;
    disk.free_space();
    let _launch = start(launch, open_to_append(&stderr)).await.stop().await;
    for path in [&stderr, &log] {
        let text = read(path);
        let is_joined = |line: &&str| line.rfind("{\"level\"").is_some_and(|position| position > 0);
        assert_eq!(text.lines().find(is_joined), None);
        assert_eq!(text.matches(READY).count(), 2, "{text}");
    }
}

/// Of the four log outputs, only the regular file is writable. It must still receive its lines.
#[tokio::test]
async fn blocked_output_does_not_block_others() {
    let (_reader, writer) = full_pipe();
    let launch = Launch::new(decklog_program(), &["--log-outputs=stderr,log,/dev/full,unread"]);
    let mkfifo = Command::new("mkfifo").arg(launch.folder.path().join("unread")).status();
    assert!(mkfifo.expect("mkfifo runs").success());
    let server = start(launch, writer).await;
    let log = server.launch.folder.path().join("log");
    until("the log is written", async || fs::read_to_string(&log).is_ok_and(|log| log.contains(READY))).await;
    put_and_get(&server).await;
    server.stop().await;
}

fn full_pipe() -> (PipeReader, PipeWriter) {
    let (reader, mut writer) = pipe().expect("a pipe");
    writer.write_all(&[b'\n'; PIPE_BYTES]).expect("the pipe has room");
    (reader, writer)
}

/// A failed startup must exit with code 1 even if stderr is unwritable, and not with the exit code of a panic.
#[tokio::test]
async fn broken_stderr_does_not_change_the_exit_code() {
    let occupied = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let url = format!("--listen-client-urls=http://{}", occupied.local_addr().expect("an address"));
    let advertise = "--advertise-client-urls=http://127.0.0.1:1";
    for args in [&["--no-such-flag"][..], &[&url, advertise, "--listen-peer-urls=http://127.0.0.1:0"]] {
        let (_reader, blocked) = full_pipe();
        let (_, closed) = pipe().expect("a pipe");
        let full = File::options().write(true).open("/dev/full").expect("/dev/full exists");
        let stderrs: [Stdio; 4] = [blocked.into(), closed.into(), full.into(), Stdio::null()];
        for (number, stderr) in stderrs.into_iter().enumerate() {
            let dir = tempfile::tempdir().expect("a temporary folder");
            let mut command = Command::new(decklog_program());
            command.args(args).current_dir(dir.path()).stdin(Stdio::null()).stderr(stderr);
            let mut process = Process(command.spawn().expect("the server is started"));
            let status = process.ended().await;
            let status = status.expect("the process ends");
            assert_eq!(status.code(), Some(1), "{args:?} with stderr {number}");
        }
    }
}

/// The test runs itself in a second process, which panics.
#[test]
fn panic_reason_is_logged() {
    const DIR_VARIABLE: &str = "DECKLOG_TEST_PANICS_IN";
    if let Some(dir) = env::var_os(DIR_VARIABLE) {
        let log = Path::new(&dir).join("log").display().to_string();
        let outputs = vec!["stderr".to_owned(), log];
        let config = LogConfig { level: "info".to_owned(), json: true, outputs };
        telemetry::begin(&config, None).expect("the outputs can be opened");
        server::abort_on_panic(telemetry::print_exit_reason);
        panic!("first\nsecond");
    }
    let dir = tempfile::tempdir().expect("a temporary folder");
    let mut command = Command::new(env::current_exe().expect("the program has a path"));
    command.args(["--exact", "logging::panic_reason_is_logged", "--nocapture"]);
    let output =
        CapturedProcess::run(command.env(DIR_VARIABLE, dir.path()), "", LIMIT).expect("the process ends");
    assert_eq!(output.code, None, "a signal ends it");
    let log = fs::read_to_string(dir.path().join("log")).expect("the log exists");
    let stderr = output.stderr_text();
    let (line, last) = stderr.trim_end().rsplit_once('\n').expect("two lines");
    assert_eq!(line, log.trim_end());
    assert!(parse_lines(&log)[0]["msg"].as_str().is_some_and(|text| text.ends_with("first second")), "{log}");
    assert!(last.starts_with("decklog: thread ") && last.ends_with("first second"), "{last}");
}
