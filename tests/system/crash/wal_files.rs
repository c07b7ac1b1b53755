//! Reads and replaces the WAL of a stopped server, using the server's own code.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use decklog::internal::storage::RealDisk;
use decklog::internal::wal::{HardState, InspectedRecord, Owner, Wal, WalEntry, WalOptions, inspect};

const ENTRIES_PER_RECORD: usize = 50;

/// The contents of a data directory's WAL.
pub struct WalContents {
    pub owner: Owner,
    pub hard_state: HardState,
    pub entries: Vec<WalEntry>,
    /// The offsets of the last segment's records, followed by the offset at which the next record would be written.
    pub last_offsets: Vec<usize>,
    /// The used bytes of each segment before the last.
    pub ends: Vec<usize>,
}

impl WalContents {
    pub fn read(data: &Path) -> Self {
        let (mut owner, mut hard_state) = (None, HardState::default());
        let (mut entries, mut last_offsets, mut ends) = (Vec::new(), Vec::new(), Vec::new());
        let visited = inspect(&RealDisk::existing(&data.join("member/wal")), &mut |found| match found {
            InspectedRecord::Head { owner: found, .. } => {
                owner = Some(found);
                last_offsets = vec![0];
            }
            InspectedRecord::Batch { offset, hard_state: found, entries: more, .. } => {
                hard_state = found;
                entries.extend(more);
                last_offsets.push(offset);
            }
            InspectedRecord::Tail { offset, .. } => last_offsets.push(offset),
            InspectedRecord::End { offset, .. } => ends.push(offset),
            InspectedRecord::Closed { .. } => {}
            InspectedRecord::Damaged { segment, offset } => panic!("{segment} is damaged at {offset}"),
        });
        visited.expect("the log can be read");
        Self { owner: owner.expect("the log has a segment"), hard_state, entries, last_offsets, ends }
    }

    /// The size of all entries' data.
    pub fn bytes(&self) -> u64 {
        self.entries.iter().map(|entry| entry.data.len() as u64).sum()
    }

    /// Replaces the WAL of a data directory with these contents.
    pub fn replace(&self, data: &Path, segment_bytes: u64) {
        fs::remove_dir_all(data.join("member/wal")).expect("the old log can be removed");
        let disk = RealDisk::new(&data.join("member/wal")).expect("the folder can be created");
        let opened = Wal::open(Arc::new(disk), self.owner, WalOptions { segment_bytes });
        let (mut wal, _) = opened.expect("a new log can be created");
        for entries in self.entries.chunks(ENTRIES_PER_RECORD) {
            wal.append(Some(self.hard_state), entries).expect("entries can be appended");
        }
        wal.flush().expect("the log can be flushed");
    }
}
