//! Tests that all listeners have the same rules for certificates, TLS versions and silent clients.

use std::io::{ErrorKind, Read};
use std::net::TcpStream;
use std::process::Command;
use std::time::{Duration, Instant};

use decklog::internal::net::WireProtocol;
use rcgen::ExtendedKeyUsagePurpose;

use super::{authority, client_tls, exchange, get, with_tls};
use crate::support::captured::CapturedProcess;
use crate::support::certificates::{Authority, CertificateOptions};
use crate::support::peers::peer_or_skip;
use crate::support::ports::free_port;
use crate::support::server::{Launch, Server, decklog_program};
use crate::support::until::{LIMIT, until};

/// The flags of the listeners: gRPC, HTTP, metrics and peers.
const LISTENERS: [&str; 4] =
    ["listen-client-urls", "listen-client-http-urls", "listen-metrics-urls", "listen-peer-urls"];

/// The first bytes of an HTTP/2 client.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

/// Refused client certificates, and the reason in the log.
const REFUSED: [(&str, &str); 6] = [
    ("none", "the client has no certificate, but this server requires one"),
    ("stranger", "not signed by a trusted CA"),
    ("expired", "the client's certificate has expired"),
    ("early", "the client's certificate is not valid yet"),
    ("server-only", "its extended key usage lacks clientAuth"),
    ("revoked", "the client's certificate is revoked"),
];

fn sign_all(authority: &Authority) {
    let usages = &[ExtendedKeyUsagePurpose::ServerAuth][..];
    authority.sign("marked-as-ca", &CertificateOptions { is_ca: true, ..CertificateOptions::default() });
    authority.sign("expired", &CertificateOptions { from: -9, to: -1, ..CertificateOptions::default() });
    authority.sign("early", &CertificateOptions { from: 1, to: 9, ..CertificateOptions::default() });
    authority.sign("server-only", &CertificateOptions { usages, ..CertificateOptions::default() });
    authority.sign("revoked", &CertificateOptions { serial: 0xabcd, ..CertificateOptions::default() });
    authority.revoke(&[7, 0xabcd]);
}

/// Prepares a server that requires client certificates, and returns it with an https URL for each listener.
fn with_required_certificates(binary: &std::path::Path, authority: &Authority) -> (Launch, Vec<String>) {
    let mut launch = Launch::new(binary, &[]);
    let urls: Vec<_> = LISTENERS.iter().map(|_| format!("https://127.0.0.1:{}", free_port())).collect();
    let mut flags = vec![
        format!("--listen-client-urls={},{}", launch.client_url(), urls[0]),
        format!("--initial-advertise-peer-urls={}", urls[3]),
        format!("--initial-cluster=one={}", urls[3]),
    ];
    flags.extend((1..4).map(|index| format!("--{}={}", LISTENERS[index], urls[index])));
    for side in ["", "peer-"] {
        flags.extend([
            format!("--{side}cert-file={}", authority.file("server.crt")),
            format!("--{side}key-file={}", authority.file("server.key")),
            format!("--{side}trusted-ca-file={}", authority.file("ca.crt")),
            format!("--{side}client-cert-auth"),
        ]);
    }
    flags.extend(["client", "peer"].map(|side| format!("--{side}-crl-file={}", authority.file("crl.der"))));
    launch.more_flags = flags;
    (launch, urls)
}

#[tokio::test]
async fn listeners_accept_only_valid_certificates() {
    let (dir, authority) = authority();
    sign_all(&authority);
    let other = Authority::new(&dir.path().join("other"));
    other.sign("stranger", &CertificateOptions::default());
    let etcd = peer_or_skip("listeners_accept_only_valid_certificates", "etcd");
    for binary in [Some(decklog_program().to_owned()), etcd].into_iter().flatten() {
        let (launch, urls) = with_required_certificates(&binary, &authority);
        let server = Server::launch(launch).await;
        for (listener, url) in LISTENERS.iter().zip(&urls) {
            let context = format!("{listener} of {}", binary.display());
            for name in ["client", "marked-as-ca"] {
                let tls = client_tls(&authority, name);
                // If `--listen-client-http-urls` is set, etcd serves only gRPC on `--listen-client-urls`.
                let accepted = if *listener == LISTENERS[0] {
                    exchange(url, &tls, (WireProtocol::Http2, PREFACE)).await.map(drop)
                } else {
                    get(url, &tls).await.map(drop)
                };
                assert_eq!(accepted, Ok(()), "{context} refuses {name}");
            }
            for (name, reason) in REFUSED {
                let mut tls = client_tls(if name == "stranger" { &other } else { &authority }, name);
                tls.cacert = Some(authority.file("ca.crt").into());
                if name == "none" {
                    (tls.cert, tls.key) = (None, None);
                }
                let before = server.launch.log().matches(reason).count();
                let refused = get(url, &tls).await;
                assert!(refused.is_err(), "{context} accepts {name}: {refused:?}");
                if binary == decklog_program() {
                    let is_logged = async || server.launch.log().matches(reason).count() > before;
                    until(&format!("{context} logs about {name}: {reason}"), is_logged).await;
                }
            }
            let plain = get(&url.replace("https", "http"), &client_tls(&authority, "client")).await;
            assert!(plain.is_err(), "{context} accepts plain text: {plain:?}");
        }
        if binary == decklog_program() {
            let logged =
                || server.launch.log().matches("uses plain text, but this port accepts only TLS").count();
            until("the log reports it for each listener", async || logged() == LISTENERS.len()).await;
        }
    }
}

/// In etcd, unfinished handshakes blocked all other clients until a handshake deadline was added.
#[tokio::test]
async fn silent_clients_do_not_block_others() {
    let (_dir, authority) = authority();
    let (launch, url) = with_tls(decklog_program(), &authority, &[]);
    let server = Server::launch(launch).await;
    let address = url.trim_start_matches("https://");
    let mut silent: Vec<_> = (0..300).map(|_| TcpStream::connect(address).expect("connected")).collect();
    let started = Instant::now();
    get(&url, &client_tls(&authority, "client")).await.expect("the server answers");
    assert!(started.elapsed() < Duration::from_secs(5), "after {:?}", started.elapsed());
    // The silent clients are disconnected after ten seconds.
    let last = silent.pop().expect("there are 300");
    last.set_read_timeout(Some(LIMIT)).expect("a limit");
    let end = tokio::task::spawn_blocking(move || (&last).read(&mut [0])).await.expect("no panic");
    assert_eq!(end.ok(), Some(0));
    assert!(started.elapsed() > Duration::from_secs(8), "after {:?}", started.elapsed());
    assert!(server.launch.log().contains("did not finish the TLS handshake within 10 s"));
}

/// The server limits the number of concurrent handshakes, and closes the oldest when the limit is exceeded.
#[tokio::test]
async fn oldest_handshake_is_closed_at_the_concurrency_limit() {
    let (_dir, authority) = authority();
    let (launch, url) = with_tls(decklog_program(), &authority, &[]);
    let server = Server::launch(launch).await;
    decklog::internal::server::use_all_files().expect("the limit can be raised");
    let address = url.trim_start_matches("https://");
    let started = Instant::now();
    let silent: Vec<_> = (0..1050).map(|_| TcpStream::connect(address).expect("connected")).collect();
    get(&url, &client_tls(&authority, "client")).await.expect("the server answers");
    let mut first = &silent[0];
    first.set_read_timeout(Some(LIMIT)).expect("a limit");
    assert_eq!(first.read(&mut [0]).ok(), Some(0));
    assert!(started.elapsed() < Duration::from_secs(8), "after {:?}", started.elapsed());
    until("the log reports the limit", async || server.launch.log().contains("the slowest of 1000")).await;
    // The newest connections are still open.
    let last = &silent[1049];
    last.set_nonblocking(true).expect("a socket");
    assert_eq!(last.peek(&mut [0]).map_err(|error| error.kind()), Err(ErrorKind::WouldBlock));
}

/// During a migration from plain text to TLS, one address may accept both.
#[tokio::test]
async fn one_address_accepts_plain_text_and_tls() {
    let (_dir, authority) = authority();
    let (mut launch, _) = with_tls(decklog_program(), &authority, &[]);
    let (plain, secure) = (launch.client_url(), launch.client_url().replace("http", "https"));
    launch.more_flags.push(format!("--listen-client-urls={plain},{secure}"));
    let server = Server::launch(launch).await;
    for url in [plain, secure] {
        assert_eq!(
            get(&url, &client_tls(&authority, "client")).await.as_deref(),
            Ok("HTTP/1.1 200"),
            "{url}"
        );
    }
    drop(server);
}

#[tokio::test]
async fn only_allowed_versions_and_suites_are_accepted() {
    let (_dir, authority) = authority();
    let etcd = peer_or_skip("only_allowed_versions_and_suites_are_accepted", "etcd");
    let suite = "--cipher-suites=TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256";
    for binary in [Some(decklog_program().to_owned()), etcd].into_iter().flatten() {
        for (flags, offered, is_accepted) in [
            (vec![], "-tls1_1", false),
            (vec![], "-tls1_2", true),
            (vec!["--tls-max-version=TLS1.3"], "-tls1_3", true),
            (vec!["--tls-min-version=TLS1.3", "--tls-max-version=TLS1.3"], "-tls1_2", false),
            (vec!["--tls-max-version=TLS1.2"], "-tls1_3", false),
            (vec![suite], "-tls1_2 -cipher ECDHE-ECDSA-AES128-GCM-SHA256", true),
            (vec![suite], "-tls1_2 -cipher ECDHE-ECDSA-AES256-GCM-SHA384", false),
        ] {
            let (launch, url) = with_tls(&binary, &authority, &flags);
            let server = Server::launch(launch).await;
            let mut openssl = Command::new("openssl");
            openssl.args(["s_client", "-connect", url.trim_start_matches("https://")]);
            let output =
                CapturedProcess::run(openssl.args(offered.split(' ')), "", LIMIT).expect("openssl ends");
            let has_connected = output.stdout_text().contains("BEGIN CERTIFICATE");
            assert_eq!(has_connected, is_accepted, "{} {flags:?} {offered}: {output:?}", binary.display());
            drop(server);
        }
    }
}
