//! Data on file systems that behave in unusual ways, and in copies with holes.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;

use decklog::wire::etcdserverpb::{DefragmentRequest, PutRequest};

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
