//! The disk fault matrix. Each *cell* applies one fault to one kind of file on a leader, a follower or a single member.
//!
//! In a three-member cluster, no acknowledged write may be lost, no response may be wrong, the healthy members must
//! accept writes, and a client with all endpoints must keep working. A single member must serve correct data, or exit
//! with the cause and a remedy. `cell` contains the steps.
//!
//! The test runs a random sample of the cells, and all of them at `DECKLOG_SCALE=125`. `DECKLOG_CELLS` selects cells by
//! parts of their names instead, such as `hanging/segment/leader,/blocks/`. `DECKLOG_CELLS_AT_ONCE` of them run at the
//! same time.

mod cell;
mod contents;
mod files;
mod flips;
mod rescue;
mod start_and_stop;
mod test_cluster;

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;

use parking_lot::Mutex;
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;

use crate::support::libraries::library_or_skip;
use crate::support::seeds::{cases, seed};
use cell::{Cell, Fault, FileKind, Need, Role};
use files::Damage;
use test_cluster::TestCluster;

const SAMPLE: u64 = 6;
const CONCURRENT_CELLS: u64 = 3;

const FAULTS: [(&str, Fault); 13] = [
    ("full", Fault::Syscall),
    ("no-inodes", Fault::Syscall),
    ("read-only", Fault::Syscall),
    ("hanging", Fault::Syscall),
    ("read-error", Fault::Syscall),
    (cell::ONE_READ_ERROR, Fault::Syscall),
    ("write-error", Fault::Syscall),
    ("sync-error", Fault::Syscall),
    ("flipped-bit", Fault::Damage(Damage::FlippedBit)),
    ("zeroed-page", Fault::Damage(Damage::ZeroedPage)),
    ("cut-short", Fault::Damage(Damage::CutShort)),
    ("missing", Fault::Damage(Damage::Missing)),
    ("older-copy", Fault::OlderCopy),
];

/// The files listed in docs/internals/files.md, except the markers of an unfinished restore or conversion, with which
/// no member runs.
const FILE_KINDS: [FileKind; 17] = [
    FileKind::new("identity", &["member/decklog.json", "member/lock.new"], Need::Nothing),
    FileKind::new("members", &["member/members.json*"], Need::Nothing),
    FileKind::new("backup-note", &["member/backup.json*"], Need::Backup),
    FileKind::new("auto-notes", &["member/auto.*"], Need::Nothing),
    FileKind::new("lock", &["member/lock"], Need::Nothing),
    FileKind::new("segment", &["member/wal/*.wal"], Need::Nothing),
    FileKind::new("spare", &["member/wal/*.spare"], Need::NextSegment),
    FileKind::new("kept", &["member/wal/0000000000000001-0000000000000002.kept"], Need::CreatedByTest),
    FileKind::new("current", &["member/store/CURRENT*"], Need::Defragmentation),
    FileKind::new("rows", &["member/store/db-*/db"], Need::Nothing),
    FileKind::new("page-table", &["member/store/db-*/snap.*", "member/store/db-*/conf"], Need::Nothing),
    FileKind::new("blocks", &["member/store/blocks-*/1"], Need::Nothing),
    FileKind::new("outlines", &["member/store/blocks-*/outlines-1"], Need::Nothing),
    FileKind::new("ballast", &["member/store/ballast"], Need::Nothing),
    FileKind::new("etcd-link", &["member/snap/db*"], Need::Nothing),
    FileKind::new("certificates", &["fixtures/*"], Need::Certificates),
    FileKind::new("leftovers", &LEFTOVERS, Need::CreatedByTest),
];
const LEFTOVERS: [&str; 6] = [
    "member/removed-1/store/CURRENT",
    "member/store.lost-1/CURRENT",
    "member/received.db",
    "member/etcd-versions/3.5.30",
    "member/decklog-incarnation",
    "member.etcd-1/snap/db",
];
/// All files of a member, because failing system calls usually affect the whole disk.
const WHOLE_DISK: FileKind = FileKind::new("disk", &["*"], Need::NextSegment);

const ROLES: [(&str, Role); 3] =
    [("leader", Role::Leader), ("follower", Role::Follower), ("single", Role::Single)];

#[test]
fn no_disk_fault_loses_or_changes_data() {
    let test = "no_disk_fault_loses_or_changes_data";
    let temp_dir = tempfile::tempdir().expect("a temporary folder");
    let Some(library) = library_or_skip(test, "bad_disk", temp_dir.path()) else { return };
    let cells = chosen_cells(seed());
    let (one, three) = block_on(async { tokio::join!(TestCluster::prepared(1), TestCluster::prepared(3)) });
    run_all(cells, |cell| {
        block_on(cell.run(if cell.role == Role::Single { &one } else { &three }, &library))
    });
}

fn chosen_cells(seed: u64) -> Vec<(String, Cell)> {
    let mut cells = Vec::new();
    for (fault_name, fault) in FAULTS {
        for file_kind in FILE_KINDS.into_iter().chain((fault == Fault::Syscall).then_some(WHOLE_DISK)) {
            for (role_name, role) in ROLES {
                let cell = Cell { fault_name, fault, file_kind, role, seed: seed + cells.len() as u64 };
                cells.push((format!("{fault_name}/{}/{role_name}", file_kind.name), cell));
            }
        }
    }
    cells.shuffle(&mut StdRng::seed_from_u64(seed));
    if let Ok(wanted) = std::env::var("DECKLOG_CELLS") {
        cells.retain(|(name, _)| wanted.split(',').any(|part| name.contains(part)));
        assert!(!cells.is_empty(), "DECKLOG_CELLS={wanted} names no cell");
    } else {
        assert!(cells.len() as u64 <= 125 * SAMPLE, "`.ci/nightly disks` needs a higher scale for all cells");
        cells.truncate(cases(SAMPLE) as usize);
    }
    cells
}

/// Runs all named cases, also after a failure, and counts their outcomes.
fn run_all<T: Send>(cases: Vec<(String, T)>, run: impl Fn(T) -> &'static str + Sync) {
    const FAILED: &str = "FAILED";
    let (waiting, outcomes) = (Mutex::new(cases), Mutex::new(BTreeMap::<_, Vec<_>>::new()));
    let work = || {
        for (name, case) in std::iter::from_fn(|| waiting.lock().pop()) {
            let outcome = std::panic::catch_unwind(AssertUnwindSafe(|| run(case))).unwrap_or(FAILED);
            println!("{name}: {outcome}");
            outcomes.lock().entry(outcome).or_default().push(name);
        }
    };
    let concurrency = std::env::var("DECKLOG_CELLS_AT_ONCE")
        .map_or(CONCURRENT_CELLS, |text| text.parse().expect("DECKLOG_CELLS_AT_ONCE is a number"));
    std::thread::scope(|scope| {
        for _ in 0..concurrency {
            scope.spawn(work);
        }
    });
    let outcomes = outcomes.into_inner();
    outcomes.iter().for_each(|(outcome, names)| println!("{:5} {outcome}", names.len()));
    assert_eq!(outcomes.get(FAILED).map(|names| names.join(",")), None);
}

fn block_on<T>(work: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime").block_on(work)
}
