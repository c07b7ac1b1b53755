//! Tests upgrading a running cluster from each release. The `released` module tests opening the data that each release
//! wrote.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use decklog::internal::wire::etcdserverpb::maintenance_client::MaintenanceClient;
use decklog::internal::wire::etcdserverpb::{HashKvRequest, StatusRequest};

use crate::cluster::releases::{released_binary, releases_directory};
use crate::support::captured::{CapturedProcess, Output};
use crate::support::peers::peer_or_skip;
use crate::support::server::{Launch, Server, decklog_program};
use crate::support::until::{LIMIT, wait_for_sync};

const PUTS_PER_STEP: usize = 20;

macro_rules! releases {
    ($($test:ident: $commit:literal,)*) => {
        const COMMITS: &[&str] = &[$($commit),*];
        $(
            #[tokio::test]
            async fn $test() {
                upgrade_from($commit).await;
            }
        )*
    };
}

releases! {
    from_f862fe8: "f862fe8",
    from_2b39058: "2b39058",
    from_db0c534: "db0c534",
    from_f7bf632: "f7bf632",
    from_f974248: "f974248",
    from_5d34dfa: "5d34dfa",
    from_3c17404: "3c17404",
    from_6f03ccc: "6f03ccc",
    from_2bd5b45: "2bd5b45",
}

/// Three members that reach each other directly, and etcdctl as their client.
struct Members {
    etcdctl: PathBuf,
    urls: Vec<String>,
    servers: Vec<Server>,
}

impl Members {
    async fn start(binary: &Path, etcdctl: &Path, state: &str) -> Self {
        let mut launches =
            [(); 3].map(|()| Launch::new(binary, &[&format!("--initial-cluster-state={state}")]));
        // `decklog resize` needs names with ordinals.
        let list = [0, 1, 2].map(|member| format!("db-{member}={}", launches[member].peer_url())).join(",");
        for (member, launch) in launches.iter_mut().enumerate() {
            launch.more_flags.extend([format!("--name=db-{member}"), format!("--initial-cluster={list}")]);
        }
        let urls = launches.iter().map(Launch::client_url).collect();
        let members = Self { etcdctl: etcdctl.to_owned(), urls, servers: launches.map(Server::spawn).into() };
        members.wait_until_healthy().await;
        members
    }

    fn try_ctl(&self, endpoints: &[String], words: &str) -> Output {
        run(&self.etcdctl, &format!("--command-timeout=60s --endpoints={} {words}", endpoints.join(",")))
    }

    fn ctl(&self, endpoints: &[String], words: &str) -> Output {
        self.expect_success(words, self.try_ctl(endpoints, words))
    }

    fn expect_success(&self, step: &str, output: Output) -> Output {
        assert_eq!(output.code, Some(0), "{step}: {}\n{}", output.stderr_text(), self.logs());
        output
    }

    fn logs(&self) -> String {
        self.servers.iter().map(|server| server.launch.log()).collect::<Vec<_>>().join("\n")
    }

    /// Waits until all members pass `endpoint health`. That check is a linearizable read, so all members have then
    /// applied all writes.
    async fn wait_until_healthy(&self) {
        let is_healthy = || (self.try_ctl(&self.urls, "endpoint health").code == Some(0)).then_some(());
        assert!(wait_for_sync(is_healthy).await.is_some(), "the members are not healthy:\n{}", self.logs());
    }

    async fn common_hash(&self) -> u32 {
        self.wait_until_healthy().await;
        let mut hashes = Vec::new();
        for server in &self.servers {
            let response =
                MaintenanceClient::new(server.channel.clone()).hash_kv(HashKvRequest::default()).await;
            hashes.push(response.expect("the member has a hash").into_inner().hash);
        }
        assert_eq!(hashes, [hashes[0]; 3], "the members have different hashes");
        hashes[0]
    }

    async fn content(&self) -> (u32, Vec<u8>) {
        (self.common_hash().await, self.ctl(&self.urls[..1], "get --prefix ").stdout)
    }

    /// Overwrites keys, and compacts all but the newest revisions.
    async fn churn(&self, old: &Path, value_bytes: usize) {
        let load = format!("--keys 4000 --total 3000 --seconds 120 --value-size {value_bytes} --warm-up 0");
        self.expect_success("bench", run(old, &format!("bench put --endpoint {} {load}", self.urls[0])));
        let status = MaintenanceClient::new(self.servers[0].channel.clone()).status(StatusRequest {}).await;
        let revision = status.expect("the member answers").into_inner().header.expect("a header").revision;
        self.ctl(&self.urls[..1], &format!("compaction --physical {}", revision - 500));
    }
}

#[test]
fn each_release_has_a_test() {
    let data = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/system/released");
    for entry in fs::read_dir(data).expect("the directory is readable") {
        let commit = entry.expect("the entry is readable").file_name();
        assert!(COMMITS.iter().any(|known| commit == *known), "no test upgrades from {commit:?}");
    }
    let releases = releases_directory();
    let has_binary = COMMITS.iter().any(|commit| releases.join(commit).join("decklog.xz").exists());
    assert!(has_binary || !releases.exists(), "{} has no binary at all", releases.display());
}

async fn upgrade_from(commit: &str) {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let Some(old) = released_binary(commit, directory.path()) else { return };
    let Some(etcdctl) = peer_or_skip("upgrades", "etcdctl") else { return };
    rolling_upgrade(Members::start(&old, &etcdctl, "new").await).await;
    if run(&old, "resize --help").stdout_text().contains("decklog resize") {
        upgrade_of_aged_cluster(Members::start(&old, &etcdctl, "auto").await, &old).await;
        println!("an aged cluster keeps its data");
    }
}

/// Upgrades the members one at a time, and checks that no put fails meanwhile.
async fn rolling_upgrade(mut members: Members) {
    let mut puts = 0;
    let mut put_some = |members: &Members| {
        for _ in 0..PUTS_PER_STEP {
            puts += 1;
            members.ctl(&members.urls, &format!("put up/{puts} value"));
        }
    };
    put_some(&members);
    for member in 0..3 {
        let stopped = members.servers.remove(member).stop().await;
        put_some(&members);
        members.servers.insert(member, Server::spawn(upgraded(stopped)));
        members.wait_until_healthy().await;
        put_some(&members);
    }
    for url in members.urls.chunks(1) {
        let keys = members.ctl(url, "get up/ --prefix --keys-only").stdout_text();
        assert_eq!(keys.split_whitespace().count(), puts, "the keys at {url:?}");
    }
    members.common_hash().await;
}

/// Upgrades a cluster that uses auto mode, and has a stored desired size and holes in its block files. All members are
/// killed, and two of them restart with the new binary.
async fn upgrade_of_aged_cluster(mut members: Members, old: &Path) {
    members.expect_success("resize", run(old, &format!("resize 3 --endpoints {}", members.urls.join(","))));
    for value_bytes in [5000, 300, 9000] {
        members.churn(old, value_bytes).await;
    }
    let before = members.content().await;
    members.servers.iter().for_each(|server| server.signal("KILL"));
    let killed: Vec<_> = members.servers.drain(..).map(Server::kill).collect();
    for (member, launch) in killed.into_iter().enumerate() {
        members.servers.push(Server::spawn(if member < 2 { upgraded(launch) } else { launch }));
    }
    assert!(members.content().await == before, "the upgrade has changed the data");
    members.churn(old, 2000).await;
    members.common_hash().await;
}

fn upgraded(launch: Launch) -> Launch {
    Launch { program: decklog_program().to_owned(), ..launch }
}

/// Runs `binary` with `words` split at every space, so a trailing space adds an empty argument.
fn run(binary: &Path, words: &str) -> Output {
    let output = CapturedProcess::run(Command::new(binary).args(words.split(' ')), "", LIMIT * 3);
    output.unwrap_or_else(|error| panic!("{words}: {error}"))
}
