//! Summaries of a log. After the loss of a quorum, an operator compares the last entries of the members to choose the
//! survivor.

use std::fmt;

use serde_json::{Value, json};

use crate::base::ids::{LogIndex, LogPosition, Revision, Term};
use crate::storage::wal::{InspectedRecord, WalEntry};

/// The progress of a member.
#[derive(Default)]
pub struct Summary {
    /// The last entry that was read from the log.
    last: Option<LogPosition>,
    commit: u64,
    /// The last entry applied to the store, and the revision of the store.
    store: Option<(LogPosition, Revision)>,
}

impl Summary {
    /// Adds a record of the log. Later records override earlier ones.
    pub fn add_record(&mut self, record: &InspectedRecord) {
        match record {
            InspectedRecord::Head { hard_state, .. } => self.commit = hard_state.commit,
            InspectedRecord::Batch { hard_state, entries, .. } => {
                self.commit = hard_state.commit;
                let last = entries.last();
                let last =
                    last.map(|last| LogPosition { index: LogIndex(last.index), term: Term(last.term) });
                self.last = last.or(self.last);
            }
            InspectedRecord::End { .. }
            | InspectedRecord::Closed { .. }
            | InspectedRecord::Tail { .. }
            | InspectedRecord::Damaged { .. } => {}
        }
    }

    /// Adds the position and revision of the store.
    pub fn add_store(&mut self, applied: LogPosition, revision: Revision) {
        self.store = Some((applied, revision));
    }

    pub fn json(&self) -> Value {
        let position = |at: LogPosition| json!({ "term": at.term.0, "index": at.index.0 });
        json!({
            "last_entry": self.last_entry().map(position),
            "committed": self.committed(),
            "applied": self.applied().map(position),
        })
    }

    /// The log may be lost, or have no entries left. The store then still has their effects.
    fn last_entry(&self) -> Option<LogPosition> {
        self.last.or(self.applied())
    }

    fn committed(&self) -> u64 {
        self.commit.max(self.applied().map_or(0, |at| at.index.0))
    }

    fn applied(&self) -> Option<LogPosition> {
        self.store.map(|(applied, _)| applied)
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.last_entry() {
            Some(LogPosition { index, term }) => {
                writeln!(
                    f,
                    "last entry: term {term}, index {index} (compare the term first, then the index)"
                )?;
            }
            None => writeln!(f, "last entry: none")?,
        }
        writeln!(f, "committed: at least through index {}", self.committed())?;
        match self.store {
            Some((LogPosition { index, term }, revision)) => {
                writeln!(f, "applied: term {term}, index {index}, revision {revision}")
            }
            None => writeln!(f, "applied: unknown, because the store cannot be read"),
        }
    }
}

/// A summary of the records that are not printed one by one.
#[derive(Default)]
pub struct OmittedRecords {
    records: u64,
    /// Indexes of the lowest and the last entry.
    entries: Option<(u64, u64)>,
    /// An orderly stop follows these records.
    closed: bool,
}

impl OmittedRecords {
    /// Adds a record if this summary can represent it. Returns whether it can.
    pub fn try_add(&mut self, record: &InspectedRecord) -> bool {
        match record {
            InspectedRecord::Batch { entries, .. } if !entries.iter().any(WalEntry::is_mark) => {
                self.records += 1;
                self.closed = false;
                if let (Some(first), Some(last)) = (entries.first(), entries.last()) {
                    let lowest = self.entries.map_or(first.index, |(lowest, _)| lowest.min(first.index));
                    self.entries = Some((lowest, last.index));
                }
                true
            }
            InspectedRecord::Closed { .. } => {
                self.closed = true;
                true
            }
            _ => false,
        }
    }
}

impl fmt::Display for OmittedRecords {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.records == 0 && !self.closed {
            return Ok(());
        }
        write!(f, "    records: {}", self.records)?;
        if let Some((first, last)) = self.entries {
            write!(f, "; entries {first} to {last}")?;
        }
        writeln!(f, "{}", if self.closed { "; closed by a clean shutdown" } else { "" })
    }
}
