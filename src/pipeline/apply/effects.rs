//! The effects of entries in their exact order, for the backup. A publication alone does not say between which changes
//! a row was written.

use super::Applier;
use crate::base::ids::{LogPosition, Revision};
use crate::state::mvcc::Reader;
use crate::storage::{StoredChange, TableWrite};

/// Everything that some entries did, in order.
#[derive(Default)]
pub(crate) struct AppliedEffects {
    pub entries: Vec<AppliedEntry>,
    pub changes: Vec<StoredChange>,
    /// Each row comes after the changes of its revision.
    pub rows: Vec<(Revision, TableWrite)>,
}

pub(crate) struct AppliedEntry {
    pub position: LogPosition,
    /// The revision after it.
    pub revision: Revision,
    /// The number of rows that it and the earlier entries wrote.
    pub rows: usize,
}

impl Applier {
    /// Keeps all effects from now on, until they are taken.
    pub(crate) fn start_recording_effects(&mut self) {
        self.effects = Some(AppliedEffects::default());
    }

    /// The effects since the last call. They must have been published.
    pub(crate) fn take_effects(&mut self) -> AppliedEffects {
        self.effects.as_mut().map(std::mem::take).unwrap_or_default()
    }

    pub(crate) fn reader(&self) -> Reader {
        self.keyspace.reader()
    }

    pub(super) fn record_command(&mut self) {
        if let Some(effects) = &mut self.effects {
            let (revision, rows) = (self.keyspace.revision(), self.tables.take_rows());
            effects.rows.extend(rows.iter().map(|row| (revision, row.clone())));
            self.rows.extend(rows);
        }
    }

    pub(super) fn record_entry(&mut self) {
        if let Some(effects) = &mut self.effects {
            let (position, revision, rows) = (self.position, self.keyspace.revision(), effects.rows.len());
            effects.entries.push(AppliedEntry { position, revision, rows });
        }
    }

    pub(super) fn record_changes(&mut self, changes: &[StoredChange]) {
        if let Some(effects) = &mut self.effects {
            effects.changes.extend_from_slice(changes);
        }
    }
}
