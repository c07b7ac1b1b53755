//! What a compaction asks of the store in one slice.

use std::ops::Range;

use crate::base::ids::{FullRevision, Revision};

/// The arguments of `Store::remove`. For `from`, `through` and `limit`, see `Store::retain`.
pub struct Removal<'a> {
    /// Sorted, and without overlaps. Changes outside of them stay, and need not be read.
    pub(crate) ranges: &'a [Range<FullRevision>],
    pub(crate) from: FullRevision,
    pub(crate) through: Revision,
    pub(crate) limit: usize,
    pub(crate) effort: Effort,
}

/// How much the store copies to remove changes. Removing one change means copying the rest of its block.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Effort {
    /// Removes every rejected change.
    #[default]
    Full,
    /// May leave rejected changes whose removal would copy more than it frees.
    Cheap,
    /// Like `Cheap`, for a nearly full disk: it does not merge small blocks, and postpones the cleaner.
    Minimal,
}

impl Removal<'_> {
    pub(super) fn end(&self) -> FullRevision {
        FullRevision::start_of(Revision(self.through.0 + 1))
    }

    /// The first range that ends after `at`.
    pub(super) fn first_range_ending_after(&self, at: FullRevision) -> Option<&Range<FullRevision>> {
        self.ranges.get(self.ranges.partition_point(|range| range.end <= at))
    }

    pub(super) fn covers(&self, at: FullRevision) -> bool {
        self.first_range_ending_after(at).is_some_and(|range| range.start <= at)
    }
}
