//! Generates random sequences of commands and reads. They use a small set of keys, so that they often affect each
//! other.

use std::collections::BTreeSet;

use bytes::Bytes;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::state::command::Kind;
use crate::tests::model::naive::{NaiveModel, in_range};
use crate::wire::etcdserverpb as pb;
use crate::wire::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use crate::wire::etcdserverpb::request_op::Request;

const LEASES: i64 = 5;

/// A seeded generator of random commands and read requests.
pub struct OpGenerator {
    pub random: SmallRng,
    keys: Vec<Bytes>,
    /// Whether some values are large (20 to 120 kB), to cover the store's separate handling of large key-value pairs.
    large_values: bool,
}

/// The earlier changes on one path through a transaction. They are tracked because a transaction must not put a key
/// twice, or both put and delete it. etcd's check overlooks open-ended deletions (all keys from a given key onwards).
#[derive(Clone, Default)]
struct PathChanges {
    puts: BTreeSet<Bytes>,
    deleted: Vec<(Bytes, Bytes)>,
}

/// Returns the `range_end` that selects all keys with `prefix`.
fn prefix_end(prefix: &[u8]) -> Bytes {
    let mut end = prefix.to_vec();
    while let Some(last) = end.pop() {
        if last < 0xff {
            end.push(last + 1);
            return end.into();
        }
    }
    Bytes::from_static(&[0])
}

impl PathChanges {
    fn is_conflict(put: &Bytes, from: &Bytes, end: &Bytes) -> bool {
        end.as_ref() != [0] && in_range(put, from, end)
    }
}

impl OpGenerator {
    pub fn new(seed: u64, large_values: bool) -> Self {
        let mut random = SmallRng::seed_from_u64(seed);
        let short_keys = ["a", "aa", "ab", "b", "b\0", "b\0\0", "c", "cc", "d"]
            .map(|key| Bytes::from_static(key.as_bytes()));
        let mut keys = short_keys.to_vec();
        keys.extend([&[0xff][..], &[0xff, 0xff], &[0xfe, 0xff]].map(Bytes::from_static));
        if random.random_ratio(1, 3) {
            // Add enough keys for the index's B-tree to have several leaves.
            keys.extend((0..400).map(|number| Bytes::from(format!("key{number}"))));
        }
        Self { random, keys, large_values }
    }

    pub fn key(&mut self) -> Bytes {
        self.keys[self.random.random_range(0..self.keys.len())].clone()
    }

    /// Returns a random key and range end that select one key, an interval, a prefix, all keys from a key onwards, or
    /// all keys.
    pub fn range_of_keys(&mut self) -> (Bytes, Bytes) {
        let key = self.key();
        let end = match self.random.random_range(0..6) {
            0 | 1 => Bytes::new(),
            2 => Bytes::from_static(&[0]),
            3 => self.key(),
            4 => prefix_end(&key),
            _ => return (Bytes::from_static(&[0]), Bytes::from_static(&[0])),
        };
        (key, end)
    }

    fn value(&mut self) -> Bytes {
        let length = match self.random.random_range(0..40) {
            0 if self.large_values => self.random.random_range(20_000..120_000),
            0..=3 => 0,
            4..=30 => self.random.random_range(1..4),
            _ => self.random.random_range(4..600),
        };
        // Fill the value with one of only three bytes, so that values are often equal.
        vec![b'v' + self.random.random_range(0..3); length].into()
    }

    fn lease(&mut self) -> i64 {
        if self.random.random_ratio(1, 3) { self.random.random_range(1..=LEASES) } else { 0 }
    }

    /// Returns a random revision to read at, which may be current, past, compacted, future or negative.
    pub fn revision(&mut self, naive: &NaiveModel) -> i64 {
        match self.random.random_range(0..10) {
            0..=3 => 0,
            4 => naive.compacted + self.random.random_range(-1..=1),
            5 => naive.revision() + self.random.random_range(0..3),
            6 => -1,
            _ => self.random.random_range(naive.compacted.max(1)..=naive.revision()),
        }
    }

    pub fn range(&mut self, naive: &NaiveModel) -> pb::RangeRequest {
        let (key, range_end) = self.range_of_keys();
        let mut filter = || match self.random.random_range(0..8) {
            0 => self.random.random_range(1..=naive.revision() + 1),
            _ => 0,
        };
        let (min_mod_revision, max_mod_revision) = (filter(), filter());
        let (min_create_revision, max_create_revision) = (filter(), filter());
        let sorted = self.random.random_ratio(1, 2);
        let limited = self.random.random_ratio(1, 2);
        pb::RangeRequest {
            key,
            range_end,
            limit: if limited { self.random.random_range(-1..8) } else { 0 },
            revision: self.revision(naive),
            sort_order: if sorted { self.random.random_range(0..3) } else { 0 },
            sort_target: if sorted { self.random.random_range(0..5) } else { 0 },
            serializable: false,
            keys_only: self.random.random_ratio(1, 4),
            count_only: self.random.random_ratio(1, 8),
            min_mod_revision,
            max_mod_revision,
            min_create_revision,
            max_create_revision,
        }
    }

    fn put(&mut self, key: Bytes) -> pb::PutRequest {
        let (ignore_value, ignore_lease) = (self.random.random_ratio(1, 8), self.random.random_ratio(1, 8));
        pb::PutRequest {
            key,
            value: if ignore_value { Bytes::new() } else { self.value() },
            lease: if ignore_lease { 0 } else { self.lease() },
            prev_kv: self.random.random(),
            ignore_value,
            ignore_lease,
        }
    }

    fn delete(&mut self) -> pb::DeleteRangeRequest {
        // Usually delete a single key, because frequent range deletions would leave too few keys.
        let (key, range_end) =
            if self.random.random_ratio(3, 4) { (self.key(), Bytes::new()) } else { self.range_of_keys() };
        pb::DeleteRangeRequest { key, range_end, prev_kv: self.random.random() }
    }

    fn compare(&mut self, naive: &NaiveModel) -> pb::Compare {
        let key = self.key();
        let range_end = if self.random.random_ratio(1, 3) { self.range_of_keys().1 } else { Bytes::new() };
        let targets = [
            CompareTarget::Version,
            CompareTarget::Create,
            CompareTarget::Mod,
            CompareTarget::Value,
            CompareTarget::Lease,
        ];
        let target = targets[self.random.random_range(0..targets.len())];
        let number = self.random.random_range(0..=naive.revision());
        let small = self.random.random_range(0..4);
        let union = match target {
            CompareTarget::Version => TargetUnion::Version(small),
            CompareTarget::Create => TargetUnion::CreateRevision(number),
            CompareTarget::Mod => TargetUnion::ModRevision(number),
            CompareTarget::Value => TargetUnion::Value(self.value()),
            CompareTarget::Lease => TargetUnion::Lease(small),
        };
        let results =
            [CompareResult::Equal, CompareResult::Greater, CompareResult::Less, CompareResult::NotEqual];
        // Sometimes omit the compare's operand, or supply the operand of another target. Both count as 0.
        let target_union = match self.random.random_range(0..10) {
            0 => None,
            1 => Some(TargetUnion::ModRevision(small)),
            _ => Some(union),
        };
        pb::Compare {
            result: results[self.random.random_range(0..results.len())].into(),
            target: target.into(),
            key,
            range_end,
            target_union,
        }
    }

    fn branch(&mut self, naive: &NaiveModel, depth: usize, changed: &mut PathChanges) -> Vec<pb::RequestOp> {
        let mut ops = Vec::new();
        for _ in 0..self.random.random_range(0..4) {
            let request = match self.random.random_range(0..10) {
                0..=4 => {
                    let put = self.key();
                    let is_deleted =
                        changed.deleted.iter().any(|(from, end)| PathChanges::is_conflict(&put, from, end));
                    if is_deleted || !changed.puts.insert(put.clone()) {
                        continue;
                    }
                    Request::RequestPut(self.put(put))
                }
                5 | 6 => {
                    let delete = self.delete();
                    if changed
                        .puts
                        .iter()
                        .any(|put| PathChanges::is_conflict(put, &delete.key, &delete.range_end))
                    {
                        continue;
                    }
                    changed.deleted.push((delete.key.clone(), delete.range_end.clone()));
                    Request::RequestDeleteRange(delete)
                }
                7 if depth > 0 => Request::RequestTxn(self.txn(naive, depth - 1, changed)),
                _ => Request::RequestRange(self.range(naive)),
            };
            ops.push(pb::RequestOp { request: Some(request) });
        }
        ops
    }

    fn txn(&mut self, naive: &NaiveModel, depth: usize, changed: &mut PathChanges) -> pb::TxnRequest {
        let compare = (0..self.random.random_range(0..3)).map(|_| self.compare(naive)).collect();
        // Only one branch runs, but operations after this transaction must not conflict with either branch.
        let (mut after_success, mut after_failure) = (changed.clone(), changed.clone());
        let success = self.branch(naive, depth, &mut after_success);
        let failure = self.branch(naive, depth, &mut after_failure);
        changed.puts = &after_success.puts | &after_failure.puts;
        changed.deleted.extend(after_success.deleted);
        changed.deleted.extend(after_failure.deleted);
        pb::TxnRequest { compare, success, failure }
    }

    pub fn command(&mut self, naive: &NaiveModel) -> Kind {
        match self.random.random_range(0..40) {
            0..=15 => {
                let key = self.key();
                Kind::Put(self.put(key))
            }
            16..=21 => Kind::DeleteRange(self.delete()),
            22..=31 => Kind::Txn(self.txn(naive, 2, &mut PathChanges::default())),
            32 => {
                let revision = self.random.random_range(naive.compacted - 1..=naive.revision() + 1);
                Kind::Compact(pb::CompactionRequest { revision, physical: false })
            }
            33..=35 => Kind::LeaseGrant(pb::LeaseGrantRequest {
                id: self.random.random_range(0..=LEASES),
                ttl: if self.random.random_ratio(1, 20) {
                    9_000_000_001
                } else {
                    self.random.random_range(1..5000)
                },
            }),
            36 => Kind::LeaseRevoke(pb::LeaseRevokeRequest { id: self.random.random_range(1..=LEASES) }),
            37 | 38 => {
                let checkpoints = vec![pb::LeaseCheckpoint {
                    id: self.random.random_range(1..=LEASES),
                    remaining_ttl: self.random.random_range(0..100),
                }];
                Kind::LeaseCheckpoint(pb::LeaseCheckpointRequest { checkpoints })
            }
            _ => {
                // Usually deactivate an alarm (action 2), because an active alarm rejects writes.
                let action = [0, 1, 2, 2, 2, 2][self.random.random_range(0..6)];
                let alarm = self.random.random_range(0..3);
                Kind::Alarm(pb::AlarmRequest { action, member_id: self.random.random_range(1..3), alarm })
            }
        }
    }
}
