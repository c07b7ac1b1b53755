//! Tests that random restore points each restore exactly the state that the cluster had then. The cluster is under
//! load, compacts, and loses leaders.

use decklog::internal::wire::etcdserverpb as pb;
use decklog::internal::wire::etcdserverpb::auth_client::AuthClient;
use decklog::internal::wire::etcdserverpb::kv_client::KvClient;
use decklog::internal::wire::etcdserverpb::lease_client::LeaseClient;
use decklog::internal::wire::etcdserverpb::request_op::Request;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;
use tonic::transport::Channel;

use super::{Backup, KEY, OTHER_KEY, State, pairs_at};
use crate::cluster::let_time_pass;
use crate::cluster::members::{Cluster, Options, channel};
use crate::support::seeds::seed;
use crate::support::until::{until, wait_for};

const WRITERS: u64 = 12;
const ROUNDS: i64 = 3;
const POINTS_PER_ROUND: i64 = 3;
/// Lease IDs range from 1 to this value. Writers attach keys to these leases whether or not they exist.
const LEASES: i64 = 4;

#[tokio::test]
async fn random_points_restore_from_a_directory() {
    check_random_points(Backup::in_dir()).await;
}

pub(super) async fn check_random_points(mut backup: Backup) {
    let mut random = SmallRng::seed_from_u64(seed());
    backup.set_keys([KEY, OTHER_KEY].join("\n"));
    let mut cluster =
        Cluster::start_customized(3, Options::default(), |_, launch| backup.enable(launch)).await;
    backup.wait_until_saved(1, 1).await;
    let mut writers = JoinSet::new();
    for writer in 0..WRITERS {
        let url = &cluster.urls()[writer as usize % 3];
        writers.spawn(write(channel(url), SmallRng::seed_from_u64(random.random())));
    }
    let mut points = Vec::new();
    for round in 0..ROUNDS {
        let member = random.random_range(0..3);
        for _ in 0..POINTS_PER_ROUND {
            points.push(sample_point(&cluster, member, &mut random).await);
        }
        let (newest, _) = points[points.len() - 1];
        let compaction = pb::CompactionRequest { revision: newest, physical: false };
        drop(KvClient::new(channel(&cluster.urls()[member])).compact(compaction).await);
        // The newest restore points are not saved yet, so the next leader must save them.
        let leader = cluster.leader().await;
        cluster.kill(leader);
        backup.wait_until_saved(1, newest).await;
        cluster.launch(leader).await;
        if round == 0 {
            // Changing the first key causes a second full backup, which gives `verify` a hash to compare.
            backup.set_keys([OTHER_KEY, KEY].join("\n"));
            for member in 0..3 {
                cluster.stop(member).await;
                cluster.launch(member).await;
                backup.wait_until_saved(1, cluster.put_at(member, "restarted", "").await).await;
            }
        }
    }
    writers.shutdown().await;
    let last = cluster.put_at(0, "last", "").await;
    backup.wait_until_saved(1, last).await;
    until("the log leads to a later base", async || {
        backup.verify().await.succeeds_with(&[]).text.contains("matches the server's hash")
    })
    .await;
    drop(cluster);
    let verified = backup.verify().await;
    assert!(!verified.succeeds_with(&["The backup is intact."]).text.contains("GAP"), "{}", verified.text);
    for (revision, state) in points {
        assert_eq!(
            backup.restored_state(&["--revision", &revision.to_string()]).await,
            state,
            "at {revision}"
        );
    }
}

/// Sends random transactions forever, ignoring failures. Concurrent requests share raft entries, so a sampled revision
/// can fall in the middle of an entry.
async fn write(channel: Channel, mut random: SmallRng) {
    let mut kv = KvClient::new(channel);
    loop {
        if kv.txn(random_txn(&mut random)).await.is_err() {
            let_time_pass(std::time::Duration::from_millis(10)).await;
        }
    }
}

/// Changes some leases and users. Returns a random later revision and the cluster's state at that revision.
async fn sample_point(cluster: &Cluster, member: usize, random: &mut SmallRng) -> (i64, State) {
    let channel = channel(&cluster.urls()[member]);
    cluster.put_at(member, "mark", "").await;
    change_leases_and_users(&channel, random).await;
    let first = cluster.put_at(member, "mark", "").await;
    let state = wait_for(async || State::of(&channel).await.ok()).await.expect("the member answers");
    let revision = random.random_range(first..cluster.put_at(member, "mark", "").await);
    let pairs = wait_for(async || pairs_at(&channel, revision).await.ok()).await.expect("the member answers");
    (revision, State { pairs, ..state })
}

/// Returns a transaction of puts and range deletions. Some of the puts have a lease.
pub fn random_txn(random: &mut SmallRng) -> pb::TxnRequest {
    let operations = (0..random.random_range(1..4)).map(|part| {
        let key = format!("{part}/{:02}", random.random_range(0..40));
        let value: Vec<u8> = (0..random.random_range(0..200)).map(|_| random.random()).collect();
        let lease = if random.random_bool(0.2) { random.random_range(1..=LEASES) } else { 0 };
        let request = if random.random_bool(0.1) {
            let range_end = format!("{}~", &key[..3]).into();
            Request::RequestDeleteRange(pb::DeleteRangeRequest { key: key.into(), range_end, prev_kv: false })
        } else {
            Request::RequestPut(pb::PutRequest {
                key: key.into(),
                value: value.into(),
                lease,
                ..Default::default()
            })
        };
        pb::RequestOp { request: Some(request) }
    });
    pb::TxnRequest { success: operations.collect(), ..Default::default() }
}

/// Ignores rejected changes, so the caller must read the resulting state.
pub async fn change_leases_and_users(channel: &Channel, random: &mut SmallRng) {
    let (mut leases, mut auth) = (LeaseClient::new(channel.clone()), AuthClient::new(channel.clone()));
    for _ in 0..2 {
        let (id, ttl) = (random.random_range(1..=LEASES), random.random_range(1000..2000));
        if leases.lease_grant(pb::LeaseGrantRequest { id, ttl }).await.is_err() {
            drop(leases.lease_revoke(pb::LeaseRevokeRequest { id }).await);
        }
    }
    let (name, role) =
        (format!("user{}", random.random_range(0..3)), format!("role{}", random.random_range(0..3)));
    let options = Some(decklog::internal::wire::authpb::UserAddOptions { no_password: true });
    if auth
        .user_add(pb::AuthUserAddRequest { name: name.clone(), options, ..Default::default() })
        .await
        .is_err()
    {
        drop(auth.user_delete(pb::AuthUserDeleteRequest { name: name.clone() }).await);
    }
    drop(auth.role_add(pb::AuthRoleAddRequest { name: role.clone() }).await);
    drop(auth.user_grant_role(pb::AuthUserGrantRoleRequest { user: name, role }).await);
}
