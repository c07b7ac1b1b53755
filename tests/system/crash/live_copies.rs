//! Tests copies of a running server's data directory, such as `kubeadm upgrade` makes. The parts of a copy are from
//! different times, so they may not match. A copy must start with everything that was acknowledged before it, or be
//! refused with the cause.

use std::fs;
use std::path::Path;

use decklog::internal::wire::etcdserverpb::{CompactionRequest, PutRequest, RangeRequest};

use crate::crash::damaged_files::assert_refused_start;
use crate::crash::history::value_of;
use crate::crash::process::{Member, Process};
use crate::support::directories::copy_file;

/// Keys that are added before each part is copied.
const KEYS: u64 = 60;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Part {
    Database,
    Blocks,
    /// The WAL and all other files outside the store.
    Log,
}

/// All orders in which the parts can be copied. In the first, each part refers only to data in parts that are copied
/// later.
const ORDERS: [[Part; 3]; 6] = [
    [Part::Database, Part::Blocks, Part::Log],
    [Part::Database, Part::Log, Part::Blocks],
    [Part::Blocks, Part::Database, Part::Log],
    [Part::Blocks, Part::Log, Part::Database],
    [Part::Log, Part::Database, Part::Blocks],
    [Part::Log, Part::Blocks, Part::Database],
];

fn key(number: u64) -> String {
    format!("key/{number:08}")
}

/// Puts these keys. A physical compaction then brings them into the store, and frees what they have replaced.
async fn write(process: &Process, numbers: impl Iterator<Item = u64>) {
    let (mut kv, mut revision) = (process.kv(), 0);
    for number in numbers {
        let put =
            PutRequest { key: key(number).into(), value: value_of(number).into(), ..PutRequest::default() };
        revision = kv.put(put).await.expect("written").into_inner().header.expect("a header").revision;
    }
    kv.compact(CompactionRequest { revision, physical: true }).await.expect("compacted");
}

/// Copies the files of `part` that are at or below `path`. Skips the `ballast` file, which only reserves space.
fn copy(part: Part, path: &str, from: &Path, to: &Path) {
    let part_of_file = match path.strip_prefix("member/store/") {
        Some("ballast") => return,
        Some(name) if name.starts_with("blocks-") => Part::Blocks,
        Some(_) => Part::Database,
        None => Part::Log,
    };
    if let Ok(entries) = fs::read_dir(from.join(path)) {
        fs::create_dir_all(to.join(path)).expect("the folder can be created");
        for entry in entries {
            let name = entry.expect("a readable entry").file_name();
            copy(part, &format!("{path}/{}", name.display()), from, to);
        }
    } else if part_of_file == part {
        copy_file(&from.join(path), &to.join(path));
    }
}

/// Checks that the keys have no gap, and include all that were acknowledged before the copy.
async fn check(process: &Process) {
    let all = RangeRequest { key: "key/".into(), range_end: "key0".into(), ..RangeRequest::default() };
    let found = process.kv().range(all).await.expect("the server responds").into_inner().kvs;
    assert!(found.len() as u64 >= KEYS, "{KEYS} keys were acknowledged, but {} are there", found.len());
    for (pair, number) in found.iter().zip(1..) {
        let pair = pair.decode().expect("a valid pair");
        assert_eq!(pair.key, key(number), "a key is missing");
        assert!(pair.value == value_of(number), "the value of {} is wrong", key(number));
    }
}

#[tokio::test]
async fn live_copy_starts_whole_or_is_refused() {
    for replaces_keys in [false, true] {
        let temp_dir = tempfile::tempdir().expect("a temporary folder can be created");
        let member = Member::new(&temp_dir.path().join("data"));
        let copy_of = |order: &[Part; 3]| temp_dir.path().join(format!("{order:?}"));
        let process = member.start().await;
        for (step, added) in (0..3).zip((0..).step_by(KEYS as usize)) {
            write(&process, if replaces_keys { 1 } else { added + 1 }..=added + KEYS).await;
            let copy_parts = |order: &[Part; 3]| copy(order[step], "member", &member.data, &copy_of(order));
            process.while_paused(|| ORDERS.iter().for_each(copy_parts)).await;
        }
        process.kill();
        for order in &ORDERS {
            let started = match member.in_directory(&copy_of(order)).try_start().await {
                Ok(process) => process.wait_until_verified().await,
                refused => refused,
            };
            match started {
                Ok(process) => check(&process).await,
                Err(ended) => {
                    println!("{order:?}: {}", ended.log.lines().last().unwrap_or_default());
                    assert!(replaces_keys || *order != ORDERS[0], "these parts match:\n{}", ended.log);
                    assert_refused_start(&ended, "restore a snapshot");
                }
            }
        }
    }
}
