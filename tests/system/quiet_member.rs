//! A member that is alone and quiet applies entries on its consensus thread.

use std::fs;

use decklog::wire::etcdserverpb::kv_client::KvClient;
use decklog::wire::etcdserverpb::request_op::Request as Operation;
use decklog::wire::etcdserverpb::{CompactionRequest, PutRequest, RequestOp, TxnRequest};

use crate::support::server::{Server, decklog_program};
use crate::support::until::until;

const WRITES: u64 = 200;
const PUTS_PER_WRITE: u64 = 50;
/// Each key is written twice, so that it has a history. One turn prunes at most 1536 such keys.
const MIN_PRUNING_TURNS: u64 = WRITES * PUTS_PER_WRITE / 2 / 1536;

fn wake_ups_of_apply(server: &Server) -> u64 {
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
    let (before, mut revision) = (wake_ups_of_apply(&server), 0);
    for write in 0..WRITES {
        let put =
            |number| PutRequest { key: format!("{}/{number}", write / 2).into(), ..PutRequest::default() };
        let operation = |number| RequestOp { request: Some(Operation::RequestPut(put(number))) };
        let txn =
            TxnRequest { success: (0..PUTS_PER_WRITE).map(operation).collect(), ..TxnRequest::default() };
        revision = kv.txn(txn).await.expect("it is written").into_inner().header.expect("a header").revision;
    }
    let wake_ups = wake_ups_of_apply(&server) - before;
    assert!(wake_ups < WRITES / 2, "{wake_ups} wake-ups for {WRITES} writes");

    kv.compact(CompactionRequest { revision, physical: false }).await.expect("it is compacted");
    let turns = || server.metric("etcd_debugging_mvcc_index_compaction_pause_duration_milliseconds_count");
    until("the index is pruned without further writes", async || turns() >= MIN_PRUNING_TURNS as f64).await;
}
