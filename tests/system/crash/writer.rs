//! A client that writes to its own keys, one request at a time. It remembers the acknowledged requests, and the last
//! one if its outcome is uncertain. The history must then contain exactly these requests.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use decklog::internal::wire::etcdserverpb::kv_client::KvClient;
use decklog::internal::wire::etcdserverpb::lease_client::LeaseClient;
use decklog::internal::wire::etcdserverpb::request_op::Request;
use decklog::internal::wire::etcdserverpb::{
    DeleteRangeRequest, LeaseGrantRequest, LeaseLeasesRequest, LeaseRevokeRequest, PutRequest, RequestOp,
    ResponseHeader, TxnRequest,
};
use rand::RngExt;
use rand::rngs::StdRng;
use tonic::Status;
use tonic::transport::Channel;

use crate::crash::history::{
    Change, HUGE_VALUE_INTERVAL, History, LARGE_VALUE_INTERVAL, MEDIUM_VALUE_OFFSET, value_of,
};
use crate::crash::journal::{JournalEntry, TraceClock};
use crate::crash::process::Process;
use crate::crash::recording::Load;

const KEYS: u32 = 4;
/// Longer than any test.
const LEASE_SECONDS: i64 = 3600;
const MAX_LEASES: usize = 6;

pub struct Writer {
    name: String,
    random: StdRng,
    last_number: u64,
    /// Determines the numbers of the values to write, and thereby their sizes.
    pub load: Load,
    /// The leases of this writer. `true` if a key is attached.
    leases: BTreeMap<i64, bool>,
    /// The changes that were acknowledged since the last check.
    unchecked: Vec<AcknowledgedChanges>,
    /// The request without a response.
    uncertain: Option<Attempt>,
    clock: TraceClock,
    /// All requests that took effect.
    pub journal: Vec<JournalEntry<Effect>>,
    /// The highest revision in the header of a response.
    pub highest_revision: i64,
    /// The last checked revision.
    checked_revision: i64,
    pub acknowledged: u64,
    pub uncertain_applied: u64,
    pub uncertain_lost: u64,
}

#[derive(Clone, Debug)]
struct Attempt {
    changes: Vec<Change>,
    lease: Option<LeaseChange>,
    sent: u64,
}

/// The effect of a request on keys, on a lease, or on both. The next check sets the revision.
#[derive(Clone, Copy, Debug)]
pub struct Effect {
    pub revision: Option<i64>,
    pub lease: Option<LeaseChange>,
}

struct AcknowledgedChanges {
    changes: Vec<Change>,
    /// The revision of the changes, or `None` if the response does not show it.
    revision: Option<i64>,
    journal_index: usize,
}

/// A change of a lease, or of its key.
#[derive(Clone, Copy, Debug)]
pub enum LeaseChange {
    Grant(i64),
    Attach(i64),
    Revoke(i64),
}

struct Clients {
    kv: KvClient<Channel>,
    lease: LeaseClient<Channel>,
}

fn put(key: &str, number: u64, lease: i64) -> PutRequest {
    PutRequest {
        key: Bytes::copy_from_slice(key.as_bytes()),
        value: value_of(number).into(),
        lease,
        ..PutRequest::default()
    }
}

impl Writer {
    pub fn new(name: String, random: StdRng, clock: TraceClock) -> Self {
        Self {
            name,
            random,
            clock,
            journal: Vec::new(),
            last_number: 1,
            load: Load::Mixed,
            leases: BTreeMap::new(),
            unchecked: Vec::new(),
            uncertain: None,
            highest_revision: 1,
            checked_revision: 1,
            acknowledged: 0,
            uncertain_applied: 0,
            uncertain_lost: 0,
        }
    }

    /// Writes until a request fails.
    pub async fn run(&mut self, channel: Channel) -> Status {
        let mut clients = Clients { kv: KvClient::new(channel.clone()), lease: LeaseClient::new(channel) };
        loop {
            if let Err(status) = self.send_request(&mut clients).await {
                return status;
            }
        }
    }

    async fn send_request(&mut self, clients: &mut Clients) -> Result<(), Status> {
        match self.random.random_range(0..10) {
            0..4 => self.put(clients).await,
            4..7 => self.put_pair(clients).await,
            7 => self.delete(clients).await,
            8 => self.grant(clients).await,
            _ => self.revoke(clients).await,
        }
    }

    async fn put(&mut self, clients: &mut Clients) -> Result<(), Status> {
        let (key, number) = (self.random_key(), self.take_number());
        self.attempt(vec![Change { key: key.clone(), number: Some(number) }], None);
        let response = clients.kv.put(put(&key, number, 0)).await?.into_inner();
        self.acknowledge(response.header, true);
        Ok(())
    }

    /// Puts the same value under two keys in one transaction.
    async fn put_pair(&mut self, clients: &mut Clients) -> Result<(), Status> {
        let number = self.take_number();
        let keys = ["a", "b"].map(|half| format!("{}/{half}", self.name));
        self.attempt(
            keys.iter().map(|key| Change { key: key.clone(), number: Some(number) }).collect(),
            None,
        );
        let op = |key| RequestOp { request: Some(Request::RequestPut(put(key, number, 0))) };
        let request =
            TxnRequest { success: keys.iter().map(|key| op(key)).collect(), ..TxnRequest::default() };
        let response = clients.kv.txn(request).await?.into_inner();
        self.acknowledge(response.header, true);
        Ok(())
    }

    async fn delete(&mut self, clients: &mut Clients) -> Result<(), Status> {
        let key = self.random_key();
        self.attempt(vec![Change { key: key.clone(), number: None }], None);
        let request = DeleteRangeRequest { key: key.into(), ..DeleteRangeRequest::default() };
        let response = clients.kv.delete_range(request).await?.into_inner();
        if response.deleted == 0 {
            self.uncertain = None;
        } else {
            self.acknowledge(response.header, true);
        }
        Ok(())
    }

    /// Grants a lease, then attaches a key to it.
    async fn grant(&mut self, clients: &mut Clients) -> Result<(), Status> {
        if self.leases.len() >= MAX_LEASES {
            return self.revoke(clients).await;
        }
        let id = self.random.random_range(1..i64::MAX);
        self.attempt(Vec::new(), Some(LeaseChange::Grant(id)));
        let response =
            clients.lease.lease_grant(LeaseGrantRequest { ttl: LEASE_SECONDS, id }).await?.into_inner();
        self.acknowledge(response.header, false);
        let (key, number) = (self.lease_key(id), self.take_number());
        let change = Change { key: key.clone(), number: Some(number) };
        self.attempt(vec![change], Some(LeaseChange::Attach(id)));
        let response = clients.kv.put(put(&key, number, id)).await?.into_inner();
        self.acknowledge(response.header, true);
        Ok(())
    }

    async fn revoke(&mut self, clients: &mut Clients) -> Result<(), Status> {
        let Some((&id, &attached)) = self.leases.first_key_value() else {
            return self.put(clients).await;
        };
        let change = Change { key: self.lease_key(id), number: None };
        self.attempt(attached.then_some(change).into_iter().collect(), Some(LeaseChange::Revoke(id)));
        let response = clients.lease.lease_revoke(LeaseRevokeRequest { id }).await?.into_inner();
        self.acknowledge(response.header, false);
        Ok(())
    }

    fn random_key(&mut self) -> String {
        format!("{}/{}", self.name, self.random.random_range(0..KEYS))
    }

    fn lease_key(&self, id: i64) -> String {
        format!("{}/lease-{id}", self.name)
    }

    fn take_number(&mut self) -> u64 {
        let next = self.last_number + 1;
        self.last_number = match self.load {
            Load::Mixed => next,
            Load::HugeValues => next.next_multiple_of(HUGE_VALUE_INTERVAL),
            Load::MediumValues => next.next_multiple_of(LARGE_VALUE_INTERVAL) + MEDIUM_VALUE_OFFSET,
        };
        self.last_number
    }

    fn attempt(&mut self, changes: Vec<Change>, lease: Option<LeaseChange>) {
        self.uncertain = Some(Attempt { changes, lease, sent: self.clock.now() });
    }

    /// Records the pending request as acknowledged. With `has_exact_revision`, the header has the revision of the
    /// changes; without it, the header may have a later one.
    fn acknowledge(&mut self, header: Option<ResponseHeader>, has_exact_revision: bool) {
        let revision = header.expect("every response has a header").revision;
        self.highest_revision = self.highest_revision.max(revision);
        let Attempt { changes, lease, sent } = self.uncertain.take().expect("a request was sent");
        self.apply_to_leases(lease);
        self.acknowledged += 1;
        let effect = Effect { revision: None, lease };
        self.journal.push(JournalEntry { sent, acknowledged: Some(self.clock.now()), effect });
        if !changes.is_empty() {
            let (revision, journal_index) = (has_exact_revision.then_some(revision), self.journal.len() - 1);
            self.unchecked.push(AcknowledgedChanges { changes, revision, journal_index });
        }
    }

    fn apply_to_leases(&mut self, change: Option<LeaseChange>) {
        let is_consistent = match change {
            Some(LeaseChange::Grant(id)) => self.leases.insert(id, false).is_none(),
            Some(LeaseChange::Attach(id)) => self.leases.insert(id, true) == Some(false),
            Some(LeaseChange::Revoke(id)) => self.leases.remove(&id).is_some(),
            None => true,
        };
        assert!(is_consistent, "{change:?} contradicts the known leases");
    }

    /// Compares the history through `now` with the requests since the last check. Acknowledged changes must be there
    /// in order, at the revisions of their responses. An uncertain request is there as a whole or not at all. Returns
    /// the expected leases.
    pub fn check(&mut self, history: &History, now: i64, live_leases: &BTreeSet<i64>) -> Vec<i64> {
        let prefix = format!("{}/", self.name);
        let revisions = history.revisions();
        let is_own = |changes: &Vec<Change>| changes.iter().any(|change| change.key.starts_with(&prefix));
        let mut own_changes =
            revisions.range(self.checked_revision + 1..now + 1).filter(|(_, changes)| is_own(changes));
        for AcknowledgedChanges { changes, revision, journal_index } in self.unchecked.drain(..) {
            let (at, found) = own_changes.next().unwrap_or_else(|| {
                panic!("acknowledged changes are lost: {changes:?} of revision {revision:?}")
            });
            assert_eq!(
                *found, changes,
                "revision {at} differs from the changes acknowledged at {revision:?}"
            );
            assert!(
                revision.is_none_or(|revision| revision == *at),
                "{changes:?} was acknowledged at {revision:?}, but is at {at}"
            );
            self.journal[journal_index].effect.revision = Some(*at);
        }
        let extra = own_changes.next();
        assert_eq!(own_changes.next(), None, "a change without a request");
        drop(own_changes);
        self.checked_revision = now;
        let attempt = self.uncertain.take();
        if let Some((at, found)) = extra {
            let changes = attempt.as_ref().map(|attempt| &attempt.changes);
            assert_eq!(Some(found), changes, "revision {at} is not from the uncertain request");
        }
        if let Some(attempt) = attempt {
            let is_applied = match attempt.lease {
                _ if !attempt.changes.is_empty() => extra.is_some(),
                Some(LeaseChange::Revoke(id)) => !live_leases.contains(&id),
                Some(LeaseChange::Grant(id) | LeaseChange::Attach(id)) => live_leases.contains(&id),
                None => false,
            };
            let revision = extra.map(|(at, _)| *at);
            drop(revisions);
            if is_applied {
                self.apply_to_leases(attempt.lease);
                let effect = Effect { revision, lease: attempt.lease };
                self.journal.push(JournalEntry { sent: attempt.sent, acknowledged: None, effect });
                self.uncertain_applied += 1;
            } else {
                self.uncertain_lost += 1;
            }
        }
        self.leases.keys().copied().collect()
    }
}

/// The ids of the server's leases.
pub async fn live_leases(process: &Process) -> BTreeSet<i64> {
    let response =
        process.lease().lease_leases(LeaseLeasesRequest {}).await.expect("the leases can be listed");
    response.into_inner().leases.iter().map(|lease| lease.id).collect()
}
