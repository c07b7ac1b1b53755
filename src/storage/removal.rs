//! Describes which changes one slice (step) of a compaction may remove from the store.

use std::ops::Range;

use crate::base::ids::{FullRevision, Revision};

/// The arguments of `Store::remove`. One call examines about `limit` of the changes in `from..=through`.
pub struct Removal<'a> {
    /// The revision ranges to examine, sorted and non-overlapping. Changes outside them are kept, and need not be read.
    pub(crate) ranges: &'a [Range<FullRevision>],
    pub(crate) from: FullRevision,
    pub(crate) through: Revision,
    pub(crate) limit: usize,
    pub(crate) effort: Effort,
}

/// How much copying the store accepts in order to remove changes. Removing one change means copying the rest of its
/// block.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub enum Effort {
    /// Removes every change that the `keep` callback rejects.
    #[default]
    Full,
    /// May leave removable changes in place if removing them would copy more bytes than it frees.
    Cheap,
    /// Copies as little as possible, for a nearly full disk. It may leave removable changes in place as `Cheap` does,
    /// does not merge small blocks, and postpones reclaiming block file space.
    Minimal,
}

impl Removal<'_> {
    /// Creates a removal with full effort that examines every revision in `from..=through`.
    pub fn of_all(from: FullRevision, through: Revision, limit: usize) -> Self {
        const ALL: &[Range<FullRevision>] = &[FullRevision::new(0, 0)..FullRevision::new(i64::MAX, 0)];
        Self { ranges: ALL, from, through, limit, effort: Effort::Full }
    }

    pub(super) fn end(&self) -> FullRevision {
        FullRevision::start_of(Revision(self.through.0 + 1))
    }

    pub(super) fn first_range_ending_after(&self, at: FullRevision) -> Option<&Range<FullRevision>> {
        self.ranges.get(self.ranges.partition_point(|range| range.end <= at))
    }

    pub(super) fn covers(&self, at: FullRevision) -> bool {
        self.first_range_ending_after(at).is_some_and(|range| range.start <= at)
    }
}
