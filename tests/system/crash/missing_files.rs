//! Tests startup with missing or truncated files, and with files of another member. Either startup fails with one line
//! that identifies the file, or all acknowledged data is there. The server must never start with empty data instead.

use std::fs::{self, OpenOptions};
use std::path::Path;
use std::process::Command;

use bytes::Bytes;
use decklog::internal::wal::{Owner, WalEntry};

use crate::crash::damaged_files::{CrashedMember, assert_refused_start};
use crate::crash::wal_files::WalContents;
use crate::support::seeds::seed;
use crate::support::server::decklog_program;

/// The segment size of a rewritten WAL.
const SEGMENT_BYTES: u64 = 16 << 20;
/// A segment size that divides a WAL into many segments.
const MANY_SEGMENT_BYTES: u64 = 256 << 10;
const MANY_SEGMENTS: u64 = 8;
const MAX_MORE_RUNS: usize = 20;

/// A description, a change of the data directory, and the expected text of the error. Without a text, the server must
/// start.
type DirectoryChange = (&'static str, fn(&Path), Option<&'static str>);

const DIRECTORY_CHANGES: &[DirectoryChange] = &[
    ("no change", |_| {}, None),
    ("the store's CURRENT is missing", |data| remove(&data.join("member/store/CURRENT")), Some("store")),
    (
        "the store's CURRENT is garbage",
        |data| write(&data.join("member/store/CURRENT"), b"what?\n"),
        Some("CURRENT"),
    ),
    ("the store is missing", |data| remove_all(&data.join("member/store")), Some("raft log")),
    (
        "the store's database is missing",
        |data| remove_all(&only_entry(&data.join("member/store"), "db-")),
        Some("db-"),
    ),
    (
        "the store's file is empty",
        |data| truncate(only_entry(&data.join("member/store"), "db-").join("db"), 0),
        Some("db-"),
    ),
    (
        "the store's blocks are missing",
        |data| remove_all(&only_entry(&data.join("member/store"), "blocks-")),
        Some("blocks-"),
    ),
    ("the log is missing", |data| remove_all(&data.join("member/wal")), Some("raft log")),
    (
        "log and store are missing",
        |data| ["member/wal", "member/store"].iter().for_each(|part| remove_all(&data.join(part))),
        Some("raft log"),
    ),
    ("the log's first segment is missing", |data| remove(&segments(data)[0]), Some("raft log")),
    ("the log's last segment is empty", |data| truncate(last_segment(data), 0), Some(".wal")),
    (
        "the log's last segment is cut in its first record",
        |data| truncate(last_segment(data), 40),
        Some(".wal"),
    ),
    ("the identity is missing", |data| remove(&data.join("member/decklog.json")), Some("decklog.json")),
    (
        "the identity is garbage",
        |data| write(&data.join("member/decklog.json"), b"{\"format\":"),
        Some("decklog.json"),
    ),
    (
        "the identity is of a later format",
        |data| {
            write(&data.join("member/decklog.json"), b"{\"format\":99,\"member\":\"1\",\"cluster\":\"1\"}")
        },
        Some("format 99"),
    ),
    ("a spare is missing", |data| spares(data).iter().for_each(|spare| remove(spare)), None),
    ("the lock file is missing", |data| remove(&data.join("member/lock")), None),
];

fn remove(path: &Path) {
    fs::remove_file(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
}

fn remove_all(path: &Path) {
    fs::remove_dir_all(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
}

fn write(path: &Path, bytes: &[u8]) {
    fs::write(path, bytes).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
}

fn truncate(path: impl AsRef<Path>, length: u64) {
    let file = OpenOptions::new().write(true).open(path).expect("the file exists");
    file.set_len(length).expect("the file can be truncated");
}

fn entries(directory: &Path, wanted: impl Fn(&str) -> bool) -> Vec<std::path::PathBuf> {
    let entries =
        fs::read_dir(directory).expect("the folder exists").map(|entry| entry.expect("a readable entry"));
    let wanted = entries.filter(|entry| wanted(&entry.file_name().to_string_lossy()));
    let mut paths: Vec<_> = wanted.map(|entry| entry.path()).collect();
    paths.sort();
    paths
}

fn only_entry(directory: &Path, prefix: &str) -> std::path::PathBuf {
    let found = entries(directory, |name| name.starts_with(prefix));
    assert_eq!(found.len(), 1, "expected one entry with the prefix {prefix}: {found:?}");
    found[0].clone()
}

fn segments(data: &Path) -> Vec<std::path::PathBuf> {
    entries(&data.join("member/wal"), |name| name.ends_with(".wal"))
}

fn last_segment(data: &Path) -> std::path::PathBuf {
    segments(data).pop().expect("the log has a segment")
}

fn spares(data: &Path) -> Vec<std::path::PathBuf> {
    entries(&data.join("member/wal"), |name| name.ends_with(".spare"))
}

#[tokio::test]
async fn missing_or_damaged_files_are_reported() {
    let mut crashed = CrashedMember::new(seed(), true).await;
    for (description, damage, error_text) in DIRECTORY_CHANGES {
        let started = crashed.start_damaged_copy(|copy, _| damage(copy)).await;
        match (started, error_text) {
            (Ok(()), None) => {}
            (Ok(()), Some(_)) => panic!("{description}: the server started, but a refusal was expected"),
            (Err(ended), None) => {
                panic!("{description}: the start was refused: {}\n{}", ended.status, ended.log)
            }
            (Err(ended), Some(expected)) => {
                println!("{description}: {}", ended.log.lines().last().unwrap_or_default());
                assert_refused_start(&ended, expected);
            }
        }
    }
}

/// Checks that `decklog inspect` prints the owner of the WAL, and that it fails if the owner is another member.
fn assert_inspect_reports_owner(data: &Path, local: Owner, found: Owner) {
    let output = Command::new(decklog_program()).arg("inspect").arg(data).output();
    let output = output.expect("the binary was built with the test");
    let text = String::from_utf8_lossy(&output.stdout);
    let foreign_suffix = if found == local { "" } else { ", NOT THIS MEMBER'S" };
    assert!(text.contains(&format!(" at 0: of {found}{foreign_suffix};")), "{text}");
    assert_eq!(output.status.success(), found == local, "{text}");
}

/// A description, a change to the WAL, and the expected error text, or `None` if the server must start. Before the
/// change, the WAL and the store end with the same entry.
type WalChange = (&'static str, fn(&mut WalContents), Option<&'static str>);

const WAL_CHANGES: &[WalChange] = &[
    ("no change", |_| {}, None),
    ("another member's log of the same length", |log| log.owner.member.0 += 1, Some("the WAL in ")),
    ("another cluster's log of the same length", |log| log.owner.cluster.0 += 1, Some("the WAL in ")),
    (
        "another member's longer log",
        |log| {
            log.owner.member.0 += 1;
            let WalEntry { index, term, .. } = *log.entries.last().expect("the log has entries");
            log.entries.push(WalEntry { index: index + 1, term, kind: 0, data: Bytes::new() });
        },
        Some("the WAL in "),
    ),
    (
        "another member's shorter log",
        |log| {
            log.owner.member.0 += 1;
            log.entries.pop();
        },
        Some("the WAL in "),
    ),
    (
        "an earlier state of the member's log",
        |log| assert!(log.entries.pop().is_some() && !log.entries.is_empty()),
        Some("it ends with entry "),
    ),
    (
        "the member's log with other terms",
        |log| {
            log.entries.iter_mut().for_each(|entry| entry.term += 1);
            log.hard_state.term += 1;
        },
        Some("has term "),
    ),
];

#[tokio::test]
async fn foreign_or_old_wal_is_refused() {
    let seed = seed();
    let mut crashed = CrashedMember::new(seed, true).await;
    crashed.start_and_stop().await;
    for (description, change, error_text) in WAL_CHANGES {
        let mut owners = None;
        let started = crashed
            .start_damaged_copy(|copy, _| {
                let mut wal = WalContents::read(copy);
                let local = wal.owner;
                change(&mut wal);
                owners = Some((local, wal.owner));
                wal.replace(copy, SEGMENT_BYTES);
                assert_inspect_reports_owner(copy, local, wal.owner);
            })
            .await;
        match (started, error_text) {
            (Ok(()), None) => {}
            (Ok(()), Some(_)) => panic!("{description}: the server started, but a refusal was expected"),
            (Err(ended), None) => {
                panic!("{description}: the start was refused: {}\n{}", ended.status, ended.log)
            }
            (Err(ended), Some(expected)) => {
                println!("{description}: {}", ended.log.lines().last().unwrap_or_default());
                assert_refused_start(&ended, expected);
                let (local, other) = owners.expect("the log was changed");
                let both = format!(" belongs to {other}, but this is {local}");
                assert_eq!(ended.log.contains(&both), local != other, "{description}: {}", ended.log);
            }
        }
    }
}

/// Startup must fail if truncation removed fsynced WAL records. Losing only the zeros after them is harmless.
#[tokio::test]
async fn truncated_wal_records_are_detected() {
    let mut crashed = CrashedMember::new(seed(), true).await;
    let wal = WalContents::read(&crashed.data_dir());
    let end = *wal.last_offsets.last().expect("the log has an end");
    let records = &wal.last_offsets[..wal.last_offsets.len() - 1];
    let middle = records[records.len() / 2];
    let lengths =
        [0, 1, 15, 16, 17, 55, 56, 57, middle, middle + 1, middle + 16, middle + 44, end - 1, end, end + 15];
    for length in lengths {
        let started = crashed.start_damaged_copy(|copy, _| truncate(last_segment(copy), length as u64)).await;
        let ended = started.expect_err("flushed records are missing");
        assert_refused_start(&ended, ".wal");
    }
    let file_bytes =
        usize::try_from(fs::metadata(last_segment(&crashed.data_dir())).expect("the segment exists").len());
    for length in [end + 16, end + 17, end + 4096, file_bytes.expect("it fits in memory") - 1] {
        let started = crashed.start_damaged_copy(|copy, _| truncate(last_segment(copy), length as u64)).await;
        started.unwrap_or_else(|ended| {
            panic!(
                "the server does not start after truncation to {length} bytes, with {end} in use: {}",
                ended.log
            )
        });
    }
}

/// With a WAL of many segments, startup must fail if a segment in the middle is missing or truncated.
#[tokio::test]
async fn missing_or_truncated_segments_are_detected() {
    let mut crashed = CrashedMember::new(seed(), false).await;
    let data = crashed.data_dir();
    let mut wal = WalContents::read(&data);
    // The WAL is too short after a slow run, or if the server has just truncated it.
    for _ in 0..MAX_MORE_RUNS {
        if wal.bytes() >= MANY_SEGMENTS * MANY_SEGMENT_BYTES {
            break;
        }
        crashed.run_and_kill(false).await;
        wal = WalContents::read(&data);
    }
    wal.replace(&data, MANY_SEGMENT_BYTES);
    let count = segments(&data).len();
    assert!(count > 3, "only {count} segments of {} bytes", wal.bytes());
    crashed.start_damaged_copy(|_, _| {}).await.expect("the server accepts the same log in many segments");
    let ends = WalContents::read(&data).ends;
    for number in [1, count / 2, count - 2] {
        let started = crashed.start_damaged_copy(|copy, _| remove(&segments(copy)[number])).await;
        let ended = started.expect_err("a segment is missing");
        println!("{}", ended.log.lines().last().unwrap_or_default());
        assert_refused_start(&ended, "is missing");
        let end = ends[number];
        for length in [0, 40, 56, end / 2, end / 4 * 3, end] {
            let started =
                crashed.start_damaged_copy(|copy, _| truncate(&segments(copy)[number], length as u64)).await;
            assert_refused_start(&started.expect_err("a segment is truncated"), ".wal");
        }
    }
}
