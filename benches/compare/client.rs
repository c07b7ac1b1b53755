//! Client requests that the load tool (`decklog bench`) cannot send.

use std::time::{Duration, Instant};

use bytes::Bytes;
use decklog::internal::wire::etcdserverpb as pb;
use decklog::internal::wire::etcdserverpb::cluster_client::ClusterClient;
use decklog::internal::wire::etcdserverpb::kv_client::KvClient;
use decklog::internal::wire::etcdserverpb::maintenance_client::MaintenanceClient;
use decklog::internal::wire::etcdserverpb::request_op::Request as Operation;
use decklog::internal::wire::etcdserverpb::watch_client::WatchClient;
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use tokio::task::JoinSet;
use tokio_stream::StreamExt;
use tonic::Status;
use tonic::transport::{Channel, Endpoint};

use crate::servers::Member;

const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The interval between two attempts of a write while there is no leader.
const TRY_INTERVAL: Duration = Duration::from_millis(5);
/// Transactions are small, so that a fill creates more entries than the raft log retains.
const PUTS_PER_TXN: u64 = 50;
const FILL_CLIENTS: u64 = 16;
const VALUE_BYTES: usize = 256;
/// The number of distinct values.
const VALUES: usize = 1 << 16;
const PREFIX: &str = "join/";

/// Returns a channel that connects on first use.
pub fn channel(endpoint: &str) -> Result<Channel, String> {
    let endpoint = Endpoint::from_shared(endpoint.to_owned()).map_err(|error| error.to_string())?;
    Ok(endpoint.tcp_nodelay(true).connect_lazy())
}

/// Waits until a member reports that it is the leader, and returns its index in `endpoints`.
pub async fn leader(endpoints: &[String]) -> Result<usize, String> {
    let started = Instant::now();
    while started.elapsed() < TIMEOUT {
        for (index, endpoint) in endpoints.iter().enumerate() {
            let response = MaintenanceClient::new(channel(endpoint)?).status(pb::StatusRequest {}).await;
            let leads = |status: &pb::StatusResponse| {
                status.header.as_ref().is_some_and(|header| header.member_id == status.leader)
            };
            if response.is_ok_and(|response| leads(response.get_ref())) {
                return Ok(index);
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Err("no member leads".to_owned())
}

pub async fn put(channel: Channel, value: &'static str) -> Result<(), Status> {
    let request = pb::PutRequest {
        key: "leader".into(),
        value: Bytes::from_static(value.as_bytes()),
        ..Default::default()
    };
    KvClient::new(channel).put(request).await.map(drop)
}

/// Starts a write on each member at a short interval, until one is accepted. It does not wait for earlier writes.
pub async fn wait_for_write(channels: &[Channel]) -> Result<(), String> {
    let mut tries = JoinSet::new();
    let mut next = tokio::time::interval(TRY_INTERVAL);
    let started = Instant::now();
    let mut last = "no answer".to_owned();
    while started.elapsed() < TIMEOUT {
        tokio::select! {
            biased;
            Some(result) = tries.join_next() => match result.map_err(|error| error.to_string())? {
                Ok(()) => return Ok(()),
                Err(status) => last = Status::to_string(&status),
            },
            _ = next.tick() => {
                for channel in channels {
                    tries.spawn(put(channel.clone(), "after"));
                }
            }
        }
    }
    Err(format!("no write is accepted after the end of the leader: {last}"))
}

fn key(number: u64) -> Bytes {
    // 24 bytes, as in the load tool.
    format!("{PREFIX}{number:0width$}", width = 24 - PREFIX.len()).into()
}

/// Writes `keys` keys, in transactions from concurrent clients.
pub async fn fill(channel: &Channel, keys: u64) -> Result<(), String> {
    // Random values, so that compression has no effect.
    let mut random = vec![0; VALUES + VALUE_BYTES];
    SmallRng::seed_from_u64(1).fill_bytes(&mut random);
    let values = Bytes::from(random);
    let mut tasks = JoinSet::new();
    for client in 0..FILL_CLIENTS {
        let (mut kv, values) = (KvClient::new(channel.clone()), values.clone());
        tasks.spawn(async move {
            let mut first = client * PUTS_PER_TXN;
            while first < keys {
                let numbers = first..keys.min(first + PUTS_PER_TXN);
                let puts = numbers.map(|number| {
                    let value = values.slice(number as usize % VALUES..).slice(..VALUE_BYTES);
                    let put = pb::PutRequest { key: key(number), value, ..Default::default() };
                    pb::RequestOp { request: Some(Operation::RequestPut(put)) }
                });
                let txn = pb::TxnRequest { success: puts.collect(), ..Default::default() };
                kv.txn(txn).await?;
                first += FILL_CLIENTS * PUTS_PER_TXN;
            }
            Ok::<(), Status>(())
        });
    }
    while let Some(result) = tasks.join_next().await {
        result
            .map_err(|error| error.to_string())?
            .map_err(|status| format!("cannot fill the store: {status}"))?;
    }
    Ok(())
}

/// Returns the member's local revision, or `None` if the member does not respond within a second.
pub async fn revision(channel: &Channel) -> Option<i64> {
    let request = pb::RangeRequest { key: PREFIX.into(), serializable: true, ..Default::default() };
    let mut kv = KvClient::new(channel.clone());
    let response = tokio::time::timeout(Duration::from_secs(1), kv.range(request)).await.ok()?.ok()?;
    Some(response.into_inner().header?.revision)
}

/// Returns the member's local revision, or an error if the member does not respond.
pub async fn known_revision(channel: &Channel) -> Result<i64, String> {
    revision(channel).await.ok_or_else(|| "a server does not answer".to_owned())
}

/// Waits until a starting member serves a linearizable read.
pub async fn wait_for_first_read(member: &mut Member) -> Result<(), String> {
    let mut kv = KvClient::new(channel(&member.endpoint())?);
    let started = Instant::now();
    loop {
        let request = pb::RangeRequest { key: PREFIX.into(), ..Default::default() };
        match kv.range(request).await {
            Ok(_) => return Ok(()),
            Err(status) if started.elapsed() > TIMEOUT => {
                return Err(format!("no read after the start: {status}"));
            }
            Err(_) => tokio::time::sleep(TRY_INTERVAL).await,
        }
        member.check_running()?;
    }
}

/// Compacts everything before a revision, and waits until the store has removed it.
pub async fn compact(channel: &Channel, revision: i64) -> Result<(), String> {
    send_compaction(channel, pb::CompactionRequest { revision, physical: true }).await
}

pub async fn send_compaction(channel: &Channel, request: pb::CompactionRequest) -> Result<(), String> {
    let response = KvClient::new(channel.clone()).compact(request).await;
    response.map(drop).map_err(|status| format!("compacting: {status}"))
}

pub async fn defragment(channel: &Channel) -> Result<(), String> {
    let response = MaintenanceClient::new(channel.clone()).defragment(pb::DefragmentRequest {}).await;
    response.map(drop).map_err(|status| format!("defragmenting: {status}"))
}

/// Watches all keys from a revision. Returns the stream after its `created` response.
pub async fn watch_all(
    channel: Channel,
    start_revision: i64,
) -> Result<tonic::Streaming<pb::WatchResponse>, Status> {
    let create = pb::WatchCreateRequest {
        key: Bytes::from_static(&[0]),
        range_end: Bytes::from_static(&[0]),
        start_revision,
        ..Default::default()
    };
    let union = pb::watch_request::RequestUnion::CreateRequest(create);
    let first = tokio_stream::once(pb::WatchRequest { request_union: Some(union) });
    let messages = first.chain(tokio_stream::pending());
    let mut events = WatchClient::new(channel).watch(messages).await?.into_inner();
    events.message().await?;
    Ok(events)
}

/// Counts the keys written by `fill`, with a serializable read on one member.
pub async fn count(channel: &Channel) -> Result<u64, String> {
    let mut range_end = PREFIX.as_bytes().to_vec();
    if let Some(last) = range_end.last_mut() {
        *last += 1;
    }
    let request = pb::RangeRequest {
        key: PREFIX.into(),
        range_end: range_end.into(),
        serializable: true,
        count_only: true,
        ..Default::default()
    };
    let response =
        KvClient::new(channel.clone()).range(request).await.map_err(|status| status.to_string())?;
    u64::try_from(response.into_inner().count).map_err(|error| error.to_string())
}

/// Adds a learner and returns its ID. Retries, because members count as connected only some time after startup.
pub async fn add_learner(channel: &Channel, peer_url: &str) -> Result<u64, String> {
    let started = Instant::now();
    loop {
        let request = pb::MemberAddRequest { peer_ur_ls: vec![peer_url.to_owned()], is_learner: true };
        match ClusterClient::new(channel.clone()).member_add(request).await {
            Ok(response) => {
                return response
                    .into_inner()
                    .member
                    .map(|member| member.id)
                    .ok_or_else(|| "the response has no member".to_owned());
            }
            Err(status) if started.elapsed() > TIMEOUT => return Err(format!("adding a member: {status}")),
            Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
}

/// Waits until every endpoint lists the new member `id`. A new etcd member exits if it contacts a member that does not
/// list it yet.
pub async fn wait_until_known(endpoints: &[String], id: u64) -> Result<(), String> {
    let started = Instant::now();
    for endpoint in endpoints {
        let mut member = ClusterClient::new(channel(endpoint)?);
        loop {
            let known = member.member_list(pb::MemberListRequest { linearizable: false }).await;
            if known.is_ok_and(|known| known.get_ref().members.iter().any(|known| known.id == id)) {
                break;
            }
            if started.elapsed() > TIMEOUT {
                return Err(format!("{endpoint} does not know the new member in time"));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
    Ok(())
}

pub async fn remove(channel: &Channel, id: u64) -> Result<(), String> {
    let request = pb::MemberRemoveRequest { id };
    let response = ClusterClient::new(channel.clone()).member_remove(request).await;
    response.map(drop).map_err(|status| format!("removing a member: {status}"))
}
