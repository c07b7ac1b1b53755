//! Runs one full-disk scenario on each kind of file system. An unrelated file fills the disk and stays. The server
//! restarts there, and regains space through a deletion, a compaction and a defragmentation.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;

use decklog::internal::wire::etcdserverpb::{
    CompactionRequest, DefragmentRequest, DeleteRangeRequest, PutRequest,
};
use rustix::fs::FallocateFlags;

use super::{SmallDisk, Writer, wait_until_writable};
use crate::crash::process::{Member, Process};
use crate::support::until::LIMIT;

/// The smallest size of XFS is 300 MiB.
const DISK_MEBIBYTES: u64 = 512;
/// The size of the data to delete, which frees more space than a server needs to accept writes again.
const BULK_MEBIBYTES: usize = 90;

/// Fills the disk. Most of the space is allocated with `fallocate`, which is faster than writing it.
pub(super) fn fill(disk: &SmallDisk) {
    let (file, chunk_bytes) = (File::create(disk.path.join("allocated")).expect("created"), 4 << 20);
    let mut end = 0;
    while rustix::fs::fallocate(&file, FallocateFlags::empty(), end, chunk_bytes).is_ok() {
        end += chunk_bytes;
    }
    // The rest goes into the same file, because XFS may now lack the space to create another one.
    let block = vec![0xaa; 64 << 10];
    while file.write_all_at(&block, end).is_ok() {
        end += block.len() as u64;
    }
}

async fn free_space(process: &Process) -> Result<(), tonic::Status> {
    let delete = DeleteRangeRequest { key: "bulk".into(), ..Default::default() };
    let revision = process.kv().delete_range(delete).await?.into_inner().header.expect("a header").revision;
    process.kv().compact(CompactionRequest { revision, physical: true }).await?;
    process.maintenance().defragment(DefragmentRequest {}).await.map(drop)
}

async fn fill_and_free(member: &Member, disk: &SmallDisk) {
    let (process, mut writer) = (member.start().await, Writer::default());
    for _ in 0..BULK_MEBIBYTES {
        let request = PutRequest { key: "bulk".into(), value: vec![7; 1 << 20].into(), ..Default::default() };
        process.kv().put(request).await.expect("there is space");
        writer.put(&process).await.expect("there is space");
    }
    fill(disk);
    writer.put_until_refused(&process, false).await;
    writer.check(&process).await;
    process.kill();

    let process = member.start().await;
    writer.check(&process).await;
    let freed = tokio::time::timeout(LIMIT, free_space(&process)).await;
    assert!(matches!(freed, Ok(Ok(()))), "{freed:?}: {}", process.log());
    wait_until_writable(&mut writer, &process).await;
    process.kill();
    writer.check(&member.start().await).await;
}

/// Creates a member elsewhere, and copies it. The copy has holes, and lacks the flags of the files.
async fn copied_member(from: &Path, to: &Path) -> Member {
    let member = Member::new(from);
    member.start().await.stop().await;
    let copied = Command::new("cp").args(["-a", "--sparse=always"]).args([from, to]).status();
    assert!(copied.expect("cp runs").success());
    fs::remove_dir_all(from).expect("removed");
    member.in_directory(to)
}

async fn recover_on(kind: &str) {
    let temp_dir = tempfile::tempdir().expect("a temporary folder");
    let Some(disk) = SmallDisk::in_image(kind, &temp_dir.path().join("disk"), DISK_MEBIBYTES) else { return };
    fill_and_free(&Member::new(&disk.path.join("data")), &disk).await;
}

async fn recover_copy_on(kind: &str) {
    let temp_dir = tempfile::tempdir().expect("a temporary folder");
    let Some(disk) = SmallDisk::in_image(kind, &temp_dir.path().join("disk"), DISK_MEBIBYTES) else { return };
    fill_and_free(&copied_member(&temp_dir.path().join("data"), &disk.path.join("data")).await, &disk).await;
}

#[tokio::test]
async fn ext4_recovers() {
    recover_on("ext4").await;
}

#[tokio::test]
async fn xfs_recovers() {
    recover_on("xfs").await;
}

#[tokio::test]
async fn btrfs_recovers() {
    recover_on("btrfs").await;
}

#[tokio::test]
async fn a_copy_recovers_on_ext4() {
    recover_copy_on("ext4").await;
}

#[tokio::test]
async fn a_copy_recovers_on_xfs() {
    recover_copy_on("xfs").await;
}

#[tokio::test]
async fn a_copy_recovers_on_btrfs() {
    recover_copy_on("btrfs").await;
}

#[tokio::test]
async fn fuse_recovers() {
    let temp_dir = tempfile::tempdir().expect("a temporary folder");
    let Some(disk) = SmallDisk::mount("data on FUSE", &temp_dir.path().join("disk"), 320) else { return };
    let Some(fuse) = SmallDisk::fuse_over(&disk.path, &temp_dir.path().join("fuse")) else { return };
    fill_and_free(&Member::new(&fuse.path.join("data")), &disk).await;
}
