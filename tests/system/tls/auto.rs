//! Tests the self-signed certificates of `--auto-tls`, and etcdctl with TLS.

use std::fs;
use std::process::Command;

use super::{authority, get, with_tls};
use crate::support::captured::CapturedProcess;
use crate::support::http_client;
use crate::support::peers::peer_or_skip;
use crate::support::server::{Launch, Server, decklog_program};
use crate::support::until::{LIMIT, until};
use decklog::internal::net::TlsArguments;

#[tokio::test]
async fn auto_tls_creates_and_keeps_a_certificate() {
    let (_dir, authority) = authority();
    let (mut launch, url) = with_tls(decklog_program(), &authority, &[]);
    launch.more_flags.retain(|flag| !flag.contains("cert-file") && !flag.contains("key-file"));
    launch.more_flags.push("--auto-tls".to_owned());
    let mut first_certificate = None;
    for _ in 0..2 {
        let server = Server::launch(launch).await;
        let insecure = TlsArguments { insecure_skip_tls_verify: true, ..TlsArguments::default() };
        assert_eq!(get(&url, &insecure).await.as_deref(), Ok("HTTP/1.1 200"));
        assert!(get(&url, &TlsArguments::default()).await.is_err(), "the CA is unknown");
        // As with etcd, clients can use this file as their CA.
        let file = server.launch.data_dir().join("fixtures/client/cert.pem");
        let trusting = TlsArguments { cacert: Some(file.clone()), ..TlsArguments::default() };
        assert_eq!(get(&url, &trusting).await.as_deref(), Ok("HTTP/1.1 200"));
        let certificate = fs::read(&file).expect("the file exists");
        assert_eq!(*first_certificate.get_or_insert(certificate.clone()), certificate);
        launch = server.stop().await;
    }
}

#[tokio::test]
async fn the_peer_certificate_is_labelled_with_its_own_flag() {
    let mut launch = Launch::new(decklog_program(), &["--peer-auto-tls"]);
    Launch::form_cluster([&mut launch], "https");
    let server = Server::launch(launch).await;
    let expiry = r#"decklog_certificate_not_after_timestamp_seconds{certificate="peer-auto-tls"}"#;
    until("the expiry is reported", async || {
        http_client::get(server.launch.client_port, "/metrics").body.contains(expiry)
    })
    .await;
}

#[tokio::test]
async fn etcdctl_works_with_tls() {
    let Some(etcdctl) = peer_or_skip("etcdctl_works_with_tls", "etcdctl") else { return };
    let (_dir, authority) = authority();
    let ca = authority.file("ca.crt");
    let flags = [format!("--trusted-ca-file={ca}"), "--client-cert-auth".to_owned()];
    let (launch, url) = with_tls(decklog_program(), &authority, &flags.each_ref().map(String::as_str));
    let server = Server::launch(launch).await;
    let run = |args: &[&str]| {
        let mut command = Command::new(&etcdctl);
        let files = [("cacert", "ca.crt"), ("cert", "client.crt"), ("key", "client.key")];
        command.args(files.map(|(flag, file)| format!("--{flag}={}", authority.file(file))));
        let output = CapturedProcess::run(command.arg(format!("--endpoints={url}")).args(args), "", LIMIT);
        output.expect("etcdctl ends in time").stdout_text()
    };
    assert_eq!(run(&["put", "a", "b"]), "OK\n");
    assert_eq!(run(&["get", "a"]), "a\nb\n");
    run(&["compact", "2"]);
    // The log line of an administrative request includes the client's Common Name.
    assert!(server.launch.log().contains(r#"(\"client\")"#), "{}", server.launch.log());
}
