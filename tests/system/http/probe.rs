//! Tests `decklog health`, the probe for containers, which prints one line and sets an exit code. It also works with
//! etcd.

use std::net::TcpListener;
use std::process::Command;
use std::time::Duration;

use decklog::internal::wire::etcdserverpb::alarm_request::AlarmAction;
use decklog::internal::wire::etcdserverpb::maintenance_client::MaintenanceClient;
use decklog::internal::wire::etcdserverpb::{AlarmRequest, AlarmType};

use crate::support::captured::CapturedProcess;
use crate::support::peers::peer_or_skip;
use crate::support::server::{Server, decklog_program};

/// Runs `decklog health`. Returns its exit code, stdout and stderr.
fn probe(args: &[&str]) -> (Option<i32>, String, String) {
    let mut command = Command::new(decklog_program());
    let output = CapturedProcess::run(command.arg("health").args(args), "", Duration::from_secs(60));
    let output = output.unwrap_or_else(|error| panic!("{args:?}: {error}"));
    (output.code, output.stdout_text(), output.stderr_text())
}

fn healthy(url: &str) -> (Option<i32>, String, String) {
    (Some(0), format!("{url} is healthy\n"), String::new())
}

fn not_healthy(line: &str) -> (Option<i32>, String, String) {
    (Some(1), String::new(), format!("decklog health: {line}\n"))
}

#[tokio::test]
async fn probe_reports_the_health_in_one_line() {
    let server = Server::start(decklog_program(), &[]).await;
    let url = server.launch.client_url();
    assert_eq!(probe(&["--endpoint", &url]), healthy(&url));
    assert_eq!(probe(&["--endpoint", url.trim_start_matches("http://")]), healthy(&url));
    let raise =
        AlarmRequest { action: AlarmAction::Activate.into(), member_id: 1, alarm: AlarmType::Nospace.into() };
    MaintenanceClient::new(server.channel.clone()).alarm(raise).await.expect("the alarm is raised");
    assert_eq!(probe(&["--endpoint", &url]), not_healthy(&format!("{url} is unhealthy: ALARM NOSPACE")));
    server.stop().await;
    let refused = format!("{url} cannot be reached: Connection refused (os error 111)");
    assert_eq!(probe(&["--endpoint", &url]), not_healthy(&refused));
}

#[tokio::test]
async fn probe_works_with_etcd() {
    let Some(etcd) = peer_or_skip("probe_works_with_etcd", "etcd") else {
        return;
    };
    let server = Server::start(&etcd, &[]).await;
    let url = server.launch.client_url();
    assert_eq!(probe(&["--endpoint", &url]), healthy(&url));
}

#[test]
fn probe_stops_at_its_timeout() {
    // The kernel accepts connections, but nothing responds.
    let silent = TcpListener::bind("127.0.0.1:0").expect("a port");
    let url = format!("http://{}", silent.local_addr().expect("an address"));
    let timed_out = not_healthy(&format!("{url} did not respond in time"));
    assert_eq!(probe(&["--endpoint", &url, "--timeout", "0.2"]), timed_out);
}

#[test]
fn probe_refuses_invalid_flags() {
    let missing = probe(&["--endpoint", "https://127.0.0.1:2379", "--cacert", "none.crt"]);
    assert_eq!(missing, not_healthy("cannot read --cacert none.crt: No such file or directory (os error 2)"));
    let path = probe(&["--endpoint", "http://127.0.0.1:2379/x"]);
    assert_eq!(path, not_healthy("\"http://127.0.0.1:2379/x\": URL must not contain a path"));
    for time in ["0", "-1", "NaN", "1e300"] {
        let (code, stdout, stderr) = probe(&[&format!("--timeout={time}")]);
        assert_eq!((code, stdout.as_str()), (Some(1), ""), "{time}");
        assert!(stderr.starts_with("decklog health: --timeout"), "{stderr}");
    }
}
