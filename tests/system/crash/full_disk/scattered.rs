//! Tests a full disk on which deleted values lie between live ones, so that space can be freed only by copying. The
//! test follows the manual's procedure, which needs no defragmentation: delete some keys at a time, and compact.

use std::time::Duration;

use decklog::internal::wire::etcdserverpb::request_op::Request;
use decklog::internal::wire::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, HashKvRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest,
    RequestOp, TxnRequest,
};

use super::kinds::fill;
use super::{SmallDisk, Writer, wait_until_writable};
use crate::crash::process::{Member, Process};
use crate::support::until::until;

/// The size of the data. Deleting two thirds of it frees more space than a server needs to accept writes again.
const DATA_BYTES: usize = 120_000_000;
const COMPACTION_DEADLINE: Duration = Duration::from_secs(300);

async fn put_all(process: &Process, keys: impl Iterator<Item = String>, bytes: usize) {
    let put = |key: &String| {
        let put = PutRequest { key: key.clone().into(), value: vec![7; bytes].into(), ..Default::default() };
        RequestOp { request: Some(Request::RequestPut(put)) }
    };
    for keys in keys.collect::<Vec<_>>().chunks((1_000_000 / bytes).min(128)) {
        let txn = TxnRequest { success: keys.iter().map(put).collect(), ..Default::default() };
        process.kv().txn(txn).await.expect("there is space");
    }
}

/// Fills the disk, restarts the server there, and frees the keys with these prefixes.
async fn recover(member: &Member, process: Process, disk: &SmallDisk, prefixes: &[&str]) {
    let mut writer = Writer::default();
    fill(disk);
    writer.put_until_refused(&process, false).await;
    process.kill();
    let (process, mut revision) = (member.start().await, 0);
    for prefix in prefixes {
        let (key, range_end) = (format!("{prefix}/").into(), format!("{prefix}0").into());
        let deleted =
            process.kv().delete_range(DeleteRangeRequest { key, range_end, ..Default::default() }).await;
        revision = deleted.expect("deleted").into_inner().header.expect("a header").revision;
    }
    let (mut kv, request) = (process.kv(), CompactionRequest { revision, physical: true });
    let compacted = tokio::time::timeout(COMPACTION_DEADLINE, kv.compact(request)).await;
    assert!(matches!(compacted, Ok(Ok(_))), "{compacted:?}: {}", process.log());
    wait_until_writable(&mut writer, &process).await;
    let before = hash(&process).await;
    process.kill();
    let process = member.start().await;
    writer.check(&process).await;
    assert_eq!(hash(&process).await, before);
}

async fn hash(process: &Process) -> u32 {
    process
        .maintenance()
        .hash_kv(HashKvRequest::default())
        .await
        .expect("all values are intact")
        .into_inner()
        .hash
}

async fn recover_on(kind: &str, value_bytes: &[usize]) {
    let temp_dir = tempfile::tempdir().expect("a temporary folder");
    let (below, above) = (temp_dir.path().join("disk"), temp_dir.path().join("fuse"));
    let mounts = match kind {
        "fuse" => vec![SmallDisk::mount("data on FUSE", &below, 320), SmallDisk::fuse_over(&below, &above)],
        _ => vec![SmallDisk::in_image(kind, &below, 512)],
    };
    let Some(mounts) = mounts.into_iter().rev().collect::<Option<Vec<_>>>() else { return };
    let member = Member::new(&mounts[0].path.join("data"));
    let process = member.start().await;
    for bytes in value_bytes {
        let keys =
            (0..DATA_BYTES / value_bytes.len() / bytes).map(|key| format!("{}/{bytes}-{key}", key % 12));
        put_all(&process, keys, *bytes).await;
    }
    recover(&member, process, &mounts[mounts.len() - 1], &["0", "1", "3", "4", "6", "7", "9", "10"]).await;
}

#[tokio::test]
async fn large_values_on_ext4() {
    recover_on("ext4", &[30_000, 200_000]).await;
}

#[tokio::test]
async fn large_values_on_xfs() {
    recover_on("xfs", &[30_000, 200_000]).await;
}

#[tokio::test]
async fn large_values_on_btrfs() {
    recover_on("btrfs", &[30_000, 200_000]).await;
}

#[tokio::test]
async fn large_values_on_fuse() {
    recover_on("fuse", &[30_000, 200_000]).await;
}

#[tokio::test]
async fn small_values_on_ext4() {
    recover_on("ext4", &[1000]).await;
}

#[tokio::test]
async fn small_values_on_xfs() {
    recover_on("xfs", &[1000]).await;
}

#[tokio::test]
async fn small_values_on_btrfs() {
    recover_on("btrfs", &[1000]).await;
}

#[tokio::test]
async fn small_values_on_fuse() {
    recover_on("fuse", &[1000]).await;
}

/// Revoking a lease with many long keys writes more tombstones than the reserved space holds. The compaction that would
/// free space must wait for those tombstones, so the member must ask for a larger volume.
#[tokio::test]
async fn member_that_cannot_free_space_reports_the_remedy() {
    let temp_dir = tempfile::tempdir().expect("a temporary folder");
    let Some(disk) = SmallDisk::mount("an expiry on a full disk", &temp_dir.path().join("disk"), 400) else {
        return;
    };
    let member = Member::new(&disk.path.join("data"));
    let process = member.start().await;
    let lease = process.lease().lease_grant(LeaseGrantRequest { ttl: 3600, id: 0 }).await.expect("granted");
    let id = lease.into_inner().id;
    for key in 0..400 {
        let key = format!("{key}{}", "k".repeat(100_000)).into();
        process.kv().put(PutRequest { key, lease: id, ..Default::default() }).await.expect("there is space");
    }
    let mut writer = Writer::default();
    disk.fill();
    writer.put_until_refused(&process, false).await;
    let revoked = process.lease().lease_revoke(LeaseRevokeRequest { id }).await.expect("revoked");
    until("the member names the remedy", async || {
        process.log().contains("before they fit: expand the volume")
    })
    .await;
    disk.free_space();
    let revision = revoked.into_inner().header.expect("a header").revision;
    wait_until_writable(&mut writer, &process).await;
    process.kv().compact(CompactionRequest { revision, physical: true }).await.expect("compacted");
    writer.check(&process).await;
}

/// Regression test: a compaction used up the reserved space by copying old blocks with little garbage, and never
/// reached the garbage behind them.
#[tokio::test]
async fn small_values_with_little_garbage_precede_the_bulk() {
    const KEYS: usize = 280_000;
    let temp_dir = tempfile::tempdir().expect("a temporary folder");
    let Some(disk) = SmallDisk::in_image("ext4", &temp_dir.path().join("disk"), 640) else { return };
    let member = Member::new(&disk.path.join("data"));
    let process = member.start().await;
    put_all(&process, (0..KEYS).chain((0..KEYS).step_by(42)).map(|key| format!("{key:0250}")), 450).await;
    put_all(&process, (0..100).map(|_| "bulk/".to_owned()), 1_000_000).await;
    recover(&member, process, &disk, &["bulk"]).await;
}
