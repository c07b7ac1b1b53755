//! Tests members that lose all or part of their store, and restore it from their peers.

use std::fs::{self, OpenOptions};
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::cluster::members::{Acknowledged, Cluster, Options};
use crate::support::bad_disk;
use crate::support::directories::copy_tree;
use crate::support::libraries::library_or_skip;
use crate::support::seeds::seed;
use crate::support::small_disk::SmallDisk;
use crate::support::until::{LIMIT, until};

const VALUE_BYTES: usize = 1 << 20;
const VALUE_BYTE: u8 = b'v';
const PAGE_BYTES: usize = 4 << 10;
/// Removes or damages a store.
type StoreLoss = fn(&Path);

/// How often the restore is interrupted, and after how long at most.
const INTERRUPTIONS: usize = 12;
const MAX_DELAY: Duration = Duration::from_millis(800);
const STORE_LOST: &str = "the store is lost";
/// A log message that appears only after the store has been restored.
const STORE_RESTORED: &str = "opened the WAL";

/// With this flag, the raft log drops entries as soon as the store has them.
const NO_CATCH_UP: &str = "--snapshot-catchup-entries=1";

/// Writes through one member until the write is acknowledged. Records its revision.
async fn put(cluster: &Cluster, member: usize, key: String, value: Vec<u8>, acknowledged: &mut Acknowledged) {
    let revision = cluster.put_at(member, key.clone(), value).await;
    acknowledged.insert(key, revision);
}

pub async fn put_several(cluster: &Cluster, member: usize, name: &str, acknowledged: &mut Acknowledged) {
    for number in 0..20 {
        put(cluster, member, format!("{name} {number}"), b"value".to_vec(), acknowledged).await;
    }
}

/// Writes large values until all members have truncated their WALs. After that, only the stores contain the first
/// writes.
async fn write_until_logs_are_truncated(cluster: &Cluster, acknowledged: &mut Acknowledged) {
    let first_segment = |member: usize| cluster.data_dir(member).join("member/wal/0000000000000001.wal");
    let truncated = tokio::time::timeout(LIMIT, async {
        for number in 0..u32::MAX {
            put(cluster, 0, format!("large {}", number % 8), vec![VALUE_BYTE; VALUE_BYTES], acknowledged)
                .await;
            if (0..3).all(|member| !first_segment(member).exists()) {
                return;
            }
        }
    });
    truncated.await.expect("all logs are cut in time");
}

fn directory_entries(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(directory)
        .expect("the directory is readable")
        .map(|entry| entry.expect("the directory entry is readable").path())
}

fn database(store: &Path) -> PathBuf {
    directory_entries(store)
        .map(|path| path.join("db"))
        .find(|path| path.is_file())
        .expect("the store has a database")
}

/// All block files. A received snapshot has a directory of its own.
fn block_files(store: &Path) -> impl Iterator<Item = PathBuf> {
    let has_blocks =
        |path: &PathBuf| path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("blocks-"));
    directory_entries(store).filter(has_blocks).flat_map(|directory| directory_entries(&directory))
}

fn remove_store(store: &Path) {
    fs::remove_dir_all(store).expect("the store is removed");
}

fn empty_database(store: &Path) {
    let file = OpenOptions::new().write(true).open(database(store)).expect("the file exists");
    file.set_len(0).expect("the database is truncated");
}

/// Flips a bit in every page of the block files that has only bytes of a large value. The rest stays intact.
fn damage_values(store: &Path) {
    let mut damaged = 0;
    for path in block_files(store) {
        let bytes = fs::read(&path).expect("the file is readable");
        let file = OpenOptions::new().write(true).open(&path).expect("the file exists");
        for (page, offset) in bytes.chunks(PAGE_BYTES).zip((0..).step_by(PAGE_BYTES)) {
            if page.iter().all(|byte| *byte == VALUE_BYTE) {
                file.write_all_at(&[VALUE_BYTE ^ 0x10], offset).expect("the file is writable");
                damaged += 1;
            }
        }
    }
    assert!(damaged > 0, "{} has no page with only value bytes", store.display());
}

/// A member restores its store from its peers, however little of the store is left. It then has all acknowledged
/// writes, and counts towards the quorum again.
#[tokio::test]
async fn a_lost_store_is_restored_from_other_members() {
    let mut cluster = Cluster::start_with(3, Options::with_flags(&[NO_CATCH_UP])).await;
    let mut acknowledged = Acknowledged::new();
    write_until_logs_are_truncated(&cluster, &mut acknowledged).await;
    let cases: [(StoreLoss, bool); 3] =
        [(remove_store, false), (empty_database, true), (damage_values, true)];
    for (victim, (lose, is_kept)) in cases.into_iter().enumerate() {
        let (helper, other_helper) = ((victim + 1) % 3, (victim + 2) % 3);
        cluster.kill(victim);
        lose(&cluster.data_dir(victim).join("member/store"));
        put_several(&cluster, helper, &format!("without {victim}"), &mut acknowledged).await;
        cluster.launch(victim).await;
        let log = cluster.log(victim);
        assert!(log.contains(STORE_LOST), "the member did not notice the lost store: {log}");
        assert!(log.contains("restored the lost store"), "the store was not restored: {log}");
        assert_eq!(
            cluster.data_dir(victim).join("member/store.lost-1").exists(),
            is_kept,
            "whether the damaged store is kept: {log}"
        );
        cluster.check(&acknowledged).await;
        cluster.kill(other_helper);
        put_several(&cluster, victim, &format!("with {victim}"), &mut acknowledged).await;
        cluster.launch(other_helper).await;
    }
    cluster.check(&acknowledged).await;
}

/// Startup does not read the values. The running process finds the corruption and exits, and the next startup restores
/// the store.
#[tokio::test]
async fn a_damaged_value_is_found_and_repaired() {
    const LENGTH: usize = 2000;
    let mut cluster = Cluster::start(3).await;
    let mut acknowledged = Acknowledged::new();
    for number in 0..100 {
        put(&cluster, 0, format!("small {number}"), vec![VALUE_BYTE; LENGTH], &mut acknowledged).await;
    }
    cluster.stop(1).await;
    let path = block_files(&cluster.data_dir(1).join("member/store")).find(|path| path.ends_with("1"));
    let path = path.expect("the store has a file of full blocks");
    let bytes = fs::read(&path).expect("the file is readable");
    let value = bytes.windows(LENGTH).position(|bytes| bytes.iter().all(|byte| *byte == VALUE_BYTE));
    let file = OpenOptions::new().write(true).open(&path).expect("the file exists");
    file.write_all_at(&[0], value.expect("the file has a value") as u64).expect("the file is writable");
    let log = cluster.start_until_failure(1).await;
    assert!(
        log.contains("is damaged") && !log.contains(STORE_LOST),
        "the member did not report the damage: {log}"
    );
    cluster.launch(1).await;
    assert!(
        cluster.log(1).contains(STORE_LOST),
        "the member did not notice the lost store: {}",
        cluster.log(1)
    );
    cluster.check(&acknowledged).await;
}

/// The member that lost its store is needed for a quorum, so the only other running member must send a snapshot
/// although there is no leader.
#[tokio::test]
async fn a_lost_store_is_restored_without_a_leader() {
    let mut cluster = Cluster::start_with(3, Options::with_flags(&[NO_CATCH_UP])).await;
    let mut acknowledged = Acknowledged::new();
    write_until_logs_are_truncated(&cluster, &mut acknowledged).await;
    cluster.kill(2);
    put_several(&cluster, 0, "of two", &mut acknowledged).await;
    cluster.kill(0);
    cluster.kill(1);
    remove_store(&cluster.data_dir(0).join("member/store"));
    cluster.launch_members(&[0, 1]).await;
    put_several(&cluster, 0, "after", &mut acknowledged).await;
    cluster.launch(2).await;
    cluster.check(&acknowledged).await;
}

/// The restore is interrupted repeatedly, at random times. Whenever a restore completes, the test destroys the store
/// again and interrupts the next restore sooner.
#[tokio::test]
async fn an_interrupted_restore_starts_again() {
    let mut random = SmallRng::seed_from_u64(seed());
    let mut cluster = Cluster::start_with(3, Options::with_flags(&[NO_CATCH_UP])).await;
    let mut acknowledged = Acknowledged::new();
    write_until_logs_are_truncated(&cluster, &mut acknowledged).await;
    cluster.kill(1);
    empty_database(&cluster.data_dir(1).join("member/store"));
    let (mut interrupted, mut max_delay) = (0, MAX_DELAY);
    for round in 0..INTERRUPTIONS {
        put_several(&cluster, 0, &format!("meanwhile {round}"), &mut acknowledged).await;
        let after = max_delay.mul_f64(random.random());
        cluster.start_and_kill(1, &[STORE_LOST, STORE_RESTORED], after).await;
        if !cluster.log(1).contains(STORE_RESTORED) {
            interrupted += 1;
        } else {
            empty_database(&cluster.data_dir(1).join("member/store"));
            max_delay /= 2;
        }
    }
    println!("{interrupted} of {INTERRUPTIONS} restores interrupted");
    assert!(
        interrupted >= INTERRUPTIONS / 2,
        "only {interrupted} of {INTERRUPTIONS} restores were interrupted"
    );
    cluster.launch(1).await;
    cluster.check(&acknowledged).await;
    // The quorum now needs this member.
    cluster.kill(2);
    put_several(&cluster, 1, "after", &mut acknowledged).await;
    cluster.launch(2).await;
    cluster.check(&acknowledged).await;
}

#[tokio::test]
async fn an_unreadable_store_is_replaced() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let Some(library) = library_or_skip("an unreadable store", "bad_disk", dir.path()) else { return };
    let (mut cluster, mut acknowledged) = (Cluster::start(3).await, Acknowledged::new());
    put(&cluster, 2, "large".to_owned(), vec![VALUE_BYTE; VALUE_BYTES], &mut acknowledged).await;
    cluster.stop(2).await;
    for file in block_files(&cluster.data_dir(2).join("member/store")) {
        fs::set_permissions(file, fs::Permissions::from_mode(0o1600)).expect("the file is marked");
    }
    bad_disk::inject(cluster.work_dir(2), "unreadable-if-sticky", "data");
    cluster.launch_of_stopped(2).variables = bad_disk::variables(&library, cluster.work_dir(2));
    cluster.launch(2).await;
    cluster.wait_for_log(2, "it cannot be read").await;
    cluster.check(&acknowledged).await;
}

/// A member keeps its corrupt store until a peer can supply a recent enough snapshot. If a majority moved their stores
/// aside after a shared fault, no member could send a snapshot.
#[tokio::test]
async fn a_store_is_kept_until_another_can_replace_it() {
    let mut cluster = Cluster::start_with(3, Options::with_flags(&[NO_CATCH_UP])).await;
    let mut acknowledged = Acknowledged::new();
    cluster.stop(2).await;
    let first_segment = cluster.data_dir(0).join("member/wal/0000000000000001.wal");
    until("the log is cut", async || {
        put(&cluster, 0, "large".to_owned(), vec![VALUE_BYTE; VALUE_BYTES], &mut acknowledged).await;
        !first_segment.exists()
    })
    .await;
    cluster.stop(0).await;
    cluster.kill(1);
    let (file, away) =
        (cluster.data_dir(0).join("member/store/blocks-0/1"), cluster.work_dir(0).join("away"));
    fs::rename(&file, &away).expect("the file exists");
    let damaged = cluster.spawn(0);
    cluster.wait_for_log(0, "keeping the corrupt store").await;
    let lagging = cluster.spawn(2);
    cluster.wait_for_log(0, "its snapshot ends at entry").await;
    fs::rename(&away, &file).expect("the store is still in its place");
    cluster.wait_for_log(0, STORE_RESTORED).await;
    drop((damaged, lagging));
    cluster.launch_members(&[0, 1, 2]).await;
    assert!(!cluster.data_dir(0).join("member/store.lost-1").exists());
    cluster.check(&acknowledged).await;
}

#[tokio::test]
async fn a_store_that_is_a_mount_point_is_restored() {
    let mut cluster = Cluster::start_with(3, Options::with_flags(&[NO_CATCH_UP])).await;
    let mut acknowledged = Acknowledged::new();
    write_until_logs_are_truncated(&cluster, &mut acknowledged).await;
    cluster.kill(2);
    let (store, moved) = (cluster.data_dir(2).join("member/store"), cluster.work_dir(2).join("moved"));
    fs::rename(&store, &moved).expect("the store exists");
    let Some(_disk) = SmallDisk::mount("a store that is a mount point", &store, 600) else { return };
    copy_tree(&moved, &store);
    for aside in ["store.lost-1", "store.lost-2"] {
        empty_database(&store);
        cluster.launch(2).await;
        cluster.check(&acknowledged).await;
        assert!(store.join(aside).join("CURRENT").exists(), "{}", cluster.log(2));
        cluster.kill(2);
    }
}
