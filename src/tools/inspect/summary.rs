//! Summaries of a member's WAL and store for `decklog inspect`. After a quorum loss, an operator compares the members'
//! last entries to choose the member to recover from.

use std::fmt;

use serde_json::{Value, json};

use crate::base::ids::{LogIndex, LogPosition, Revision, Term};
use crate::storage::wal::{InspectedRecord, WalEntry};

/// How far a member's raft log has been written, committed and applied.
#[derive(Default)]
pub struct Summary {
    /// The position of the last entry that was read from the WAL.
    last: Option<LogPosition>,
    commit: u64,
    /// The last entry applied to the store, and the revision of the store.
    store: Option<(LogPosition, Revision)>,
}

impl Summary {
    /// Updates the summary with a WAL record. Later records override earlier ones.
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

    /// Records the store's applied position and revision.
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

    /// Returns the position of the last WAL entry. If the WAL is lost or has no entries left, returns the store's
    /// applied position, because the store still has the effects of those entries.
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

/// A summary of consecutive WAL records that are not printed individually.
#[derive(Default)]
pub struct OmittedRecords {
    records: u64,
    /// The lowest raft index in these records, and the index of their last entry.
    entries: Option<(u64, u64)>,
    /// Whether a clean shutdown follows these records.
    closed: bool,
}

impl OmittedRecords {
    /// Adds a WAL record to the summary. Returns `false` if the record must be printed individually instead.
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
