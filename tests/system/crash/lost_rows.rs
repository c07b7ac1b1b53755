//! Tests stores whose sled database has lost writes. Startup must detect the loss and change no file.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Instant;

use decklog::internal::ids::FullRevision;
use decklog::internal::storage::{DiskStore, DiskStoreOptions, Store};
use decklog::internal::wire::etcdserverpb::kv_client::KvClient;
use decklog::internal::wire::etcdserverpb::lease_client::LeaseClient;
use decklog::internal::wire::etcdserverpb::maintenance_client::MaintenanceClient;
use decklog::internal::wire::etcdserverpb::{
    DefragmentRequest, LeaseGrantRequest, LeaseLeasesRequest, PutRequest, RangeRequest,
};
use futures_util::future::join_all;

use crate::cluster::releases::{previous_binary, released_binary};
use crate::support::directories::{copy_tree, live_database};
use crate::support::server::{Launch, Server, decklog_program};
use crate::support::until::until;

/// A lease TTL whose bytes are easy to find in the database file.
const TTL: i64 = 0x7a5c_3e1f;

async fn start() -> Server {
    Server::start(decklog_program(), &["--backend-batch-interval=1ms"]).await
}

async fn grant(server: &Server, id: i64, ttl: i64) {
    let mut leases = LeaseClient::new(server.channel.clone());
    leases.lease_grant(LeaseGrantRequest { id, ttl }).await.expect("granted");
}

async fn count_leases(server: &Server) -> usize {
    let listed = LeaseClient::new(server.channel.clone()).lease_leases(LeaseLeasesRequest {}).await;
    listed.expect("listed").into_inner().leases.len()
}

async fn put(server: &Server, bytes: usize) {
    let request = PutRequest { key: "key".into(), value: vec![7; bytes].into(), ..PutRequest::default() };
    KvClient::new(server.channel.clone()).put(request).await.expect("written");
}

async fn assert_refused(launch: &Launch, cause: &str) {
    let before = data_of(launch);
    let mut server = Server::spawn(launch.clone());
    assert!(!server.wait_for_log("ready to serve").await, "it serves {} leases", count_leases(&server).await);
    let (status, launch) = server.ended().await;
    assert!(status.code() == Some(1) && launch.log().contains(cause), "{status}: {}", launch.log());
    assert_eq!(data_of(&launch), before, "the refused start has changed files");
}

/// Returns the checksum of each file of the store and the WAL.
fn data_of(launch: &Launch) -> BTreeMap<PathBuf, u32> {
    ["member/store", "member/wal"].iter().flat_map(|name| files_in(&launch.data_dir().join(name))).collect()
}

fn files_in(path: &Path) -> Vec<(PathBuf, u32)> {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().flat_map(|entry| files_in(&entry.path())).collect(),
        Err(_) => vec![(path.to_owned(), crc32c::crc32c(&fs::read(path).expect("read")))],
    }
}

/// After a damaged record, sled skips the rest of its segment, and continues with the later ones.
#[tokio::test]
async fn a_flipped_bit_does_not_undo_a_lease() {
    let server = start().await;
    join_all((1..=100).map(|id| grant(&server, 2 * id, 3600))).await;
    put(&server, 12_000).await;
    let server = Server::launch(server.stop().await).await;
    grant(&server, 101, TTL).await;
    let database = live_database(&server.launch.data_dir()).join("db");
    let length = || fs::metadata(&database).expect("the file exists").len();
    let later_segments = length() + (8 << 20);
    // Each batch writes the open block again. Larger values would add pages, whose loss sled notices by itself.
    while length() < later_segments {
        put(&server, 1).await;
    }
    let launch = server.stop().await;
    let mut bytes = fs::read(&database).expect("read");
    let row = TTL.to_be_bytes();
    let offsets: Vec<_> = (0..bytes.len()).filter(|at| bytes[*at..].starts_with(&row)).collect();
    offsets.into_iter().for_each(|offset| bytes[offset] ^= 1);
    fs::write(&database, bytes).expect("written");
    assert_refused(&launch, "db-2 is damaged").await;
}

/// Release 0.3.0 writes rows without a checksum. After a rollback to it, the store has an outdated one.
#[tokio::test]
async fn writes_of_an_earlier_release_are_no_damage() {
    let temp_dir = tempfile::tempdir().expect("a temporary directory");
    let Some(released) = released_binary("f7bf632", temp_dir.path()) else { return };
    let Some(previous) = previous_binary(temp_dir.path()) else { return };
    let (mut launch, current) = (Launch::new(&released, &[]), decklog_program());
    for (count, program) in [&released, &previous, &released, current, current].into_iter().enumerate() {
        launch.program = program.to_owned();
        let server = Server::launch(launch).await;
        assert_eq!(count_leases(&server).await, count);
        grant(&server, 0, 3600).await;
        put(&server, 20_000).await;
        put(&server, 40_000).await;
        launch = server.stop().await;
        let is_checked = live_database(&launch.data_dir()).join("rows-are-summed.generating").exists();
        assert_eq!(is_checked, program != released);
    }
}

#[tokio::test]
async fn a_refused_start_keeps_the_values() {
    let launch = start().await.stop().await;
    let (store, older) = (launch.data_dir().join("member/store"), launch.folder.path().join("older"));
    copy_tree(&store, &older);
    let first_segment = launch.data_dir().join(format!("member/wal/{:016x}.wal", 1));
    let server = Server::launch(launch).await;
    for _ in 0..18 {
        put(&server, 1 << 20).await;
    }
    until("the log is cut", async || !first_segment.exists()).await;
    MaintenanceClient::new(server.channel.clone()).defragment(DefragmentRequest {}).await.expect("done");
    let launch = server.stop().await;

    fs::copy(older.join("CURRENT"), store.join("CURRENT")).expect("copied");
    assert_refused(&launch, "db-1 is damaged").await;

    copy_tree(&older.join("db-1"), &store.join("db-1"));
    assert_refused(&launch, "the entries between are missing").await;
}

/// Zeroing the end of the WAL also erases the clean shutdown marker, so the corruption looks like a torn write. Only
/// the store, which is ahead of the WAL, reveals it.
#[tokio::test]
async fn a_refused_start_keeps_the_end_of_the_wal() {
    let server = start().await;
    put(&server, 20_000).await;
    let launch = server.stop().await;
    let segment = launch.data_dir().join(format!("member/wal/{:016x}.wal", 1));
    let segment = fs::File::options().write(true).open(segment).expect("opened");
    segment.write_all_at(&[0; 16 << 10], 16 << 10).expect("damaged");
    assert_refused(&launch, "but the store holds the state after entry").await;
}

#[tokio::test]
async fn reading_a_corrupt_value_stops_an_idle_server() {
    let server = start().await;
    put(&server, 100_000).await;
    let mut server = Server::launch(server.stop().await).await;
    assert!(server.wait_for_log("verified all data").await);
    let values =
        fs::File::options().write(true).open(server.launch.data_dir().join("member/store/blocks-0/1"));
    values.and_then(|file| file.write_all_at(&[6], 50_000)).expect("damaged");
    let request = RangeRequest { key: "key".into(), ..RangeRequest::default() };
    KvClient::new(server.channel.clone()).range(request).await.expect_err("the value is damaged");
    assert_refused(&server.ended().await.1, "the key-value pair at revision 2.0 is damaged").await;
}

/// The test calls the store directly in place of its thread, so that the repeated read is certain to come after the
/// repair.
#[tokio::test]
async fn transient_read_error_stops_nothing() {
    let server = start().await;
    put(&server, 100_000).await;
    let launch = server.stop().await;
    let store_dir = launch.data_dir().join("member/store");
    let store = DiskStore::open(&store_dir, &DiskStoreOptions::default()).expect("opened");
    let values = fs::File::options().write(true).open(store_dir.join("blocks-0/1")).expect("opened");
    values.write_all_at(&[6], 50_000).expect("damaged");
    store.read(FullRevision::new(2, 0)).expect_err("the value is damaged");
    values.write_all_at(&[7], 50_000).expect("mended");
    let failed = Instant::now();
    until("the read was repeated", async || {
        let is_due = failed.elapsed().as_secs() >= 3;
        store.check_reads().expect("the damage is gone");
        is_due
    })
    .await;
}
