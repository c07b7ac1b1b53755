//! Tests configuration files: YAML and JSON, durations with units and in nanoseconds, and invalid contents.

use std::fs;
use std::path::Path;

use super::{assert_refused, list_names, run_in};
use crate::support::server::{Launch, Server, decklog_program};
use decklog::internal::wire::etcdserverpb::MemberListRequest;
use decklog::internal::wire::etcdserverpb::cluster_client::ClusterClient;

/// Starts a server with all settings in a configuration file. `text` builds the file from the client URL, the peer URL
/// and the working directory.
async fn serve(text: impl Fn(&str, &str, &Path) -> String) -> Server {
    let mut launch = Launch::new(decklog_program(), &[]);
    let path = launch.folder.path().join("config");
    let peer_url = format!("http://127.0.0.1:{}", launch.peer_port);
    fs::write(&path, text(&launch.client_url(), &peer_url, launch.folder.path()))
        .expect("the file can be written");
    launch.more_flags = vec![format!("--config-file={}", path.display())];
    Server::launch(launch).await
}

/// The server's name in the member list.
async fn name_of(server: &Server) -> String {
    let mut cluster = ClusterClient::new(server.channel.clone());
    let list =
        cluster.member_list(MemberListRequest { linearizable: true }).await.expect("the members are listed");
    list.into_inner().members.remove(0).name
}

#[tokio::test]
async fn yaml_durations_have_units() {
    let server = serve(|client, peer, dir| {
        format!(
            "name: from-yaml\ndata-dir: {}/yaml-data\nlisten-client-urls: {client}\nadvertise-client-urls: {client}\n\
             listen-peer-urls: {peer}\ninitial-advertise-peer-urls: {peer}\ninitial-cluster: from-yaml={peer}\n\
             # Comments, numbers, booleans, durations, and a block without effect.\n\
             heartbeat-interval: 50\nelection-timeout: 500\npre-vote: true\n\
             watch-progress-notify-interval: 1m30s\ngrpc-keepalive-interval: 2h\nlog-level: info\n\
             client-transport-security:\n  cert-file:\n  client-cert-auth: false\n",
            dir.display()
        )
    })
    .await;
    assert_eq!(name_of(&server).await, "from-yaml");
    assert!(server.launch.folder.path().join("yaml-data/member/wal").is_dir());
    // As in etcd, a file overrides all other flags. One warning reports that.
    let warnings = server.launch.log().lines().filter(|line| line.contains("all other etcd flags")).count();
    assert_eq!(warnings, 1, "{}", server.launch.log());
    server.stop().await;
}

#[tokio::test]
async fn json_durations_are_nanoseconds() {
    let server = serve(|client, peer, dir| {
        format!(
            r#"{{"name": "from-json", "data-dir": "{}/json-data", "listen-client-urls": "{client}",
                "advertise-client-urls": "{client}", "listen-peer-urls": ["{peer}"],
                "initial-advertise-peer-urls": "{peer}", "initial-cluster": "from-json={peer}",
                "watch-progress-notify-interval": 600000000000, "quota-backend-bytes": -1}}"#,
            dir.display()
        )
    })
    .await;
    assert_eq!(name_of(&server).await, "from-json");
    server.stop().await;
}

/// Windows saves files in UTF-16. Values such as `on` and `0x32` come from YAML 1.1.
#[tokio::test]
async fn utf_16_and_yaml_1_1_are_accepted() {
    let mut launch = Launch::new(decklog_program(), &[]);
    let (client, peer) = (launch.client_url(), format!("http://127.0.0.1:{}", launch.peer_port));
    let text = format!(
        "Name: no\r\ndata-dir: data\r\nlisten-client-urls: {client}\r\nadvertise-client-urls: {client}\r\n\
         listen-peer-urls: {peer}\r\ninitial-advertise-peer-urls: {peer}\r\ninitial-cluster: no={peer}\r\n\
         pre-vote: on\r\nheartbeat-interval: 0x32\r\nquota-backend-bytes: 8_589_934_592 # 8 GiB\r\n"
    );
    let bytes = [0xff, 0xfe].into_iter().chain(text.encode_utf16().flat_map(u16::to_le_bytes));
    let path = launch.folder.path().join("config");
    fs::write(&path, bytes.collect::<Vec<u8>>()).expect("the file can be written");
    launch.more_flags = vec![format!("--config-file={}", path.display())];
    let server = Server::launch(launch).await;
    assert_eq!(name_of(&server).await, "no");
    server.stop().await;
}

/// Invalid configuration files, each with the expected error.
const REFUSED: &[(&str, &str)] = &[
    ("nmae: one\n", "line 1: unknown key \"nmae\": did you mean name?"),
    ("ETCD_NAME: one\n", "line 1: unknown key \"ETCD_NAME\": did you mean name?"),
    (
        "name: one\nlisten-client-url: http://127.0.0.1:1\n",
        "line 2: unknown key \"listen-client-url\": did you mean listen-client-urls?",
    ),
    ("no-such-thing: 1\n", "line 1: unknown key \"no-such-thing\": keys must match the flag names in --help"),
    ("name: one\n\nwal-dir: x\nname: two\n", "line 4: \"name\" is already set on line 1: keep one of them"),
    ("name: one\n---\nname: two\n", "line 3: a second YAML document begins here: keep only one"),
    ("discovery-password=secret: x\n", "line 1: a colon and a space must follow the key"),
    ("discovery-password secret: x\n", "line 1: a colon and a space must follow the key"),
    ("discovery-config:\n  password=secret: x\n", "line 2: a colon and a space must follow the key"),
    ("name: one\0", "line 1: the file is not UTF-8: save it in that encoding"),
    (
        "grpc-keepalive-interval: soon\n",
        "line 1: invalid value \"soon\" for grpc-keepalive-interval: it must be a duration with a unit, such as 10s or \
         1h30m",
    ),
    (
        "quota-backend-bytes: 8G\n",
        "line 1: invalid value \"8G\" for quota-backend-bytes: it must be a whole number of bytes; 8G is 8000000000",
    ),
    ("name: {a: 1}\n", "line 1: \"name\" takes one value"),
    (
        "client-transport-security:\n  cert-file: c\n",
        "line 2: cert-file is set without key-file: TLS requires both",
    ),
    (
        "listen-client-urls: http://127.0.0.1:1\n",
        "line 1: advertise-client-urls is required when listen-client-urls is set explicitly",
    ),
    (
        "name: one\nelection-timeout: 400\n",
        "line 2: election-timeout[400ms] should be at least as 5 times as heartbeat-interval[100ms]",
    ),
];

#[test]
fn invalid_files_are_refused() {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let file = dir.path().join("config");
    let path = file.display();
    let flag = format!("--config-file={path}");
    for (text, reason) in REFUSED {
        fs::write(&file, text).expect("the file can be written");
        let line = format!("cannot use the configuration file {path}: {reason}");
        assert_refused(&run_in(dir.path(), decklog_program(), &[&flag], &[]), &line);
        let by_variable = [("ETCD_CONFIG_FILE", file.to_str().expect("the folder's name is UTF-8"))];
        assert_refused(&run_in(dir.path(), decklog_program(), &[], &by_variable), &line);
    }
    fs::write(&file, b"name: one\nwal-dir: gr\xf6\xdfe\n").expect("the file can be written");
    let line = "line 2: the file is not UTF-8: save it in that encoding";
    let output = run_in(dir.path(), decklog_program(), &[&flag], &[]);
    assert_refused(&output, &format!("cannot use the configuration file {path}: {line}"));
    assert_eq!(list_names(dir.path()), ["config"]);
}

#[test]
fn syntax_errors_give_the_line_but_do_not_quote_the_file() {
    let dir = tempfile::tempdir().expect("a temporary folder");
    for (text, cause) in [
        ("name: [one\n", "line 1: unclosed bracket '['"),
        ("- name\n- one\n", "line 1: it must be a map of flag names to values"),
        ("ETCD_DISCOVERY_PASSWORD=secret\n", "line 1: it must be a map of flag names to values"),
        (
            "name: one\ndiscovery-password: secret: two\n",
            "line 2: mapping values are not allowed in this context",
        ),
        ("name: one\ndiscovery-password: @secret\n", "line 2: unexpected character"),
        ("name: one\ndiscovery-password: *secret\n", "line 2: reference to unknown value"),
    ] {
        fs::write(dir.path().join("config"), text).expect("the file can be written");
        let line = format!(
            "cannot use the configuration file config: {cause}: write each setting as \"key: value\", align the keys, \
             and quote values with punctuation"
        );
        assert_refused(&run_in(dir.path(), decklog_program(), &["--config-file=config"], &[]), &line);
    }
}

#[test]
fn a_missing_file_is_reported() {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let output = run_in(dir.path(), decklog_program(), &["--config-file=none.yaml"], &[]);
    let line = "cannot use the configuration file none.yaml: No such file or directory (os error 2)";
    assert_refused(&output, line);
    assert_eq!(list_names(dir.path()), Vec::<String>::new());
}

#[tokio::test]
async fn password_and_backup_variables_apply_despite_a_config_file() {
    let mut launch = Launch::new(decklog_program(), &[]);
    let path = |name: &str| launch.folder.path().join(name);
    let keys: Vec<_> = launch.args().iter().map(|flag| flag[2..].replacen('=', ": ", 1)).collect();
    std::fs::write(path("c.yml"), keys.join("\n")).expect("the file can be written");
    std::fs::write(path("pw"), "secret").expect("the file can be written");
    let variables = [
        ("ETCD_CONFIG_FILE", "c.yml"),
        ("ETCD_BACKUP_TO", "bk"),
        ("ETCD_INITIAL_ROOT_PASSWORD_FILE", "pw"),
        ("ETCD_WAL_DIR", "wal"),
    ];
    launch.variables = variables.map(|(name, file)| (name.into(), path(file).into())).into();
    let _process = launch.spawn();
    crate::support::until::until("the server is ready", async || launch.log().contains("ready to serve"))
        .await;
    for expected in [r#""users":true"#, r#""auto_compaction":false,"backup":true"#, "ETCD_WAL_DIR is ignored"]
    {
        assert!(launch.log().contains(expected), "{expected}: {}", launch.log());
    }
}
