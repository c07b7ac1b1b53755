//! Tests that the tools that log in use TLS whenever etcdctl does, so that no password crosses the network in plain
//! text by accident.

use std::path::Path;
use std::process::Command;

use tokio::io::AsyncReadExt;
use tokio::net::TcpListener;
use tokio::time::timeout;

use crate::support::captured::CapturedProcess;
use crate::support::peers::peer_or_skip;
use crate::support::server::{Server, decklog_program};
use crate::support::until::LIMIT;
use crate::tls::{authority, with_tls};

/// The first byte of a TLS handshake. HTTP/2 begins with a letter.
const HANDSHAKE: u8 = 22;

/// Each case has a URL scheme, flags or environment variables, and whether the connection must use TLS. The tools run
/// in the directory that contains `ca.crt`.
const CASES: [(&str, &str, bool); 10] = [
    ("", "--cacert=ca.crt", true),
    ("", "ETCDCTL_CACERT=ca.crt", true),
    ("", "--cert=client.crt --key=client.key", true),
    ("", "ETCDCTL_CERT=client.crt --key=client.key", true),
    ("", "--insecure-transport=false", true),
    ("", "ETCDCTL_INSECURE_TRANSPORT=false", true),
    ("HTTPS://", "", true),
    ("", "", false),
    ("", "ETCDCTL_CACERT= ETCDCTL_CERT=", false),
    ("http://", "--cacert=ca.crt", false),
];

/// Builds a command that runs in `dir`. Words that start with `ETCDCTL_` become environment variables.
fn command(binary: &Path, dir: &str, words: &str) -> Command {
    let mut command = Command::new(binary);
    for word in words.split_whitespace() {
        match word.split_once('=').filter(|_| word.starts_with("ETCDCTL_")) {
            Some((name, value)) => command.env(name, value),
            None => command.arg(word),
        };
    }
    command.current_dir(dir);
    command
}

/// Runs a tool against a bare listener for each case, and checks whether it starts a TLS handshake. `tool` holds the
/// arguments, and ends with the endpoint flag.
async fn check_cases(binary: &Path, tool: &str, cases: &[(&str, &str, bool)]) {
    let (_dir, authority) = authority();
    for (scheme, flags, has_tls) in cases {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = listener.local_addr().expect("it is bound");
        let words = format!("{tool}={scheme}{address} --user=root:secret {flags}");
        let _running = CapturedProcess::spawn(&mut command(binary, &authority.file(""), &words));
        let first = timeout(LIMIT, async { listener.accept().await?.0.read_u8().await }).await;
        let first = first.unwrap_or_else(|_| panic!("{words}: no connection")).expect("the tool sends");
        assert_eq!(first == HANDSHAKE, *has_tls, "{} {words}", binary.display());
    }
}

#[tokio::test]
async fn tools_use_tls_when_etcdctl_does() {
    check_cases(decklog_program(), "snapshot save file --endpoints", &CASES).await;
    check_cases(decklog_program(), "ctl get key --endpoints", &CASES).await;
    let cases: Vec<_> =
        CASES.into_iter().filter(|case| !case.1.to_lowercase().contains("transport")).collect();
    check_cases(decklog_program(), "bench put --endpoint", &cases).await;
    if let Some(etcdctl) = peer_or_skip("tools_use_tls_when_etcdctl_does", "etcdctl") {
        check_cases(&etcdctl, "snapshot save file --endpoints", &CASES).await;
    }
}

#[tokio::test]
async fn variables_of_etcdctl_reach_a_secure_server() {
    let (_dir, authority) = authority();
    let trusted = format!("--trusted-ca-file={}", authority.file("ca.crt"));
    let (launch, url) = with_tls(decklog_program(), &authority, &[&trusted]);
    let server = Server::launch(launch).await;
    let run = |words: &str| {
        let mut command = command(decklog_program(), &authority.file(""), words);
        let output = CapturedProcess::run(&mut command, "", LIMIT).expect("the tool ends");
        (output.code, output.stderr_text())
    };
    let variables = "ETCDCTL_CACERT=ca.crt ETCDCTL_CERT=client.crt ETCDCTL_KEY=client.key";
    let (address, plain) = (url.trim_start_matches("https://"), server.launch.client_url());
    for words in [
        format!("{variables} snapshot save file --endpoints={url}"),
        format!("{variables} snapshot save file --endpoints={address}"),
        format!("{variables} health --endpoint={url}"),
        format!("ETCDCTL_CACERT=missing.crt health --endpoint={plain}"),
    ] {
        assert_eq!(run(&words), (Some(0), String::new()), "{words}");
    }
    let (code, text) = run(&format!("{variables} snapshot save file --endpoints={plain}"));
    assert!(code == Some(0) && text.contains("the TLS flags have no effect"), "{text}");
    let (code, text) = run(&format!("snapshot save file --endpoints={}", plain.replace("http", "htps")));
    assert!(code == Some(1) && text.contains("it is not a valid http"), "{text}");
}
