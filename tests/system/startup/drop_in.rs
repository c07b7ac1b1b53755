//! Tests that existing etcd configurations start Decklog: kubeadm's flags, etcd's sample file, and the environment
//! variables of packages and images.

use std::fs;

use decklog::internal::wire::etcdserverpb::LeaseGrantRequest;
use decklog::internal::wire::etcdserverpb::lease_client::LeaseClient;

use crate::support::certificates::Authority;
use crate::support::peers::peer_or_skip;
use crate::support::ports::free_port;
use crate::support::server::{Launch, Server, decklog_program};
use crate::tls;

/// The version-specific flags of kubeadm's static pod before Kubernetes 1.34.
const BEFORE_1_34: &[&str] =
    &["--experimental-initial-corrupt-check=true", "--experimental-watch-progress-notify-interval=5s"];
const SINCE_1_34: &[&str] =
    &["--feature-gates=InitialCorruptCheck=true", "--watch-progress-notify-interval=5s"];

/// Returns kubeadm's flags for the first control-plane node, on loopback, plus a client URL without TLS.
fn kubeadm(launch: &Launch, authority: &Authority, version_flags: &[&str]) -> Vec<String> {
    let secure_client = format!("https://127.0.0.1:{}", free_port());
    let peer = format!("https://127.0.0.1:{}", launch.peer_port);
    let mut flags = vec![
        format!("--advertise-client-urls={secure_client}"),
        format!("--cert-file={}", authority.file("server.crt")),
        "--client-cert-auth=true".to_owned(),
        format!("--data-dir={}", launch.folder.path().join("var-lib-etcd").display()),
        format!("--initial-advertise-peer-urls={peer}"),
        format!("--initial-cluster=node-1={peer}"),
        format!("--key-file={}", authority.file("server.key")),
        format!("--listen-client-urls={secure_client},{}", launch.client_url()),
        format!("--listen-metrics-urls=http://127.0.0.1:{}", free_port()),
        format!("--listen-peer-urls={peer}"),
        "--name=node-1".to_owned(),
        format!("--peer-cert-file={}", authority.file("server.crt")),
        "--peer-client-cert-auth=true".to_owned(),
        format!("--peer-key-file={}", authority.file("server.key")),
        format!("--peer-trusted-ca-file={}", authority.file("ca.crt")),
        "--snapshot-count=10000".to_owned(),
        format!("--trusted-ca-file={}", authority.file("ca.crt")),
    ];
    flags.extend(version_flags.iter().map(ToString::to_string));
    flags
}

#[tokio::test]
async fn kubeadm_flags_start_a_server() {
    let (_dir, authority) = tls::authority();
    for minor in 28..=34 {
        let version_flags = if minor < 34 { BEFORE_1_34 } else { SINCE_1_34 };
        let mut launch = Launch::new(decklog_program(), &[]);
        launch.more_flags = kubeadm(&launch, &authority, version_flags);
        let launch = Server::launch(launch).await.stop().await;
        let log = launch.log();
        let deprecated = log.lines().filter(|line| line.contains("is deprecated: use --")).count();
        assert_eq!(deprecated, if minor < 34 { 2 } else { 0 }, "Kubernetes 1.{minor}: {log}");
        let data = launch.folder.path().join("var-lib-etcd/member/wal");
        assert!(data.is_dir(), "Kubernetes 1.{minor}: {log}");
    }
}

/// The file has the keys and values of the sample files of etcd 3.3 to 3.7, and a data directory.
#[tokio::test]
async fn etcd_sample_file_starts_a_server() {
    let mut launch = Launch::new(decklog_program(), &[]);
    let (client, peer) = (launch.client_url(), format!("http://127.0.0.1:{}", launch.peer_port));
    let security = "  ca-file:\n  cert-file:\n  key-file:\n  client-cert-auth: false\n  trusted-ca-file:\n  auto-tls: false\n";
    let text = format!(
        "name: 'default'\ndata-dir: data\nwal-dir:\nsnapshot-count: 10000\nheartbeat-interval: 100\nelection-timeout: 1000\n\
         quota-backend-bytes: 0\nlisten-peer-urls: {peer}\nlisten-client-urls: {client}\nmax-snapshots: 5\nmax-wals: 5\n\
         cors:\ninitial-advertise-peer-urls: {peer}\nadvertise-client-urls: {client}\ndiscovery:\n\
         discovery-fallback: 'proxy'\ndiscovery-proxy:\ndiscovery-srv:\ninitial-cluster:\n\
         initial-cluster-token: 'etcd-cluster'\ninitial-cluster-state: 'new'\nstrict-reconfig-check: false\n\
         enable-v2: true\nenable-pprof: true\nproxy: 'off'\nproxy-failure-wait: 5000\nproxy-refresh-interval: 30000\n\
         proxy-dial-timeout: 1000\nproxy-write-timeout: 5000\nproxy-read-timeout: 0\n\
         client-transport-security:\n{security}peer-transport-security:\n{security}self-signed-cert-validity: 1\n\
         debug: false\nlog-level: debug\nlogger: zap\nlog-package-levels:\nlog-outputs: [stderr]\n\
         force-new-cluster: false\nauto-compaction-mode: periodic\nauto-compaction-retention: \"1\"\ncipher-suites: [\n  \
         TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,\n  TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384\n]\n\
         tls-min-version: 'TLS1.2'\ntls-max-version: 'TLS1.3'\n"
    );
    let path = launch.folder.path().join("etcd.conf.yml");
    fs::write(&path, text).expect("the file can be written");
    launch.more_flags = vec![format!("--config-file={}", path.display())];
    let log = Server::launch(launch).await.stop().await.log();
    let warnings =
        |flag: &str| log.lines().filter(|line| line.contains(&format!("\"{flag} has no effect"))).count();
    for flag in ["enable-pprof", "discovery-fallback"] {
        assert_eq!(warnings(flag), 1, "{flag}: {log}");
    }
}

#[tokio::test]
async fn package_variables_start_a_server() {
    let mut launch = Launch::new(decklog_program(), &[]);
    for (name, value) in [
        ("ETCD_ENABLE_V2", "true"),
        ("ETCD_UNSUPPORTED_ARCH", "arm64"),
        ("ETCD_UNSAFE_NO_FSYNC", "true"),
        ("ETCD_LOG_LEVEL", "INFO"),
        ("ETCD_AUTO_TLS", "false"),
        ("ETCD_ELECTION_TIMEOUT", "1000\n"),
        ("ETCD_CORS", ""),
    ] {
        launch.variables.push((name.into(), value.into()));
    }
    let log = Server::launch(launch).await.stop().await.log();
    let warnings = super::warnings(&log);
    assert_eq!(warnings.len(), 1, "{log}");
    assert!(warnings[0].contains("--unsafe-no-fsync is set"), "{log}");
}

/// The shortest TTL is one and a half election timeouts, in whole heartbeats.
#[tokio::test]
async fn shortest_lease_matches_etcd() {
    let slow = ["--heartbeat-interval=1000", "--election-timeout=5000"];
    let etcd = peer_or_skip("shortest_lease_matches_etcd", "etcd");
    for binary in [Some(decklog_program().to_owned()), etcd].into_iter().flatten() {
        let server = Server::start(&binary, &slow).await;
        let request = LeaseGrantRequest { ttl: 1, id: 0 };
        let granted = LeaseClient::new(server.channel.clone())
            .lease_grant(request)
            .await
            .expect("the lease is granted");
        assert_eq!(granted.into_inner().ttl, 7, "{}", binary.display());
    }
}
