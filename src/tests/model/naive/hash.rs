//! The naive model's implementation of etcd's HashKV: a checksum of the stored changes up to a revision.

use std::collections::{BTreeMap, BTreeSet};

use prost::Message;

use super::reads::ReadError;
use super::{Event, NaiveModel, Pin, to_pair};
use crate::wire::KeyValue;

impl NaiveModel {
    pub fn hash(&self, pin: Pin, requested: i64) -> Result<u32, ReadError> {
        if requested < 0 {
            return Ok(checksum(std::iter::empty()));
        }
        let at = pin.resolve(requested)?;
        // Collect the keys that are live at revision `at`. A key that this revision deleted and then put again does not
        // count.
        let deletions = self.events.iter().filter(|event| event.revision == at && event.row.is_none());
        let deleted: BTreeSet<_> = deletions.filter(|_| at > pin.compacted).map(|event| &event.key).collect();
        let newest = self.newest(at).into_iter().filter(|event| !deleted.contains(&event.key));
        let live: BTreeSet<_> = newest.filter(|event| event.row.is_some()).map(Event::id).collect();
        let retained = self.retained_changes(pin.compacted);
        let counts = |event: &&Event| match event.revision > pin.compacted {
            true => true,
            false if event.row.is_none() && event.revision == pin.compacted => false,
            false if live.is_empty() => retained.contains(&event.id()),
            false => live.contains(&event.id()),
        };
        Ok(checksum(self.events.iter().filter(|event| event.revision <= at).filter(counts)))
    }

    /// Returns the hash that a compaction from `previous` to `revision` computes. Unlike `hash`, it selects the older
    /// changes by what the compaction retains, not by which keys are live. Returns `None` if the compaction retains
    /// nothing, because etcd's hash then depends on what its store has removed so far.
    pub fn compaction_hash(&self, previous: i64, revision: i64) -> Option<u32> {
        let retained = self.retained_changes(revision);
        let changes = self.events.iter().filter(|event| event.revision <= revision);
        let counted = changes.filter(|event| event.revision > previous || retained.contains(&event.id()));
        (!retained.is_empty()).then(|| checksum(counted))
    }

    /// Returns the last change of each key at or below `revision`.
    fn newest(&self, revision: i64) -> Vec<&Event> {
        let mut newest = BTreeMap::new();
        for event in self.events.iter().filter(|event| event.revision <= revision) {
            newest.insert(&event.key, event);
        }
        newest.into_values().collect()
    }

    /// Returns the IDs of the changes at or below `compacted` that a compaction retains: the newest change of each key.
    /// A deletion is retained only if it is at exactly the compacted revision.
    pub fn retained_changes(&self, compacted: i64) -> BTreeSet<(i64, u32)> {
        let newest = self.newest(compacted).into_iter();
        let retained = newest.filter(|event| event.row.is_some() || event.revision == compacted);
        retained.map(Event::id).collect()
    }
}

impl Event {
    /// Returns the main and sub revision, which identify the change.
    pub fn id(&self) -> (i64, u32) {
        (self.revision, self.sub)
    }
}

fn checksum<'a>(events: impl Iterator<Item = &'a Event>) -> u32 {
    events.fold(crc32c::crc32c(b"key"), |hash, event| {
        crc32c::crc32c_append(crc32c::crc32c_append(hash, &stored_key(event)), &stored_value(event))
    })
}

fn stored_key(event: &Event) -> Vec<u8> {
    let mut key = event.revision.to_be_bytes().to_vec();
    key.push(b'_');
    key.extend(i64::from(event.sub).to_be_bytes());
    key.extend(event.row.is_none().then_some(b't'));
    key
}

fn stored_value(event: &Event) -> Vec<u8> {
    match &event.row {
        Some(row) => to_pair(&event.key, row).as_bytes().to_vec(),
        None => KeyValue { key: event.key.clone(), ..KeyValue::default() }.encode_to_vec(),
    }
}
