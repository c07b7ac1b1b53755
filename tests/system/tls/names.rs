//! Tests which certificate names each port accepts, and the log output about these access controls.

use super::{authority, client_tls, get, with_tls};
use crate::support::certificates::CertificateOptions;
use crate::support::peers::peer_or_skip;
use crate::support::server::{Server, decklog_program};
use crate::support::until::until;

#[tokio::test]
async fn allowed_names_in_a_file_keep_other_clients_out() {
    let (dir, authority) = authority();
    authority.sign("stranger", &CertificateOptions::default());
    let etcd = peer_or_skip("allowed_names_in_a_file_keep_other_clients_out", "etcd");
    for binary in [Some(decklog_program().to_owned()), etcd].into_iter().flatten() {
        let (mut launch, url) = with_tls(&binary, &authority, &[]);
        let settings = serde_json::json!({
            "data-dir": launch.data_dir(),
            "listen-peer-urls": launch.peer_url(),
            "listen-client-urls": format!("{},{url}", launch.client_url()),
            "advertise-client-urls": url,
            "client-transport-security": {
                "cert-file": authority.file("server.crt"),
                "key-file": authority.file("server.key"),
                "trusted-ca-file": authority.file("ca.crt"),
                "allowed-cn": ["server", "client"],
            },
        });
        let file = dir.path().join("settings.json");
        std::fs::write(&file, settings.to_string()).expect("the file can be written");
        launch.more_flags = vec![format!("--config-file={}", file.display())];
        let _server = Server::launch(launch).await;
        until("the client is served", async || get(&url, &client_tls(&authority, "client")).await.is_ok())
            .await;
        assert!(get(&url, &client_tls(&authority, "stranger")).await.is_err(), "{}", binary.display());
    }
}

#[tokio::test]
async fn the_log_shows_protections_and_an_open_peer_port() {
    let (_dir, authority) = authority();
    let [root, child, peer_cas, password] =
        ["root.crt", "child.crt", "peers.crt", "password"].map(|name| authority.file(name));
    let [(root_params, root_key), (child_params, child_key)] = ["root", "child"].map(|name| {
        let mut params = rcgen::CertificateParams::default();
        params.distinguished_name.push(rcgen::DnType::CommonName, name);
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        (params, rcgen::KeyPair::generate().expect("a key"))
    });
    std::fs::write(&root, root_params.self_signed(&root_key).expect("signed").pem()).expect("written");
    let signed = child_params.signed_by(&child_key, &rcgen::Issuer::new(root_params, root_key));
    std::fs::write(&child, signed.expect("signed").pem()).expect("written");
    std::fs::write(&password, "secret").expect("written");
    std::fs::copy(authority.file("ca.crt"), &peer_cas).expect("copied");
    let flags = [
        format!("--trusted-ca-file={child}"),
        format!("--peer-trusted-ca-file={peer_cas}"),
        format!("--initial-root-password-file={password}"),
    ];
    let (launch, _) = with_tls(decklog_program(), &authority, &flags.each_ref().map(String::as_str));
    let _process = launch.spawn();
    until("it warns", async || launch.log().contains("the peer URLs do not require a certificate")).await;
    let (log, shared) = (launch.log(), "the peer port trusts the client CA");
    for field in [r#""peer_tls":false"#, r#""backup":false"#, r#""auto_compaction":false"#, r#""users":true"#]
    {
        assert!(log.contains(field) && !log.contains(shared), "{field}: {log}");
    }
    std::fs::rename(root, peer_cas).expect("replaced");
    until("it notices the issuer of the clients' CA", async || launch.log().contains(shared)).await;
}
