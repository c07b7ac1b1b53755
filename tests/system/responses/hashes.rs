//! Tests HashKV at compacted revisions. A compaction must not change the hash, and all members must report the same
//! hash as etcd.

use std::path::Path;

use decklog::internal::wire::etcdserverpb as pb;
use decklog::internal::wire::etcdserverpb::cluster_client::ClusterClient;
use decklog::internal::wire::etcdserverpb::kv_client::KvClient;
use decklog::internal::wire::etcdserverpb::maintenance_client::MaintenanceClient;
use tonic::transport::Channel;

use super::{new_cluster, start_all};
use crate::support::peers::peer_or_skip;
use crate::support::server::{Launch, Server, decklog_program};
use crate::support::until::{until, wait_for};

/// The hashed revision, the compacted revision and the hash, or the error text.
type HashResult = Result<(i64, i64, u32), String>;

/// The number of most recent compactions whose hash a member retains.
const KEPT_HASHES: usize = 10;
const ROUNDS: usize = KEPT_HASHES + 4;
const LAST_ROUND: usize = ROUNDS - 1;

async fn hash_at(channel: &Channel, revision: i64) -> HashResult {
    let response = MaintenanceClient::new(channel.clone()).hash_kv(pb::HashKvRequest { revision }).await;
    // etcd 3.5 does not return the hashed revision.
    let fields = |hash: pb::HashKvResponse| (revision, hash.compact_revision, hash.hash);
    response.map(|response| fields(response.into_inner())).map_err(|status| status.message().to_owned())
}

async fn put(channel: &Channel, key: &str, bytes: usize) -> i64 {
    let put =
        pb::PutRequest { key: key.to_owned().into(), value: vec![b'v'; bytes].into(), ..Default::default() };
    let response = KvClient::new(channel.clone()).put(put).await.expect("the key is put");
    response.into_inner().header.expect("a header").revision
}

async fn delete(channel: &Channel, key: &str, range_end: &str) -> i64 {
    let (key, range_end) = (key.to_owned().into(), range_end.to_owned().into());
    let delete = pb::DeleteRangeRequest { key, range_end, prev_kv: false };
    let response = KvClient::new(channel.clone()).delete_range(delete).await.expect("the keys are deleted");
    response.into_inner().header.expect("a header").revision
}

async fn compact(channel: &Channel, revision: i64, physical: bool) {
    let compaction = pb::CompactionRequest { revision, physical };
    KvClient::new(channel.clone()).compact(compaction).await.expect("the compaction succeeds");
}

/// Compacts at deletions and at puts, and defragments after each compaction. The last compaction leaves no key. Returns
/// the server, each compacted revision's hash before and after its compaction, and the final hashes of all revisions.
async fn compact_repeatedly(binary: &Path) -> (Server, Vec<[HashResult; 2]>, Vec<HashResult>) {
    let server = Server::start(binary, &[]).await;
    let channel = server.channel.clone();
    put(&channel, "stays", 10).await;
    let mut hashes = Vec::new();
    for round in 0..ROUNDS {
        for _ in 0..3 {
            put(&channel, "a", 10).await;
        }
        let revision = match round {
            LAST_ROUND => delete(&channel, "a", "z").await,
            _ if round % 2 == 0 => delete(&channel, "a", "").await,
            _ => put(&channel, "b", 10).await,
        };
        put(&channel, "a", 10).await;
        let before = hash_at(&channel, revision).await;
        compact(&channel, revision, true).await;
        MaintenanceClient::new(channel.clone())
            .defragment(pb::DefragmentRequest {})
            .await
            .expect("defragmented");
        hashes.push([before, hash_at(&channel, revision).await]);
    }
    let last = put(&channel, "a", 10).await;
    let mut all_hashes = Vec::new();
    for revision in 0..=last + 1 {
        all_hashes.push(hash_at(&channel, revision).await);
    }
    (server, hashes, all_hashes)
}

#[tokio::test]
async fn compaction_keeps_the_hash() {
    let (server, hashes, all_hashes) = compact_repeatedly(decklog_program()).await;
    for [before, after] in &hashes[..LAST_ROUND] {
        assert!(before.is_ok() && before == after, "{before:?}, then {after:?}");
    }
    let kept = hashes.iter().filter(|[_, after]| all_hashes.contains(after)).count();
    assert_eq!(kept, KEPT_HASHES, "{all_hashes:?}");
    if let Some(etcd) = peer_or_skip("compaction_keeps_the_hash", "etcd") {
        let (_etcd, expected, all_expected) = compact_repeatedly(&etcd).await;
        assert_eq!((&hashes, &all_hashes), (&expected, &all_expected));
    }
    let server = Server::launch(server.stop().await).await;
    for (revision, before) in (0..).zip(&all_hashes) {
        assert_eq!(&hash_at(&server.channel, revision).await, before, "after a restart");
    }
}

/// All members must report the same hashes, although one has barely started compacting, one joined from a snapshot, and
/// one has restarted.
#[tokio::test]
async fn unfinished_compaction_keeps_the_hash() {
    let mut launches = new_cluster(decklog_program(), 3, &[]);
    launches[1]
        .more_flags
        .extend(["--compaction-batch-limit=1", "--compaction-sleep-interval=1h"].map(str::to_owned));
    let mut servers = start_all(launches).await;
    let channel = servers[0].channel.clone();
    for number in 0..200 {
        put(&channel, &format!("{}", number % 60), 2000).await;
    }
    let first = delete(&channel, "7", "").await;
    compact(&channel, first, false).await;
    for number in 0..200 {
        put(&channel, &format!("{}", number % 50), 2000).await;
    }
    let second = delete(&channel, "8", "").await;
    let before = hash_at(&channel, second).await;
    compact(&channel, second, true).await;
    let expected =
        [hash_at(&channel, first).await, hash_at(&channel, second).await, hash_at(&channel, 0).await];
    assert_eq!(expected[1], before);
    let joined = join(&servers).await;
    let stopped = servers.pop().expect("there are three").stop().await;
    servers.extend([joined, Server::launch(stopped).await]);
    for server in &servers {
        let is_same = async || {
            let hashes = [hash_at(&server.channel, first).await, hash_at(&server.channel, second).await];
            hashes == expected[..2] && hash_at(&server.channel, 0).await == expected[2]
        };
        until("the member has the hashes of the others", is_same).await;
    }
    let removed = servers.iter().map(|server| server.metric("etcd_debugging_mvcc_db_compaction_keys_total"));
    let removed: Vec<_> = removed.collect();
    assert!(removed[1] < removed[0], "the second member should still be compacting: {removed:?}");
}

/// Adds and starts a new member, which receives its initial state as a snapshot.
async fn join(servers: &[Server]) -> Server {
    let mut launch = Launch::new(decklog_program(), &["--name=new", "--initial-cluster-state=existing"]);
    let url = format!("http://127.0.0.1:{}", launch.peer_port);
    let request = pb::MemberAddRequest { peer_ur_ls: vec![url.clone()], is_learner: false };
    // `MemberAdd` is rejected until the existing members have been connected for a while.
    let added = wait_for(async || {
        ClusterClient::new(servers[0].channel.clone()).member_add(request.clone()).await.ok()
    });
    added.await.expect("the member is added");
    let member_urls = servers
        .iter()
        .enumerate()
        .map(|(index, server)| format!("m{index}=http://127.0.0.1:{}", server.launch.peer_port));
    let all: Vec<_> = member_urls.chain([format!("new={url}")]).collect();
    launch.more_flags.push(format!("--initial-cluster={}", all.join(",")));
    Server::launch(launch).await
}
