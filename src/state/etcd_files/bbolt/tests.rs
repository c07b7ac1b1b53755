//! Tests that the reader reads what the writer wrote, and rejects corrupt files.

use bytes::Bytes;
use proptest::prelude::*;

use super::*;

type Pairs = Vec<(Bytes, Bytes)>;

/// Builds a bbolt file with two buckets: one with `pairs`, and an empty one.
fn build_file(pairs: &Pairs) -> Vec<u8> {
    let mut pages = Vec::new();
    let mut take = |number: u64, page: &Page| {
        let bytes = page.encode(number);
        assert_eq!(pages.len() as u64 + 8192, number * 4096, "pages follow each other");
        pages.extend(bytes);
        Ok::<_, !>(())
    };
    let mut writer = PageWriter::new(&mut take);
    let Ok(empty) = BucketWriter::default().finish(&mut writer);
    let mut bucket = BucketWriter::default();
    for (key, value) in pairs {
        let Ok(()) = bucket.add(key, value.clone(), &mut writer);
    }
    let Ok(full) = bucket.finish(&mut writer);
    let Ok(layout) = writer.finish(&[("empty", empty), ("full", full)]);
    let file = [layout.encode(), pages].concat();
    assert_eq!(file.len() as u64, layout.bytes());
    file
}

fn read(bytes: &[u8]) -> Result<(Pairs, Option<Bytes>), crate::state::etcd_files::Error> {
    let dir = tempfile::tempdir().expect("a folder");
    let path = dir.path().join("db");
    std::fs::write(&path, bytes).expect("written");
    let file = File::open(&path)?;
    let buckets = file.buckets()?;
    let (mut pairs, mut last) = (Vec::new(), None);
    for bucket in buckets.values() {
        file.visit(bucket, &mut |key, value| {
            pairs.push((key, value));
            Ok(())
        })?;
        last = file.last_key(bucket)?;
    }
    Ok((pairs, last))
}

fn numbered(count: u32, value: &[u8]) -> Pairs {
    (0..count).map(|number| (number.to_be_bytes().to_vec().into(), Bytes::copy_from_slice(value))).collect()
}

#[test]
fn pairs_are_read_as_they_were_written() {
    // The counts produce trees with up to three levels of branch pages.
    for count in [0, 1, 2, 100, 5000, 300_000] {
        let pairs = numbered(count, b"value");
        let (found, last) = read(&build_file(&pairs)).expect("the file is valid");
        assert!(found == pairs, "{count} pairs");
        assert_eq!(last, pairs.last().map(|(key, _)| key.clone()));
    }
    // Large values continue in overflow pages.
    let pairs = numbered(5, &[7; 100_000]);
    assert!(read(&build_file(&pairs)).expect("the file is valid").0 == pairs);
}

#[test]
fn files_have_little_unused_space() {
    for bytes in [100, 1400, 2100, 4200, 9000, 70_000] {
        let pairs = numbered(2_000_000 / bytes, &vec![7; bytes as usize]);
        let (file, needed) = (build_file(&pairs), pairs.len() * (bytes as usize + 4 + ELEMENT_BYTES));
        assert!(file.len() < needed + needed / 11, "values of {bytes} bytes: {} for {needed}", file.len());
        assert!(read(&file).expect("the file is valid").0 == pairs);
    }
}

/// bbolt panics when it writes below a branch page that has only one child.
#[test]
fn branches_have_two_children() {
    let value = [0; 4000];
    for leaves in 2..700 {
        let file = build_file(&numbered(leaves, &value));
        for page in file.chunks(4096).skip(2).filter(|page| page[8..10] == BRANCH.to_le_bytes()) {
            let children = u16::from_le_bytes([page[10], page[11]]);
            assert!(children >= 2, "{leaves} leaves: a branch with {children}");
        }
    }
}

/// Points all elements of each branch at the same page, ending in an empty leaf. There are no keys, so the key order
/// check cannot detect this corruption.
#[test]
fn repeated_pages_are_reported_as_corruption() {
    let mut file = build_file(&numbered(300_000, &[]));
    let numbers_of = |kind: u16| {
        let pages = file.chunks(4096).enumerate().skip(2);
        pages.filter(move |(_, page)| page[8..10] == kind.to_le_bytes()).map(|(number, _)| number)
    };
    let leaf = numbers_of(LEAF).next().expect("a leaf");
    let branches: Vec<usize> = numbers_of(BRANCH).collect();
    assert!(branches.len() > 5, "{branches:?}");
    file[leaf * 4096 + 10..][..2].fill(0);
    for (index, number) in branches.iter().enumerate() {
        let below = if index == 0 { leaf } else { branches[index - 1] } as u64;
        let page = &mut file[number * 4096..][..4096];
        let elements = usize::from(u16::from_le_bytes([page[10], page[11]]));
        for element in page[HEADER_BYTES..].chunks_mut(ELEMENT_BYTES).take(elements) {
            element[8..].copy_from_slice(&below.to_le_bytes());
        }
    }
    let error = read(&file).expect_err("pages repeat");
    assert!(error.to_string().contains("a tree has a page twice"), "{error}");
}

proptest! {
    #![proptest_config(crate::tests::seeds::properties(256))]

    /// Corruption either causes an error, or changes only keys and values. The reader never panics.
    #[test]
    fn corrupt_files_never_cause_a_panic(flips in proptest::collection::vec((0.0..1.0, any::<u8>()), 1..8), length in 0.0..1.2) {
        let whole = build_file(&numbered(600, &[1; 20]));
        let mut damaged = whole.clone();
        for (fraction, byte) in flips {
            damaged[(whole.len() as f64 * fraction) as usize] = byte;
        }
        damaged.truncate((whole.len() as f64 * length) as usize);
        if let Err(error) = read(&damaged) {
            prop_assert!(error.to_string().contains("is not an etcd snapshot"), "{error}");
        }
    }
}
