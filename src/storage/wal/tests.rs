//! Tests the WAL's guarantees: after a crash, it contains an exact prefix that includes all fsynced records, and
//! corruption is always reported.

mod damage;
mod kept;

use proptest::prelude::*;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::base::ids::LogIndex;
use crate::storage::disk::{Fault, MemoryDisk, RealDisk};

const SMALL: WalOptions = WalOptions { segment_bytes: 2048 };
/// Segments of several pages, so that records cross page boundaries.
const SOME_PAGES: WalOptions = WalOptions { segment_bytes: 4 * PAGE_BYTES as u64 };
const OWNER: Owner = Owner { member: MemberId(0xa), cluster: ClusterId(0xb) };

fn open(disk: &MemoryDisk) -> Result<(Wal, WalContent), Error> {
    open_with(disk, SMALL)
}

fn open_with(disk: &MemoryDisk, options: WalOptions) -> Result<(Wal, WalContent), Error> {
    Wal::open(Arc::new(disk.clone()), OWNER, options)
}

fn entry(index: u64, term: u64, length: usize) -> WalEntry {
    let data = vec![u8::try_from(index % 251).expect("below 251") + 1; length].into();
    WalEntry { index, term, kind: 0, data }
}

/// The expected contents of a WAL.
#[derive(Clone, Debug, Default, PartialEq)]
struct Model {
    hard_state: HardState,
    entries: Vec<WalEntry>,
}

impl Model {
    fn append(&mut self, hard_state: HardState, entries: &[WalEntry]) {
        self.hard_state = hard_state;
        if let Some(first) = entries.first() {
            self.entries.retain(|entry| entry.index < first.index);
            self.entries.extend_from_slice(entries);
        }
    }

    /// Checks whether `content` equals this model above index `cut`. Entries up to `cut` may or may not have been
    /// truncated.
    fn matches(&self, content: &WalContent, cut: u64) -> bool {
        let above = |entries: &[WalEntry]| -> Vec<WalEntry> {
            entries.iter().filter(|entry| entry.index > cut).cloned().collect()
        };
        self.hard_state == content.hard_state && above(&self.entries) == above(&content.entries)
    }
}

/// Runs random WAL operations. Returns the initial state and the state after each append, the number of those states
/// that are fsynced, and the last truncation index.
fn run_random_ops(
    wal: &mut Wal,
    random: &mut SmallRng,
    model: &mut Model,
    steps: usize,
) -> (Vec<Model>, usize, u64) {
    let (mut states, mut flushed, mut cut) = (vec![model.clone()], 1, 0);
    let longest = usize::try_from(wal.options.segment_bytes / 10).expect("it is small");
    for _ in 0..steps {
        let last = model.entries.last().map_or(0, |entry| entry.index);
        let result = match random.random_range(0..10) {
            0..=4 => {
                let first = if random.random_ratio(1, 6) { last.max(cut + 1) } else { last + 1 };
                let count = random.random_range(0..4);
                let term = model.hard_state.term + 1;
                let lengths = (0..count).map(|number| (number, random.random_range(0..longest)));
                let entries: Vec<_> =
                    lengths.map(|(number, length)| entry(first + number, term, length)).collect();
                let hard_state = HardState { term, vote: 7, commit: last };
                let bytes = entries.iter().map(|entry| entry.data.len()).sum();
                let appended = wal.reserve(bytes).and_then(|()| wal.append(Some(hard_state), &entries));
                model.append(hard_state, &entries);
                states.push(model.clone());
                appended
            }
            5..=8 => wal.flush().inspect(|()| flushed = states.len()),
            _ if flushed == states.len() && last > 2 => {
                cut = last - 2;
                wal.cut(LogIndex(cut), None)
            }
            _ => Ok(()),
        };
        if result.is_err() {
            break;
        }
    }
    (states, flushed, cut)
}

#[test]
fn flushed_records_survive_a_crash_at_any_call() {
    for seed in 0..crate::tests::seeds::cases(60) {
        for stop_at in 0..60 {
            crash_at(SMALL, seed, stop_at);
            crash_at(SOME_PAGES, seed, stop_at);
        }
    }
}

fn crash_at(options: WalOptions, seed: u64, stop_at: u64) {
    let run = format!("{options:?}, seed {seed}, stop {stop_at}");
    let disk = MemoryDisk::default();
    let mut random = SmallRng::seed_from_u64(seed);
    let mut model = Model::default();
    let (mut wal, _) = open_with(&disk, options).expect("a new log");
    disk.fail_at(stop_at, Fault::Stop);
    let (states, flushed, cut) = run_random_ops(&mut wal, &mut random, &mut model, 60);
    drop(wal);
    disk.crash(seed * 1000 + stop_at);
    let (mut wal, content) = open_with(&disk, options).unwrap_or_else(|error| panic!("{run}: {error}"));
    let found = states.iter().rposition(|state| state.matches(&content, cut));
    let found = found.unwrap_or_else(|| panic!("{run}: no prefix"));
    assert!(found + 1 >= flushed, "{run}: flushed records are lost");
    // The recovered WAL must accept further writes and survive another crash.
    let mut model = states[found].clone();
    let (states, _, later) = run_random_ops(&mut wal, &mut random, &mut model, 20);
    let cut = cut.max(later);
    wal.flush().expect("flushed");
    drop(wal);
    disk.crash(seed);
    let (_, content) = open_with(&disk, options).expect("opened again");
    assert!(states.last().expect("there is a state").matches(&content, cut), "{run}: second run");
}

#[test]
fn a_full_disk_refuses_and_changes_nothing() {
    for call in 0..40 {
        let disk = MemoryDisk::default();
        let (mut wal, _) = open(&disk).expect("a new log");
        let mut written = Vec::new();
        disk.fail_at(call, Fault::Full);
        for index in 1..=60 {
            let entry = entry(index, 1, 100);
            // Only creating a segment should need space. A full disk in any other call may make the WAL fail
            // permanently.
            match wal.reserve(100) {
                Ok(()) => {}
                Err(Error::Full { .. }) => wal.reserve(100).expect("there is space again"),
                Err(error) => panic!("{error}"),
            }
            if wal.append(None, std::slice::from_ref(&entry)).and_then(|()| wal.flush()).is_err() {
                break;
            }
            written.push(entry);
        }
        drop(wal);
        let (_, content) = open(&disk).expect("opened");
        assert_eq!(content.entries[..written.len()], written[..], "call {call}");
    }
}

#[test]
fn a_failed_flush_is_final() {
    let disk = MemoryDisk::default();
    let (mut wal, _) = open(&disk).expect("a new log");
    wal.append(None, &[entry(1, 1, 10)]).expect("appended");
    disk.fail_at(0, Fault::Io);
    assert!(wal.flush().is_err());
    assert!(wal.flush().is_err());
    assert!(wal.append(None, &[entry(2, 1, 10)]).is_err());
    assert!(wal.reserve(1).is_err());
}

/// After a failed fsync, the OS can return records and file names that never reached the disk. The next startup must
/// rewrite the records and fsync the directory before appending.
#[test]
fn records_of_a_failed_sync_are_rewritten() {
    let mut failed = 0;
    for (call, seed) in (0..30).flat_map(|call| (0..4).map(move |seed| (call, seed))) {
        let disk = MemoryDisk::default();
        let (mut wal, _) = open(&disk).expect("a new log");
        disk.fail_at(call, Fault::Io);
        let error = (1..40).find_map(|index| wal.append(None, &[entry(index, 1, 100)]).err());
        if error.is_none() || disk.failed_call().is_none_or(|(name, _)| !name.starts_with("sync")) {
            continue;
        }
        drop(wal);
        disk.restart();
        let (mut wal, recovered) = open(&disk).expect("opened");
        let next = recovered.entries.last().map_or(1, |last| last.index + 1);
        wal.append(None, &[entry(next, 1, 100)]).expect("appended");
        wal.flush().expect("flushed");
        drop(wal);
        disk.crash(seed);
        let (_, content) = open(&disk).unwrap_or_else(|error| panic!("call {call}, seed {seed}: {error}"));
        let last = content.entries.last().map(|last| last.index);
        assert_eq!((content.entries.len() as u64, last), (next, Some(next)), "call {call}, seed {seed}");
        failed += 1;
    }
    assert!(failed >= 8, "only {failed} syncs failed");
}

#[test]
fn a_flipped_bit_is_reported_or_harmless() {
    let disk = MemoryDisk::default();
    let (mut wal, _) = open(&disk).expect("a new log");
    for index in 1..=30 {
        wal.append(Some(HardState { term: 1, vote: 1, commit: index }), &[entry(index, 1, 90)])
            .expect("appended");
        wal.flush().expect("flushed");
    }
    wal.close().expect("closed");
    let (_, whole) = open(&disk.copy()).expect("opened");
    let mut names: Vec<_> =
        disk.list().expect("names").into_iter().filter(|name| name.ends_with(".wal")).collect();
    names.sort();
    assert!(names.len() > 2);
    let mut reported = 0;
    for name in &names {
        for byte in 0..disk.length(name).expect("length") {
            let copy = disk.copy();
            copy.flip(name, usize::try_from(byte).expect("small"), u8::try_from(byte % 8).expect("small"));
            match open(&copy) {
                // The flipped bit is in unused space or padding, so the contents must be unchanged.
                Ok((_, content)) => {
                    assert_eq!(
                        (content.hard_state, &content.entries),
                        (whole.hard_state, &whole.entries),
                        "{name} {byte}"
                    );
                }
                Err(Error::Damaged { location, .. }) => {
                    assert!(location.contains(name) || location.contains("memory"), "{location}");
                    reported += 1;
                }
                Err(error) => panic!("{error}"),
            }
        }
    }
    assert!(reported > 30 * 90, "only {reported} were reported");
}

/// A record always lies entirely within its file, so any truncation within a record is detected.
#[test]
fn a_truncated_record_is_reported() {
    const NAME: &str = "0000000000000001.wal";
    let disk = MemoryDisk::default();
    let (mut wal, _) = open(&disk).expect("a new log");
    for index in 1..=5 {
        wal.append(None, &[entry(index, 1, 90)]).expect("appended");
    }
    wal.flush().expect("flushed");
    drop(wal);
    let whole = disk.read(NAME).expect("read");
    let (mut reported, mut read) = (0, 0);
    for length in 0..whole.len() {
        let copy = disk.copy();
        copy.replace(NAME, whole[..length].to_vec());
        match open(&copy) {
            Ok((mut wal, content)) => {
                assert_eq!(content.entries.len(), 5, "cut to {length} bytes");
                // The WAL must still accept new records, in this segment or the next.
                wal.append(None, &[entry(6, 1, 300)]).expect("appended");
                wal.flush().expect("flushed");
                let (_, content) = open(&copy).expect("opened again");
                assert_eq!(content.entries.len(), 6, "cut to {length} bytes");
                read += 1;
            }
            Err(Error::Damaged { location, .. }) => {
                assert!(location.contains(NAME), "{location}");
                reported += 1;
            }
            Err(error) => panic!("cut to {length} bytes: {error}"),
        }
    }
    assert!(reported > 5 * 90 && read > 1000, "{reported} reported, {read} read");
}

fn files(disk: &MemoryDisk) -> Vec<(String, Vec<u8>)> {
    let names = disk.list().expect("names").into_iter();
    names.map(|name| (name.clone(), disk.read(&name).expect("read"))).collect()
}

/// Creates a WAL with one entry per segment. A torn write follows the last entry, so opening the WAL would modify it.
fn wal_owned_by(owner: Owner) -> MemoryDisk {
    let disk = MemoryDisk::default();
    let (mut wal, _) = Wal::open(Arc::new(disk.clone()), owner, SMALL).expect("a new log");
    for index in 1..=3 {
        wal.append(None, &[entry(index, 1, 1800)]).expect("appended");
        wal.flush().expect("flushed");
    }
    let name = segment_name(3);
    let mut bytes = disk.read(&name).expect("read");
    bytes[2000..].fill(0xff);
    disk.replace(&name, bytes);
    disk
}

#[test]
fn a_foreign_log_is_refused_and_unchanged() {
    let owners = [
        Owner { member: MemberId(0xc), ..OWNER },
        Owner { cluster: ClusterId(0xc), ..OWNER },
        Owner { member: MemberId(0xb), cluster: ClusterId(0xa) },
    ];
    for owner in owners {
        let disk = wal_owned_by(owner);
        let before = files(&disk);
        let error = open(&disk).map(drop).expect_err("the log is foreign");
        let path = "memory/0000000000000001.wal";
        assert_eq!(error.to_string(), format!("the WAL in {path} belongs to {owner}, but this is {OWNER}"));
        assert!(files(&disk) == before, "{owner}: the log was changed");
    }
    assert_eq!(open(&wal_owned_by(OWNER)).expect("the owner is the same").1.entries.len(), 3);
}

/// Every segment records its owner, not just the first one.
#[test]
fn any_foreign_segment_is_refused() {
    let foreign = wal_owned_by(Owner { member: MemberId(0xc), ..OWNER });
    for id in 1..=3 {
        let disk = wal_owned_by(OWNER);
        let name = segment_name(id);
        disk.replace(&name, foreign.read(&name).expect("read"));
        let error = open(&disk).map(drop).expect_err("one segment is foreign");
        assert!(matches!(&error, Error::ForeignLog { path, .. } if path.ends_with(&name)), "{error}");
    }
}

#[test]
fn real_files_are_reused_and_read_back() {
    let directory = tempfile::tempdir().expect("a directory");
    let disk: Arc<dyn Disk> = Arc::new(RealDisk::new(&directory.path().join("wal")).expect("made"));
    let (mut wal, content) = Wal::open(disk.clone(), OWNER, SMALL).expect("a new log");
    assert_eq!(content, WalContent::default());
    for index in 1..=100 {
        wal.append(Some(HardState { term: 2, vote: 3, commit: index - 1 }), &[entry(index, 2, 100)])
            .expect("appended");
        wal.flush().expect("flushed");
        wal.cut(LogIndex(index - 1), None).expect("cut");
    }
    wal.close().expect("closed");
    assert!(disk.list().expect("names").len() <= 2 + MAX_SPARES);
    let (_, content) = Wal::open(disk, OWNER, SMALL).expect("opened");
    assert_eq!(content.hard_state, HardState { term: 2, vote: 3, commit: 99 });
    assert_eq!(content.entries.last(), Some(&entry(100, 2, 100)));
}

proptest! {
    #![proptest_config(crate::tests::seeds::properties(256))]

    #[test]
    fn any_bytes_decode_without_a_panic(bytes in proptest::collection::vec(any::<u8>(), 0..300), offset in 0usize..320) {
        let bytes = Bytes::from(bytes);
        record::decode(&bytes, RecordPosition { segment: 1, salt: 2, offset });
        record::flushed_offset(&bytes, RecordPosition { segment: 1, salt: 2, offset });
    }

    #[test]
    fn a_changed_record_is_invalid(length in 0usize..100, at in 0usize..100, change in 1u8..) {
        let entries = [entry(5, 3, length)];
        let hard_state = HardState { term: 3, vote: 1, commit: 4 };
        let position = RecordPosition { segment: 9, salt: 2, offset: 8 };
        let mut bytes = vec![0; position.offset];
        record::encode(&mut bytes, position, 0, hard_state, &entries);
        prop_assert_eq!(bytes.len(), position.offset + record::size(&entries));
        let next = bytes.len();
        let whole = record::decode(&bytes.clone().into(), position);
        let expected = record::DecodedRecord::Batch { hard_state, entries: entries.to_vec(), next };
        prop_assert_eq!(&whole, &expected);
        let elsewhere = [
            RecordPosition { segment: 8, ..position },
            RecordPosition { salt: 3, ..position },
            RecordPosition { offset: 16, ..position },
            RecordPosition { offset: 0, ..position },
        ];
        for elsewhere in elsewhere {
            let moved = [&vec![0; elsewhere.offset], &bytes[position.offset..]].concat();
            prop_assert_eq!(record::decode(&moved.into(), elsewhere), record::DecodedRecord::NoRecord);
        }
        let written = HEADER_BYTES + 28 + 21 + length;
        if at < written {
            bytes[position.offset + at] ^= change;
            let found = record::decode(&bytes.into(), position);
            let nothing = matches!(found, record::DecodedRecord::NoRecord | record::DecodedRecord::BadPayload);
            prop_assert!(nothing, "{:?}", found);
        }
    }
}

/// If segments were not prepared in advance, writes would wait for 16 MiB of zeros whenever a new segment starts.
#[test]
fn the_next_segment_is_prepared_in_advance() {
    const SEGMENT_BYTES: usize = 64 << 10;
    let directory = tempfile::tempdir().expect("a folder");
    let disk = Arc::new(RealDisk::new(directory.path()).expect("made"));
    let spares = || disk.list().expect("listed").iter().filter(|name| name.ends_with(".spare")).count();
    let options = WalOptions { segment_bytes: SEGMENT_BYTES as u64 };
    let (mut wal, _) = Wal::open(disk.clone(), OWNER, options).expect("opened");
    let entry = |index| WalEntry { index, term: 1, kind: 0, data: vec![7; SEGMENT_BYTES / 3].into() };
    assert_eq!(spares(), 1, "the one for a full disk");
    wal.append(None, &[entry(1)]).expect("written");
    assert!(wal.preparing.is_none());
    wal.append(None, &[entry(2)]).expect("written");
    assert!(wal.preparing.is_some());
    wal.append(None, &[entry(3)]).expect("written");
    assert_eq!((spares(), wal.segments.len()), (1, 2), "it was used, and no other was created");
    wal.flush().expect("flushed");
    drop(wal);
    // Simulate an incomplete spare segment left by a crash. If it were kept, no further segment would be prepared.
    disk.create("00000000000000ff.spare", 4096).expect("made");
    let (_, content) = Wal::open(disk.clone(), OWNER, options).expect("opened");
    assert_eq!(content.entries.len(), 3);
    assert!(!disk.list().expect("listed").contains(&"00000000000000ff.spare".to_owned()));
}

fn spare_sizes(disk: &MemoryDisk) -> Vec<u64> {
    let names = disk.list().expect("listed").into_iter().filter(|name| name.ends_with(".spare"));
    names.map(|name| disk.length(&name).expect("it exists")).collect()
}

/// Reserves more than fits into a segment. Each reservation beyond that creates a larger spare segment.
fn reserve_many_segments(wal: &mut Wal, disk: &MemoryDisk) {
    (0..20).for_each(|_| wal.reserve(500).expect("reserved"));
    assert!(spare_sizes(disk).len() > MAX_SPARES);
}

#[test]
fn a_release_removes_the_largest_spare_segments() {
    let disk = MemoryDisk::default();
    let (mut wal, _) = open(&disk).expect("opened");
    reserve_many_segments(&mut wal, &disk);
    let mut sizes = spare_sizes(&disk);
    sizes.sort_unstable();
    wal.release().expect("released");
    assert_eq!((wal.reserved_bytes(), spare_sizes(&disk)), (0, sizes[..MAX_SPARES].to_vec()));
}

/// Releases up to 0.7.0 can fill the disk with excess and oversized spare segments.
#[test]
fn startup_removes_excess_and_oversized_spare_segments() {
    let disk = MemoryDisk::default();
    let (mut wal, _) = open(&disk).expect("opened");
    wal.append(None, &[entry(2, 1, 100)]).and_then(|()| wal.flush()).expect("written");
    reserve_many_segments(&mut wal, &disk);
    drop(wal);
    for number in 0xf0..0xf5 {
        disk.create(&format!("{number:016x}.spare"), SMALL.segment_bytes).expect("created");
    }
    let (_, content) = open(&disk).expect("opened");
    assert_eq!(spare_sizes(&disk), [SMALL.segment_bytes; MAX_SPARES]);
    assert_eq!(content.entries, [entry(2, 1, 100)]);
}
