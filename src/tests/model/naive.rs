//! A naive reference model of the state machine. It keeps a complete map of the keys for each revision, and follows the
//! rules of etcd's API. It is slow, has no index, and shares only the message types with the real state machine.

mod hash;
mod reads;
mod txn;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;

use crate::state::command::{Kind, Outcome, Rejection};
use crate::wire::etcdserverpb as pb;
use crate::wire::{EncodedKeyValue, KeyValue};

pub use reads::{Pin, ReadError};

/// The value and metadata of a key: a key-value pair without the key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Row {
    pub value: Bytes,
    pub created: i64,
    pub modified: i64,
    pub version: i64,
    pub lease: i64,
}

pub type Map = BTreeMap<Bytes, Row>;

/// One change to one key. `row` is `None` for a deletion. `previous` is the key's row before this revision, or `None`
/// if the change creates the key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    pub revision: i64,
    pub sub: u32,
    pub key: Bytes,
    pub row: Option<Row>,
    pub previous: Option<Row>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Grant {
    pub ttl: i64,
    pub remaining: i64,
}

#[derive(Clone)]
pub struct NaiveModel {
    /// All keys at each revision, indexed by revision. Revisions 0 and 1 are empty.
    pub maps: Vec<Arc<Map>>,
    pub events: Vec<Event>,
    pub compacted: i64,
    /// The compacted revision before and after each compaction.
    pub compactions: Vec<[i64; 2]>,
    pub leases: BTreeMap<i64, Grant>,
    alarms: BTreeSet<(u64, i32)>,
}

pub type ApplyResult = Result<Outcome, Rejection>;

/// Returns whether `key` is in the range that a request specifies with `from` and `range_end`.
pub fn in_range(key: &Bytes, from: &Bytes, range_end: &Bytes) -> bool {
    match range_end.as_ref() {
        [] => key == from,
        [0] => key >= from,
        _ => key >= from && key < range_end,
    }
}

pub fn to_pair(key: &Bytes, row: &Row) -> EncodedKeyValue {
    (&KeyValue {
        key: key.clone(),
        create_revision: row.created,
        mod_revision: row.modified,
        version: row.version,
        value: row.value.clone(),
        lease: row.lease,
    })
        .into()
}

fn header(revision: i64) -> Option<pb::ResponseHeader> {
    Some(pb::ResponseHeader { revision, ..Default::default() })
}

/// The changes of one command. They take effect together, as one revision.
struct PendingRevision {
    main: i64,
    map: Map,
    /// All keys as they were before the command.
    before: Map,
    events: Vec<Event>,
}

impl PendingRevision {
    fn new(main: i64, before: &Map) -> Self {
        Self { main, map: before.clone(), before: before.clone(), events: Vec::new() }
    }

    fn revision(&self) -> i64 {
        if self.events.is_empty() { self.main - 1 } else { self.main }
    }

    fn change(&mut self, key: Bytes, row: Option<Row>) {
        let sub = u32::try_from(self.events.len()).expect("the number is small");
        let creates = row.as_ref().is_some_and(|row| row.version == 1);
        let previous = self.before.get(&key).filter(|_| !creates).cloned();
        match &row {
            Some(row) => drop(self.map.insert(key.clone(), row.clone())),
            None => drop(self.map.remove(&key)),
        }
        self.events.push(Event { revision: self.main, sub, key, row, previous });
    }

    fn put(&mut self, request: &pb::PutRequest) -> pb::PutResponse {
        let previous = self.map.get(&request.key).cloned();
        let (mut value, mut lease) = (request.value.clone(), request.lease);
        if let Some(previous) = &previous {
            value = if request.ignore_value { previous.value.clone() } else { value };
            lease = if request.ignore_lease { previous.lease } else { lease };
        }
        let (created, version) =
            previous.as_ref().map_or((self.main, 1), |previous| (previous.created, previous.version + 1));
        let row = Row { value, created, modified: self.main, version, lease };
        self.change(request.key.clone(), Some(row));
        let returned = previous.filter(|_| request.prev_kv);
        let prev_kv = returned.map(|previous| to_pair(&request.key, &previous));
        pb::PutResponse { header: header(self.main), prev_kv }
    }

    fn delete(&mut self, request: &pb::DeleteRangeRequest) -> pb::DeleteRangeResponse {
        let all = self.map.iter().filter(|(key, _)| in_range(key, &request.key, &request.range_end));
        let deleted_pairs: Vec<_> = all.map(|(key, row)| (key.clone(), row.clone())).collect();
        for (key, _) in &deleted_pairs {
            self.change(key.clone(), None);
        }
        let deleted = i64::try_from(deleted_pairs.len()).expect("the number is small");
        let returned = deleted_pairs.iter().filter(|_| request.prev_kv);
        let prev_kvs = returned.map(|(key, row)| to_pair(key, row)).collect();
        pb::DeleteRangeResponse { header: header(self.revision()), deleted, prev_kvs }
    }
}

impl Default for NaiveModel {
    fn default() -> Self {
        Self {
            maps: vec![Arc::default(), Arc::default()],
            events: Vec::new(),
            compacted: -1,
            compactions: Vec::new(),
            leases: BTreeMap::new(),
            alarms: BTreeSet::new(),
        }
    }
}

impl NaiveModel {
    pub fn revision(&self) -> i64 {
        i64::try_from(self.maps.len()).expect("the number is small") - 1
    }

    pub fn now(&self) -> &Map {
        self.maps.last().expect("revision 0 always exists")
    }

    pub fn at(&self, revision: i64) -> &Map {
        &self.maps[usize::try_from(revision).expect("a readable revision is not negative")]
    }

    /// Returns the active alarms as (member ID, alarm type).
    pub fn alarms(&self) -> Vec<(u64, i32)> {
        self.alarms.iter().copied().collect()
    }

    pub fn pin(&self) -> Pin {
        Pin { revision: self.revision(), compacted: self.compacted }
    }

    /// Applies a command, and returns the expected result.
    pub fn apply(&mut self, command: &Kind) -> ApplyResult {
        self.check_alarms(command)?;
        match command {
            Kind::Put(request) => {
                self.check_lease(request)?;
                self.check_key(request)?;
                Ok(Outcome::Put(self.write(|pending| pending.put(request))))
            }
            Kind::DeleteRange(request) => {
                Ok(Outcome::DeleteRange(self.write(|pending| pending.delete(request))))
            }
            Kind::Txn(request) => self.txn(request).map(Outcome::Txn),
            Kind::Compact(request) => self.compact(request.revision).map(Outcome::Compact),
            Kind::LeaseGrant(request) => self.grant(request).map(Outcome::LeaseGrant),
            Kind::LeaseRevoke(request) => self.revoke(request.id).map(Outcome::LeaseRevoke),
            Kind::LeaseCheckpoint(request) => {
                for checkpoint in &request.checkpoints {
                    if let Some(lease) = self.leases.get_mut(&checkpoint.id) {
                        lease.remaining = checkpoint.remaining_ttl.min(lease.ttl);
                    }
                }
                Ok(Outcome::LeaseCheckpoint)
            }
            Kind::Alarm(request) => Ok(Outcome::Alarm(self.alarm(request))),
            other => panic!("the naive model does not support {other:?}"),
        }
    }

    fn write<T>(&mut self, change: impl FnOnce(&mut PendingRevision) -> T) -> T {
        let mut pending = PendingRevision::new(self.revision() + 1, self.now());
        let result = change(&mut pending);
        if !pending.events.is_empty() {
            self.maps.push(Arc::new(pending.map));
            self.events.extend(pending.events);
        }
        result
    }

    fn check_alarms(&self, command: &Kind) -> Result<(), Rejection> {
        let is_active = |kind: pb::AlarmType| self.alarms.iter().any(|(_, active)| *active == kind as i32);
        let changes_data = !matches!(command, Kind::LeaseCheckpoint(_) | Kind::Alarm(_));
        if changes_data && is_active(pb::AlarmType::Corrupt) {
            return Err(Rejection::Corrupt);
        }
        let needs_space = match command {
            Kind::Put(_) | Kind::LeaseGrant(_) => true,
            Kind::Txn(request) => txn::contains_put(request),
            _ => false,
        };
        if needs_space && is_active(pb::AlarmType::Nospace) { Err(Rejection::NoSpace) } else { Ok(()) }
    }

    fn check_lease(&self, request: &pb::PutRequest) -> Result<(), Rejection> {
        if request.lease != 0 && !self.leases.contains_key(&request.lease) {
            return Err(Rejection::LeaseNotFound);
        }
        Ok(())
    }

    fn check_key(&self, request: &pb::PutRequest) -> Result<(), Rejection> {
        let needs_key = request.ignore_value || request.ignore_lease;
        if needs_key && !self.now().contains_key(&request.key) {
            return Err(Rejection::KeyNotFound);
        }
        Ok(())
    }

    /// Returns whether the key of `event` was changed again within the same revision. A compaction at that revision
    /// keeps only the last change.
    pub fn is_superseded(&self, event: &Event) -> bool {
        let mut later = self.events.iter().filter(|other| other.id() > event.id());
        later.any(|other| other.revision == event.revision && other.key == event.key)
    }

    fn compact(&mut self, revision: i64) -> Result<pb::CompactionResponse, Rejection> {
        if revision <= self.compacted {
            return Err(Rejection::Compacted);
        }
        if revision > self.revision() {
            return Err(Rejection::FutureRevision);
        }
        self.compactions.push([self.compacted, revision]);
        self.compacted = revision;
        Ok(pb::CompactionResponse { header: header(self.revision()) })
    }

    fn grant(&mut self, request: &pb::LeaseGrantRequest) -> Result<pb::LeaseGrantResponse, Rejection> {
        if request.id == 0 {
            return Err(Rejection::LeaseNotFound);
        }
        if request.ttl > 9_000_000_000 {
            return Err(Rejection::LeaseTtlTooLarge);
        }
        if self.leases.contains_key(&request.id) {
            return Err(Rejection::LeaseExists);
        }
        self.leases.insert(request.id, Grant { ttl: request.ttl, remaining: 0 });
        let header = header(self.revision());
        Ok(pb::LeaseGrantResponse { header, id: request.id, ttl: request.ttl, error: String::new() })
    }

    /// Revokes a lease, and deletes its keys in key order, all in one revision.
    fn revoke(&mut self, id: i64) -> Result<pb::LeaseRevokeResponse, Rejection> {
        self.leases.remove(&id).ok_or(Rejection::LeaseNotFound)?;
        let keys = self.keys_of(id);
        self.write(|pending| keys.into_iter().for_each(|key| pending.change(key, None)));
        Ok(pb::LeaseRevokeResponse { header: header(self.revision()) })
    }

    pub fn keys_of(&self, lease: i64) -> Vec<Bytes> {
        let bound = self.now().iter().filter(|(_, row)| row.lease == lease);
        bound.map(|(key, _)| key.clone()).collect()
    }

    fn alarm(&mut self, request: &pb::AlarmRequest) -> pb::AlarmResponse {
        use pb::alarm_request::AlarmAction;
        let (requested, none) = ((request.member_id, request.alarm), pb::AlarmType::None as i32);
        let returned: Vec<_> = match request.action() {
            AlarmAction::Get => {
                let matches = |kind: i32| request.alarm == none || kind == request.alarm;
                self.alarms.iter().copied().filter(|(_, kind)| matches(*kind)).collect()
            }
            AlarmAction::Activate if request.alarm == none => Vec::new(),
            AlarmAction::Activate => {
                self.alarms.insert(requested);
                vec![requested]
            }
            AlarmAction::Deactivate => self.alarms.take(&requested).into_iter().collect(),
        };
        let alarms = returned.into_iter().map(|(member_id, alarm)| pb::AlarmMember { member_id, alarm });
        pb::AlarmResponse { header: None, alarms: alarms.collect() }
    }
}
