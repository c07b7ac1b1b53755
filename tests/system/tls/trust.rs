//! Presents generated certificate chains to etcd and Decklog: on the client port, on the peer port, and as the server
//! in an outgoing connection. Decklog must accept nothing that etcd refuses. Each server starts once, with the roots of
//! all chains in its CA file.

mod chains;
mod changes;
mod issue;

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use decklog::internal::net::{Target, TlsArguments, WireProtocol};
use rand::SeedableRng;
use rand::rngs::StdRng;
use rcgen::{CertificateParams, KeyPair, PKCS_ECDSA_P256_SHA256};
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::version::{TLS12, TLS13};
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::{authority, with_tls};
use crate::support::certificates::Authority;
use crate::support::peers::peer_or_skip;
use crate::support::seeds::{cases, seed};
use crate::support::server::{Launch, Server, decklog_program};
use crate::support::until::LIMIT;
use chains::Chain;

/// The certificate changes that only etcd accepts, each with the message that Decklog logs.
/// docs/internals/compatibility.md lists these differences.
const DIFFERENCES: [(&str, &str); 5] = [
    ("RSA 1024", WEAK_KEY),
    ("P-224", WEAK_KEY),
    ("requireExplicitPolicy", POLICIES),
    ("requireExplicitPolicy later", POLICIES),
    ("anyPolicy mapped", POLICIES),
];
const WEAK_KEY: &str = "has a weak or unknown key: use RSA with 2048";
const POLICIES: &str = "requires validation of certificate policies";

/// Messages that Decklog must log for chains that etcd also refuses. The log line gives the certificate and the cause.
const CAUSES: [&str; 7] = [
    "in its chain is not a CA",
    "in its chain has expired",
    "in its chain lacks clientAuth",
    "in its chain lacks keyCertSign",
    "in its chain allows at most 0 CAs",
    "in its chain has name constraints",
    "such as SHA-1: sign it again",
];

const SCENARIOS: [&str; 3] = ["the client port", "the peer port", "a called server"];
/// etcd dials each peer 20 times per second. With this many peers, the test rarely waits for a connection.
const FAKE_PEERS: usize = 16;
/// The number of chains with several random changes, in addition to the systematic ones.
const RANDOM_CHAINS: u64 = 100;

#[tokio::test]
async fn chains_are_validated_as_in_etcd() {
    let Some(etcd) = peer_or_skip("chains_are_validated_as_in_etcd", "etcd") else { return };
    let chains = chains::generate(&mut StdRng::seed_from_u64(seed()), cases(RANDOM_CHAINS) as usize);
    let (_dir, authority) = authority();
    write_files(&authority, &chains);

    let ((etcd_verdicts, _), (decklog_verdicts, log)) = tokio::join!(
        probe_ports(&etcd, &authority, &chains),
        probe_ports(decklog_program(), &authority, &chains)
    );
    let outgoing = tokio::join!(
        probe_etcd_dialer(&etcd, &authority, &chains),
        probe_decklog_dialer(&authority, &chains)
    );
    let (mut wrong, mut seen) = (Vec::new(), BTreeSet::new());
    let verdicts = etcd_verdicts.into_iter().zip(decklog_verdicts).chain([outgoing]);
    for (scenario, (etcd_verdicts, decklog_verdicts)) in SCENARIOS.iter().zip(verdicts) {
        assert_eq!(
            (&etcd_verdicts[..3], &decklog_verdicts[..3]),
            (&[true; 3][..], &[true; 3][..]),
            "ordinary chains, {scenario}"
        );
        let accepted = decklog_verdicts.iter().filter(|is_accepted| **is_accepted).count();
        println!("{scenario}: {accepted} of {} chains are accepted", chains.len());
        for ((Chain { plan, .. }, by_etcd), by_decklog) in
            chains.iter().zip(etcd_verdicts).zip(decklog_verdicts)
        {
            let known: Vec<_> = DIFFERENCES.iter().filter(|(change, _)| plan.has(change)).collect();
            match (by_etcd, by_decklog) {
                (false, true) => wrong.push(format!("only Decklog accepts, {scenario}: {plan}")),
                (true, false) if known.is_empty() => {
                    wrong.push(format!("only etcd accepts, {scenario}: {plan}"))
                }
                (true, false) if known.len() == 1 => seen.extend(known),
                _ => {}
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
    assert_eq!(seen, DIFFERENCES.iter().collect(), "each known difference exists");
    for words in DIFFERENCES.map(|(_, words)| words).iter().chain(&CAUSES) {
        assert!(log.contains(words), "the log lacks {words:?}");
    }
}

/// Writes a server certificate on the fastest curve, and the CA file `all.crt` with the trusted certificates of all
/// chains. `all.crt` also contains the server certificate, because etcd's gRPC gateway connects to its own server.
fn write_files(authority: &Authority, chains: &[Chain]) {
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).expect("a key");
    let params = CertificateParams::new(["127.0.0.1".to_owned()]).expect("an address");
    let mut text = params.self_signed(&key).expect("a certificate").pem();
    fs::write(authority.file("server.key"), key.serialize_pem()).expect("written");
    fs::write(authority.file("server.crt"), &text).expect("written");
    for der in chains.iter().flat_map(|chain| &chain.trusted) {
        text +=
            &format!("-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n", STANDARD.encode(der));
    }
    fs::write(authority.file("all.crt"), text).expect("written");
}

/// Prepares a member with TLS for clients and peers, and returns it with its client and peer URLs.
fn member(binary: &Path, authority: &Authority) -> (Launch, [String; 2]) {
    let (mut launch, client_url) = with_tls(binary, authority, &["--tls-max-version=TLS1.3"]);
    let peer_url = launch.peer_url().replace("http", "https");
    launch.more_flags.extend([
        format!("--listen-peer-urls={peer_url}"),
        format!("--initial-advertise-peer-urls={peer_url}"),
        format!("--initial-cluster=one={peer_url}"),
        format!("--peer-cert-file={}", authority.file("server.crt")),
        format!("--peer-key-file={}", authority.file("server.key")),
        // The host names in the generated certificates must not be resolved.
        "--experimental-peer-skip-client-san-verification".to_owned(),
    ]);
    for side in ["", "peer-"] {
        let file = format!("--{side}trusted-ca-file={}", authority.file("all.crt"));
        launch.more_flags.extend([file, format!("--{side}client-cert-auth")]);
    }
    (launch, [client_url, peer_url])
}

/// Returns a crypto provider that offers only X25519, the cheapest key exchange.
fn provider() -> Arc<CryptoProvider> {
    Arc::new(CryptoProvider { kx_groups: vec![aws_lc_rs::kx_group::X25519], ..aws_lc_rs::default_provider() })
}

/// Presents each chain as a client certificate, alternating between TLS 1.2 and 1.3. Returns whether the client port
/// and the peer port accept each chain, and the server's log output.
async fn probe_ports(binary: &Path, authority: &Authority, chains: &[Chain]) -> ([Vec<bool>; 2], String) {
    let (launch, urls) = member(binary, authority);
    let server = Server::launch(launch).await;
    let mut roots = RootCertStore::empty();
    roots
        .add(CertificateDer::from_pem_file(authority.file("server.crt")).expect("a CA"))
        .expect("a valid CA");
    let mut verdicts = [Vec::new(), Vec::new()];
    for (number, chain) in chains.iter().enumerate() {
        for (port, url) in urls.iter().enumerate() {
            let config = ClientConfig::builder_with_provider(provider())
                .with_protocol_versions(&[[&TLS12, &TLS13][(number + port) % 2]])
                .expect("a known version")
                .with_root_certificates(roots.clone())
                .with_client_cert_resolver(chain.presented.clone());
            let verdict = timeout(LIMIT, is_served(url, config)).await;
            verdicts[port].push(verdict.unwrap_or_else(|_| panic!("{url} does not answer: {}", chain.plan)));
        }
    }
    (verdicts, server.stop().await.log())
}

async fn is_served(url: &str, config: ClientConfig) -> bool {
    let socket = TcpStream::connect(url.trim_start_matches("https://")).await.expect("the server runs");
    socket.set_nodelay(true).expect("a socket");
    let verdict = async {
        let host = ServerName::try_from("127.0.0.1").expect("an address");
        let mut stream = TlsConnector::from(Arc::new(config)).connect(host, socket).await?;
        stream.write_all(b"GET /version HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n").await?;
        stream.read_u8().await
    };
    verdict.await.is_ok()
}

/// Returns whether etcd accepts each chain from a peer that it dials. The test listens on the URLs of all of etcd's
/// peers, which etcd dials repeatedly.
async fn probe_etcd_dialer(etcd: &Path, authority: &Authority, chains: &[Chain]) -> Vec<bool> {
    let (mut tasks, (sender, calls)) = (JoinSet::new(), mpsc::channel(1));
    let (mut launch, [_, peer_url]) = member(etcd, authority);
    let mut cluster = format!("--initial-cluster=one={peer_url}");
    for number in 0..FAKE_PEERS {
        cluster += &format!(",m{number}={}", listen(&mut tasks, sender.clone()).await);
    }
    launch.more_flags.push(cluster);
    let _etcd = launch.spawn();
    present_chains(chains, calls).await
}

/// Returns whether `Target::connect` accepts each chain from a server. Decklog's members and tools make all their
/// connections this way.
async fn probe_decklog_dialer(authority: &Authority, chains: &[Chain]) -> Vec<bool> {
    let (mut tasks, (sender, calls)) = (JoinSet::new(), mpsc::channel(1));
    let target = Target::of(&listen(&mut tasks, sender).await).expect("a valid URL");
    let arguments =
        TlsArguments { cacert: Some(authority.file("all.crt").into()), ..TlsArguments::default() };
    let tls = arguments.load().expect("the file is valid");
    tasks.spawn(async move {
        loop {
            // The result is ignored here, because the accepting side records whether the handshake succeeded.
            drop(target.connect(&tls, WireProtocol::Members).await);
        }
    });
    present_chains(chains, calls).await
}

/// Listens on a new port, and sends each accepted connection to `calls`. Returns the port's URL.
async fn listen(tasks: &mut JoinSet<()>, calls: mpsc::Sender<TcpStream>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let url = format!("https://{}", listener.local_addr().expect("an address"));
    tasks.spawn(
        async move { while calls.send(listener.accept().await.expect("a caller").0).await.is_ok() {} },
    );
    url
}

/// Presents each chain as the server certificate to one incoming connection, and returns whether each was accepted. If
/// the client disconnects without a TLS alert, the chain is presented to the next connection.
async fn present_chains(chains: &[Chain], mut calls: mpsc::Receiver<TcpStream>) -> Vec<bool> {
    let mut verdicts = Vec::new();
    for chain in chains {
        let mut config = ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&TLS13])
            .expect("a known version")
            .with_no_client_auth()
            .with_cert_resolver(chain.presented.clone());
        config.send_tls13_tickets = 0;
        let acceptor = TlsAcceptor::from(Arc::new(config));
        let verdict = async {
            loop {
                let socket = calls.recv().await.expect("the ports are open");
                let Err(error) = acceptor.accept(socket).await else { return true };
                if error.get_ref().is_some_and(|inner| inner.is::<rustls::Error>()) {
                    return false;
                }
            }
        };
        verdicts.push(timeout(LIMIT, verdict).await.unwrap_or_else(|_| panic!("no caller: {}", chain.plan)));
    }
    verdicts
}
