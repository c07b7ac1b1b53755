//! Runs random operation sequences against the lease table, and compares it with a naive model. The test controls the
//! clock, and plays the roles of `apply`, the lease service and the expiry job. A crash can lose the tail of the raft
//! log. Even with restarts and checkpoints, a lease must not expire before the time promised to its client.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use bytes::Bytes;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::base::ids::LeaseId;
use crate::state::command::Rejection;
use crate::state::lease::Leases;
use crate::state::mvcc::LeasedKeys;
use crate::storage::{MemoryStore, Store, StoreBatch};
use crate::tests::seeds::{scale, seeds};

const STEPS: usize = 400;
const LEASES: i64 = 6;
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(30);

#[test]
fn leases_match_the_model_and_never_expire_early() {
    let mut counts = RunCounts::default();
    for seed in seeds(2000) {
        counts.add(&Run::new(seed).run());
    }
    println!("{counts:?}");
    let required = [counts.expired, counts.renewed, counts.cleared, counts.recovered];
    assert!(scale() < 1.0 || required.iter().all(|count| *count > 0), "{counts:?}");
}

/// How often each case occurred. A count of 0 means that the runs did not cover that case.
#[derive(Debug, Default)]
struct RunCounts {
    expired: u64,
    renewed: u64,
    cleared: u64,
    recovered: u64,
}

impl RunCounts {
    fn add(&mut self, other: &Self) {
        self.expired += other.expired;
        self.renewed += other.renewed;
        self.cleared += other.cleared;
        self.recovered += other.recovered;
    }
}

#[derive(Clone, Debug, Default)]
struct NaiveLease {
    ttl: i64,
    /// The remaining seconds at the last checkpoint, or 0 if the lease has no checkpoint.
    remaining: i64,
    keys: BTreeSet<Bytes>,
    /// When the lease expires. `None` until the first call that passes the current time starts the TTL.
    deadline: Option<Instant>,
    /// The latest deadline that a client was promised.
    promised: Option<Instant>,
}

/// A raft log entry that has been proposed but not applied yet.
#[derive(Clone, Debug)]
enum Entry {
    Grant {
        id: i64,
        ttl: i64,
    },
    Revoke(i64),
    Checkpoint(Vec<(i64, i64)>),
    /// Clears the checkpoint of a renewed lease. The client gets the renewal's response only after this entry is
    /// applied.
    ClearCheckpoint {
        id: i64,
        /// The deadline that the renewal promises. `None` once the lease is revoked, because a new lease with the same
        /// ID does not inherit the promise.
        promised: Option<Instant>,
    },
    Attach {
        key: Bytes,
        id: i64,
    },
    Detach(Bytes),
}

struct Run {
    random: SmallRng,
    store: MemoryStore,
    leases: Leases,
    naive: BTreeMap<i64, NaiveLease>,
    log: VecDeque<Entry>,
    now: Instant,
    /// Leases that the expiry job has selected for a checkpoint.
    to_checkpoint: Vec<LeaseId>,
    counts: RunCounts,
}

fn seconds(seconds: i64) -> Duration {
    Duration::from_secs(u64::try_from(seconds).expect("the duration is not negative"))
}

impl NaiveLease {
    fn start(&mut self, now: Instant) {
        let left = if self.remaining > 0 { self.remaining } else { self.ttl };
        self.deadline.get_or_insert(now + seconds(left));
    }

    fn deadline(&self) -> Instant {
        self.deadline.expect("the deadline has started")
    }

    /// Returns the TTL that a checkpoint would record: the remaining seconds, rounded down, plus one. Returns `None`
    /// unless that is less than the last checkpoint, or than the full TTL if there is no checkpoint.
    fn seconds_to_checkpoint(&self, now: Instant) -> Option<i64> {
        let left = i64::try_from(self.deadline().saturating_duration_since(now).as_secs())
            .expect("the number is small")
            + 1;
        let checkpointed = if self.remaining > 0 { self.remaining } else { self.ttl };
        (left < checkpointed).then_some(left)
    }
}

impl Run {
    fn new(seed: u64) -> Self {
        Self {
            random: SmallRng::seed_from_u64(seed),
            store: MemoryStore::new(),
            leases: Leases::default(),
            naive: BTreeMap::new(),
            log: VecDeque::new(),
            now: Instant::now(),
            to_checkpoint: Vec::new(),
            counts: RunCounts::default(),
        }
    }

    fn run(mut self) -> RunCounts {
        for _ in 0..STEPS {
            match self.random.random_range(0..24) {
                0..=5 => {
                    let entry = self.random_entry();
                    self.log.push_back(entry);
                }
                6..=11 => self.apply(),
                12..=14 => self.advance_clock(),
                15 | 16 => {
                    let id = self.random_id();
                    self.renew(id);
                }
                17 => self.expire(),
                18 => self.select_for_checkpoint(),
                19 | 20 => self.propose_checkpoint(),
                21 => self.check_all(),
                22 if self.random.random_ratio(1, 4) => self.crash(),
                _ => self.check_time_to_live(),
            }
        }
        while !self.log.is_empty() {
            self.apply();
        }
        self.check_all();
        self.crash();
        self.check_all();
        self.counts
    }

    fn random_id(&mut self) -> i64 {
        self.random.random_range(1..=LEASES)
    }

    /// Advances the clock by a random time, or to the next lease deadline, or to a nanosecond before or after that
    /// deadline.
    fn advance_clock(&mut self) {
        let deadline = self
            .naive
            .values()
            .filter_map(|lease| lease.deadline)
            .filter(|deadline| *deadline > self.now)
            .min();
        let nanosecond = Duration::from_nanos(1);
        self.now = match (deadline, self.random.random_range(0..6)) {
            (Some(deadline), 0) => deadline,
            (Some(deadline), 1) => deadline - nanosecond,
            (Some(deadline), 2) => deadline + nanosecond,
            _ => self.now + Duration::from_millis(self.random.random_range(0..20_000)),
        };
    }

    fn random_entry(&mut self) -> Entry {
        let id = self.random_id();
        let key = Bytes::from(vec![b'k', self.random.random_range(0..8)]);
        match self.random.random_range(0..12) {
            0..=3 => Entry::Grant { id, ttl: [2, 5, 60, 60, 600][self.random.random_range(0..5)] },
            4 => Entry::Revoke(id),
            5 => Entry::Detach(key),
            _ => Entry::Attach { key, id: if self.random.random_ratio(1, 6) { 0 } else { id } },
        }
    }

    /// Applies the oldest pending entry to both the lease table and the naive model, and compares the results.
    fn apply(&mut self) {
        let Some(entry) = self.log.pop_front() else {
            return;
        };
        match entry {
            Entry::Grant { id, ttl } => {
                let expected =
                    if self.naive.contains_key(&id) { Err(Rejection::LeaseExists) } else { Ok(ttl) };
                assert_eq!(self.leases.grant(LeaseId(id), ttl), expected);
                if expected.is_ok() {
                    self.naive.insert(id, NaiveLease { ttl, ..NaiveLease::default() });
                    // The lease service starts a new lease's TTL when it responds to the grant, which acts like a
                    // renewal.
                    self.renew(id);
                }
            }
            Entry::Revoke(id) => {
                let removed = self.naive.remove(&id).ok_or(Rejection::LeaseNotFound);
                let expected = removed.map(|lease| lease.keys.into_iter().collect::<Vec<_>>());
                assert_eq!(self.leases.revoke(LeaseId(id)), expected);
                for entry in &mut self.log {
                    if let Entry::ClearCheckpoint { id: renewed, promised } = entry
                        && *renewed == id
                    {
                        *promised = None;
                    }
                }
            }
            Entry::Checkpoint(left) => {
                for (id, remaining) in left {
                    self.leases.checkpoint(LeaseId(id), remaining);
                    self.naive.entry(id).and_modify(|lease| lease.remaining = remaining.min(lease.ttl));
                }
            }
            Entry::ClearCheckpoint { id, promised } => {
                self.leases.checkpoint(LeaseId(id), 0);
                if let Some(lease) = self.naive.get_mut(&id) {
                    lease.remaining = 0;
                    lease.promised = lease.promised.max(promised);
                }
            }
            Entry::Attach { key, id } if id == 0 || self.naive.contains_key(&id) => {
                self.leases.attach(&key, LeaseId(id));
                self.detach(&key);
                if let Some(lease) = self.naive.get_mut(&id) {
                    lease.keys.insert(key);
                }
            }
            Entry::Attach { .. } => {}
            Entry::Detach(key) => {
                self.leases.detach(&key);
                self.detach(&key);
            }
        }
    }

    fn detach(&mut self, key: &Bytes) {
        for lease in self.naive.values_mut() {
            lease.keys.remove(key);
        }
    }

    fn start_all(&mut self) {
        self.naive.values_mut().for_each(|lease| lease.start(self.now));
    }

    /// Renews a lease as the lease service does. If the lease has a checkpoint, the client gets its response only after
    /// an entry has cleared the checkpoint.
    fn renew(&mut self, id: i64) {
        self.start_all();
        let found = self.leases.renew(LeaseId(id), self.now);
        let lease = self.naive.get_mut(&id).filter(|lease| lease.deadline() > self.now);
        assert_eq!(found.map(|renewed| renewed.ttl), lease.as_ref().map(|lease| lease.ttl));
        let (Some(found), Some(lease)) = (found, lease) else {
            return;
        };
        let promised = self.now + seconds(lease.ttl);
        lease.deadline = Some(promised);
        assert!(found.is_checkpointed || lease.remaining == 0);
        self.counts.renewed += 1;
        if found.is_checkpointed {
            self.counts.cleared += 1;
            self.log.push_back(Entry::ClearCheckpoint { id, promised: Some(promised) });
        } else {
            lease.promised = Some(promised);
        }
    }

    /// Proposes the revocation of expired leases, as the expiry job does, and checks that none expires early.
    fn expire(&mut self) {
        self.start_all();
        let mut due: Vec<_> = self.by_deadline();
        due.retain(|(deadline, _)| *deadline <= self.now);
        let limit = self.random.random_range(0..4);
        due.truncate(limit);
        let expected: Vec<_> = due.iter().map(|(_, id)| LeaseId(*id)).collect();
        assert_eq!(self.leases.due(self.now, limit), expected);
        for (_, id) in due {
            let promised = self.naive[&id].promised;
            assert!(
                promised.is_none_or(|promised| promised <= self.now),
                "lease {id} expires before the promised time"
            );
            self.counts.expired += 1;
            self.log.push_back(Entry::Revoke(id));
        }
    }

    fn by_deadline(&self) -> Vec<(Instant, i64)> {
        let mut order: Vec<_> = self.naive.iter().map(|(id, lease)| (lease.deadline(), *id)).collect();
        order.sort();
        order
    }

    fn select_for_checkpoint(&mut self) {
        self.start_all();
        let mut found = self.leases.to_checkpoint(self.now, CHECKPOINT_INTERVAL);
        found.sort();
        let long = self.naive.iter().filter(|(_, lease)| seconds(lease.ttl) > CHECKPOINT_INTERVAL);
        let expected: Vec<_> = long
            .filter(|(_, lease)| lease.seconds_to_checkpoint(self.now).is_some())
            .map(|(id, _)| LeaseId(*id))
            .collect();
        assert_eq!(found, expected, "{:?}", self.naive);
        self.to_checkpoint = found;
    }

    fn propose_checkpoint(&mut self) {
        let ids = std::mem::take(&mut self.to_checkpoint);
        let left = self.leases.propose_checkpoint(&ids, self.now, <[_]>::to_vec);
        let left: Vec<_> = left.into_iter().map(|(id, left)| (id.0, left)).collect();
        let checkpointed = |id: i64| {
            self.naive.get(&id).filter(|lease| lease.deadline.is_some())?.seconds_to_checkpoint(self.now)
        };
        let expected: Vec<_> = ids.iter().filter_map(|id| Some((id.0, checkpointed(id.0)?))).collect();
        assert_eq!(left, expected);
        self.log.push_back(Entry::Checkpoint(left));
    }

    fn check_time_to_live(&mut self) {
        let (id, keys) = (self.random_id(), self.random.random());
        self.start_all();
        let found = self.leases.time_to_live(LeaseId(id), keys, self.now);
        let expected = self.naive.get(&id).map(|lease| {
            let left = i64::try_from(lease.deadline().saturating_duration_since(self.now).as_secs())
                .expect("the number is small");
            let keys = if keys { lease.keys.iter().cloned().collect() } else { Vec::new() };
            (left, lease.ttl, keys)
        });
        assert_eq!(found.map(|found| (found.remaining, found.granted, found.keys)), expected);
    }

    fn check_all(&mut self) {
        self.start_all();
        let expected: Vec<_> = self.by_deadline().into_iter().map(|(_, id)| LeaseId(id)).collect();
        assert_eq!(self.leases.list(self.now), expected);
        let keys = self.naive.values().map(|lease| lease.keys.len()).sum();
        assert_eq!(self.leases.counts(), (self.naive.len(), keys));
    }

    /// Simulates a crash and a recovery. A random prefix of the pending entries is applied first, and the remaining
    /// entries are lost.
    fn crash(&mut self) {
        for _ in 0..self.random.random_range(0..=self.log.len()) {
            self.apply();
        }
        self.log.clear();
        self.to_checkpoint.clear();
        let tables = self.leases.take_rows();
        self.store.write(&StoreBatch { tables, ..StoreBatch::default() }).expect("the batch is written");
        let mut keys = LeasedKeys::default();
        for (id, lease) in &self.naive {
            lease.keys.iter().for_each(|key| keys.attach(key, LeaseId(*id)));
        }
        self.leases = Leases::recover(&self.store, keys).expect("the leases are recovered");
        self.now += Duration::from_millis(self.random.random_range(0..3000));
        for lease in self.naive.values_mut() {
            lease.deadline = None;
            lease.start(self.now);
            let promised = lease.promised.unwrap_or(self.now);
            assert!(
                lease.deadline() >= promised,
                "the lease would expire {:?} early: {lease:?}",
                promised - lease.deadline()
            );
        }
        self.counts.recovered += 1;
        self.check_all();
    }
}
