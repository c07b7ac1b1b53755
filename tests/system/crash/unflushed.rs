//! Tests `--unsafe-no-fsync`: writes wait for no fsync, and still survive a crash of the process.

use std::collections::BTreeSet;

use decklog::internal::wire::etcdserverpb::PutRequest;

use super::kill_under_load;
use super::process::Member;
use super::recording::with_trace;
use super::trace::{self, Action, WrittenBytes};
use crate::support::libraries::library_or_skip;
use crate::support::seeds::seed;

const VARIABLE: &str = "ETCD_UNSAFE_NO_FSYNC";
const PUTS: usize = 20;
const KILLS: u64 = 5;

/// Counts the fsyncs of the WAL during sequential puts. Returns `None` if the test must be skipped.
async fn count_flushes(skips_flushes: &str) -> Option<usize> {
    let temp_dir = tempfile::tempdir().expect("a temporary folder can be created");
    let library = library_or_skip("the_log_is_not_flushed", "trace", temp_dir.path())?;
    let (root, trace) = (temp_dir.path().join("root"), temp_dir.path().join("trace"));
    std::fs::create_dir(&root).expect("the folder is new");
    let member = Member::new(&root.join("data")).with_variable(VARIABLE, skips_flushes);
    let process = with_trace(&member, &library, &root, &trace).start().await;
    let before = trace::length(&trace);
    for _ in 0..PUTS {
        process.kv().put(PutRequest { key: "key".into(), ..Default::default() }).await.expect("put");
    }
    process.kill();
    // Count only files that received data. Another thread prepares and fsyncs the next segment, but writes only zeros.
    let (mut with_data, mut flushes) = (BTreeSet::new(), 0);
    for record in trace::read(&trace).into_iter().filter(|record| record.position >= before) {
        match record.action {
            Action::Write { bytes: WrittenBytes::Zeros(_), .. } => {}
            Action::Write { file, .. } => _ = with_data.insert(file),
            Action::SyncEnd { path, file, .. } if path.starts_with(member.data.join("member/wal")) => {
                flushes += usize::from(with_data.contains(&file));
            }
            _ => {}
        }
    }
    Some(flushes)
}

#[tokio::test]
async fn the_log_is_not_flushed() {
    let Some(usual) = count_flushes("false").await else { return };
    assert!(usual >= PUTS, "{usual} flushes without the flag");
    assert_eq!(count_flushes("true").await, Some(0));
}

#[tokio::test]
async fn a_kill_loses_no_unflushed_write() {
    let temp_dir = tempfile::tempdir().expect("a temporary folder can be created");
    let member = Member::new(&temp_dir.path().join("data")).with_variable(VARIABLE, "true");
    kill_under_load(&member, seed(), KILLS).await;
}
