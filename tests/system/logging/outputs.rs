//! Tests `--log-outputs`: valid and invalid values, log rotation by external tools, and text that could forge a log
//! line.

use std::fs;
use std::process::Command;

use decklog::internal::wire::etcdserverpb::alarm_request::AlarmAction;

use super::{READY, UNHEALTHY, count, parse_lines, request_health, set_alarm};
use crate::support::captured::CapturedProcess;
use crate::support::server::{Launch, Server, decklog_program};
use crate::support::until::{LIMIT, until};

#[test]
fn unusable_output_is_reported_in_one_line() {
    let dir = tempfile::tempdir().expect("a temporary folder");
    for (path, shown, cause) in [
        ("/", "/", "Is a directory (os error 21)"),
        ("none/log", "none/log", "No such file or directory (os error 2)"),
        ("/proc/version/log", "/proc/version/log", "Not a directory (os error 20)"),
        // Control characters are escaped.
        ("a\nb/\u{1b}[31m", "a\\nb/\\u001b[31m", "No such file or directory (os error 2)"),
    ] {
        let outputs = format!("--log-outputs=stderr,{path}");
        let line = format!("cannot open the log file {shown} in --log-outputs: {cause}");
        let mut command = Command::new(decklog_program());
        let output = CapturedProcess::run(command.arg(outputs).current_dir(dir.path()), "", LIMIT)
            .expect("the process ends");
        assert_eq!((output.code, output.stderr_text()), (Some(1), format!("decklog: {line}\n")));
        assert!(fs::read_dir(dir.path()).expect("the folder exists").next().is_none(), "no file is created");
    }
}

/// As in etcd, an output that is listed twice receives each line once, and file URLs are accepted.
#[tokio::test]
async fn repeated_outputs_get_each_line_once() {
    for (outputs, file) in [
        ("default,stderr,default", "log"),
        ("", "log"),
        ("lines,lines", "lines"),
        ("file://FOLDER/lines", "lines"),
    ] {
        let mut launch = Launch::new(decklog_program(), &[]);
        let outputs = outputs.replace("FOLDER", launch.folder.path().to_str().expect("a path in UTF-8"));
        launch.more_flags.push(format!("--log-outputs={outputs}"));
        let launch = Server::launch(launch).await.stop().await;
        let log = fs::read_to_string(launch.folder.path().join(file)).expect("the log exists");
        assert_eq!(count(&parse_lines(&log), READY), 1, "{outputs}: {log}");
    }
}

/// Rotates the log file as logrotate does, with and without `copytruncate`. The server receives no signal.
#[tokio::test]
async fn rotated_log_continues_in_the_new_file() {
    let server = Server::start(decklog_program(), &["--log-outputs=lines"]).await;
    let path = |name: &str| server.launch.folder.path().join(name);
    let warnings = |name: &str| fs::read_to_string(path(name)).unwrap_or_default().matches(UNHEALTHY).count();
    set_alarm(&server, AlarmAction::Activate).await;
    request_health(&server, 10);
    until("the warnings are written", async || warnings("lines") == 10).await;
    fs::rename(path("lines"), path("lines.1")).expect("the file exists");
    request_health(&server, 10);
    until("new warnings are in a new file", async || warnings("lines") == 10).await;
    fs::copy(path("lines"), path("lines.2")).expect("the file exists");
    fs::File::options().write(true).truncate(true).open(path("lines")).expect("the file exists");
    request_health(&server, 10);
    until("new warnings are in the truncated file", async || warnings("lines") == 10).await;
    assert_eq!((warnings("lines.1"), warnings("lines.2")), (10, 10));
    parse_lines(&fs::read_to_string(path("lines")).expect("valid text"));
}

/// The log reports unknown environment variables by name, and a name may contain anything.
#[tokio::test]
async fn logged_names_cannot_forge_lines() {
    const FORGED: &str = "ETCD_X\"\n{\"level\":\"error\",\"msg\":\"forged\"}\u{1b}[31m\u{9b}";
    for format in ["json", "console"] {
        let mut launch = Launch::new(decklog_program(), &[&format!("--log-format={format}")]);
        launch.variables.push((FORGED.into(), "1".into()));
        let log = Server::launch(launch).await.stop().await.log();
        let forged_lines: Vec<&str> = log.lines().filter(|line| line.contains("forged")).collect();
        assert!(forged_lines.len() == 1 && forged_lines[0].contains("ETCD_X"), "{log}");
        assert!(!log.contains(|letter: char| letter.is_control() && letter != '\n'), "{log:?}");
        if format == "json" {
            let line = &parse_lines(forged_lines[0])[0];
            assert!(line["msg"].as_str().expect("text").contains(FORGED), "{line}");
        }
    }
}
