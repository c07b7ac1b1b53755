//! Finds the revision at which a deletion began, for the advice of `decklog restore --into`.
//!
//! Kubernetes deletes some objects in two steps: it writes a `deletionTimestamp` into the object, and later removes the
//! key. The revision before the removal is therefore too late to restore.

use std::collections::HashMap;

use prost::Message;

use super::kubernetes::Phase;
use crate::backup::{self, Archive, Replay};
use crate::wire::KeyValue;

/// The deletions between the base of a replay and its moment. One that began before the base gets a revision that is too
/// late. A restore of that revision then names an earlier one.
#[derive(Default)]
pub(super) struct Deletions {
    /// The first revision of each deletion that is unfinished at the moment.
    unfinished: HashMap<Box<[u8]>, i64>,
    /// The first revision of the deletion that finished last.
    last: Option<i64>,
}

impl Deletions {
    pub fn of(
        archive: &Archive,
        replay: &Replay,
        is_wanted: &dyn Fn(&[u8]) -> bool,
    ) -> Result<Self, backup::Error> {
        let mut found = Self::default();
        archive.read_changes(replay, &mut |change| {
            let revision = change.at.main.0;
            // The replay has decoded each pair before.
            let Some(pair) = KeyValue::decode(change.pair).ok().filter(|pair| is_wanted(&pair.key)) else {
                return;
            };
            let started = found.unfinished.remove(&*pair.key).unwrap_or(revision);
            if change.tombstone {
                found.last = Some(started);
            } else if matches!(Phase::of_pair(&pair), Phase::Terminating(_)) {
                found.unfinished.insert(Box::from(&*pair.key), started);
            }
        })?;
        Ok(found)
    }

    /// The last revision at which the key that was removed last was intact.
    pub fn before_last(&self) -> Option<i64> {
        self.last.map(|started| started - 1)
    }

    /// The last revision at which a terminating object was intact.
    pub fn before(&self, object: &KeyValue) -> i64 {
        self.unfinished.get(&*object.key).unwrap_or(&object.mod_revision) - 1
    }
}
