//! Finds the revision at which the deletion of a key started, so that `decklog restore` can suggest a revision to
//! restore.
//!
//! Kubernetes deletes some objects in two steps: it writes a `deletionTimestamp` into the object, and later removes the
//! key. The revision before the removal is therefore too late to restore.

use std::collections::HashMap;

use prost::Message;

use crate::backup::{self, Archive, Replay};
use crate::kubernetes::{EncryptionKeys, Object};
use crate::wire::KeyValue;

/// The key deletions between a full backup and the restore point replayed from it, used to suggest a revision at which
/// the keys were intact. For a Kubernetes deletion that started before the full backup, the suggested revision is too
/// late. An attempt to restore that revision then suggests an earlier one.
#[derive(Default)]
pub(super) struct Deletions {
    /// For each object that is still terminating at the restore point, the revision at which its deletion started.
    unfinished: HashMap<Box<[u8]>, i64>,
    /// The revision at which the most recently completed deletion started.
    last: Option<i64>,
}

impl Deletions {
    pub fn of(
        archive: &Archive,
        replay: &Replay,
        is_wanted: &dyn Fn(&[u8]) -> bool,
        keys: &EncryptionKeys,
    ) -> Result<Self, backup::Error> {
        let mut found = Self::default();
        archive.read_changes(replay, &mut |change| {
            let revision = change.at.main.0;
            // Decoding cannot fail here, because the replay has already decoded each pair.
            let Some(pair) = KeyValue::decode(change.pair).ok().filter(|pair| is_wanted(&pair.key)) else {
                return;
            };
            let started = found.unfinished.remove(&*pair.key).unwrap_or(revision);
            if change.tombstone {
                found.last = Some(started);
            } else if matches!(Object::decode(&pair, keys), Ok(Some(object)) if object.is_terminating()) {
                found.unfinished.insert(Box::from(&*pair.key), started);
            }
        })?;
        Ok(found)
    }

    /// Returns the last revision at which the most recently deleted key was still intact.
    pub fn before_last(&self) -> Option<i64> {
        self.last.map(|started| started - 1)
    }

    /// Returns the last revision before a terminating object's deletion started.
    pub fn before(&self, object: &KeyValue) -> i64 {
        self.unfinished.get(&*object.key).unwrap_or(&object.mod_revision) - 1
    }
}
