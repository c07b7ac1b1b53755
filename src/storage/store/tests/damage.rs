//! Tests opening stores that are missing or corrupt, and directories that hold other data.

use super::*;

#[test]
fn a_missing_database_is_damage() {
    let directory = tempfile::tempdir().expect("a directory");
    let store = open(directory.path());
    store.flush().expect("flushed");
    drop(store);
    fs::remove_dir_all(directory.path().join("db-1")).expect("removed");
    assert!(matches!(DiskStore::open(directory.path(), &SMALL), Err(Error::Damaged { .. })));
}

#[test]
fn foreign_directories_are_refused() {
    let directory = tempfile::tempdir().expect("a directory");
    fs::write(directory.path().join("member"), "etcd's").expect("written");
    assert!(matches!(DiskStore::open(directory.path(), &SMALL), Err(Error::Damaged { .. })));
    let directory = tempfile::tempdir().expect("a directory");
    drop(open(directory.path()));
    fs::write(directory.path().join("CURRENT"), "decklog store 9 1\n").expect("written");
    assert!(matches!(DiskStore::open(directory.path(), &SMALL), Err(Error::Damaged { .. })));
}

#[test]
fn damage_is_reported_or_harmless() {
    let directory = tempfile::tempdir().expect("a directory");
    let store = open(directory.path());
    let mut random = SmallRng::seed_from_u64(1);
    let mut main = 1;
    let mut states = vec![contents(&store)];
    for index in 1..=30 {
        store.write(&random_batch(&mut random, index, &mut main)).expect("written");
        states.push(contents(&store));
    }
    store.flush().expect("flushed");
    drop(store);
    let database = directory.path().join("db-1");
    let names: Vec<_> =
        fs::read_dir(&database).expect("listed").map(|entry| entry.expect("an entry").path()).collect();
    let (mut reported, mut intact) = (0, 0);
    for number in 0..80 {
        let copy = tempfile::tempdir().expect("a directory");
        copy_directory(directory.path(), copy.path());
        let name = &names[random.random_range(0..names.len())];
        let Some(name) = name.file_name().filter(|_| name.is_file()) else {
            continue;
        };
        let path = copy.path().join("db-1").join(name);
        let mut bytes = fs::read(&path).expect("read");
        if bytes.is_empty() {
            continue;
        }
        let offset = random.random_range(0..bytes.len());
        match random.random_range(0..6) {
            0 => bytes.truncate(offset),
            1 => bytes.extend(vec![random.random::<u8>(); random.random_range(1..2000)]),
            2 => {
                let end = (offset + random.random_range(1..2000)).min(bytes.len());
                bytes[offset..end].fill_with(|| random.random());
            }
            _ => bytes[offset] ^= 1 << random.random_range(0..8),
        }
        fs::write(&path, bytes).expect("written");
        let outcome = read_all(copy.path());
        match outcome {
            Err(_) => reported += 1,
            Ok(found) => {
                // sled drops a torn end of its file, so the contents may be those after an earlier store batch.
                assert!(states.contains(&found), "{number}: wrong data was read");
                intact += 1;
            }
        }
    }
    assert!(reported > 0 && intact > 0, "{reported} reported, {intact} whole");
}

#[test]
fn rows_in_use_pass_their_verification() {
    let directory = tempfile::tempdir().expect("a directory");
    let store = open(directory.path());
    let (mut random, mut main) = (SmallRng::seed_from_u64(2), 1);
    for index in 1..=600 {
        store.write(&random_batch(&mut random, index, &mut main)).expect("written");
        if index % 30 == 0 {
            store.scrub_rows(&|| ()).expect("nothing is damaged");
        }
    }
    assert!(directory.path().join("db-1").exists(), "sound rows were rewritten");
}
