//! Tests a disk that fills up repeatedly, at random times under load. The server is killed and restarted on the full
//! disk. Other tests make the store's writes fail partway through.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use decklog::internal::wire::etcdserverpb::{PutRequest, RangeRequest};
use rand::RngExt;
use tonic::{Code, Status};

use super::{MAX_WRITES, NO_SPACE, RECOVERY_DEADLINE, RETRY_INTERVAL, SmallDisk};
use crate::crash::history::{LARGE_VALUE_INTERVAL, value_of};
use crate::crash::process::{Member, Process};
use crate::crash::workload::Workload;
use crate::support::bad_disk;
use crate::support::libraries::library_or_skip;
use crate::support::seeds::seed;

const WRITERS: usize = 4;
const ROUNDS: usize = 8;
/// The storage engine may write nothing while the disk is briefly full. Rounds continue up to this limit until one of
/// its writes has failed.
const MAX_ROUNDS: usize = 10 * ROUNDS;
/// The unit of `st_blocks` on any file system.
const BLOCK_BYTES: u64 = 512;
/// The number of startups on a full disk in each round, each followed immediately by a kill.
const STARTS: u32 = 3;
/// Duration of the load before the disk is full, in milliseconds.
const LOAD_MILLIS: std::ops::Range<u64> = 30..400;
/// Duration of the full disk, in milliseconds.
const FULL_MILLIS: std::ops::Range<u64> = 0..600;

async fn put(process: &Process, number: u64) -> Result<(), Status> {
    let value = value_of(number).into();
    let request = PutRequest { key: "filler".into(), value, ..PutRequest::default() };
    process.kv().put(request).await.map(drop)
}

async fn put_until_refused(process: &Process) {
    for _ in 0..MAX_WRITES {
        if let Err(status) = put(process, LARGE_VALUE_INTERVAL).await {
            assert_eq!((status.code(), status.message()), (Code::ResourceExhausted, NO_SPACE));
            return;
        }
    }
    panic!("the full disk accepted {MAX_WRITES} writes");
}

async fn put_until_accepted(process: &Process) {
    let mut tries = tokio::time::interval(RETRY_INTERVAL);
    let recovered = tokio::time::timeout(RECOVERY_DEADLINE, async {
        loop {
            tries.tick().await;
            match put(process, 1).await {
                Ok(()) => return,
                Err(status) => assert_eq!(status.message(), NO_SPACE, "{status}"),
            }
        }
    });
    if recovered.await.is_err() {
        panic!("writes do not continue when there is space; the log:\n{}", process.log());
    }
}

/// A linearizable and a serializable read.
async fn try_read(process: &Process) -> Result<(), Status> {
    for serializable in [false, true] {
        let request =
            RangeRequest { key: "w".into(), range_end: "x".into(), serializable, ..RangeRequest::default() };
        process.kv().range(request).await?;
    }
    Ok(())
}

async fn read(process: &Process) {
    if let Err(status) = try_read(process).await {
        panic!("a read failed: {status}; the log:\n{}", process.log());
    }
}

/// Checks that the WAL files and the `ballast` file (the reserved space) have no holes.
fn check_reserved_space(data: &Path) {
    let wal_files = fs::read_dir(data.join("member/wal"))
        .expect("the log exists")
        .map(|entry| entry.expect("a readable entry").path());
    for path in wal_files.chain([data.join("member/store/ballast")]) {
        let found = fs::metadata(&path).expect("the file exists");
        let allocated = found.blocks() * BLOCK_BYTES;
        assert!(
            allocated >= found.len(),
            "{}: only {allocated} of {} bytes are allocated",
            path.display(),
            found.len()
        );
    }
}

#[tokio::test]
async fn repeatedly_full_disk_loses_nothing() {
    let test = "repeatedly_full_disk_loses_nothing";
    let seed = seed();
    let temp_dir = tempfile::tempdir().expect("a temporary folder can be created");
    let Some(disk) = SmallDisk::mount(test, &temp_dir.path().join("small"), 480) else { return };
    let member = Member::new(&disk.path.join("data"));
    let mut workload = Workload::new(WRITERS, seed);
    let mut process = member.start().await;
    for _ in 0..ROUNDS {
        let (load, full) =
            (workload.random.random_range(LOAD_MILLIS), workload.random.random_range(FULL_MILLIS));
        let recovers = workload.random.random();
        let running = workload.start(&process);
        tokio::time::sleep(Duration::from_millis(load)).await; // the duration of the load, not a wait for a condition
        workload = running
            .finish(async || {
                disk.fill();
                read(&process).await;
                tokio::time::sleep(Duration::from_millis(full)).await; // the duration of the full disk
                read(&process).await;
                if recovers {
                    disk.free_space();
                    put_until_accepted(&process).await;
                    disk.fill();
                }
                process.kill();
            })
            .await;
        for _ in 0..STARTS {
            check_reserved_space(&member.data);
            process = member.start().await;
            process.kill();
        }
        process = member.start().await;
        workload.check(&process).await;
        put_until_refused(&process).await;
        read(&process).await;
        disk.free_space();
        put_until_accepted(&process).await;
    }
    println!("{}", workload.summary());
}

/// Makes the store's writes fail partway through, using `bad_disk.c`. In every other round, only the storage engine's
/// writes fail, which makes the store reopen the engine. When all writes fail, a batch without space for its blocks
/// never reaches the engine.
async fn fail_writes_of_the_store(test: &str, fault: &str, read_meanwhile: impl AsyncFn(&Process)) {
    let seed = seed();
    let temp_dir = tempfile::tempdir().expect("a temporary folder can be created");
    let Some(library) = library_or_skip(test, "bad_disk", temp_dir.path()) else { return };
    let member = Member::new(&temp_dir.path().join("data")).with_bad_disk(&library, temp_dir.path());
    let mut workload = Workload::new(WRITERS, seed);
    let mut reopened = 0;
    let patterns = ["data/member/store/*/db", "data/member/store"].into_iter().cycle();
    for (round, pattern) in patterns.take(MAX_ROUNDS).enumerate() {
        if round >= ROUNDS && reopened > 0 {
            break;
        }
        let process = member.start().await;
        workload.check(&process).await;
        let (load, full) =
            (workload.random.random_range(LOAD_MILLIS), workload.random.random_range(FULL_MILLIS));
        let running = workload.start(&process);
        tokio::time::sleep(Duration::from_millis(load)).await; // the duration of the load, not a wait for a condition
        workload = running
            .finish(async || {
                bad_disk::inject(temp_dir.path(), fault, pattern);
                let full_period = async {
                    tokio::time::sleep(Duration::from_millis(full)).await; // the duration of the full disk
                    bad_disk::clear(temp_dir.path());
                    put_until_accepted(&process).await;
                };
                let reads = async {
                    loop {
                        read_meanwhile(&process).await;
                    }
                };
                tokio::select! {
                    () = full_period => {}
                    () = reads => unreachable!("the loop has no end"),
                }
                read(&process).await;
                let log = process.log();
                let space_messages =
                    log.lines().filter(|line| line.contains("space") || line.contains("full"));
                println!("{pattern} was full for {full} ms: {:#?}", Vec::from_iter(space_messages));
                reopened += log.matches("was reopened").count();
                process.kill();
            })
            .await;
    }
    workload.check(&member.start().await).await;
    assert!(reopened > 0, "the store was never reopened");
    println!("reopened {reopened} times; {}", workload.summary());
}

#[tokio::test]
async fn reads_continue_while_the_store_reopens() {
    fail_writes_of_the_store("reads_continue_while_the_store_reopens", "outgrown", read).await;
}

/// Some file systems need free space even to overwrite data. The store then cannot be reopened. Reads of data outside
/// the memory may be refused, but only for this reason.
#[tokio::test]
async fn store_that_cannot_reopen_loses_nothing() {
    let read = async |process: &Process| {
        if let Err(status) = try_read(process).await {
            println!("a read was refused: {status}");
            let is_out_of_space = status.message().contains("no space left on the device");
            assert!(is_out_of_space, "a read failed: {status}; the log:\n{}", process.log());
        }
    };
    fail_writes_of_the_store("store_that_cannot_reopen_loses_nothing", "full-midway", read).await;
}
