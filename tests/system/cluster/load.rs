//! The client load for one test run: key-value, lease and watch clients at every member. All clients start together and
//! are shut down gracefully.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use decklog::internal::wire::etcdserverpb as pb;
use decklog::internal::wire::etcdserverpb::kv_client::KvClient;
use decklog::internal::wire::etcdserverpb::lease_client::LeaseClient;
use decklog::internal::wire::etcdserverpb::watch_create_request::FilterType;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;

use crate::checker::history::{History, Watcher};
use crate::cluster::clients::kv::KvLoad;
use crate::cluster::clients::leases::LeaseLoad;
use crate::cluster::clients::watches::WatchLoad;
use crate::cluster::clients::{PREFIX, PREFIX_END};
use crate::cluster::members::{Cluster, channel};
use crate::cluster::recorder::{Caller, Recorder};
use crate::support::until::{LIMIT, wait_for};

const KV_CLIENTS_PER_MEMBER: usize = 2;
const WRITES_PER_MEMBER: u64 = 5;
/// The first id of the clients that read all keys at the end.
const FIRST_FINAL_READER: u64 = 1000;

pub struct Load {
    pub recorder: Arc<Recorder>,
    clients: JoinSet<()>,
    watchers: JoinSet<()>,
    last_revision: Arc<AtomicI64>,
}

impl Load {
    pub fn start(cluster: &Cluster, seed: u64) -> Self {
        Self::start_at(cluster.urls(), seed)
    }

    /// Starts the clients at the given URLs. The recorded history treats each URL as one member.
    pub fn start_at(urls: &[String], seed: u64) -> Self {
        let last_revision = Arc::new(AtomicI64::new(i64::MAX));
        let recorder = Arc::new(Recorder::new(urls.len()));
        let mut load = Self { recorder, clients: JoinSet::new(), watchers: JoinSet::new(), last_revision };
        let mut random = SmallRng::seed_from_u64(seed);
        let mut client = 0;
        for (member, url) in urls.iter().enumerate() {
            let mut new_caller = || {
                client += 1;
                (Caller { client, member }, SmallRng::from_rng(&mut random), load.recorder.clone())
            };
            for _ in 0..KV_CLIENTS_PER_MEMBER {
                let (caller, random, recorder) = new_caller();
                let kv = KvClient::new(channel(url));
                let client = KvLoad {
                    caller,
                    kv,
                    random,
                    recorder,
                    values_written: 0,
                    seen_revisions: BTreeMap::new(),
                };
                load.clients.spawn(client.run());
            }
            let (caller, random, recorder) = new_caller();
            let (kv, lease) = (KvClient::new(channel(url)), LeaseClient::new(channel(url)));
            load.clients.spawn(LeaseLoad { caller, kv, lease, random, recorder, leases_granted: 0 }.run());
        }
        for create in [all_changes(), new_puts()] {
            for member in 0..urls.len() {
                client += 1;
                let watch = WatchLoad {
                    member,
                    urls: urls.to_vec(),
                    random: SmallRng::seed_from_u64(random.random()),
                    recorder: load.recorder.clone(),
                    create: create.clone(),
                    watcher: Watcher { client, sessions: Vec::new() },
                    last_revision: load.last_revision.clone(),
                };
                load.watchers.spawn(watch.run());
            }
        }
        load
    }

    /// Waits until this many more writes are acknowledged.
    pub async fn wait_for_writes(&self, count: u64) {
        let until = self.recorder.writes() + count;
        self.wait_until("no more writes are acknowledged", || self.recorder.writes() >= until).await;
    }

    /// Waits until every member has acknowledged some more writes.
    pub async fn wait_for_every_member(&self) {
        for member in 0..self.recorder.members() {
            let until = self.recorder.writes_at(member) + WRITES_PER_MEMBER;
            let failure = format!("member {member} acknowledges no writes");
            self.wait_until(&failure, || self.recorder.writes_at(member) >= until).await;
        }
    }

    async fn wait_until(&self, failure: &str, condition: impl Fn() -> bool) {
        let is_met = wait_for(async || condition().then_some(())).await;
        assert!(is_met.is_some(), "{failure}: {}", self.recorder);
    }

    /// Stops all clients, reads all keys from each member, and waits until the watchers have all events. Returns the
    /// recorded history.
    pub async fn finish(mut self, cluster: &Cluster) -> History {
        self.recorder.stop();
        while let Some(ended) = self.clients.join_next().await {
            ended.expect("no client found an error");
        }
        let mut last = 0;
        for (member, url) in cluster.urls().iter().enumerate() {
            last = self.read_all_keys(member, url).await;
        }
        self.last_revision.store(last, Ordering::Relaxed);
        let all_ended = tokio::time::timeout(LIMIT, async {
            while let Some(ended) = self.watchers.join_next().await {
                ended.expect("no watcher found an error");
            }
        });
        assert!(all_ended.await.is_ok(), "watchers lack events through revision {last}");
        println!("{}", self.recorder);
        self.recorder.take_history()
    }

    /// Reads all keys from a member. Returns the revision of the response.
    async fn read_all_keys(&self, member: usize, url: &str) -> i64 {
        let caller = Caller { client: FIRST_FINAL_READER + member as u64, member };
        let pb::WatchCreateRequest { key, range_end, .. } = all_changes();
        let request = pb::RangeRequest { key, range_end, ..pb::RangeRequest::default() };
        let mut kv = KvClient::new(channel(url));
        let read = tokio::time::timeout(LIMIT, async {
            loop {
                let response = self.recorder.record(caller, (&request).into(), kv.range(request.clone()));
                if let Ok(response) = response.await {
                    return response.header.expect("the response has a header").revision;
                }
            }
        });
        read.await.unwrap_or_else(|_elapsed| panic!("member {member} answers no reads: {}", self.recorder))
    }
}

/// All changes from the first revision on, with previous values.
fn all_changes() -> pb::WatchCreateRequest {
    pb::WatchCreateRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        start_revision: 1,
        prev_kv: true,
        ..pb::WatchCreateRequest::default()
    }
}

/// New puts of the shared keys.
fn new_puts() -> pb::WatchCreateRequest {
    pb::WatchCreateRequest {
        key: PREFIX.into(),
        range_end: PREFIX_END.into(),
        filters: vec![FilterType::Nodelete as i32],
        ..pb::WatchCreateRequest::default()
    }
}
