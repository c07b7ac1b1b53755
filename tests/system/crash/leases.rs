//! Checks that a revoked or expired lease never returns, even with concurrent requests or after a kill. Renewing it
//! returns TTL 0 and restores nothing. A clean shutdown must not keep clients from renewing their leases.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use decklog::internal::command::{self, Kind};
use decklog::internal::wire::etcdserverpb::kv_client::KvClient;
use decklog::internal::wire::etcdserverpb::lease_client::LeaseClient;
use decklog::internal::wire::etcdserverpb::watch_create_request::FilterType;
use decklog::internal::wire::etcdserverpb::watch_request::RequestUnion;
use decklog::internal::wire::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseRevokeRequest,
    LeaseTimeToLiveRequest, PutRequest, RangeRequest, WatchCreateRequest, WatchRequest,
};
use futures_util::future::try_join_all;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tonic::transport::Channel;

use crate::crash::process::{Member, Process};
use crate::crash::wal_files::WalContents;
use crate::support::bad_disk;
use crate::support::libraries::library_or_skip;
use crate::support::seeds::seed;
use crate::support::until::until;

const DEADLINE: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
const RACES: i64 = 300;
/// Races that run at the same time.
const CONCURRENT_RACES: usize = 8;
/// The longest pause between two requests of a race. An fsync of the WAL takes about as long.
const MAX_PAUSE_MICROS: u64 = 1500;
/// A TTL that outlasts the test.
const LONG_TTL: i64 = 600;
/// The shortest TTL that the server grants.
const SHORT_TTL: i64 = 2;
const SHORT_LEASES: i64 = 400;
/// Renewals that are sent before the first response.
const CONCURRENT_RENEWALS: usize = 16;
const CONCURRENT_GRANTS: usize = 64;
const KEY_PREFIX: &str = "key of ";

/// A stream of lease renewals.
struct KeepAlive {
    requests: mpsc::Sender<LeaseKeepAliveRequest>,
    responses: Streaming<LeaseKeepAliveResponse>,
}

impl KeepAlive {
    async fn open(channel: &Channel) -> Self {
        let (requests, receiver) = mpsc::channel(16);
        let opened = LeaseClient::new(channel.clone()).lease_keep_alive(ReceiverStream::new(receiver)).await;
        Self { requests, responses: opened.expect("the server responds").into_inner() }
    }

    async fn send(&self, id: i64) {
        self.requests.send(LeaseKeepAliveRequest { id }).await.expect("the stream is open");
    }

    async fn receive(&mut self) -> LeaseKeepAliveResponse {
        self.responses.message().await.expect("the stream is open").expect("each request is answered")
    }
}

async fn grant_with_key(channel: Channel, id: i64, ttl: i64) {
    let grant = LeaseGrantRequest { id, ttl };
    LeaseClient::new(channel.clone()).lease_grant(grant).await.expect("the lease is granted");
    let put = PutRequest { key: format!("{KEY_PREFIX}{id}").into(), lease: id, ..PutRequest::default() };
    KvClient::new(channel).put(put).await.expect("the server accepts a write");
}

/// The remaining seconds of a lease, or -1 if it does not exist.
async fn time_to_live(channel: &Channel, id: i64) -> i64 {
    let request = LeaseTimeToLiveRequest { id, keys: false };
    let response = LeaseClient::new(channel.clone()).lease_time_to_live(request).await;
    response.expect("the server responds").into_inner().ttl
}

async fn wait_for_time_to_live(channel: &Channel, id: i64, is_wanted: impl Fn(i64) -> bool) {
    let mut ticks = tokio::time::interval(POLL_INTERVAL);
    let reached = tokio::time::timeout(DEADLINE, async {
        while !is_wanted(time_to_live(channel, id).await) {
            ticks.tick().await;
        }
    });
    assert!(reached.await.is_ok(), "the TTL of lease {id} is still {} s", time_to_live(channel, id).await);
}

/// Checks that the leases and their keys do not exist, and that renewals return TTL 0 and restore nothing.
async fn assert_leases_are_gone(process: &Process, ids: &[i64]) {
    let mut keep_alive = KeepAlive::open(&process.channel).await;
    for id in ids {
        keep_alive.send(*id).await;
        let response = keep_alive.receive().await;
        assert_eq!((response.id, response.ttl), (*id, 0), "a lease was renewed after its end");
        assert_eq!(time_to_live(&process.channel, *id).await, -1, "lease {id} exists again");
        assert_key_is_gone(process, *id).await;
    }
}

async fn assert_key_is_gone(process: &Process, id: i64) {
    let request = RangeRequest { key: format!("{KEY_PREFIX}{id}").into(), ..RangeRequest::default() };
    let found = process.kv().range(request).await.expect("the server responds").into_inner().kvs;
    assert!(found.is_empty(), "the key of lease {id} still exists");
}

/// The result of a race between renewals and a revoke.
struct Race {
    id: i64,
    /// Whether the first renewal was granted.
    was_renewed: bool,
}

/// Renews a lease a few times, and revokes it meanwhile. The seed determines the order and the pauses.
async fn race(channel: Channel, id: i64, seed: u64) -> Race {
    let mut random = StdRng::seed_from_u64(seed);
    let mut keep_alive = KeepAlive::open(&channel).await;
    let count = random.random_range(1..5);
    let revoke_before = random.random_range(0..=count);
    let mut revoke = None;
    for number in 0..=count {
        if number == revoke_before {
            pause(&mut random).await;
            let mut client = LeaseClient::new(channel.clone());
            revoke = Some(tokio::spawn(async move { client.lease_revoke(LeaseRevokeRequest { id }).await }));
        }
        if number < count {
            pause(&mut random).await;
            keep_alive.send(id).await;
        }
    }
    let revoked = revoke
        .expect("the revoke was sent")
        .await
        .expect("the task does not panic")
        .expect("the lease is revoked");
    let revision = revoked.into_inner().header.expect("every response has a header").revision;
    // This renewal comes after the response to the revoke.
    keep_alive.send(id).await;
    let mut responses = Vec::new();
    for _ in 0..=count {
        let response = keep_alive.receive().await;
        responses.push((response.ttl, response.header.expect("every response has a header").revision));
    }
    let description =
        || format!("lease {id}, seed {seed}, revoked at {revision}: (TTL, revision) {responses:?}");
    assert!(
        responses.is_sorted_by_key(|(ttl, _)| *ttl == 0),
        "a lease was renewed after a renewal with TTL 0: {}",
        description()
    );
    assert_eq!(
        responses.last().map(|(ttl, _)| *ttl),
        Some(0),
        "a lease was renewed after the response to its revoke: {}",
        description()
    );
    let in_time = |(ttl, at): &(i64, i64)| *ttl == 0 || (*ttl == LONG_TTL && *at < revision);
    assert!(
        responses.iter().all(in_time),
        "a lease was renewed at a revision without the lease: {}",
        description()
    );
    Race { id, was_renewed: responses[0].0 > 0 }
}

/// Lets other tasks run for a random time.
async fn pause(random: &mut StdRng) {
    let length = Duration::from_micros(random.random_range(0..MAX_PAUSE_MICROS));
    let started = Instant::now();
    while started.elapsed() < length {
        tokio::task::yield_now().await;
    }
}

async fn run_races(process: &Process, seed: u64) -> Vec<Race> {
    let (mut running, mut races) = (JoinSet::new(), Vec::new());
    for id in 1..=RACES {
        if running.len() == CONCURRENT_RACES {
            races.extend(running.join_next().await.map(|race| race.expect("no race fails")));
        }
        running.spawn(race(process.channel.clone(), id, seed.wrapping_add(id.unsigned_abs())));
    }
    races.extend(running.join_all().await);
    races
}

/// Returns the positions of two commands in the WAL: a lease's revocation, and the first checkpoint that resets it to
/// its full TTL.
fn positions_in_wal(wal: &WalContents, lease: i64) -> (usize, Option<usize>) {
    let (mut revoked, mut restored) = (None, None);
    let batches = wal.entries.iter().filter(|entry| !entry.data.is_empty());
    let commands = batches.flat_map(|entry| {
        command::decode(entry.index, &entry.data).expect("the entry can be decoded").commands
    });
    for (position, command) in commands.enumerate() {
        match command.kind {
            Some(Kind::LeaseRevoke(request)) if request.id == lease => {
                revoked.get_or_insert(position);
            }
            Some(Kind::LeaseCheckpoint(request)) => {
                let mut full_ttls =
                    request.checkpoints.iter().filter(|checkpoint| checkpoint.remaining_ttl == 0);
                if full_ttls.any(|checkpoint| checkpoint.id == lease) {
                    restored.get_or_insert(position);
                }
            }
            _ => {}
        }
    }
    (revoked.expect("the lease was revoked"), restored)
}

/// A lease can be revoked while its renewal waits for a checkpoint. etcd 3.5.23 fixed the same bug.
#[tokio::test]
async fn renewal_does_not_undo_a_concurrent_revoke() {
    let seed = seed();
    let temp_dir = tempfile::tempdir().expect("a temporary folder can be created");
    let member = Member::new(&temp_dir.path().join("data"));
    let mut process = member.start().await;
    for id in 1..=RACES {
        grant_with_key(process.channel.clone(), id, LONG_TTL).await;
    }
    // A clean shutdown checkpoints the remaining TTLs, rounded up. The first renewal of each lease then waits until its
    // checkpoint is replaced.
    wait_for_time_to_live(&process.channel, RACES, |ttl| ttl < LONG_TTL - 1).await;
    process.stop().await;
    let process = member.start().await;
    let races = run_races(&process, seed).await;
    let ids: Vec<i64> = races.iter().map(|race| race.id).collect();
    assert_leases_are_gone(&process, &ids).await;
    process.kill();
    let wal = WalContents::read(&member.data);
    let (mut before, mut after) = (0, 0);
    for Race { id, was_renewed } in races {
        let (revoked, restored) = positions_in_wal(&wal, id);
        match restored {
            Some(restored) if restored < revoked => before += 1,
            Some(_) => {
                assert!(!was_renewed, "lease {id} was renewed after its revoke; seed {seed}");
                after += 1;
            }
            None => {
                assert!(!was_renewed, "lease {id} was renewed, but kept its recorded TTL; seed {seed}")
            }
        }
    }
    println!("{before} renewals before the revoke, {after} after it, of {RACES}");
    assert!(
        before > 0 && after > 0,
        "expected renewals before and after a revoke: {before} before, {after} after"
    );
    let process = member.start().await;
    assert_leases_are_gone(&process, &ids).await;
}

/// With many leases, checkpointing them at shutdown takes longer than a session's TTL, so renewals must continue
/// meanwhile.
#[tokio::test]
async fn leases_are_renewed_while_shutdown_checkpoints_them() {
    /// A shutdown checkpoints this many leases in four consecutive commands.
    const LEASES: i64 = 4000;
    let temp_dir = tempfile::tempdir().expect("a temporary folder can be created");
    let Some(library) = library_or_skip("renewals during a stop", "bad_disk", temp_dir.path()) else {
        return;
    };
    let flush_is_slow = temp_dir.path().join("met");
    let member = Member::new(&temp_dir.path().join("data"))
        .with_bad_disk(&library, temp_dir.path())
        .with_variable("DECKLOG_BAD_DISK_MET", &flush_is_slow);
    let mut process = member.start().await;
    let grant = async |id| process.lease().lease_grant(LeaseGrantRequest { id, ttl: LONG_TTL }).await;
    for ids in Vec::from_iter(1..=LEASES).chunks(500) {
        try_join_all(ids.iter().copied().map(grant)).await.expect("the leases are granted");
    }
    wait_for_time_to_live(&process.channel, LEASES, |ttl| ttl < LONG_TTL - 1).await;
    let (mut keep_alive, mut kv) = (KeepAlive::open(&process.channel).await, process.kv());
    bad_disk::inject(temp_dir.path(), "hanging-sync", "data/member/wal");
    let renewal = async {
        until("the stop waits for the first saved leases", async || flush_is_slow.exists()).await;
        keep_alive.send(1).await;
        // This read follows the renewal on the same connection, and needs no fsync.
        let read = RangeRequest { key: "key".into(), serializable: true, ..RangeRequest::default() };
        kv.range(read).await.expect("the member still serves");
        bad_disk::clear(temp_dir.path());
        bad_disk::inject(temp_dir.path(), "slow-sync", "data/member/wal");
        assert_eq!(keep_alive.receive().await.ttl, LONG_TTL);
    };
    let (ended, ()) = tokio::join!(process.stop(), renewal);
    assert!(ended.status.success() && !ended.log.contains("cannot checkpoint"), "{}", ended.log);
}

/// All leases are renewed while the server expires those that are due. The renewal of a due lease is refused. Any other
/// lease gets its full TTL.
#[tokio::test]
async fn renewal_during_expiry_is_refused_or_complete() {
    let seed = seed();
    let temp_dir = tempfile::tempdir().expect("a temporary folder can be created");
    let member = Member::new(&temp_dir.path().join("data"));
    let process = member.start().await;
    let mut deletions = follow_deletions(&process).await;
    let mut ids: Vec<i64> = (1..=SHORT_LEASES).collect();
    for batch in ids.chunks(CONCURRENT_GRANTS) {
        let grants: JoinSet<()> =
            batch.iter().map(|id| grant_with_key(process.channel.clone(), *id, ttl_of(*id))).collect();
        grants.join_all().await;
    }
    let mut keep_alive = KeepAlive::open(&process.channel).await;
    ids.shuffle(&mut StdRng::seed_from_u64(seed));
    let mut expired = BTreeMap::from([next_deletion(&mut deletions).await]);
    let mut renewed = BTreeMap::new();
    for batch in ids.chunks(CONCURRENT_RENEWALS) {
        let sent = Instant::now();
        for id in batch {
            keep_alive.send(*id).await;
        }
        for id in batch {
            let response = keep_alive.receive().await;
            assert_eq!(response.id, *id);
            if response.ttl > 0 {
                assert_eq!(response.ttl, ttl_of(*id));
                renewed.insert(*id, sent);
            } else {
                // Regression check: TTL 0 was returned as soon as the lease was due, although another leader could
                // still have renewed it.
                assert_key_is_gone(&process, *id).await;
            }
        }
    }
    let late = ids.len() - renewed.len();
    while expired.len() < ids.len() {
        let (id, at) = next_deletion(&mut deletions).await;
        assert!(expired.insert(id, at).is_none(), "lease {id} expired twice");
    }
    for (id, sent) in &renewed {
        let lifetime = expired[id].saturating_duration_since(*sent);
        let promised = Duration::from_secs(ttl_of(*id).unsigned_abs());
        assert!(
            lifetime >= promised,
            "lease {id} expired {lifetime:?} after its renewal, expected {promised:?}; seed {seed}"
        );
    }
    println!("{} renewed in time, {late} too late", renewed.len());
    assert!(
        late > 0 && !renewed.is_empty(),
        "expected both results: {} renewed, {late} too late",
        renewed.len()
    );
    assert_leases_are_gone(&process, &ids).await;
    process.kill();
    assert_leases_are_gone(&member.start().await, &ids).await;
}

/// Every fourth lease has a longer TTL than the others.
fn ttl_of(id: i64) -> i64 {
    if id % 4 == 0 { SHORT_TTL + 2 } else { SHORT_TTL }
}

/// Sends the id of each lease whose key is deleted, and the time when the event came.
async fn follow_deletions(process: &Process) -> mpsc::Receiver<(i64, Instant)> {
    let create = WatchCreateRequest {
        key: KEY_PREFIX.into(),
        range_end: "key of!".into(),
        filters: vec![FilterType::Noput.into()],
        ..WatchCreateRequest::default()
    };
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let requests = tokio_stream::StreamExt::chain(tokio_stream::once(request), tokio_stream::pending());
    let mut responses = process.watch().watch(requests).await.expect("the watch can be opened").into_inner();
    let created = responses.message().await.expect("the watch is open").expect("the watch is open");
    assert!(created.created);
    let (sender, deletions) = mpsc::channel(16);
    tokio::spawn(async move {
        while let Ok(Some(response)) = responses.message().await {
            let now = Instant::now();
            for event in &response.events {
                let pair = event
                    .decode()
                    .expect("a valid event")
                    .kv
                    .expect("an event has a pair")
                    .decode()
                    .expect("a valid pair");
                let key = String::from_utf8_lossy(&pair.key).into_owned();
                let id = key.strip_prefix(KEY_PREFIX).and_then(|id| id.parse().ok()).expect("a lease's key");
                if sender.send((id, now)).await.is_err() {
                    return;
                }
            }
        }
    });
    deletions
}

async fn next_deletion(deletions: &mut mpsc::Receiver<(i64, Instant)>) -> (i64, Instant) {
    let next = tokio::time::timeout(DEADLINE, deletions.recv()).await;
    next.expect("leases expire in time").expect("the watch is open")
}
