//! Tests a full disk: an unrelated file fills a small file system under load. Writes are refused with etcd's error
//! text, but reads and watches continue. No acknowledged write is lost. Once there is space again, writes resume
//! without a restart.

mod kinds;
mod operator;
mod renewals;
mod scattered;
mod under_load;

use std::collections::BTreeMap;
use std::time::Duration;

use decklog::internal::wire::etcdserverpb::watch_request::RequestUnion;
use decklog::internal::wire::etcdserverpb::{
    PutRequest, RangeRequest, WatchCreateRequest, WatchRequest, WatchResponse,
};
use tonic::{Code, Status, Streaming};

use crate::crash::process::{Member, Process};
use crate::support::small_disk::SmallDisk;
use crate::support::until::until;

const NO_SPACE: &str = "etcdserver: mvcc: database space exceeded";
/// A full disk must refuse a write within this many writes, which amount to many times its free space.
const MAX_WRITES: usize = 20_000;
/// Enough writes to fill two WAL segments.
const MAX_WAL_WRITES: usize = 4000;
const VALUE_BYTES: usize = 8 << 10;
/// Attempted writes after a refused one.
const WRITES_AFTER_REFUSAL: usize = 500;
/// Larger than a WAL segment.
const LARGE_BYTES: usize = 20 << 20;
const MAX_REQUEST_BYTES: &str = "33554432";
/// Deadline for the server to continue when there is space again.
const RECOVERY_DEADLINE: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// A client that remembers the acknowledged pairs.
#[derive(Default)]
struct Writer {
    /// The number in the value of each key.
    pairs: BTreeMap<Vec<u8>, u32>,
    count: u32,
    acknowledged: usize,
}

impl Writer {
    /// Puts one pair, and remembers it if it is acknowledged.
    async fn put(&mut self, process: &Process) -> Result<(), Status> {
        self.count += 1;
        let key = format!("key-{:03}", self.count % 500).into_bytes();
        let mut value = self.count.to_le_bytes().to_vec();
        value.resize(VALUE_BYTES, 7);
        let request = PutRequest { key: key.clone().into(), value: value.into(), ..Default::default() };
        process.kv().put(request).await?;
        self.pairs.insert(key, self.count);
        self.acknowledged += 1;
        Ok(())
    }

    /// Puts until a write is refused for lack of space. With `only_wal`, only the WAL's disk is full, and all writes
    /// may succeed because the WAL can continue in its existing segments.
    async fn put_until_refused(&mut self, process: &Process, only_wal: bool) {
        for _ in 0..if only_wal { MAX_WAL_WRITES } else { MAX_WRITES } {
            if let Err(status) = self.put(process).await {
                assert_eq!(
                    (status.code(), status.message()),
                    (Code::ResourceExhausted, NO_SPACE),
                    "{}",
                    process.log()
                );
                return;
            }
        }
        assert!(only_wal, "the full disk accepted {MAX_WRITES} writes");
        println!("the log continued in its existing segments");
    }

    /// Puts a value that needs its own WAL segment, under a key that `check` ignores.
    async fn put_large(&self, process: &Process) -> Result<(), Status> {
        let request =
            PutRequest { key: "large".into(), value: vec![7; LARGE_BYTES].into(), ..Default::default() };
        process.kv().put(request).await.map(drop)
    }

    async fn check_large_is_refused(&self, process: &Process) {
        let status = self.put_large(process).await.expect_err("there is no space for another segment");
        assert_eq!((status.code(), status.message()), (Code::ResourceExhausted, NO_SPACE));
    }

    /// Checks that the server has exactly the acknowledged pairs. A refused write must have no effect.
    async fn check(&self, process: &Process) {
        for serializable in [false, true] {
            let request = RangeRequest {
                key: "key-".into(),
                range_end: "key.".into(),
                serializable,
                ..Default::default()
            };
            let response = process.kv().range(request).await.expect("reads continue").into_inner();
            let found = response.kvs.iter().map(|pair| pair.decode().expect("a valid pair"));
            let found: BTreeMap<Vec<u8>, u32> = found
                .map(|pair| {
                    let number = pair.value[..4].try_into().expect("the value begins with four bytes");
                    (pair.key.to_vec(), u32::from_le_bytes(number))
                })
                .collect();
            assert!(
                found == self.pairs,
                "{} pairs differ from the {} acknowledged ones",
                found.len(),
                self.pairs.len()
            );
        }
    }
}

/// A watch on all pairs from the first revision.
async fn watch(process: &Process) -> Streaming<WatchResponse> {
    let create = WatchCreateRequest {
        key: "key-".into(),
        range_end: "key.".into(),
        start_revision: 1,
        ..Default::default()
    };
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let requests = tokio_stream::StreamExt::chain(tokio_stream::once(request), tokio_stream::pending());
    process.watch().watch(requests).await.expect("the watch can be opened").into_inner()
}

/// Reads events until `seen` reaches `count`.
async fn read_events(events: &mut Streaming<WatchResponse>, seen: &mut usize, count: usize) {
    while *seen < count {
        let next = tokio::time::timeout(RECOVERY_DEADLINE, events.message()).await.expect("events continue");
        *seen += next.expect("the watch continues").expect("the stream continues").events.len();
    }
    assert_eq!(*seen, count, "an event was delivered twice");
}

/// Counts the log lines about a full disk, and those about new space.
fn count_space_messages(process: &Process) -> (usize, usize) {
    let log = process.log();
    let count = |text| log.matches(text).count();
    (count("the disk is full"), count("there is space on the disk again"))
}

async fn wait_until_writable(writer: &mut Writer, process: &Process) {
    let mut tries = tokio::time::interval(RETRY_INTERVAL);
    let recovered = tokio::time::timeout(RECOVERY_DEADLINE, async {
        loop {
            tries.tick().await;
            match writer.put(process).await {
                Ok(()) => return,
                Err(status) => assert_eq!(status.message(), NO_SPACE, "{status}"),
            }
        }
    });
    assert!(recovered.await.is_ok(), "writes do not continue: {}", process.log());
}

/// Fills a small disk and frees it again, with and without a restart. With `only_wal`, the disk holds the WAL but not
/// the store.
async fn fill_and_recover(test: &str, only_wal: bool) {
    let temp_dir = tempfile::tempdir().expect("a temporary folder can be created");
    let Some(disk) = SmallDisk::mount(test, &temp_dir.path().join("small"), 160) else { return };
    let member = match only_wal {
        true => Member::new(&temp_dir.path().join("data"))
            .with_variable("ETCD_WAL_DIR", disk.path.join("wal"))
            .with_variable("ETCD_MAX_REQUEST_BYTES", MAX_REQUEST_BYTES),
        false => Member::new(&disk.path.join("data")),
    };
    let process = member.start().await;
    let mut writer = Writer::default();
    for _ in 0..300 {
        writer.put(&process).await.expect("there is space");
    }
    let (mut events, mut seen) = (watch(&process).await, 0);
    disk.fill();
    writer.put_until_refused(&process, only_wal).await;
    if only_wal {
        writer.check_large_is_refused(&process).await;
    }
    println!("{test}: {} writes were acknowledged", writer.acknowledged);
    if !only_wal {
        // Regression check: the server logged both the full disk and the recovery repeatedly, because space was briefly
        // available.
        let refused = until("writes are refused", async || writer.put(&process).await.is_err());
        refused.await;
        for _ in 0..WRITES_AFTER_REFUSAL {
            writer.put(&process).await.expect_err("the disk is full");
        }
        assert_eq!(count_space_messages(&process), (1, 0), "{}", process.log());
        assert!(member.health().contains("DISK FULL"), "{}", member.health());
    }
    writer.check(&process).await;
    read_events(&mut events, &mut seen, writer.acknowledged).await;

    disk.free_space();
    wait_until_writable(&mut writer, &process).await;
    if only_wal {
        writer.put_large(&process).await.expect("there is space for another segment");
    }
    for _ in 0..300 {
        writer.put(&process).await.expect("there is space");
    }
    writer.check(&process).await;
    read_events(&mut events, &mut seen, writer.acknowledged).await;
    if !only_wal {
        assert_eq!(count_space_messages(&process), (1, 1), "{}", process.log());
        assert!(member.health().contains("is healthy"), "{}", member.health());
    }

    // A server that starts on a full disk serves reads. Writes continue when there is space.
    disk.fill();
    writer.put_until_refused(&process, only_wal).await;
    process.kill();
    let process = member.start().await;
    writer.check(&process).await;
    writer.put_until_refused(&process, only_wal).await;
    disk.free_space();
    wait_until_writable(&mut writer, &process).await;
    writer.check(&process).await;
    process.kill();
    let process = member.start().await;
    writer.check(&process).await;
    writer.put(&process).await.expect("there is space");
    process.kill();
}

#[tokio::test]
async fn full_disk_refuses_writes_until_space_is_free() {
    fill_and_recover("full_disk_refuses_writes_until_space_is_free", false).await;
}

#[tokio::test]
async fn full_log_disk_refuses_writes_until_space_is_free() {
    fill_and_recover("full_log_disk_refuses_writes_until_space_is_free", true).await;
}
