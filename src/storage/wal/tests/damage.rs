//! Tests corrupt WALs. Recovery must return a state that the WAL once had, or report the corruption. Invalid records
//! with valid checksums must not cause a panic.

use proptest::prelude::*;
use rand::RngExt;

use super::*;
use crate::storage::wal;

const FIRST: &str = "0000000000000001.wal";
const SECOND: &str = "0000000000000002.wal";

/// Randomly corrupts a segment or adds stray files, and returns a description of what it did.
fn damage(disk: &MemoryDisk, random: &mut SmallRng) -> String {
    let names = disk.list().expect("names");
    let logs: Vec<_> = names.iter().filter(|name| name.ends_with(".wal")).collect();
    let name = logs[random.random_range(0..logs.len())];
    let mut bytes = disk.read(name).expect("read");
    let offset = random.random_range(0..bytes.len().max(1));
    let kind = match random.random_range(0..9) {
        0 | 1 if !bytes.is_empty() => {
            bytes[offset] ^= 1 << random.random_range(0..8);
            "flipped"
        }
        2 => {
            bytes.truncate(offset);
            "cut"
        }
        3 => {
            bytes.extend((0..random.random_range(1..400)).map(|_| random.random::<u8>()));
            "extended"
        }
        4 => {
            let end = (offset + random.random_range(1..600)).min(bytes.len());
            bytes[offset..end].fill(if random.random() { 0 } else { 0xff });
            "overwritten"
        }
        5 if bytes.len() > 32 => {
            let from = random.random_range(0..bytes.len() - 16) / 8 * 8;
            let to = random.random_range(0..bytes.len() - 16) / 8 * 8;
            let length = random.random_range(8..400).min(bytes.len() - from.max(to));
            bytes.copy_within(from..from + length, to);
            "copied over itself"
        }
        6 if offset + 4 <= bytes.len() => {
            let length: u32 = [0, 1, u32::MAX, u32::MAX - 1, 1 << 31][random.random_range(0..5)];
            let header = offset / 8 * 8;
            bytes[header..header + 4].copy_from_slice(&length.to_le_bytes());
            "given an extreme length"
        }
        7 => {
            let other = logs[random.random_range(0..logs.len())];
            let others = disk.read(other).expect("read");
            disk.replace(other, bytes);
            bytes = others;
            "swapped with another"
        }
        _ => {
            let strays = ["1.wal", "+000000000000001.wal", "ffffffffffffffff.wal", "FFFFFFFFFFFFFFFF.wal"];
            let spares = ["ffffffffffffffff.spare", "0000000000000000.spare", "x.spare"];
            disk.replace(strays[random.random_range(0..strays.len())], vec![7; offset]);
            disk.replace(spares[random.random_range(0..spares.len())], vec![7; offset]);
            "given unexpected neighbours"
        }
    };
    disk.replace(name, bytes);
    format!("{name} {kind} at {offset}")
}

#[test]
fn a_damaged_log_returns_only_former_states() {
    let (mut reported, mut read) = (0, 0);
    for seed in 0..1500 {
        let disk = MemoryDisk::default();
        let mut random = SmallRng::seed_from_u64(seed);
        let (mut wal, _) = open(&disk).expect("a new log");
        let (states, _, cut) = run_random_ops(&mut wal, &mut random, &mut Model::default(), 40);
        wal.flush().expect("flushed");
        if random.random() {
            wal.close().expect("closed");
        }
        let damages: Vec<_> = (0..random.random_range(1..4)).map(|_| damage(&disk, &mut random)).collect();
        wal::inspect(&disk, &mut |_| {}).expect("inspected");
        match open(&disk) {
            Ok((mut wal, content)) => {
                let found = states.iter().any(|state| state.matches(&content, cut));
                assert!(found, "seed {seed}, {damages:?}: a state that never existed");
                let last = content.entries.last().map_or(cut, |entry| entry.index);
                let term = content.entries.last().map_or(1, |entry| entry.term);
                // The recovered WAL must accept enough new entries to start another segment.
                for index in last + 1..last + 20 {
                    wal.append(None, &[entry(index, term, 180)]).expect("appended");
                }
                read += 1;
            }
            Err(Error::Damaged { .. }) => reported += 1,
            Err(error) => panic!("seed {seed}, {damages:?}: {error}"),
        }
    }
    assert!(reported > 300 && read > 100, "{reported} reported, {read} read");
}

/// A crash loses the first of two unsynced records and keeps the second. After the restart, a new record ends exactly
/// where the stale second one starts, which must not reappear. That offset is a page boundary, because otherwise
/// writing whole pages would erase the stale record.
#[test]
fn torn_records_never_reappear() {
    let mut torn = 0;
    for seed in 0..200 {
        let disk = MemoryDisk::default();
        let (mut wal, _) = open_with(&disk, SOME_PAGES).expect("a new log");
        wal.append(None, &[entry(1, 1, 10)]).expect("appended");
        wal.flush().expect("flushed");
        let end = |length: &usize| wal.offset + record::size(&[entry(2, 1, *length)]);
        let length = (0..).find(|length| end(length).is_multiple_of(PAGE_BYTES)).expect("some length fits");
        wal.append(None, &[entry(2, 1, length)]).expect("appended");
        wal.append(None, &[entry(3, 1, 10)]).expect("appended");
        drop(wal);
        disk.crash(seed);
        let (mut wal, content) = open_with(&disk, SOME_PAGES).expect("opened");
        if content.entries.len() > 1 || content.torn_bytes == 0 {
            continue;
        }
        let other = WalEntry { data: vec![0xee; length].into(), ..entry(2, 1, 0) };
        wal.append(None, std::slice::from_ref(&other)).expect("appended");
        wal.flush().expect("flushed");
        drop(wal);
        let (_, content) = open_with(&disk, SOME_PAGES).expect("opened again");
        assert_eq!(content.entries, [entry(1, 1, 10), other], "seed {seed}");
        torn += 1;
    }
    assert!(torn > 10, "only {torn} writes were torn");
}

/// If the last segment has an end marker, new records overwrite the marker. The old marker can reappear if the disk
/// loses that overwrite. An end marker followed by fsynced records is therefore corruption.
#[test]
fn an_end_marker_before_flushed_records_is_corruption() {
    let disk = MemoryDisk::default();
    let (mut wal, _) = open(&disk).expect("a new log");
    wal.append(None, &[entry(1, 1, 10)]).expect("appended");
    wal.flush().expect("flushed");
    let (end, offset) = (record::end_marker(wal.current().position(wal.offset), wal.flushed), wal.offset);
    for index in 2..=3 {
        wal.append(None, &[entry(index, 1, 10)]).expect("appended");
        wal.flush().expect("flushed");
    }
    drop(wal);
    let mut bytes = disk.read(FIRST).expect("read");
    bytes[offset..offset + end.len()].copy_from_slice(&end);
    disk.replace(FIRST, bytes.clone());
    let error = open(&disk).map(drop).expect_err("records are missing");
    assert!(error.to_string().contains(&format!("{FIRST} at byte {offset}")), "{error}");
    let mut last = None;
    wal::inspect(&disk, &mut |found| last = Some(found)).expect("inspected");
    assert_eq!(last, Some(wal::InspectedRecord::Damaged { segment: FIRST.to_owned(), offset }));
    // The corruption must also be reported if a next segment exists.
    let mut second = record::head(2, OWNER, wal::HardState::default(), 7);
    second.resize(2048, 0);
    disk.replace(SECOND, second);
    let error = open(&disk).map(drop).expect_err("records are missing");
    assert!(error.to_string().contains(&format!("{FIRST} at byte {offset}")), "{error}");
    disk.remove(SECOND).expect("removed");
    // Without the later records, the file is valid: a crash before the next segment is created leaves it like this.
    bytes[offset + end.len()..].fill(0);
    disk.replace(FIRST, bytes);
    assert_eq!(open(&disk).expect("opened").1.entries.len(), 1);
}

/// A value can contain bytes that look like records of a later segment. When its file is reused for that segment, those
/// bytes must not count as fsynced records, or startup after a crash would reject the WAL.
#[test]
fn values_in_reused_files_are_not_records() {
    const SEGMENTS: u64 = 40;
    let disk = MemoryDisk::default();
    let (mut wal, _) = open(&disk).expect("a new log");
    for index in 1..=SEGMENTS {
        // Each entry gets its own segment, and every third entry is short, so it leaves most of the reused file
        // unchanged. A client can predict the file offsets of its value's bytes.
        let start = record::HEAD_BYTES + HEADER_BYTES + 28 + 21;
        let mut data = vec![7; if index % 3 == 0 { 100 } else { 1800 }];
        for offset in (start.next_multiple_of(8)..start + data.len() - HEADER_BYTES).step_by(HEADER_BYTES) {
            let later = RecordPosition { segment: index + offset as u64 / 16 % 8, salt: 0, offset };
            let header =
                record::header_with_valid_checksum(later, 8, 0, u32::try_from(offset).expect("small"));
            data[offset - start..][..HEADER_BYTES].copy_from_slice(&header);
        }
        wal.append(None, &[WalEntry { data: data.into(), ..entry(index, 1, 0) }]).expect("appended");
        wal.flush().expect("flushed");
        assert_eq!(wal.current().id, index);
        let (_, content) = open(&disk.copy()).unwrap_or_else(|error| panic!("segment {index}: {error}"));
        assert_eq!(content.entries.last().map(|last| last.index), Some(index));
        wal.cut(LogIndex(index - 1), None).expect("cut");
    }
    assert!(disk.list().expect("names").len() <= 2 + MAX_SPARES, "files were used again");
}

/// In data directory format 3, a segment's head record has no salt.
#[test]
fn a_log_without_a_salt_gets_one() {
    let with_salt = record::head(1, OWNER, HardState::default(), 0);
    let head = record::with_valid_checksum(
        RecordPosition::head(1),
        0,
        &with_salt[HEADER_BYTES..with_salt.len() - 8],
    );
    let mut file = head.clone();
    let position = RecordPosition { segment: 1, salt: 0, offset: head.len() };
    record::encode(&mut file, position, head.len(), HardState::default(), &[entry(1, 1, 1000)]);
    file.resize(2048, 0);
    let disk = MemoryDisk::default();
    disk.replace(FIRST, file);
    let (mut wal, content) = open(&disk).expect("opened");
    assert_eq!(content.entries, [entry(1, 1, 1000)]);
    for index in 2..=4 {
        wal.append(None, &[entry(index, 1, 700)]).expect("appended");
    }
    assert_ne!((wal.current().id, wal.current().salt), (1, 0));
    wal.flush().expect("flushed");
    assert_eq!(open(&disk).expect("opened again").1.entries.len(), 4);
}

fn payload(hard_state: [u64; 3], count: u32, entries: &[(u64, u64, u8, u32, usize)]) -> Vec<u8> {
    let mut payload: Vec<u8> = hard_state.iter().flat_map(|number| number.to_le_bytes()).collect();
    payload.extend(count.to_le_bytes());
    for (index, term, kind, length, data) in entries {
        payload.extend(index.to_le_bytes());
        payload.extend(term.to_le_bytes());
        payload.push(*kind);
        payload.extend(length.to_le_bytes());
        payload.extend(vec![7; *data]);
    }
    payload
}

fn number() -> impl Strategy<Value = u64> {
    prop_oneof![0u64..4, any::<u64>(), Just(u64::MAX), Just(i64::MAX as u64), Just(i64::MAX as u64 + 1)]
}

fn length() -> impl Strategy<Value = u32> {
    prop_oneof![0u32..40, any::<u32>(), Just(u32::MAX), Just(u32::MAX - 1)]
}

proptest! {
    #![proptest_config(crate::tests::seeds::properties(256))]

    /// Decodes records with random payloads and valid checksums.
    #[test]
    fn a_payload_is_decoded_exactly_or_refused(
        hard_state in [number(), number(), number()],
        count in length(),
        entries in proptest::collection::vec((number(), number(), any::<u8>(), length(), 0usize..40), 0..4),
        is_consistent in any::<bool>(),
        cut in 0usize..20,
    ) {
        let entries: Vec<_> = entries.into_iter().map(|(index, term, kind, length, data)| {
            let length = if is_consistent { u32::try_from(data).expect("small") } else { length };
            (index, term, kind, length, data)
        }).collect();
        let count = if is_consistent { u32::try_from(entries.len()).expect("few") } else { count };
        let mut payload = payload(hard_state, count, &entries);
        if !is_consistent {
            payload.truncate(payload.len().saturating_sub(cut));
        }
        let position = RecordPosition { segment: 1, salt: 5, offset: 8 };
        let mut bytes = [&[0; 8], &record::with_valid_checksum(position, 0, &payload)[..]].concat();
        bytes.resize(bytes.len().next_multiple_of(8), 0);
        let bytes = Bytes::from(bytes);
        match record::decode(&bytes, position) {
            record::DecodedRecord::Batch { hard_state, entries, .. } => {
                let mut again = vec![0; position.offset];
                record::encode(&mut again, position, 0, hard_state, &entries);
                prop_assert_eq!(&again[..bytes.len()], bytes.as_ref());
            }
            found => prop_assert_eq!(found, record::DecodedRecord::BadPayload),
        }
    }

    /// Decodes segment head records with random contents and valid checksums.
    #[test]
    fn a_head_is_decoded_exactly_or_refused(
        numbers in proptest::collection::vec(number(), 0..8),
        cut in 0usize..9,
    ) {
        let mut payload: Vec<u8> = numbers.iter().flat_map(|number| number.to_le_bytes()).collect();
        payload.truncate(payload.len().saturating_sub(cut));
        let mut bytes = record::with_valid_checksum(RecordPosition::head(1), 0, &payload);
        bytes.resize(bytes.len().next_multiple_of(8), 0);
        match record::decode(&bytes.clone().into(), RecordPosition::head(1)) {
            // In data directory format 3, a segment's head record has no salt.
            record::DecodedRecord::Head { salt: 0, next, .. } if payload.len() == 40 => prop_assert_eq!(next, bytes.len()),
            record::DecodedRecord::Head { owner, hard_state, salt, next } => {
                prop_assert_eq!(&record::head(1, owner, hard_state, salt), &bytes);
                prop_assert_eq!(next, bytes.len());
            }
            found => {
                let nothing = if payload.is_empty() { record::DecodedRecord::NoRecord } else { record::DecodedRecord::BadPayload };
                prop_assert_eq!(found, nothing);
                let limit = i64::MAX as u64;
                prop_assert!(![40, 48].contains(&payload.len()) || numbers[2] > limit || numbers[4] > limit);
            }
        }
    }

    /// Opens WALs whose headers are invalid but have valid checksums: misplaced end markers, lengths beyond the file,
    /// and wrong values of `flushed`.
    #[test]
    fn invalid_headers_cause_no_panic(
        records in proptest::collection::vec((number(), number(), 0usize..60, length(), length(), 0u8..4), 1..6),
        extra in proptest::collection::vec(any::<u8>(), 0..40),
        has_head in any::<bool>(),
    ) {
        let salt = 5;
        let mut file = if has_head { record::head(1, OWNER, HardState::default(), salt) } else { Vec::new() };
        for (term, index, data, length, flushed, kind) in records {
            let position = RecordPosition { segment: 1, salt, offset: file.len() };
            let entry = (index, term, kind, u32::try_from(data).expect("small"), data);
            match kind {
                0 => file.extend(record::header_with_valid_checksum(position, length, length, flushed)),
                1 => file.extend(record::with_valid_checksum(position, flushed as usize, &payload([term, 1, 0], 0, &[]))),
                _ => file.extend(record::with_valid_checksum(position, 0, &payload([term, 1, 0], 1, &[entry]))),
            }
            file.resize(file.len().next_multiple_of(8), 0);
        }
        file.extend(extra);
        let disk = MemoryDisk::default();
        disk.replace(FIRST, file);
        wal::inspect(&disk, &mut |_| {}).expect("inspected");
        match open(&disk) {
            Ok((mut wal, content)) => {
                let next = content.entries.last().map_or(1, |entry| entry.index.saturating_add(1));
                wal.append(None, &[entry(next, content.hard_state.term, 3000)]).expect("appended");
            }
            Err(error) => prop_assert!(matches!(error, Error::Damaged { .. }), "{}", error),
        }
    }
}

#[test]
fn a_missing_last_segment_is_damage() {
    let disk = MemoryDisk::default();
    let (mut wal, _) = open(&disk).expect("opened");
    for index in 1..=2 {
        wal.append(None, &[entry(index, 1, 1200)]).and_then(|()| wal.flush()).expect("written");
    }
    disk.remove(SECOND).expect("removed");
    assert!(matches!(open(&disk), Err(Error::Damaged { .. })));
}
