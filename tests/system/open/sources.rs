//! A copy has the data of its source, and leaves that as it is. What is no source is refused.

use std::fs;
use std::path::Path;
use std::process::Command;

use decklog::wire::etcdserverpb::alarm_request::AlarmAction;
use decklog::wire::etcdserverpb::maintenance_client::MaintenanceClient;
use decklog::wire::etcdserverpb::{AlarmRequest, AlarmType};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use serde_json::{Value, json};

use super::{Desk, grant, is_refused, output, succeeds};
use crate::support::peers::peer_or_skip;
use crate::support::seeds::seed;
use crate::support::server::{Server, decklog_program};
use crate::support::until::until;

const ALL: &str = "get / --prefix -w json";

/// The revision and the pairs in the output of `ALL`.
fn state(output: &str) -> (Value, Value) {
    let range: Value = serde_json::from_str(output).expect("JSON");
    (range["header"]["revision"].clone(), range["kvs"].clone())
}

/// The name, the time of the last change, and the checksum of all below a path.
fn fingerprint(path: &Path) -> String {
    let mut find = Command::new("find");
    find.arg(path).args(["-printf", "%p %C@\n", "-type", "f", "-exec", "cksum", "{}", "+"]);
    succeeds(&mut find).stdout_text()
}

async fn check_snapshot_of(program: &Path) {
    let (desk, server) = (Desk::new(), Server::start(program, &["--bcrypt-cost=4"]).await);
    let url = server.launch.client_url();
    grant(&server.channel, 7, 600).await;
    desk.ctl(&url, "put /a 1; put /a 2; put /b 1 --lease=7; compact 3 --physical; del /a; put /c 1");
    desk.ctl(&url, "user add root:secret; user grant-role root root");
    let read = |endpoint: &str| {
        let hash: Value = serde_json::from_str(&desk.ctl(endpoint, "endpoint hashkv -w json")).expect("JSON");
        let hash = hash[0]["HashKV"]["hash"].as_u64().expect("a hash");
        (hash, state(&desk.ctl(endpoint, ALL)), desk.ctl(endpoint, "get /a --rev=3; lease list; user list"))
    };
    let expected = read(&url);
    let (action, alarm) = (AlarmAction::Activate.into(), AlarmType::Nospace.into());
    let alarm = AlarmRequest { action, member_id: 1, alarm };
    MaintenanceClient::new(server.channel.clone()).alarm(alarm).await.expect("raised");
    desk.ctl(&url, "auth enable; --user=root:secret --dial-timeout=60s snapshot save saved");
    let before = fingerprint(&desk.path("saved"));

    let copy = desk.open("saved");
    assert!(copy.greeting.starts_with("Opened saved: revision 6, keys: 2."), "{}", copy.greeting);
    assert_eq!(read(&copy.endpoint), expected);
    assert_eq!(desk.ctl(&copy.endpoint, "alarm list"), "");
    let lease: Value =
        serde_json::from_str(&desk.ctl(&copy.endpoint, "lease timetolive 7 -w json")).expect("JSON");
    assert!(lease["ttl"].as_i64() > Some(100 * 365 * 24 * 3600), "{lease}");
    assert_eq!(fingerprint(&desk.path("saved")), before);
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
    let desk = Desk::with_snapshot().await;
    let copy = desk.open("saved");
    let status = desk.ctl(&copy.endpoint, "endpoint status");
    assert!(status.contains("%, 18 EB, "), "{status}");
}

#[tokio::test]
async fn the_database_of_etcd_opens_only_after_its_stop() {
    let programs =
        ["etcd", "etcdctl"].map(|name| peer_or_skip("the_database_of_etcd_opens_only_after_its_stop", name));
    let [Some(etcd), Some(etcdctl)] = programs else { return };
    let (desk, server) = (Desk::new(), Server::start(&etcd, &[]).await);
    desk.ctl(&server.launch.client_url(), "put a 1");
    let mut open = desk.command("open");
    open.arg(server.launch.data_dir()).arg("--").arg(etcdctl).args(["get", "a", "--command-timeout=60s"]);
    is_refused(&mut open, "in use by a running server");
    let launch = server.stop().await;
    let before = fingerprint(&launch.data_dir());
    let output = succeeds(&mut open);
    assert_eq!(output.stdout_text(), "a\n1\n");
    assert!(output.stderr_text().contains("etcd's WAL may contain newer writes"), "{output:?}");
    assert_eq!(fingerprint(&launch.data_dir()), before);
    for folder in ["member", "member/snap"] {
        is_refused(desk.command("open").arg(launch.data_dir().join(folder)), "/member/snap/db");
    }
}

#[tokio::test]
async fn a_database_without_keys_points_to_the_v2_api() {
    let (desk, server) = (Desk::new(), Server::start(decklog_program(), &[]).await);
    desk.ctl(&server.launch.client_url(), "snapshot save saved");
    let said = succeeds(&mut desk.command("open saved -- true")).stderr_text();
    assert!(said.contains("v2 API") && said.contains("keys: 0"), "{said}");
}

#[tokio::test]
async fn random_moments_equal_the_recorded_reads_in_the_shell_of_a_member() {
    let (mut random, desk) = (StdRng::seed_from_u64(seed()), Desk::new());
    let backup = desk.path("backup");
    let server = Server::start(decklog_program(), &[&format!("--backup-to={}", backup.display())]).await;
    let url = server.launch.client_url();
    let has_base = async || output(&mut desk.command("restore --from backup --dry-run")).code == Some(0);
    until("the backup has a base", has_base).await;
    grant(&server.channel, 7, 600).await;
    let mut recorded = Vec::new();
    for step in 0..20 {
        let key = random.random_range(0..4);
        let changes =
            [format!("del /{key}"), format!("put /{key} {step}"), format!("put /{key} x --lease=7")];
        desk.ctl(&url, &changes[random.random_range(0..changes.len())]);
        recorded.push(state(&desk.ctl(&url, ALL)));
    }
    desk.ctl(&url, "put last 1; user add root --no-password; user grant-role root root; auth enable");
    let is_saved = async || output(&mut desk.command("backup changes backup")).stdout_text().contains("root");
    until("the backup has all keys", is_saved).await;
    let launch = server.stop().await;

    let before = [fingerprint(&backup), fingerprint(&launch.data_dir())];
    let open = |flag: &str, words: &str| {
        let mut command =
            desk.command(&format!("open backup {flag} -- decklog ctl --command-timeout=60s {words}"));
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
    is_refused(desk.command("open").arg(launch.data_dir()), "decklog rescue");
}

#[tokio::test]
async fn a_bad_source_gets_one_line_and_changes_nothing() {
    let (desk, target) = (Desk::with_snapshot().await, Server::start(decklog_program(), &[]).await);
    let into = format!("restore --prefix=a --into={} --from", target.launch.client_url());
    let both_refuse = |source: &str, reason: &str| {
        is_refused(&mut desk.command(&format!("open {source}")), reason);
        is_refused(&mut desk.command(&format!("{into} {source}")), reason);
    };
    let saved = fs::read(desk.path("saved")).expect("the snapshot exists");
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
        fs::write(desk.path("bad"), bytes).expect("written");
        both_refuse("bad", reason);
    }
    fs::create_dir(desk.path("empty")).expect("created");
    both_refuse("empty", "there is no backup");
    both_refuse(".", "specify the file, such as ./saved");
    both_refuse("missing", "No such file");
    both_refuse("saved --time=@1", "this is a snapshot");
    assert!(desk.copies().is_empty());
    assert_eq!(target.metric("etcd_mvcc_put_total"), 0.0);
}
