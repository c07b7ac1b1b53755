//! Tests, at a reduced scale, behaviour that matters for large stores: the `bench kube --profile` load, slow
//! compactions, and the warning about insufficient memory.

use std::path::Path;
use std::process::Command;

use decklog::internal::wire::etcdserverpb::kv_client::KvClient;
use decklog::internal::wire::etcdserverpb::{CompactionRequest, PutRequest};
use serde_json::{Value, json};

use crate::support::captured::CapturedProcess;
use crate::support::peers::peer_or_skip;
use crate::support::server::{Server, decklog_program};
use crate::support::until::{LIMIT, until};

/// Runs `bench kube --profile` with 250 pods and 2000 old events. Checks that no request fails.
fn run_profile(server: &Server, seconds: &str) -> Value {
    let mut command = Command::new(decklog_program());
    command.args(["bench", "kube", "--json", "--profile=5000", "--endpoint", &server.launch.client_url()]);
    command.args(["--nodes=30", "--objects=250", "--page=100", "--churn=20", "--event-ttl=20"]);
    command.args(["--compaction-interval=1", "--warm-up=0", "--seconds", seconds]);
    let output = CapturedProcess::run(&mut command, "", LIMIT).expect("the tool ends in time");
    assert_eq!(output.code, Some(0), "{output:?}");
    let result: Value = serde_json::from_str(&output.stdout_text()).expect("valid JSON");
    for phase in ["fill", "start", "steady"] {
        for (request, figures) in result[phase]["requests"].as_object().expect("an object") {
            assert_eq!(figures["errors"], json!({}), "{phase}, {request}: {result}");
        }
    }
    result
}

async fn assert_profile_runs(binary: &Path, list: &str) -> Server {
    let server = Server::start(binary, &[]).await;
    let result = run_profile(&server, "3");
    let items = |phase: &str, request: &str| result[phase]["requests"][request]["items"].as_u64();
    assert_eq!((items("fill", "create pod"), items("fill", "create events")), (Some(250), Some(2000)));
    assert_eq!(items("start", list), Some(250), "the pods, but no events: {result}");
    for request in ["create pod", "update pod", "delete pod", "create event", "event", "compact"] {
        assert!(items("steady", request) > Some(0), "{request}: {result}");
    }
    assert!(result["steady"]["compactions"][0]["server_disk_bytes"].as_u64() > Some(2_500_000), "{result}");
    server
}

#[tokio::test]
async fn a_profile_streams_lists_and_fills_only_once() {
    let server = assert_profile_runs(decklog_program(), "list stream").await;
    assert_eq!(run_profile(&server, "1")["fill"]["operations"], 0);
}

#[tokio::test]
async fn a_profile_lists_etcd_in_pages() {
    let Some(etcd) = peer_or_skip("a_profile_lists_etcd_in_pages", "etcd") else { return };
    assert_profile_runs(&etcd, "list page").await;
}

#[tokio::test]
async fn a_quota_beyond_the_memory_gets_a_warning() {
    let start =
        async |memory| Server::start(decklog_program(), &["--quota-backend-bytes=40000000000", memory]).await;
    let (large, small) = (start("--memory-limit=8GiB").await, start("--memory-limit=1GiB").await);
    let warns =
        |server: &Server| server.launch.log().contains("not enough memory for the index of a full store");
    until("the small member has warned", async || warns(&small)).await;
    assert!(!warns(&large), "{}", large.launch.log());
}

/// A new compaction must not replace the running one, or none would finish when they arrive faster than they complete.
#[tokio::test]
async fn slow_compactions_finish_although_more_arrive() {
    let flags =
        ["--compaction-batch-limit=1", "--compaction-sleep-interval=100ms", "--backend-batch-interval=10ms"];
    let server = Server::start(decklog_program(), &flags).await;
    let mut kv = KvClient::new(server.channel.clone());
    until("a compaction has ended", async || {
        let mut revision = 0;
        // Each value fills a storage block, and the compaction handles only one block between pauses.
        for _ in 0..15 {
            let put =
                PutRequest { key: "key".into(), value: vec![7; 16 << 10].into(), ..PutRequest::default() };
            revision =
                kv.put(put).await.expect("it is written").into_inner().header.expect("a header").revision;
        }
        kv.compact(CompactionRequest { revision, physical: false }).await.expect("it is compacted");
        server.launch.log().contains("finished compaction")
    })
    .await;
}

/// The bytes that the server has read from files and sockets, and written to them.
fn io_bytes(server: &Server) -> [u64; 2] {
    let text = std::fs::read_to_string(format!("/proc/{}/io", server.process.id())).expect("the server runs");
    let number = |name| text.lines().find_map(|line| line.strip_prefix(name)?.parse().ok());
    ["rchar: ", "wchar: "].map(|name| number(name).expect("the kernel counts them"))
}

/// The first compaction after a restart must not read all values again, and no compaction may copy the neighbours of
/// the values that it drops.
#[tokio::test]
async fn compactions_read_and_write_only_what_they_drop() {
    const VALUES: u64 = 2000;
    const VALUE_BYTES: u64 = 10_000;
    let put = async |server: &Server, keys: Vec<u64>| {
        let puts = keys.into_iter().map(async |key| {
            let (key, value) = (format!("key-{key}").into(), vec![7; VALUE_BYTES as usize].into());
            let put = PutRequest { key, value, ..PutRequest::default() };
            let response = KvClient::new(server.channel.clone()).put(put).await.expect("it is written");
            response.into_inner().header.expect("a header").revision
        });
        futures_util::future::join_all(puts).await.into_iter().max().expect("there are keys")
    };
    // Compacts, and returns the bytes read and written, in units of one value. The counts include writing the last
    // batch of puts to the store.
    let compaction_io_in_values = async |server: &Server, revision| {
        let (before, compact) = (io_bytes(server), CompactionRequest { revision, physical: true });
        KvClient::new(server.channel.clone()).compact(compact).await.expect("it is compacted");
        let after = io_bytes(server);
        [0, 1].map(|direction| (after[direction] - before[direction]) / VALUE_BYTES)
    };
    let server = Server::start(decklog_program(), &[]).await;
    put(&server, (0..VALUES).collect()).await;
    let mut server = Server::launch(server.stop().await).await;
    assert!(server.wait_for_log("verified all data").await);
    let revision = put(&server, (VALUES..VALUES + 500).collect()).await;
    let [read, _] = compaction_io_in_values(&server, revision).await;
    assert!(read < 100, "{read} values were read");

    let revision = put(&server, (0..VALUES).step_by(10).collect()).await;
    let [read, written] = compaction_io_in_values(&server, revision).await;
    assert!(read < 300 && written < 300, "{read} values were read and {written} written, to drop 200");
}

/// Limits the peak memory per large value during startup and compaction. It guards against a startup that keeps two
/// full sled caches, and against several hundred bytes of overhead per value.
#[tokio::test]
async fn large_values_take_little_memory() {
    const VALUES: u64 = 300_000;
    const MAX_BYTES_PER_VALUE: u64 = 650;
    let peak_bytes = |server: &Server| -> u64 {
        let text = std::fs::read_to_string(format!("/proc/{}/status", server.process.id())).expect("it runs");
        let kibibytes = text.split_whitespace().skip_while(|word| *word != "VmHWM:").nth(1);
        kibibytes.and_then(|number| number.parse::<u64>().ok()).expect("the kernel counts them") << 10
    };
    let flags = ["--memory-limit=1GiB", "--quota-backend-bytes=4000000000"];
    let server = Server::start(decklog_program(), &flags).await;
    let empty_bytes = peak_bytes(&server);
    let clients = (0..50).map(async |first| {
        let mut kv = KvClient::new(server.channel.clone());
        for key in (first..VALUES).step_by(50) {
            let (key, value) = (format!("{key:024}").into(), vec![7; 8 << 10].into());
            kv.put(PutRequest { key, value, ..PutRequest::default() }).await.expect("it is written");
        }
    });
    futures_util::future::join_all(clients).await;
    let server = Server::launch(server.stop().await).await;
    let compact = CompactionRequest { revision: VALUES as i64, physical: true };
    KvClient::new(server.channel.clone()).compact(compact).await.expect("it is compacted");
    let bytes_per_value = (peak_bytes(&server) - empty_bytes) / VALUES;
    println!("a start and a compaction took {bytes_per_value} bytes for each value");
    assert!(bytes_per_value < MAX_BYTES_PER_VALUE);
}
