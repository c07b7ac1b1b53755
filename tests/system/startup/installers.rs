//! Replays the flags and variables of the installers in docs/replacing-etcd.md, which `installers.txt` lists.

use std::fs::{self, File};
use std::path::Path;
use std::process::Command;

use rcgen::{KeyPair, PKCS_RSA_SHA256};
use tempfile::TempDir;

use super::run_in;
use crate::support::captured::Output;
use crate::support::peers::peer_or_skip;
use crate::support::ports::free_port;
use crate::support::server::{Process, decklog_program};
use crate::support::until::wait_for_sync;
use crate::tls;

const INSTALLERS: &str = include_str!("installers.txt");
/// etcd 3.6 flags, each with its name in etcd 3.5, which the tests run.
const IN_3_5: [(&str, &str); 3] = [
    ("--feature-gates=InitialCorruptCheck", "--experimental-initial-corrupt-check"),
    ("--feature-gates=CompactHashCheck", "--experimental-compact-hash-check-enabled"),
    ("--watch-progress", "--experimental-watch-progress"),
];

/// A machine as an installer has prepared it.
struct Node {
    installer: &'static str,
    settings: String,
    client_url: String,
    peer_url: String,
    dir: TempDir,
}

impl Node {
    fn all() -> impl Iterator<Item = Self> {
        INSTALLERS.split("\n\n").skip(1).map(|section| {
            let (installer, settings) = section.split_once('\n').expect("a name and settings");
            let (dir, authority) = tls::authority();
            if settings.contains("jwt") {
                let key = KeyPair::generate_for(&PKCS_RSA_SHA256).expect("a key pair");
                fs::write(authority.file("jwt.key"), key.serialize_pem()).expect("the file can be written");
                fs::write(authority.file("jwt.pub"), key.public_key_pem()).expect("the file can be written");
            }
            let [client, peer, other] = [(); 3].map(|()| format!("127.0.0.1:{}", free_port()));
            let settings =
                settings.replace("{client}", &client).replace("{peer}", &peer).replace("{other}", &other);
            let scheme = if settings.contains("https") { "https" } else { "http" };
            let [client_url, peer_url] = [client, peer].map(|address| format!("{scheme}://{address}"));
            Self { installer, settings, client_url, peer_url, dir }
        })
    }

    /// Starts the server, and waits until it is healthy.
    async fn start(&self, binary: &Path, more_flags: &[&str]) -> Process {
        let (dir, mut settings) = (self.dir.path(), self.settings.clone());
        if binary != decklog_program() {
            settings = IN_3_5.iter().fold(settings, |text, (new, old)| text.replace(new, old));
        }
        // k0s uses the existence of `member/snap/db` to detect that a node has already joined.
        let left_out = if dir.join("data/member/snap/db").exists() { "first:" } else { "later:" };
        let lines = settings.lines().filter(|line| !line.starts_with(left_out) && !line.starts_with('#'));
        let mut command = Command::new(binary);
        for word in lines.flat_map(|line| line.split(' ')).filter(|word| !word.ends_with(':')) {
            match word.split_once('=').filter(|_| word.starts_with("ETCD")) {
                Some((name, value)) => command.env(name, value),
                None => command.arg(word),
            };
        }
        let log = File::create(dir.join("log")).expect("a log file");
        command
            .args(more_flags)
            .current_dir(dir)
            .stdout(log.try_clone().expect("a second handle"))
            .stderr(log);
        let mut process = Process(command.spawn().expect("the program starts"));
        let is_healthy = wait_for_sync(|| match process.status() {
            Some(_) => Some(false),
            None => (self.try_run(decklog_program(), "ctl endpoint health").code == Some(0)).then_some(true),
        });
        let log = || fs::read_to_string(dir.join("log")).unwrap_or_default();
        assert_eq!(is_healthy.await, Some(true), "{}, {binary:?}: {}", self.installer, log());
        process
    }

    fn try_run(&self, binary: &Path, words: &str) -> Output {
        let mut variables = vec![
            ("ETCDCTL_ENDPOINTS", self.client_url.as_str()),
            ("ETCDCTL_API", "3"),
            ("ETCDCTL_COMMAND_TIMEOUT", "30s"),
        ];
        if self.client_url.starts_with("https") {
            variables.extend([
                ("ETCDCTL_CACERT", "pki/ca.crt"),
                ("ETCDCTL_CERT", "pki/client.crt"),
                ("ETCDCTL_KEY", "pki/client.key"),
            ]);
        }
        run_in(self.dir.path(), binary, &words.split(' ').collect::<Vec<_>>(), &variables)
    }

    fn run(&self, binary: &Path, words: &str) -> String {
        let output = self.try_run(binary, words);
        assert_eq!(output.code, Some(0), "{}, {words}: {}", self.installer, output.stderr_text());
        output.stdout_text()
    }

    fn ctl(&self, words: &str) -> String {
        self.run(decklog_program(), &format!("ctl {words}"))
    }

    fn wipe(&self) {
        fs::remove_dir_all(self.dir.path().join("data")).expect("the data directory exists");
    }
}

/// etcd and Decklog each bootstrap a cluster. Decklog then starts on that data, which is a migration or a restart,
/// respectively.
#[tokio::test]
async fn installers_get_the_same_member_as_from_etcd() {
    let Some(etcd) = peer_or_skip("installers_get_the_same_member_as_from_etcd", "etcd") else { return };
    for node in Node::all() {
        let mut seen = Vec::new();
        for first_binary in [etcd.as_path(), decklog_program()] {
            let server = node.start(first_binary, &[]).await;
            node.ctl("put key value");
            seen.push(node.ctl("member list"));
            drop(server);
            let server = node.start(decklog_program(), &["--take-over=true"]).await;
            assert_eq!(node.ctl("get key"), "key\nvalue\n", "{}", node.installer);
            seen.push(node.ctl("member list"));
            // These are kubespray's checks, and its backup before a restart.
            for words in
                ["endpoint --cluster status", "endpoint --cluster health", "snapshot save snapshot.db"]
            {
                node.ctl(words);
            }
            drop(server);
            node.wipe();
        }
        assert!(
            seen.iter().all(|list| *list == seen[0] && list.contains(&node.client_url)),
            "{}: {seen:?}",
            node.installer
        );
    }
}

/// Talos's runbook copies `member/snap/db`, and Talos restores that file with the library of etcdutl.
#[tokio::test]
async fn snap_db_is_no_snapshot_and_talos_recovers_from_a_rescue() {
    let Some(etcdutl) = peer_or_skip("the recovery of Talos", "etcdutl") else { return };
    let node = Node::all().find(|node| node.installer == "Talos").expect("the list has Talos");
    let server = node.start(decklog_program(), &[]).await;
    node.ctl("put key value");
    drop(server);
    node.run(Path::new("cp"), "-r data copy");
    node.wipe();
    assert_ne!(node.try_run(&etcdutl, "snapshot status copy/member/snap/db").code, Some(0));

    node.run(decklog_program(), "rescue copy db.snapshot");
    node.run(&etcdutl, "snapshot status db.snapshot");
    let member =
        format!("--name=one --initial-cluster=one={0} --initial-advertise-peer-urls={0}", node.peer_url);
    node.run(&etcdutl, &format!("snapshot restore db.snapshot --data-dir=data {member}"));
    let _server = node.start(decklog_program(), &[]).await;
    assert_eq!(node.ctl("get key"), "key\nvalue\n");
}
