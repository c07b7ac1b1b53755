//! Tests that `decklog open` serves the data of its source without modifying the source, and refuses invalid sources.

use std::fs;
use std::path::Path;
use std::process::Command;

use decklog::internal::wire::etcdserverpb::alarm_request::AlarmAction;
use decklog::internal::wire::etcdserverpb::maintenance_client::MaintenanceClient;
use decklog::internal::wire::etcdserverpb::{AlarmRequest, AlarmType};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

use super::{Sandbox, assert_refused, grant_lease, output, succeeds};
use crate::support::peers::peer_or_skip;
use crate::support::seeds::seed;
use crate::support::server::{Server, decklog_program};
use crate::support::until::until;

const ALL: &str = "get / --prefix -w json";

/// Extracts the revision and the key-value pairs from the JSON output of `ctl get`.
fn state(output: &str) -> (Value, Value) {
    let range: Value = serde_json::from_str(output).expect("JSON");
    (range["header"]["revision"].clone(), range["kvs"].clone())
}

/// Lists the name and status change time of everything under `path`, and the checksum of each file.
fn fingerprint(path: &Path) -> String {
    let mut find = Command::new("find");
    find.arg(path).args(["-printf", "%p %C@\n", "-type", "f", "-exec", "cksum", "{}", "+"]);
    succeeds(&mut find).stdout_text()
}

async fn check_snapshot_of(binary: &Path) {
    let (sandbox, server) = (Sandbox::new(), Server::start(binary, &["--bcrypt-cost=4"]).await);
    let url = server.launch.client_url();
    grant_lease(&server.channel, 7, 600).await;
    sandbox.ctl(&url, "put /a 1; put /a 2; put /b 1 --lease=7; compact 3 --physical; del /a; put /c 1");
    sandbox.ctl(&url, "user add root:secret; user grant-role root root");
    let read = |endpoint: &str| {
        let hash: Value =
            serde_json::from_str(&sandbox.ctl(endpoint, "endpoint hashkv -w json")).expect("JSON");
        let hash = hash[0]["HashKV"]["hash"].as_u64().expect("a hash");
        (
            hash,
            state(&sandbox.ctl(endpoint, ALL)),
            sandbox.ctl(endpoint, "get /a --rev=3; lease list; user list"),
        )
    };
    let expected = read(&url);
    let (action, alarm) = (AlarmAction::Activate.into(), AlarmType::Nospace.into());
    let alarm = AlarmRequest { action, member_id: 1, alarm };
    MaintenanceClient::new(server.channel.clone()).alarm(alarm).await.expect("raised");
    sandbox.ctl(&url, "auth enable; --user=root:secret --dial-timeout=60s snapshot save saved");
    let before = fingerprint(&sandbox.path("saved"));

    let copy = sandbox.open("saved");
    assert!(copy.banner.starts_with("Opened saved: revision 6, keys: 2."), "{}", copy.banner);
    assert_eq!(read(&copy.endpoint), expected);
    assert_eq!(sandbox.ctl(&copy.endpoint, "alarm list"), "");
    let lease: Value =
        serde_json::from_str(&sandbox.ctl(&copy.endpoint, "lease timetolive 7 -w json")).expect("JSON");
    assert!(lease["ttl"].as_i64() > Some(100 * 365 * 24 * 3600), "{lease}");
    assert_eq!(fingerprint(&sandbox.path("saved")), before);
}

#[tokio::test]
async fn a_snapshot_keeps_its_data_despite_users_alarms_and_leases() {
    check_snapshot_of(decklog_program()).await;
    if let Some(etcd) = peer_or_skip("a_snapshot_keeps_its_data_despite_users_alarms_and_leases", "etcd") {
        check_snapshot_of(&etcd).await;
    }
}

#[tokio::test]
async fn a_copy_shows_no_quota() {
    let sandbox = Sandbox::with_snapshot().await;
    let copy = sandbox.open("saved");
    let status = sandbox.ctl(&copy.endpoint, "endpoint status");
    assert!(status.contains("%, 18 EB, "), "{status}");
}

#[tokio::test]
async fn an_etcd_database_opens_only_after_etcd_stops() {
    let binaries =
        ["etcd", "etcdctl"].map(|name| peer_or_skip("an_etcd_database_opens_only_after_etcd_stops", name));
    let [Some(etcd), Some(etcdctl)] = binaries else { return };
    let (sandbox, server) = (Sandbox::new(), Server::start(&etcd, &[]).await);
    sandbox.ctl(&server.launch.client_url(), "put a 1");
    let mut open = sandbox.command("open");
    open.arg(server.launch.data_dir()).arg("--").arg(etcdctl).args(["get", "a", "--command-timeout=60s"]);
    assert_refused(&mut open, "in use by a running server");
    let launch = server.stop().await;
    let before = fingerprint(&launch.data_dir());
    let output = succeeds(&mut open);
    assert_eq!(output.stdout_text(), "a\n1\n");
    assert!(output.stderr_text().contains("etcd's WAL may contain newer writes"), "{output:?}");
    assert_eq!(fingerprint(&launch.data_dir()), before);
    for subdir in ["member", "member/snap"] {
        assert_refused(sandbox.command("open").arg(launch.data_dir().join(subdir)), "/member/snap/db");
    }
}

#[tokio::test]
async fn a_database_without_keys_points_to_the_v2_api() {
    let (sandbox, server) = (Sandbox::new(), Server::start(decklog_program(), &[]).await);
    sandbox.ctl(&server.launch.client_url(), "snapshot save saved");
    let stderr = succeeds(&mut sandbox.command("open saved -- true")).stderr_text();
    assert!(stderr.contains("v2 API") && stderr.contains("keys: 0"), "{stderr}");
}

#[tokio::test]
async fn random_restore_points_match_recorded_reads_despite_member_variables() {
    let (mut random, sandbox) = (StdRng::seed_from_u64(seed()), Sandbox::new());
    let backup = sandbox.path("backup");
    let server = Server::start(decklog_program(), &[&format!("--backup-to={}", backup.display())]).await;
    let url = server.launch.client_url();
    let has_full_backup =
        async || output(&mut sandbox.command("restore --from backup --dry-run")).code == Some(0);
    until("the backup has a base", has_full_backup).await;
    grant_lease(&server.channel, 7, 600).await;
    let mut recorded = Vec::new();
    for step in 0..20 {
        let key = random.random_range(0..4);
        let changes =
            [format!("del /{key}"), format!("put /{key} {step}"), format!("put /{key} x --lease=7")];
        sandbox.ctl(&url, &changes[random.random_range(0..changes.len())]);
        recorded.push(state(&sandbox.ctl(&url, ALL)));
    }
    sandbox.ctl(&url, "put last 1; user add root --no-password; user grant-role root root; auth enable");
    let is_saved =
        async || output(&mut sandbox.command("backup changes backup")).stdout_text().contains("root");
    until("the backup has all keys", is_saved).await;
    let launch = server.stop().await;

    let before = [fingerprint(&backup), fingerprint(&launch.data_dir())];
    let open = |flag: &str, words: &str| {
        let mut command =
            sandbox.command(&format!("open backup {flag} -- decklog ctl --command-timeout=60s {words}"));
        command.env("ETCD_BACKUP_TO", &backup).env("ETCD_DATA_DIR", launch.data_dir());
        command.env("ETCD_INITIAL_CLUSTER_STATE", "auto").env("ETCDCTL_ENDPOINTS", &url);
        succeeds(command.env("ETCDCTL_CACERT", "missing").env("ETCDCTL_API", "2")).stdout_text()
    };
    for _ in 0..4 {
        let expected = &recorded[random.random_range(0..recorded.len())];
        assert_eq!(&state(&open(&format!("--revision={}", expected.0), ALL)), expected);
    }
    assert_eq!(open("--writable", "del last"), "1\n");
    assert_eq!(state(&open("--timeline=1", "get last -w json")).1[0]["version"], json!(1));
    assert_eq!([fingerprint(&backup), fingerprint(&launch.data_dir())], before);
    assert_refused(sandbox.command("open").arg(launch.data_dir()), "decklog rescue");
}

#[tokio::test]
async fn an_invalid_source_fails_with_one_line_and_changes_nothing() {
    let (sandbox, target) = (Sandbox::with_snapshot().await, Server::start(decklog_program(), &[]).await);
    let into = format!("restore --prefix=a --into={} --from", target.launch.client_url());
    let assert_both_fail = |source: &str, reason: &str| {
        assert_refused(&mut sandbox.command(&format!("open {source}")), reason);
        assert_refused(&mut sandbox.command(&format!("{into} {source}")), reason);
    };
    let saved = fs::read(sandbox.path("saved")).expect("the snapshot exists");
    let mut flipped = saved.clone();
    flipped[9000] ^= 1;
    for (bytes, reason) in [
        (&flipped[..], "does not match its digest"),
        (&saved[..saved.len() - 1], "truncated"),
        (&saved[..saved.len() - 33], "truncated"),
        (&saved[..8192], "truncated"),
        (b"", "the file is empty"),
        (b"\xfd7zXZ", "with unxz"),
        (b"some text", "is not an etcd snapshot"),
    ] {
        fs::write(sandbox.path("bad"), bytes).expect("written");
        assert_both_fail("bad", reason);
    }
    fs::create_dir(sandbox.path("empty")).expect("created");
    assert_both_fail("empty", "there is no backup");
    assert_both_fail(".", "specify the file, such as ./saved");
    assert_both_fail("missing", "No such file");
    assert_both_fail("saved --time=2020-01-01T00:00Z", "this is a snapshot");
    assert!(sandbox.copy_dirs().is_empty());
    assert_eq!(target.metric("etcd_mvcc_put_total"), 0.0);
}
