//! Tests the command lines, startup and shutdown of `decklog gateway` and `decklog grpc-proxy`.

use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::Command;

use super::{proxied, put};
use crate::cluster::members::channel;
use crate::support::captured::{CapturedProcess, Output};
use crate::support::peers::peer_or_skip;
use crate::support::ports::free_port;
use crate::support::server::{Server, decklog_program};
use crate::support::until::{LIMIT, until};

fn run(binary: &Path, words: &str) -> Output {
    CapturedProcess::run(Command::new(binary).args(words.split(' ')), "", LIMIT).expect("the command ends")
}

/// Starts a proxy that must fail, and returns its single line on stderr. `PORT` in `words` stands for the listener's
/// port.
pub(super) fn startup_error(words: &str) -> String {
    let (command, flags) = words.split_once(" start").expect("the words have a verb");
    let endpoints = if flags.contains("--endpoints") { "" } else { " --endpoints=unix:///none" };
    let words = format!("{command} start --listen-addr=127.0.0.1:PORT{endpoints}{flags}");
    let output = run(decklog_program(), &words.replace("PORT", &free_port().to_string()));
    let text = output.stderr_text();
    assert_eq!((output.code, text.lines().count()), (Some(1), 1), "{words}: {text}");
    text
}

#[test]
fn mistakes_are_refused_in_one_line() {
    let common_cases = [
        ("--endpoints=http://127.0.0.1:PORT", "is this proxy itself"),
        ("--endpoints=localhost:PORT", "is this proxy itself"),
        ("--endpoints=0.0.0.0:PORT", "is this proxy itself"),
        ("--endpoints=", "no endpoints found"),
        ("--endpoints=127.0.0.1", "expected HOST:PORT"),
        ("--endpoints=127.0.0.1:99999", "expected HOST:PORT"),
        ("--endpoints=ftp://127.0.0.1:1", "expected HOST:PORT"),
        ("--listen-addr=127.0.0.1", "set --listen-addr to a free HOST:PORT"),
    ];
    let grpc_cases = [
        ("--resolver-prefix=a --resolver-ttl=9", "--resolver-prefix is not supported: remove it"),
        ("--experimental-leasing-prefix=a", "--experimental-leasing-prefix is not supported"),
        ("--experimental-serializable-ordering", "use linearizable reads"),
        ("--cert=a", "set both"),
        ("--cacert=/nowhere", "--cacert /nowhere"),
        ("--cert-file=a", "--key-file"),
        ("--trusted-ca-file=a", "--cert-file"),
        ("--metrics-addr=https://127.0.0.1:0", "--cert-file"),
        ("--metrics-addr=http://127.0.0.1:PORT", "set --metrics-addr to a free HOST:PORT"),
        ("--auto-tls --tls-min-version=TLS1.3 --tls-max-version=TLS1.2", "greater than max version"),
        ("--auto-tls --listen-cipher-suites=NONE", "--listen-cipher-suites"),
        ("--auto-tls --self-signed-cert-validity=0", "number of years"),
    ];
    for (command, rows) in
        [("gateway", &common_cases[..]), ("grpc-proxy", &common_cases), ("grpc-proxy", &grpc_cases)]
    {
        for (flags, expected) in rows {
            let line = startup_error(&format!("{command} start {flags}"));
            assert!(line.contains(expected), "{command} {flags}: {line}");
        }
    }
}

#[test]
fn every_etcd_flag_is_known() {
    let Some(etcd) = peer_or_skip("every_etcd_flag_is_known", "etcd") else { return };
    for command in ["gateway", "grpc-proxy"] {
        let help = run(&etcd, &format!("{command} start --help")).stdout_text();
        let flags = help.lines().filter_map(|line| line.trim().strip_prefix("--")?.split(' ').next());
        let flags: Vec<_> = flags.collect();
        assert!(flags.len() > 5, "{help}");
        for flag in flags {
            let text = run(decklog_program(), &format!("{command} start --{flag}=0 --none")).stderr_text();
            assert!(!text.contains(&format!("unknown flag: --{flag}")) && text.contains("Error"), "{text}");
        }
    }
}

#[tokio::test]
async fn flags_without_effect_get_a_warning() {
    let flags = [
        "--endpoints-auto-sync-interval=1m",
        "--grpc-keepalive-min-time=1s",
        "--enable-pprof",
        "--experimental-enable-grpc-logging",
        "--tls-min-version=TLS1.3",
        "--client-crl-file=/nowhere",
    ];
    let (_server, proxy) = proxied(&flags).await;
    for name in flags.iter().filter_map(|flag| flag.split('=').next()) {
        assert!(proxy.log().contains(&format!("{name} has no effect")), "{name}: {}", proxy.log());
    }
}

/// Hosts often set etcdctl's environment variables for all processes. The proxies must not take their identity or
/// endpoints from those variables.
#[tokio::test]
async fn proxies_start_and_stop_under_a_systemd_unit_for_etcd() {
    let server = Server::start(decklog_program(), &[]).await;
    let socket = server.launch.folder.path().join("notify");
    let systemd = UnixDatagram::bind(&socket).expect("a free path");
    systemd.set_nonblocking(true).expect("a socket has this option");
    for name in ["gateway", "grpc-proxy"] {
        let address = format!("127.0.0.1:{}", free_port());
        let mut command = Command::new(decklog_program());
        command.args([name, "--endpoints", &server.launch.client_url(), "--insecure-discovery=false"]);
        command.args(["start", "--listen-addr", &address]).env("NOTIFY_SOCKET", &socket);
        command.envs([("ETCDCTL_CACERT", "/nowhere"), ("ETCDCTL_ENDPOINTS", "unix:///nowhere")]);
        let (process, mut message) = (CapturedProcess::spawn(&mut command), [0; 7]);
        until("systemd is told", async || systemd.recv(&mut message).is_ok()).await;
        assert_eq!(&message, b"READY=1");
        put(&channel(&format!("http://{address}")), "a", "1").await.expect("written");
        process.signal("TERM");
        assert_eq!(process.wait_for_end(LIMIT).expect("it ends").code, Some(0));
    }
}
