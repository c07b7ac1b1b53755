//! Data on file systems that behave in unusual ways, and in copies with holes.

use std::fs;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::process::Command;

use decklog::ids::FullRevision;
use decklog::storage::{DiskStore, DiskStoreOptions, Error, Store};
use decklog::wire::etcdserverpb::{DefragmentRequest, PutRequest};

use crate::crash::damaged_files::assert_refused_start;
use crate::crash::process::Member;
use crate::support::peers::skip_on_this_machine;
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
    if !rustix::process::geteuid().is_root()
        || !succeeds(Command::new("bindfs").args([below.path(), above.path()]))
    {
        return skip_on_this_machine("data on FUSE", "it needs root and bindfs");
    }
    let mounted = SmallDisk { path: above.path().to_owned() };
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
    let folder = tempfile::tempdir().expect("a temporary directory");
    let (member, copy) = (Member::new(&folder.path().join("data")), folder.path().join("copy"));
    member.start().await.stop().await;
    assert!(succeeds(
        Command::new("cp").args(["-a", "--sparse=always", "--reflink=never"]).args([&member.data, &copy])
    ));
    let log =
        fs::read_dir(copy.join("member/wal")).expect("the log exists").flatten().map(|file| file.path());
    let reserve: Vec<_> =
        log.chain([copy.join("member/store/ballast")]).filter(|path| has_holes(path)).collect();
    assert_eq!(reserve.len(), 3, "a segment, its spare and the ballast: {reserve:?}");
    let _process = member.in_directory(&copy).start().await;
    assert_eq!(reserve.iter().find(|path| has_holes(path)), None);
}

/// A server begins its daily verification after minutes, so the test runs that step itself.
#[tokio::test]
async fn damage_beneath_the_cache_is_found() {
    let folder = tempfile::tempdir().expect("a temporary directory");
    let (image, path) = (folder.path().join("image"), folder.path().join("mounted"));
    fs::create_dir(&path).expect("the folder is created");
    if !succeeds(Command::new("mkfs.ext4").arg("-b4096").arg(&image).arg("160M"))
        || !succeeds(Command::new("mount").arg("-oloop").args([&image, &path]))
    {
        return skip_on_this_machine("damage beneath the cache", "it needs root and a loop device");
    }
    let mounted = SmallDisk { path };
    let member = Member::new(&mounted.path.join("data"));
    let mut process = member.start().await;
    let request = PutRequest { key: "key".into(), value: vec![7; 30_000].into(), ..PutRequest::default() };
    process.kv().put(request).await.expect("written");
    process.stop().await;
    let store =
        DiskStore::open(&member.data.join("member/store"), &DiskStoreOptions::default()).expect("opened");
    assert_eq!(store.scrub(FullRevision::default(), u64::MAX).expect("nothing is damaged"), None);

    let cached = fs::read(member.data.join("member/store/blocks-0/1")).expect("the value is in a file");
    let page = fs::read(&image).expect("read").chunks(4096).position(|page| cached.starts_with(page));
    let device = fs::File::options().write(true).open(&image).expect("opened");
    device.write_all_at(&[6], page.expect("the device has the block") as u64 * 4096 + 2000).expect("damaged");
    assert!(matches!(store.scrub(FullRevision::default(), u64::MAX), Err(Error::Damaged { .. })));
    drop(store);
    assert_refused_start(&member.try_start().await.err().expect("the start finds the damage"), "is damaged");
}
