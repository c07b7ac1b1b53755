//! Records the effects of applied entries in their exact order, for the continuous backup and the audit log.
//! `Published` is not enough for that, because it does not show how table rows are ordered relative to key changes.

use super::Applier;
use crate::base::ids::{LogPosition, Revision};
use crate::state::mvcc::Reader;
use crate::storage::{StoredChange, TableWrite};

/// The key changes and table rows that a sequence of entries wrote, in order.
#[derive(Default)]
pub(crate) struct AppliedEffects {
    pub entries: Vec<AppliedEntry>,
    pub changes: Vec<StoredChange>,
    /// Table rows, each with the revision that was current when it was written. A row follows the key changes of that
    /// revision.
    pub rows: Vec<(Revision, TableWrite)>,
}

pub(crate) struct AppliedEntry {
    pub position: LogPosition,
    /// The revision after the entry was applied.
    pub revision: Revision,
    /// The length of `AppliedEffects::rows` after the entry was applied.
    pub rows: usize,
}

impl Applier {
    /// Starts recording the effects of applied entries. They accumulate until `take_effects` is called.
    pub(crate) fn start_recording_effects(&mut self) {
        self.effects = Some(AppliedEffects::default());
    }

    /// Returns the effects recorded since the last call. Call `publish` first, because key changes are only recorded
    /// then.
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
