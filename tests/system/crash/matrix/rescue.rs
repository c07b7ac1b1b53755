//! Tests `decklog rescue` on corrupted data directories. Each rescued snapshot is restored, and compared with the
//! acknowledged writes.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use decklog::internal::wire::etcdserverpb as pb;
use decklog::internal::wire::etcdserverpb::kv_client::KvClient;
use serde_json::{Value, json};

use super::contents::{Contents, Item, put};
use super::files;
use super::flips::aged_member;
use super::test_cluster::TestCluster;
use crate::support::captured::{CapturedProcess, Output};
use crate::support::server::decklog_program;
use crate::support::until::LIMIT;

pub const ACCEPT_ALL: [&str; 2] = ["--keep-unproven", "--allow-no-auth"];
const BLOCKS: &str = "member/store/blocks-0/1";
const SEGMENTS: &str = "member/wal/*.wal";

fn rescue(cluster: &TestCluster, file: &str, flags: &[&str]) -> Output {
    let mut command = Command::new(decklog_program());
    command.arg("rescue").arg(cluster.data(0)).arg(file).args(flags).current_dir(cluster.directory());
    CapturedProcess::run(&mut command, "", LIMIT).expect("the rescue ends")
}

fn assert_refused(cluster: &TestCluster, file: &str, flags: &[&str], text: &str) {
    let output = rescue(cluster, file, flags);
    assert!(output.code == Some(1) && output.stderr_text().contains(text), "{}", output.stderr_text());
    assert!(files::matching(cluster.directory(), &["saved*"]).is_empty(), "a refusal leaves no file");
}

/// Starts a single member with a damaged store, and follows the advice to start again. Returns whether it serves.
pub async fn serves_or_suggests_rescue(cluster: &mut TestCluster) -> bool {
    for _ in 0..2 {
        cluster.start(0);
        let Err(reason) = cluster.check(0).await else { return true };
        if reason.contains("/store") && reason.contains("decklog rescue") {
            return false;
        }
        assert!(reason.contains("start again"), "no cause or no remedy: {reason}");
    }
    panic!("the second start does not name the rescue");
}

/// Runs a rescue and restores its snapshot. Checks that the data directory is unchanged, and that the report accounts
/// for every difference. Returns the report and the restored contents.
pub async fn checked_rescue(cluster: &TestCluster, flags: &[&str]) -> (Value, Contents) {
    let stamp = |path: PathBuf| (path.metadata().and_then(|found| found.modified()).ok(), path);
    let stamps = || files::matching(&cluster.data(0), &["*"]).into_iter().map(stamp).collect::<Vec<_>>();
    let (before, mut restored) = (stamps(), TestCluster::empty(1));
    let file = restored.directory().join("saved.db").display().to_string();
    let output = rescue(cluster, &file, &[flags, &["-w", "json"]].concat());
    assert_eq!(stamps(), before, "the directory has changed");
    let report: Value =
        serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{}", output.stderr_text()));
    assert_eq!(output.code, Some(if report["whole"] == true { 0 } else { 3 }));

    let mut restore = Command::new(decklog_program());
    restore.args(["snapshot", "restore", &file]).args(restored.member_flags(0));
    let output = CapturedProcess::run(&mut restore, "", LIMIT).expect("the restore ends");
    assert_eq!(output.code, Some(0), "{}", output.stderr_text());
    restored.start(0);
    let found = restored.read(0).await.expect("the restored member serves");
    assert_eq!(report["authentication"], found.contains_key(&Item::Authentication));
    for item in cluster.expected.differences(&found) {
        let is_reported = match &item {
            Item::Key(key) if found.contains_key(&item) => {
                flags.contains(&"--keep-unproven") && names(&report, "unproven_keys").contains(&key.as_str())
            }
            Item::Key(key) => {
                ["lost_keys", "unproven_keys"].iter().any(|list| names(&report, list).contains(&key.as_str()))
                    || report["may_lack_other_keys"] == true
            }
            Item::Lease(_) => report["unproven_leases"] == true,
            Item::User(_) => report["unproven_users"] == true,
            Item::Authentication => report["unproven_users"] == true && flags.contains(&"--allow-no-auth"),
        };
        assert!(is_reported && report["whole"] == false, "{item:?} differs, but the report is {report}");
    }
    (report, found)
}

fn names<'a>(report: &'a Value, list: &str) -> Vec<&'a str> {
    report[list].as_array().expect("a list").iter().filter_map(|key| key["key"].as_str()).collect()
}

fn key(name: &str) -> Item {
    Item::Key(name.to_owned())
}

/// Corrupts two bytes at the first occurrence of `text` in a file, which is more than a rescue can repair from the WAL.
fn damage(cluster: &TestCluster, pattern: &str, text: &str) {
    flip_bytes(cluster, pattern, text, 2);
}

fn flip_bytes(cluster: &TestCluster, pattern: &str, text: &str, count: usize) {
    let path = files::matching(&cluster.data(0), &[pattern]).pop().expect("the file exists");
    let mut bytes = fs::read(&path).expect("the file can be read");
    let at = bytes.windows(text.len()).position(|found| found == text.as_bytes()).expect("it has the text");
    bytes[at..at + count].iter_mut().for_each(|byte| *byte ^= 1);
    fs::write(path, bytes).expect("the file can be written");
}

fn remove(cluster: &TestCluster, pattern: &str) {
    files::matching(&cluster.data(0), &[pattern])
        .iter()
        .for_each(|path| fs::remove_file(path).expect("removed"));
}

/// Writes two versions of the key `twice`, each in a block of its own, and stops the member.
async fn with_two_versions(mut cluster: TestCluster) -> TestCluster {
    cluster.start_all().await;
    for (key, text) in [("before", "<before>"), ("twice", "<old>"), ("twice", "<new>"), ("after", "<after>")]
    {
        cluster.write(0, vec![put(key, text, 16_000)]).await;
    }
    cluster.stop_all().await;
    cluster
}

#[tokio::test]
async fn the_wal_repairs_a_flipped_bit() {
    let mut cluster = TestCluster::prepared(1).await;
    cluster.start_all().await;
    // Blocks of such small values have no summary (a copy of their keys), so losing one would make all older keys
    // unproven.
    for number in 0..700 {
        cluster.write(0, vec![put(&format!("tiny {number}"), &format!("<tiny {number}>"), 20)]).await;
    }
    cluster.write(0, vec![put("outside of a block", "<outside>", 40_000)]).await;
    cluster.stop_all().await;
    let cluster = with_two_versions(cluster).await;
    for text in ["<tiny 350>", "<outside>", "<new>"] {
        flip_bytes(&cluster, BLOCKS, text, 1);
    }
    let (report, _) = checked_rescue(&cluster, &[]).await;
    let repairs = report["damage"].to_string().matches("repaired from the WAL").count();
    assert!(report["whole"] == true && repairs == 3, "{report}");
}

/// The rescue must find values even if the database rows point to their old locations.
#[tokio::test]
async fn moved_values_are_found() {
    let cluster = with_two_versions(TestCluster::prepared(1).await).await;
    let blocks = cluster.data(0).join(BLOCKS);
    fs::rename(&blocks, blocks.with_file_name("9")).expect("the file exists");
    assert_eq!(checked_rescue(&cluster, &[]).await.0["whole"], true);

    // Without the block summaries, nothing proves that all changes were found.
    remove(&cluster, "member/store/blocks-0/outlines-*");
    let (report, found) = checked_rescue(&cluster, &["--keep-unproven"]).await;
    cluster.expected.check(&found);
    assert!(names(&report, "unproven_keys").contains(&"after"), "{report}");
}

/// The cleaner moves large values into new blocks. Dead blocks that point to the old locations stay in the files, and
/// must not hide the moved values.
#[tokio::test]
async fn dead_blocks_hide_no_moved_values() {
    let mut cluster = TestCluster::prepared(1).await;
    cluster.start_all().await;
    let mut client = KvClient::new(cluster.channel(0));
    for round in 0..60 {
        let operation = |index: usize| {
            let (kind, bytes) = match index % 20 {
                1 => ("kept", 60_000),
                7 | 13 => ("gone", 60_000),
                _ => ("small", 1000),
            };
            let (key, value) = (format!("{kind}/{round}/{index}").into(), vec![b'v'; bytes].into());
            let request = pb::PutRequest { key, value, ..Default::default() };
            pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(request)) }
        };
        let success = (0..60).map(operation).collect();
        client.txn(pb::TxnRequest { success, ..Default::default() }).await.expect("written");
    }
    let gone = pb::DeleteRangeRequest { key: "gone/".into(), range_end: "gone0".into(), prev_kv: false };
    let revision =
        client.delete_range(gone).await.expect("deleted").into_inner().header.expect("a header").revision;
    client.compact(pb::CompactionRequest { revision, physical: true }).await.expect("compacted");
    cluster.stop_all().await;
    remove(&cluster, "member/store/db-*/db");
    let output = rescue(&cluster, "saved.db", &[&ACCEPT_ALL[..], &["-w", "json"]].concat());
    let report: Value = serde_json::from_slice(&output.stdout).expect("a report");
    assert_eq!(names(&report, "unproven_keys").iter().filter(|key| key.starts_with("kept/")).count(), 180);
}

#[tokio::test]
async fn a_damaged_value_costs_at_most_its_key() {
    let prepared = with_two_versions(TestCluster::prepared(1).await).await;
    let cluster = prepared.copy();
    damage(&cluster, BLOCKS, "<old>");
    let (report, found) = checked_rescue(&cluster, &[]).await;
    cluster.expected.check(&found);
    assert_eq!((&report["whole"], &report["lost_keys"]), (&json!(false), &json!([])));

    // This value is too large for a block.
    damage(&cluster, BLOCKS, &"<round 4>".repeat(2000));
    let (report, found) = checked_rescue(&cluster, &[]).await;
    assert_eq!(names(&report, "lost_keys"), ["large 4"]);
    assert_eq!(cluster.expected.differences(&found), [key("large 4")]);

    let mut cluster = prepared.copy();
    damage(&cluster, BLOCKS, "<new>");
    assert!(!serves_or_suggests_rescue(&mut cluster).await);
    let (report, found) = checked_rescue(&cluster, &ACCEPT_ALL).await;
    assert_eq!(
        (names(&report, "lost_keys"), cluster.expected.differences(&found)),
        (vec!["twice"], vec![key("twice")])
    );
    assert!(rescue(&cluster, "saved.db", &[]).stdout_text().contains("Lost key: \"twice\""));

    // Without its summary, the corrupt block may have changed any older key.
    remove(&cluster, "member/store/blocks-0/outlines-1");
    let (report, found) = checked_rescue(&cluster, &[]).await;
    assert!(names(&report, "unproven_keys").contains(&"twice") && found.contains_key(&key("after")));
    assert!(checked_rescue(&cluster, &["--keep-unproven"]).await.1[&key("twice")].starts_with(b"<old>"));
}

#[tokio::test]
async fn the_wal_is_applied_while_outcomes_are_certain() {
    let older = with_two_versions(TestCluster::prepared(1).await).await;
    let mut cluster = older.copy();
    cluster.start_all().await;
    cluster.write(0, vec![put("only in the log", "<logged>", 1)]).await;
    let compare = pb::Compare {
        key: "twice".into(),
        target: pb::compare::CompareTarget::Value.into(),
        target_union: put("twice", "<new>", 16_000).1.map(pb::compare::TargetUnion::Value),
        ..Default::default()
    };
    let request = pb::PutRequest { key: "after".into(), value: "x".into(), ..Default::default() };
    let success = vec![pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(request)) }];
    let txn = pb::TxnRequest { compare: vec![compare], success, failure: Vec::new() };
    KvClient::new(cluster.channel(0)).txn(txn).await.expect("the transaction runs");
    cluster.expected.acknowledge(put("after", "x", 1));
    cluster.kill(0);
    files::put_back(&older.data(0), &cluster.data(0), &["member/store/*"]);

    // Corrupting this WAL record is harmless, because the store already has its write.
    damage(&cluster, SEGMENTS, "<old>");
    assert_eq!(checked_rescue(&cluster, &[]).await.0["whole"], true);
    damage(&cluster, BLOCKS, "<new>");
    let (report, found) = checked_rescue(&cluster, &[]).await;
    assert_eq!(names(&report, "unproven_keys"), ["after"]);
    assert_eq!(cluster.expected.differences(&found), [key("after"), key("twice")]);
    damage(&cluster, SEGMENTS, "<logged>");
    assert_refused(&cluster, "saved.db", &[], "--keep-unproven");
}

#[tokio::test]
async fn lost_users_never_disable_authentication_silently() {
    let cluster = aged_member().await;
    for pattern in ["member/decklog.json", "member/store/CURRENT", "member/store/db-*/conf"] {
        remove(&cluster, pattern);
    }
    assert_eq!(checked_rescue(&cluster, &[]).await.0["whole"], true);
    remove(&cluster, SEGMENTS);
    cluster.expected.check(&checked_rescue(&cluster, &["--keep-unproven"]).await.1);

    remove(&cluster, "member/store/db-*/db");
    assert_refused(&cluster, "saved.db", &["--keep-unproven"], "--allow-no-auth");
    let (_, found) = checked_rescue(&cluster, &ACCEPT_ALL).await;
    assert!((1..=12).all(|round| found.contains_key(&key(&format!("large {round}")))));
    assert!(rescue(&cluster, "saved.db", &ACCEPT_ALL).stdout_text().contains("Authentication is DISABLED"));
}

#[tokio::test]
async fn a_complete_wal_replaces_the_store() {
    let cluster = with_two_versions(TestCluster::empty(1)).await;
    damage(&cluster, BLOCKS, "<new>");
    assert_eq!(checked_rescue(&cluster, &[]).await.0["whole"], true);
}

#[tokio::test]
async fn an_older_wal_does_not_replace_the_store() {
    let mut older = TestCluster::empty(1);
    older.start_all().await;
    older.write(0, vec![put("twice", "<oldest>", 1)]).await;
    older.stop_all().await;
    let cluster = with_two_versions(older.copy()).await;
    files::put_back(&older.data(0), &cluster.data(0), &[SEGMENTS]);
    remove(&cluster, "member/store/db-*/db");
    let (report, found) = checked_rescue(&cluster, &ACCEPT_ALL).await;
    assert_eq!(report["whole"], false);
    cluster.expected.check(&found);
}

/// Regression test: with an outdated database, a defragmentation treated all newer values as dead, and left nothing to
/// rescue.
#[tokio::test]
async fn an_offline_defrag_erases_nothing_that_older_rows_lack() {
    let (cluster, mut older) = (TestCluster::prepared(1).await, TestCluster::empty(1));
    older.start_all().await;
    older.stop_all().await;
    files::put_back(&older.data(0), &cluster.data(0), &["member/store/CURRENT", "member/store/db-*/*"]);
    let blocks = || fs::read(cluster.data(0).join(BLOCKS)).expect("the file exists");
    let before = blocks();
    for (code, text) in [(1, "the store is missing writes"), (0, "nothing was defragmented")] {
        let mut command = Command::new(decklog_program());
        command.args(["utl", "defrag", "--data-dir"]).arg(cluster.data(0));
        let output = CapturedProcess::run(&mut command, "", LIMIT).expect("the command ends");
        assert!(output.code == Some(code) && output.stderr_text().contains(text), "{}", output.stderr_text());
        assert!(blocks() == before);
        remove(&cluster, SEGMENTS);
    }
}

#[tokio::test]
async fn mistakes_are_refused() {
    let mut cluster = TestCluster::empty(1);
    assert_refused(&cluster, "saved.db", &ACCEPT_ALL, "contains no Decklog data");
    cluster.start_all().await;
    assert_refused(&cluster, "saved.db", &[], "is in use");
    cluster.kill(0);
    assert_refused(&cluster, "log-0", &[], "exists");
    assert_refused(&cluster, "data-0/member/saved.db", &[], "outside");
}
