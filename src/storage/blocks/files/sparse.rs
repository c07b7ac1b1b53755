//! Which block files a compaction empties, by moving their remaining blocks. The outlines move with their blocks.

use std::collections::BTreeSet;

use super::usage::FileUsage;
use super::{BLOCKS, BlockFiles, Ledger};

/// A file is worth emptying when less than one byte in `SPARSE` is in use. Otherwise a single old block could keep each
/// file forever.
const SPARSE: u64 = 4;
/// The same while holes do not free its space.
const SPARSE_WITHOUT_HOLES: u64 = 2;
/// While holes lag, the files may take this much of their contents on the disk before any is emptied for its space.
const MAX_PERCENT_ON_DISK: u64 = 175;

impl Ledger {
    /// The block files, except the one that is being written.
    fn full_files(&self) -> impl Iterator<Item = (&u32, &FileUsage)> {
        self.files.range(BLOCKS).rev().skip(1)
    }
}

impl BlockFiles {
    /// Chooses the files that a beginning compaction empties because their holes lag: the emptiest, and only as many as
    /// the store must shrink. Under random overwrites, all old files become half empty at the same time. Emptying them
    /// all would copy half of the store in one compaction.
    pub fn choose_files_to_empty(&self) {
        let mut ledger = self.ledger.lock();
        let sum = |bytes: fn(&FileUsage) -> u64| ledger.files.values().map(bytes).sum::<u64>();
        let allowed = sum(FileUsage::used_bytes) * MAX_PERCENT_ON_DISK / 100;
        let mut on_disk = sum(|usage| usage.on_disk);
        let mut lagging: Vec<_> = ledger.full_files().filter(|(_, usage)| holes_lag(usage)).collect();
        lagging.sort_by_key(|(_, usage)| usage.used_bytes() * 1000 / usage.on_disk);
        let mut chosen = BTreeSet::new();
        for (number, usage) in lagging {
            if on_disk > allowed {
                on_disk -= usage.on_disk - usage.used_bytes();
                chosen.insert(*number);
            }
        }
        ledger.chosen = chosen;
    }

    /// The files whose blocks the running compaction should move.
    pub fn sparse(&self) -> BTreeSet<u32> {
        let ledger = self.ledger.lock();
        let share = if ledger.lacks_holes { SPARSE_WITHOUT_HOLES } else { SPARSE };
        let sparse = ledger.full_files().filter(|(number, usage)| {
            // On a nearly full disk, the holes of a chosen file may catch up during the compaction.
            usage.used_bytes() * share < usage.end
                || ledger.chosen.contains(number) && usage.has_deferred_holes()
        });
        sparse.map(|(number, _)| *number).collect()
    }
}

fn holes_lag(usage: &FileUsage) -> bool {
    usage.has_deferred_holes() && usage.used_bytes() * SPARSE_WITHOUT_HOLES < usage.on_disk.min(usage.end)
}
