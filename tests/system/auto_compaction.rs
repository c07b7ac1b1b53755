//! Tests automatic compaction in a complete server. Periodic mode runs in real time, and is compared with etcd.
//! Revision mode compacts only every five minutes, so its test advances the clock.

use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use decklog::internal::config::{self, Invocation};
use decklog::internal::server;
use decklog::internal::wire::etcdserverpb::kv_client::KvClient;
use decklog::internal::wire::etcdserverpb::maintenance_client::MaintenanceClient;
use decklog::internal::wire::etcdserverpb::{HashKvRequest, PutRequest, RangeRequest};
use tokio::sync::{mpsc, oneshot};
use tonic::Code;
use tonic::transport::{Channel, Endpoint};

use crate::support::peers::peer_or_skip;
use crate::support::server::{Launch, Server, decklog_program};
use crate::support::until::until;

const DEADLINE: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The retention period, which is also the interval between compactions. Decklog and etcd both check ten times per
/// period.
const PERIOD: Duration = Duration::from_millis(500);
const COMPACTIONS: usize = 3;
/// The interval between compactions in revision mode, in both etcd and Decklog.
const REVISION_INTERVAL: Duration = Duration::from_secs(300);
const REVISIONS_KEPT: i64 = 10;

/// Returns the revision of the put.
async fn put(channel: &Channel, value: &str) -> i64 {
    let request = PutRequest { key: "key".into(), value: value.to_owned().into(), ..Default::default() };
    let response =
        KvClient::new(channel.clone()).put(request).await.expect("the server answers").into_inner();
    response.header.expect("an answer has a header").revision
}

/// Returns the compacted revision, or 0 if there has been no compaction.
async fn compacted_revision(channel: &Channel) -> i64 {
    let response = MaintenanceClient::new(channel.clone()).hash_kv(HashKvRequest { revision: 0 }).await;
    response.expect("the server answers").into_inner().compact_revision.max(0)
}

/// Asserts that `revision` is the oldest revision that can still be read.
async fn assert_compacted_revision(channel: &Channel, revision: i64) {
    let read = |revision| {
        let mut kv = KvClient::new(channel.clone());
        async move { kv.range(RangeRequest { key: "key".into(), revision, ..Default::default() }).await }
    };
    let oldest = read(revision).await.expect("the revision is kept").into_inner();
    let pair = oldest.kvs[0].decode().expect("a pair");
    assert_eq!((oldest.kvs.len(), pair.mod_revision), (1, revision));
    let refused = read(revision - 1).await.expect_err("the revision is compacted");
    assert_eq!(
        (refused.code(), refused.message()),
        (Code::OutOfRange, "etcdserver: mvcc: required revision has been compacted")
    );
}

/// Writes until the server has compacted a few times. No compaction may remove a revision younger than the period.
async fn check_periodic(binary: &Path) {
    let retention = format!("--auto-compaction-retention={}ms", PERIOD.as_millis());
    let (mut puts, mut compactions) = (vec![(1, Instant::now())], vec![0]);
    let server = Server::start(binary, &["--auto-compaction-mode=periodic", &retention]).await;
    let deadline = Instant::now() + DEADLINE;
    let mut ticks = tokio::time::interval(POLL_INTERVAL);
    while compactions.len() <= COMPACTIONS {
        ticks.tick().await;
        let before = Instant::now();
        puts.push((put(&server.channel, "value").await, before));
        let revision = compacted_revision(&server.channel).await;
        if revision > compactions[compactions.len() - 1] {
            let (_, put_at) = *puts.iter().find(|(known, _)| *known == revision).expect("the test wrote it");
            let age = put_at.elapsed();
            assert!(age >= PERIOD, "{}: revision {revision} was compacted after {age:?}", binary.display());
            compactions.push(revision);
        }
        assert!(Instant::now() < deadline, "{}: only compacted {compactions:?}", binary.display());
    }
    // Without further writes, all revisions but the last are compacted.
    let (last, _) = puts[puts.len() - 1];
    wait_for_compaction(&server.channel, last).await;
    println!("{}: compacted {compactions:?}, then {last}", binary.display());
}

#[tokio::test]
async fn periodic_mode_keeps_the_last_period() {
    check_periodic(decklog_program()).await;
}

/// Runs the periodic-mode check against etcd, to show that the check demands no more than etcd provides.
#[tokio::test]
async fn etcd_keeps_the_last_period() {
    if let Some(etcd) = peer_or_skip("etcd_keeps_the_last_period", "etcd") {
        check_periodic(&etcd).await;
    }
}

/// A request to advance the clock of the server's main thread: the duration, and a channel that signals completion.
type Advance = (Duration, oneshot::Sender<()>);

/// Runs a server in this process. Its background jobs have a paused clock, which only the test advances.
/// Its other threads and the clients use real time.
fn run_with_paused_clock(args: Vec<String>, advances: mpsc::Receiver<Advance>, ready: oneshot::Sender<()>) {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_all().start_paused(true).build().expect("a runtime");
    // A paused clock advances by itself when the runtime is idle, unless a blocking task runs.
    let (end, ended) = std::sync::mpsc::sync_channel::<()>(1);
    runtime.spawn_blocking(move || ended.recv());
    runtime.block_on(serve(args, advances, ready));
    drop(end);
}

async fn serve(args: Vec<String>, mut advances: mpsc::Receiver<Advance>, ready: oneshot::Sender<()>) {
    let args = args.into_iter().map(Into::into).collect();
    let Ok(Invocation::Serve(config)) = config::load(args, &[], config::DataDirs::EMPTY) else {
        panic!("the flags should be valid");
    };
    let running = server::start(*config, 1024, server::Opened::default()).await.expect("the server starts");
    ready.send(()).expect("the test waits for the signal");
    while let Some((length, done)) = advances.recv().await {
        tokio::time::advance(length).await;
        done.send(()).expect("the test waits for the signal");
    }
    tokio::time::resume();
    running.stop().await.expect("the server stops");
}

async fn wait_for_compaction(channel: &Channel, revision: i64) {
    until(&format!("compaction at {revision}"), async || compacted_revision(channel).await == revision).await;
    assert_compacted_revision(channel, revision).await;
}

#[tokio::test]
async fn revision_mode_compacts_every_five_minutes() {
    let retention = format!("--auto-compaction-retention={REVISIONS_KEPT}");
    let launch = Launch::new(decklog_program(), &["--auto-compaction-mode=revision", &retention]);
    let args = launch.args();
    let (clock, advances) = mpsc::channel::<Advance>(1);
    let (ready, is_ready) = oneshot::channel();
    let server = thread::spawn(move || run_with_paused_clock(args, advances, ready));
    is_ready.await.expect("the server starts");
    let channel = Endpoint::from_shared(launch.client_url()).expect("a valid address").connect_lazy();
    let advance_clock = async |length| {
        let (done, is_done) = oneshot::channel();
        clock.send((length, done)).await.expect("the server runs");
        is_done.await.expect("the server runs");
    };
    let mut last = 0;
    for _ in 0..50 {
        last = put(&channel, "value").await;
    }
    advance_clock(REVISION_INTERVAL - Duration::from_secs(1)).await;
    last = last.max(put(&channel, "not yet").await);
    assert_eq!(compacted_revision(&channel).await, 0);
    advance_clock(Duration::from_secs(1)).await;
    wait_for_compaction(&channel, last - REVISIONS_KEPT).await;
    // A compaction also runs when fewer than `REVISIONS_KEPT` revisions were added since the previous one.
    last = put(&channel, "one more").await;
    advance_clock(REVISION_INTERVAL).await;
    wait_for_compaction(&channel, last - REVISIONS_KEPT).await;
    drop(clock);
    tokio::task::spawn_blocking(|| server.join())
        .await
        .expect("the blocking task ends")
        .expect("the server does not panic");
}
