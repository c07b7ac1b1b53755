//! The active alarms: replicated state that restricts which requests the cluster accepts. Only `apply` changes them,
//! and other modules read them through a cheap handle. This module does not decide when to raise an alarm.

use std::collections::BTreeMap;
use std::sync::Arc;

use arc_swap::ArcSwap;
use bytes::Bytes;

use crate::base::ids::MemberId;
use crate::storage::{Error, Store, Table, TableWrite};
use crate::wire::etcdserverpb::{AlarmMember, AlarmType};

/// The row value that marks an alarm as suspended: listed, but not enforced. Other alarms have an empty value. Earlier
/// releases ignore the value.
const SUSPENDED: &[u8] = b"s";

/// An alarm that was raised for one member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Alarm {
    member: MemberId,
    kind: i32,
}

/// The active alarms. Cheap to clone; all clones share one state.
#[derive(Clone, Default)]
pub struct Alarms {
    /// Maps each active alarm to whether it is suspended (listed, but not enforced).
    active: Arc<ArcSwap<BTreeMap<Alarm, bool>>>,
}

impl Alarms {
    /// # Errors
    /// A disk error, or an invalid row.
    pub fn recover(store: &dyn Store) -> Result<Self, Error> {
        let rows = store.table(Table::Alarm)?;
        let alarms: Option<BTreeMap<_, _>> =
            rows.iter().map(|(key, value)| Some((Alarm::from_row(key)?, value == SUSPENDED))).collect();
        let Some(alarms) = alarms else {
            let detail = "a row is not 12 bytes long".to_owned();
            return Err(Error::Damaged { location: "the alarm table".to_owned(), detail });
        };
        Ok(Self { active: Arc::new(ArcSwap::from_pointee(alarms)) })
    }

    /// Returns the active alarms of one type, or of all types for `AlarmType::None`.
    pub fn list(&self, kind: AlarmType) -> Vec<AlarmMember> {
        let active = self.active.load();
        let wanted = active.keys().filter(|alarm| kind == AlarmType::None || alarm.kind == kind as i32);
        wanted.map(|alarm| alarm.to_wire()).collect()
    }

    /// Returns all alarms as rows of the alarm table, sorted by key.
    pub fn rows(&self) -> Vec<TableWrite> {
        let mut rows: Vec<_> =
            self.active.load().iter().map(|(alarm, is_suspended)| alarm.active_row(*is_suspended)).collect();
        rows.sort_unstable_by(|left, right| left.key.cmp(&right.key));
        rows
    }

    /// Replaces all alarms with those of a received snapshot. No rows need to be written, because the store received
    /// with the snapshot already has them.
    pub fn replace(&self, other: &Self) {
        self.active.store(other.active.load_full());
    }

    pub fn is_active(&self, kind: AlarmType) -> bool {
        self.active.load().keys().any(|alarm| alarm.kind == kind as i32)
    }

    /// Checks whether an alarm of this type is active and not suspended.
    pub(crate) fn is_enforced(&self, kind: AlarmType) -> bool {
        self.active.load().iter().any(|(alarm, is_suspended)| alarm.kind == kind as i32 && !is_suspended)
    }

    /// Suspends the alarms of one type until the last of them is cleared, and returns their changed rows. This imitates
    /// etcd up to 3.5, which can list an alarm without rejecting any requests for it. Suspension only affects entries
    /// in etcd's format.
    pub(crate) fn suspend(&self, kind: AlarmType) -> Vec<TableWrite> {
        let (mut active, mut rows) = (BTreeMap::clone(&self.active.load()), Vec::new());
        for (alarm, is_suspended) in active.iter_mut().filter(|(alarm, _)| alarm.kind == kind as i32) {
            *is_suspended = true;
            rows.push(alarm.active_row(true));
        }
        self.active.store(Arc::new(active));
        rows
    }

    /// Activates an alarm, and returns it with the row to store. There is no row if the alarm was already active.
    pub fn activate(&self, member: MemberId, kind: AlarmType) -> (AlarmMember, Option<TableWrite>) {
        let alarm = Alarm { member, kind: kind as i32 };
        let is_suspended = self.is_active(kind) && !self.is_enforced(kind);
        let mut active = BTreeMap::clone(&self.active.load());
        let row = active.insert(alarm, is_suspended).is_none().then(|| alarm.active_row(is_suspended));
        self.active.store(Arc::new(active));
        (alarm.to_wire(), row)
    }

    /// Deactivates an alarm, and returns it with the write that deletes its row. Returns `None` if the alarm is not
    /// active.
    pub fn deactivate(&self, member: MemberId, kind: AlarmType) -> Option<(AlarmMember, TableWrite)> {
        let alarm = Alarm { member, kind: kind as i32 };
        let mut active = BTreeMap::clone(&self.active.load());
        active.remove(&alarm)?;
        self.active.store(Arc::new(active));
        Some((alarm.to_wire(), alarm.row(None)))
    }
}

/// Decodes an alarm from the key of its row in the alarm table.
pub fn of_row(key: &[u8]) -> Option<AlarmMember> {
    Alarm::from_row(key).map(Alarm::to_wire)
}

/// Returns the row that stores an active alarm.
pub fn row(alarm: &AlarmMember) -> TableWrite {
    Alarm { member: MemberId(alarm.member_id), kind: alarm.alarm }.row(Some(Bytes::new()))
}

impl Alarm {
    fn to_wire(self) -> AlarmMember {
        AlarmMember { member_id: self.member.0, alarm: self.kind }
    }

    /// Builds the alarm's row. The key is the member ID followed by the alarm type, both big-endian.
    fn row(self, value: Option<Bytes>) -> TableWrite {
        let mut key = self.member.0.to_be_bytes().to_vec();
        key.extend_from_slice(&self.kind.to_be_bytes());
        TableWrite { table: Table::Alarm, key: key.into(), value }
    }

    fn active_row(self, is_suspended: bool) -> TableWrite {
        self.row(Some(if is_suspended { Bytes::from_static(SUSPENDED) } else { Bytes::new() }))
    }

    fn from_row(key: &[u8]) -> Option<Self> {
        let (member, kind) = key.split_first_chunk::<8>()?;
        let kind: [u8; 4] = kind.try_into().ok()?;
        Some(Self { member: MemberId(u64::from_be_bytes(*member)), kind: i32::from_be_bytes(kind) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::{MemoryStore, StoreBatch};

    #[test]
    fn a_suspension_is_recovered_from_the_store() {
        let (store, alarms) = (MemoryStore::new(), Alarms::default());
        alarms.activate(MemberId(1), AlarmType::Nospace);
        let mut tables = alarms.suspend(AlarmType::Nospace);
        tables.extend(alarms.activate(MemberId(1), AlarmType::Corrupt).1);
        let values: Vec<_> = tables.iter().map(|row| row.value.as_deref()).collect();
        assert_eq!(values, [Some(&b"s"[..]), Some(&b""[..])]);
        store.write(&StoreBatch { tables, ..StoreBatch::default() }).expect("written");
        let found = Alarms::recover(&store).expect("read");
        assert!(found.is_active(AlarmType::Nospace) && !found.is_enforced(AlarmType::Nospace));
        assert!(found.is_enforced(AlarmType::Corrupt));
    }
}
