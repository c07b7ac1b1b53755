//! Tests direct apply: a lightly loaded single member applies entries on its consensus thread, without waking the apply
//! thread.

use std::fs;

use decklog::internal::wire::etcdserverpb::auth_client::AuthClient;
use decklog::internal::wire::etcdserverpb::kv_client::KvClient;
use decklog::internal::wire::etcdserverpb::request_op::Request as Operation;
use decklog::internal::wire::etcdserverpb::{
    AuthRoleAddRequest, AuthRoleListRequest, CompactionRequest, PutRequest, RangeRequest, RequestOp,
    TxnRequest,
};

use crate::support::server::{Server, decklog_program};
use crate::support::until::until;

const WRITES: u64 = 200;
const PUTS_PER_WRITE: u64 = 50;
/// Each key is written twice, so that it has history to compact. One apply batch prunes at most 1536 such keys from the
/// index.
const MIN_PRUNING_BATCHES: u64 = WRITES * PUTS_PER_WRITE / 2 / 1536;

fn apply_wake_ups(server: &Server) -> u64 {
    let threads = fs::read_dir(format!("/proc/{}/task", server.process.id())).expect("the process exists");
    let mut statuses = threads.flatten().flat_map(|thread| fs::read_to_string(thread.path().join("status")));
    let status = statuses.find(|status| status.starts_with("Name:\tapply\n")).expect("the thread exists");
    let count = status.lines().find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"));
    count.expect("Linux counts them").trim().parse().expect("a number")
}

#[tokio::test]
async fn apply_sleeps_until_a_compaction_needs_it() {
    let server = Server::start(decklog_program(), &[]).await;
    let mut kv = KvClient::connect(server.launch.client_url()).await.expect("the server listens");
    let (before, mut revision) = (apply_wake_ups(&server), 0);
    for write in 0..WRITES {
        let put =
            |number| PutRequest { key: format!("{}/{number}", write / 2).into(), ..PutRequest::default() };
        let operation = |number| RequestOp { request: Some(Operation::RequestPut(put(number))) };
        let txn =
            TxnRequest { success: (0..PUTS_PER_WRITE).map(operation).collect(), ..TxnRequest::default() };
        revision = kv.txn(txn).await.expect("it is written").into_inner().header.expect("a header").revision;
    }
    let wake_ups = apply_wake_ups(&server) - before;
    assert!(wake_ups < WRITES / 2, "{wake_ups} wake-ups for {WRITES} writes");

    kv.compact(CompactionRequest { revision, physical: false }).await.expect("it is compacted");
    let batches = || server.metric("etcd_debugging_mvcc_index_compaction_pause_duration_milliseconds_count");
    until("the index is pruned without further writes", async || batches() >= MIN_PRUNING_BATCHES as f64)
        .await;
}

/// Adding the first role raises the data directory's format version. That step fails if `decklog.json`, which records
/// the format, is missing.
#[tokio::test]
async fn an_error_in_direct_apply_stops_the_member() {
    let server = Server::start(decklog_program(), &[]).await;
    let mut kv = KvClient::new(server.channel.clone());
    let mut acknowledged = 0;
    until("the consensus thread applies a write", async || {
        let before = apply_wake_ups(&server);
        kv.put(PutRequest { key: "key".into(), ..PutRequest::default() }).await.expect("it is written");
        acknowledged += 1;
        apply_wake_ups(&server) == before
    })
    .await;

    let identity = server.launch.data_dir().join("member/decklog.json");
    let aside = server.launch.folder.path().join("aside");
    fs::rename(&identity, &aside).expect("the file exists");
    let added =
        AuthClient::new(server.channel.clone()).role_add(AuthRoleAddRequest { name: "role".into() }).await;
    assert!(added.is_err(), "a turn that failed has acknowledged its write: {added:?}");
    let (status, launch) = server.ended().await;
    let log = launch.log();
    assert_eq!(status.code(), Some(1), "{log}");
    let cause = log.lines().last().unwrap_or_default();
    assert!(cause.contains("decklog.json") && cause.contains("No such file"), "{log}");

    // The entry was committed before applying it failed, so the restarted member applies it.
    fs::rename(&aside, &identity).expect("the file exists");
    let server = Server::launch(launch).await;
    let range = RangeRequest { key: "key".into(), ..RangeRequest::default() };
    let pairs =
        KvClient::new(server.channel.clone()).range(range).await.expect("it is read").into_inner().kvs;
    assert_eq!(pairs[0].decode().expect("a pair").version, acknowledged);
    let roles = AuthClient::new(server.channel.clone()).role_list(AuthRoleListRequest {}).await;
    assert_eq!(roles.expect("they are read").into_inner().roles, ["role"]);
}

/// At the debug level, other threads log that their connections close while the process exits.
#[tokio::test]
async fn the_cause_of_an_exit_is_the_last_log_line() {
    for state in ["new", "new", "auto"] {
        let server =
            Server::start(decklog_program(), &["--log-level=debug", "--initial-cluster-state", state]).await;
        fs::remove_file(server.launch.data_dir().join("member/decklog.json")).expect("the file exists");
        let role = AuthRoleAddRequest { name: "role".into() };
        AuthClient::new(server.channel.clone()).role_add(role).await.expect_err("the turn fails");
        let log = server.ended().await.1.log();
        assert!(log.lines().last().is_some_and(|line| line.starts_with("decklog: apply stopped")), "{log}");
    }
}
