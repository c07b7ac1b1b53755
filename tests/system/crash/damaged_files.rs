//! Tests startup on corrupted files. Garbage after the end of the WAL has no effect. A bit flip in fsynced data either
//! has no effect, or startup fails with the name of the file.

use std::fs::{self, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use decklog::internal::storage::RealDisk;
use decklog::internal::wal::{InspectedRecord, inspect};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tempfile::TempDir;

use crate::crash::process::{EndedProcess, Member};
use crate::crash::workload::Workload;
use crate::support::directories::copy_tree;
use crate::support::seeds::{cases, seed};

/// Minimum duration of the load before its files are damaged.
const LOAD: Duration = Duration::from_millis(1500);
const TRUNCATION_DEADLINE: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const WRITERS: usize = 4;
const FLIPS: u64 = 8;

/// A data directory after a crash, and the workload that wrote it.
pub struct CrashedMember {
    temp_dir: TempDir,
    workload: Workload,
    random: StdRng,
}

/// The position of a record in the WAL.
struct RecordPosition {
    segment: String,
    offset: usize,
}

impl CrashedMember {
    /// Runs a new member under load and kills it. With `until_wal_truncated`, the load continues until the first WAL
    /// segment is removed, so that only the store has its data.
    pub async fn new(seed: u64, until_wal_truncated: bool) -> Self {
        let temp_dir = tempfile::tempdir().expect("a temporary folder can be created");
        let (workload, random) = (Workload::new(WRITERS, seed), StdRng::seed_from_u64(seed));
        let mut crashed = Self { temp_dir, workload, random };
        crashed.run_and_kill(until_wal_truncated).await;
        crashed
    }

    /// Runs the server under load and kills it. A restart then determines the outcome of requests without a response.
    pub async fn run_and_kill(&mut self, until_wal_truncated: bool) {
        let member = Member::new(&self.data_dir());
        let process = member.start().await;
        let workload = std::mem::replace(&mut self.workload, Workload::new(0, 0));
        let running = workload.start(&process);
        tokio::time::sleep(LOAD).await; // the duration of the load, not a wait for a condition
        if until_wal_truncated {
            let wait = wait_for_wal_truncation(&member.data);
            tokio::time::timeout(TRUNCATION_DEADLINE, wait).await.expect("the log is cut under load");
        }
        self.workload = running.finish(async || process.kill()).await;
        // Restart once here, so that all copies agree on the outcome of requests without a response.
        let process = member.start().await;
        self.workload.check(&process).await;
        process.kill();
    }

    /// Starts the server and shuts it down cleanly, so that the WAL and the store end with the same entry.
    pub async fn start_and_stop(&self) {
        let ended = Member::new(&self.data_dir()).start().await.stop().await;
        assert!(ended.status.success(), "the server stopped with an error: {}\n{}", ended.status, ended.log);
    }

    pub fn data_dir(&self) -> PathBuf {
        self.temp_dir.path().join("base")
    }

    /// Starts the server on a copy that `damage` has changed. If the server starts, all data is checked.
    pub async fn start_damaged_copy(
        &mut self,
        damage: impl FnOnce(&Path, &mut StdRng),
    ) -> Result<(), EndedProcess> {
        let copy = self.temp_dir.path().join("copy");
        copy_tree(&self.data_dir(), &copy);
        damage(&copy, &mut self.random);
        let started = match Member::new(&copy).try_start().await {
            Ok(process) => process.wait_until_verified().await,
            refused => refused,
        };
        if let Ok(process) = &started {
            self.workload.check(process).await;
            self.workload.check_replayed_history(process).await;
        }
        let result = started.map(drop);
        fs::remove_dir_all(&copy).expect("the copy can be removed");
        result
    }

    /// Returns the positions of the WAL's records, and of its end.
    fn record_positions(&self) -> (Vec<RecordPosition>, RecordPosition) {
        let disk =
            RealDisk::new(&self.data_dir().join("member/wal")).expect("the log's directory can be opened");
        let (mut records, mut end) = (Vec::new(), None);
        let visited = inspect(&disk, &mut |found| match found {
            InspectedRecord::Head { segment, .. } => records.push(RecordPosition { segment, offset: 0 }),
            InspectedRecord::Batch { segment, offset, .. } => {
                records.push(RecordPosition { segment, offset })
            }
            InspectedRecord::Tail { segment, offset } => end = Some(RecordPosition { segment, offset }),
            InspectedRecord::End { .. } | InspectedRecord::Closed { .. } => {}
            InspectedRecord::Damaged { segment, offset } => panic!("{segment} is damaged at {offset}"),
        });
        visited.expect("the log can be read");
        (records, end.expect("a killed server leaves an open log"))
    }
}

async fn wait_for_wal_truncation(data: &Path) {
    let first = data.join("member/wal").join(format!("{:016x}.wal", 1));
    let mut ticks = tokio::time::interval(POLL_INTERVAL);
    while first.exists() {
        ticks.tick().await;
    }
}

fn overwrite(path: &Path, offset: usize, bytes: &[u8]) {
    let file = OpenOptions::new().write(true).open(path).expect("the file exists");
    file.write_all_at(bytes, offset as u64).expect("the file can be written");
}

fn flip_bit(path: &Path, offset: usize, bit: u32) {
    let file = OpenOptions::new().read(true).write(true).open(path).expect("the file exists");
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset as u64).expect("the byte exists");
    byte[0] ^= 1 << bit;
    file.write_all_at(&byte, offset as u64).expect("the file can be written");
}

/// Checks for exit code 1 and one error line that contains `named`.
pub fn assert_refused_start(ended: &EndedProcess, named: &str) {
    assert_eq!(ended.status.code(), Some(1), "expected exit code 1: {}\n{}", ended.status, ended.log);
    let lines: Vec<&str> = ended.log.lines().filter(|line| line.starts_with("decklog: ")).collect();
    assert_eq!(lines.len(), 1, "expected one error line:\n{}", ended.log);
    assert!(lines[0].contains(named), "{} does not name {named}", lines[0]);
}

#[tokio::test]
async fn garbage_after_the_wal_is_ignored() {
    let mut crashed = CrashedMember::new(seed(), false).await;
    let (records, end) = crashed.record_positions();
    let segment = Path::new("member/wal").join(&end.segment);
    let segment_bytes = fs::read(crashed.data_dir().join(&segment)).expect("the last segment can be read");
    let in_last =
        records.iter().rfind(|record| record.segment == end.segment).expect("the last segment has records");
    let last_record = &segment_bytes[in_last.offset..end.offset];
    let free_bytes = segment_bytes.len() - end.offset;
    let lengths = [1, 7, 16, 100, 4096, 1 << 20, free_bytes];
    let mut garbage: Vec<(usize, Vec<u8>)> = Vec::new();
    for length in lengths.map(|length| length.min(free_bytes)) {
        let mut bytes = vec![0; length];
        crashed.random.fill(bytes.as_mut_slice());
        garbage.push((end.offset, bytes.clone()));
        let distance = crashed.random.random_range(0..=free_bytes - length);
        garbage.push((end.offset + distance, bytes));
    }
    garbage.push((end.offset, vec![0xff; free_bytes]));
    // Records from other positions, and incomplete ones.
    garbage.push((end.offset, last_record.to_vec()));
    garbage.push((end.offset, last_record[..last_record.len() / 2].to_vec()));
    garbage.push((end.offset, segment_bytes[..end.offset.min(free_bytes)].to_vec()));
    // Bytes after the end of the file.
    garbage.push((segment_bytes.len(), vec![0xa5; 13]));
    for (offset, bytes) in garbage {
        let started =
            crashed.start_damaged_copy(|copy, _| overwrite(&copy.join(&segment), offset, &bytes)).await;
        if let Err(ended) = started {
            panic!(
                "the server does not start after {} bytes of garbage at {offset}: {}\n{}",
                bytes.len(),
                ended.status,
                ended.log
            );
        }
    }
}

#[tokio::test]
async fn bit_flips_in_wal_are_harmless_or_refused() {
    let mut crashed = CrashedMember::new(seed(), true).await;
    let (mut records, end) = crashed.record_positions();
    records.push(end);
    let mut refused = 0;
    let flips = cases(FLIPS);
    for _ in 0..flips {
        let number = crashed.random.random_range(0..records.len() - 2);
        let (record, next) = (&records[number], &records[number + 1]);
        // For the last record of a segment, only its header is certain to be read.
        let bytes = if record.segment == next.segment { next.offset - record.offset } else { 16 };
        let offset = record.offset + crashed.random.random_range(0..bytes);
        let bit = crashed.random.random_range(0..8);
        let segment = record.segment.clone();
        let damage =
            |copy: &Path, _: &mut StdRng| flip_bit(&copy.join("member/wal").join(&segment), offset, bit);
        if let Err(ended) = crashed.start_damaged_copy(damage).await {
            assert_refused_start(&ended, &segment);
            refused += 1;
        }
    }
    println!("{refused} of {flips} starts refused, no effect in the others");
}

#[tokio::test]
async fn bit_flips_in_store_are_harmless_or_refused() {
    let mut crashed = CrashedMember::new(seed(), true).await;
    let mut refused = 0;
    let flips = cases(FLIPS);
    for _ in 0..flips {
        let mut description = String::new();
        let damage = |copy: &Path, random: &mut StdRng| {
            let file = if random.random() { live_database(copy) } else { last_blocks(copy) };
            let bytes = fs::metadata(&file).expect("the store's file exists").len();
            let offset = random.random_range(0..usize::try_from(bytes).expect("it fits in memory"));
            let bit = random.random_range(0..8);
            description = format!("bit {bit} of byte {offset} of {bytes} of {}", file.display());
            flip_bit(&file, offset, bit);
        };
        let started = crashed.start_damaged_copy(damage).await;
        println!("{description}: {}", if started.is_ok() { "no effect" } else { "refused" });
        if let Err(ended) = started {
            assert_refused_start(&ended, "store");
            refused += 1;
        }
    }
    println!("{refused} of {flips} starts refused, no effect in the others");
}

/// Returns the main file of sled's live database.
fn live_database(data: &Path) -> PathBuf {
    crate::support::directories::live_database(data).join("db")
}

/// Returns the largest file in the store's block directory.
fn last_blocks(data: &Path) -> PathBuf {
    let files = fs::read_dir(data.join("member/store/blocks-0")).expect("the store has blocks");
    let paths = files.map(|file| file.expect("a readable entry").path());
    paths.max_by_key(|path| path.metadata().expect("the file exists").len()).expect("there are files")
}
