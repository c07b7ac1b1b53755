//! Tests data directories on unusual file systems, sparse copies of them, and corruption that the page cache hides.

use std::fs;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::process::Command;

use decklog::internal::ids::FullRevision;
use decklog::internal::storage::{DiskStore, DiskStoreOptions, Error, Store};
use decklog::internal::wire::etcdserverpb::{
    CompactionRequest, DefragmentRequest, LeaseGrantRequest, LeaseLeasesRequest, PutRequest,
};

use crate::crash::damaged_files::assert_refused_start;
use crate::crash::process::Member;
use crate::support::small_disk::SmallDisk;

fn succeeds(command: &mut Command) -> bool {
    command.output().is_ok_and(|output| output.status.success())
}

fn has_holes(path: &Path) -> bool {
    let found = fs::metadata(path).expect("the file exists");
    found.blocks() * 512 < found.len()
}

#[tokio::test]
async fn fuse_has_a_reserve_and_is_defragmented() {
    let [below, above] = [(); 2].map(|()| tempfile::tempdir().expect("a temporary directory"));
    let Some(mounted) = SmallDisk::fuse_over(below.path(), &above.path().join("fuse")) else { return };
    let mut process = Member::new(&mounted.path.join("data")).start().await;
    assert!(!has_holes(&below.path().join("data/member/store/ballast")));
    for _ in 0..2 {
        process.maintenance().defragment(DefragmentRequest {}).await.expect("defragmented");
        process.kv().put(PutRequest { key: "key".into(), ..PutRequest::default() }).await.expect("written");
    }
    let ended = process.stop().await;
    assert!(ended.status.success(), "{}", ended.log);
    assert!(!below.path().join("data/member/store/db-1").exists());
}

#[tokio::test]
async fn a_sparse_copy_gets_its_reserve_back() {
    let temp_dir = tempfile::tempdir().expect("a temporary directory");
    let (member, copy) = (Member::new(&temp_dir.path().join("data")), temp_dir.path().join("copy"));
    member.start().await.stop().await;
    assert!(succeeds(
        Command::new("cp").args(["-a", "--sparse=always", "--reflink=never"]).args([&member.data, &copy])
    ));
    let wal_files =
        fs::read_dir(copy.join("member/wal")).expect("the log exists").flatten().map(|file| file.path());
    let reserve: Vec<_> =
        wal_files.chain([copy.join("member/store/ballast")]).filter(|path| has_holes(path)).collect();
    assert_eq!(reserve.len(), 3, "a segment, its spare and the ballast: {reserve:?}");
    let _process = member.in_directory(&copy).start().await;
    assert_eq!(reserve.iter().find(|path| has_holes(path)), None);
}

#[tokio::test]
async fn compactions_free_space_on_fuse() {
    let [below, above] = [(); 2].map(|()| tempfile::tempdir().expect("a temporary directory"));
    let Some(mounted) = SmallDisk::fuse_over(below.path(), &above.path().join("fuse")) else { return };
    let process = Member::new(&mounted.path.join("data")).start().await;
    // One value in five stays live, so that no block file becomes empty unless its values are moved.
    for number in 1..=300 {
        let key = format!("key-{}", if number % 5 == 0 { number } else { 0 }).into();
        let put =
            process.kv().put(PutRequest { key, value: vec![7; 100_000].into(), ..Default::default() }).await;
        let revision = put.expect("written").into_inner().header.expect("a header").revision;
        if number % 20 == 0 {
            process.kv().compact(CompactionRequest { revision, physical: true }).await.expect("compacted");
        }
    }
    let files = fs::read_dir(below.path().join("data/member/store/blocks-0")).expect("listed").flatten();
    let bytes: u64 = files.flat_map(|file| file.metadata()).map(|found| found.blocks() * 512).sum();
    assert!(bytes < 10_000_000, "6 of 30 MB are in use, and take {bytes} bytes");
}

/// Corrupts the last occurrence of `pattern` in a file by writing to the disk image. The page cache keeps the old
/// bytes.
fn damage_on_device(disk: &SmallDisk, file: &Path, pattern: &[u8]) {
    let (cached, image) = (fs::read(file).expect("read"), disk.path.with_extension("image"));
    let offset = cached.windows(pattern.len()).rposition(|bytes| bytes == pattern).expect("the file has it");
    let wanted = cached.chunks(4096).nth(offset / 4096).expect("the page exists");
    let device = fs::File::options().write(true).open(&image).expect("opened");
    for (number, page) in fs::read(&image).expect("read").chunks(4096).enumerate() {
        if page.starts_with(wanted) {
            device.write_all_at(&[!pattern[0]], (number * 4096 + offset % 4096) as u64).expect("damaged");
        }
    }
}

#[tokio::test]
async fn rows_with_damage_beneath_the_cache_are_rewritten() {
    let temp_dir = tempfile::tempdir().expect("a temporary directory");
    let Some(mounted) = SmallDisk::in_image("ext4", &temp_dir.path().join("disk"), 160) else { return };
    let (member, ttl) = (Member::new(&mounted.path.join("data")), 0x7a5c_3e1f);
    let mut process = member.start().await;
    process.lease().lease_grant(LeaseGrantRequest { id: 1, ttl }).await.expect("granted");
    process.stop().await;
    let store_dir = member.data.join("member/store");
    let store = DiskStore::open(&store_dir, &DiskStoreOptions::default()).expect("opened");
    store.scrub_rows(&|| ()).expect("nothing is damaged");

    damage_on_device(&mounted, &store_dir.join("db-1/db"), &ttl.to_be_bytes());
    store.scrub_rows(&|| ()).expect("the cache has the rows");
    assert!(!store_dir.join("db-1").exists(), "the damage was not found");
    drop(store);
    let listed = member.start().await.lease().lease_leases(LeaseLeasesRequest {}).await;
    assert_eq!(listed.expect("listed").into_inner().leases.len(), 1);
}

/// A server begins its daily verification after minutes, so the test runs that step itself.
#[tokio::test]
async fn damage_beneath_the_cache_is_found() {
    let temp_dir = tempfile::tempdir().expect("a temporary directory");
    let Some(mounted) = SmallDisk::in_image("ext4", &temp_dir.path().join("disk"), 160) else { return };
    let member = Member::new(&mounted.path.join("data"));
    let mut process = member.start().await;
    let request = PutRequest { key: "key".into(), value: vec![7; 30_000].into(), ..PutRequest::default() };
    process.kv().put(request).await.expect("written");
    process.stop().await;
    let store =
        DiskStore::open(&member.data.join("member/store"), &DiskStoreOptions::default()).expect("opened");
    assert_eq!(store.scrub(FullRevision::default(), u64::MAX).expect("nothing is damaged"), None);

    damage_on_device(&mounted, &member.data.join("member/store/blocks-0/1"), b"key");
    assert!(matches!(store.scrub(FullRevision::default(), u64::MAX), Err(Error::Damaged { .. })));
    drop(store);
    assert_refused_start(&member.try_start().await.err().expect("the start finds the damage"), "is damaged");
}
