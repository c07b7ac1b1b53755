//! Tests corrupt data directories: reading the identity file, running `decklog inspect`, and opening the store.

use std::ffi::OsString;
use std::fs;
use std::path::Path;
use std::process::ExitCode;

use decklog::internal::storage::{DiskStore, DiskStoreOptions, read_identity};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::{damage, in_own_process, with_memory_limit};

/// JSON is decoded into a tree, which is much larger than the text.
const IDENTITY_MEMORY_FACTOR: usize = 100;

/// A valid `decklog.json` with these members.
fn identity(member: u64, cluster: u64, members: &[u64], joined: bool, log: bool) -> String {
    let urls = "[\"http://127.0.0.1:1\",\"http://[::1]:2\"]";
    let each = |id: &u64| format!("{{\"id\":\"{id:016x}\",\"name\":\"n {id}\",\"peer_urls\":{urls}}}");
    let members = format!("[{}]", members.iter().map(each).collect::<Vec<_>>().join(","));
    let checksum = crc32c::crc32c_append(crc32c::crc32c(&member.to_be_bytes()), &cluster.to_be_bytes());
    let checksum = crc32c::crc32c_append(checksum, format!("{members}{joined}{log}").as_bytes());
    format!(
        "{{\"format\":3,\"member\":\"{member:016x}\",\"cluster\":\"{cluster:016x}\",\"members\":{members},\
         \"joined\":{joined},\"log\":{log},\"checksum\":\"{checksum:08x}\"}}\n"
    )
}

#[test]
fn a_damaged_identity_is_refused() {
    in_own_process(|| {
        let directory = tempfile::tempdir().expect("a temporary directory is created");
        let path = directory.path().join("decklog.json");
        let mut random = SmallRng::seed_from_u64(6);
        let mut accepted = 0;
        for _ in 0..4000 {
            let (member, cluster) = (random.random(), random.random());
            let ids: Vec<u64> = (0..random.random_range(1..4)).collect();
            let (joined, log) = (random.random(), random.random());
            let mut text = identity(member, cluster, &ids, joined, log).into_bytes();
            let damages = random.random_range(0..3);
            for _ in 0..damages {
                damage(&mut text, &mut random);
            }
            fs::write(&path, &text).expect("the file is written");
            match with_memory_limit(text.len(), IDENTITY_MEMORY_FACTOR, || read_identity(directory.path())) {
                Ok(found) => {
                    accepted += 1;
                    let found_ids = found.members.iter().map(|member| member.id.0).collect();
                    let found = (found.member.0, found.cluster.0, found_ids, found.joins, found.has_log);
                    assert_eq!(
                        found,
                        (member, cluster, ids, joined, log),
                        "{}",
                        String::from_utf8_lossy(&text)
                    );
                }
                Err(error) => assert!(damages > 0, "{error}: {}", String::from_utf8_lossy(&text)),
            }
        }
        assert!(accepted > 1000, "only {accepted} of 4000 identities were accepted");
        let nested = "[".repeat(1 << 20);
        for text in ["", "7", "[]", "{}", "{\"format\":3}", "{\"format\":3,\"member\":7}", &nested] {
            fs::write(&path, text).expect("the file is written");
            assert!(read_identity(directory.path()).is_err(), "an invalid identity was accepted");
        }
    });
}

fn inspect(directory: &Path) -> ExitCode {
    decklog::internal::inspect(vec![OsString::from(directory), OsString::from("--entries")])
}

/// Creates a data directory whose files have random content.
fn create_random_directory(root: &Path, random: &mut SmallRng) {
    let bytes = |random: &mut SmallRng| -> Vec<u8> {
        (0..random.random_range(0..600)).map(|_| random.random::<u8>()).collect()
    };
    let names = [
        "lock",
        "wal/0000000000000001.wal",
        "wal/0000000000000002.wal",
        "wal/0000000000000001.spare",
        "wal/x",
        "store/db-1/db",
        "store/db-1/conf",
        "store/db-1/snap.0000000000000001",
        "store/db-1/blobs/1",
        "store/stray",
    ];
    fs::write(root.join("decklog.json"), identity(1, 2, &[1], false, true)).expect("the file is written");
    for directory in ["wal", "store/db-1/blobs"] {
        fs::create_dir_all(root.join(directory)).expect("the directory is created");
    }
    for name in names {
        if random.random() {
            fs::write(root.join(name), bytes(random)).expect("the file is written");
        }
    }
    let number: u64 = 1;
    let checksum = crc32c::crc32c(&number.to_be_bytes());
    let current = match random.random_range(0..3) {
        0 => bytes(random),
        _ => format!("decklog store 2 {checksum:08x} {number}\n").into_bytes(),
    };
    if random.random_ratio(3, 4) {
        fs::write(root.join("store/CURRENT"), current).expect("the file is written");
    }
}

/// Runs in a separate process, because the test harness cannot capture what `inspect` prints.
#[test]
fn inspect_does_not_change_a_damaged_directory() {
    in_own_process(|| {
        for seed in 0..40 {
            let directory = tempfile::tempdir().expect("a temporary directory is created");
            let mut random = SmallRng::seed_from_u64(seed);
            create_random_directory(directory.path(), &mut random);
            let before = contents(directory.path());
            // The exit code depends on the random files.
            let _ = inspect(directory.path());
            assert!(
                contents(directory.path()) == before,
                "seed {seed}: `decklog inspect` changed the directory"
            );
            // The store may be refused, but opening it must not panic.
            drop(DiskStore::open(&directory.path().join("store"), &DiskStoreOptions::default()));
        }
        let empty = tempfile::tempdir().expect("a temporary directory is created");
        assert_eq!(inspect(empty.path()), ExitCode::FAILURE);
        assert_eq!(inspect(Path::new("/nonexistent")), ExitCode::FAILURE);
    });
}

fn contents(root: &Path) -> Vec<(String, Vec<u8>)> {
    let mut found = Vec::new();
    for entry in fs::read_dir(root).expect("the directory is listed") {
        let path = entry.expect("the directory entry is read").path();
        if path.is_dir() {
            found.extend(contents(&path));
        } else {
            found.push((path.display().to_string(), fs::read(&path).expect("the file is read")));
        }
    }
    found.sort();
    found
}
