//! The sums that a table had after its recent changes. Members are seldom at the same entry, so they compare the sums of
//! an entry that all have passed.

use std::collections::VecDeque;

use super::ids::LogIndex;

/// Enough for several seconds of the highest rate at which entries are flushed.
const MAX_CHANGES: usize = 8192;

/// Each sum holds from its entry until that of the next one.
#[derive(Default)]
pub(crate) struct RecentChecksums(VecDeque<(LogIndex, u64)>);

impl RecentChecksums {
    /// For a table whose earlier states are unknown.
    pub fn starting_at(index: LogIndex, checksum: u64) -> Self {
        Self(VecDeque::from([(index, checksum)]))
    }

    /// The indexes must not decrease.
    pub fn record(&mut self, index: LogIndex, checksum: u64) {
        if self.0.back().is_some_and(|(last, _)| *last == index) {
            self.0.pop_back();
        } else if self.0.len() == MAX_CHANGES {
            self.0.pop_front();
        }
        self.0.push_back((index, checksum));
    }

    /// The sum after an entry that is completely applied. `None` if that was too long ago.
    pub fn after(&self, index: LogIndex) -> Option<u64> {
        self.0.iter().rfind(|(since, _)| *since <= index).map(|(_, checksum)| *checksum)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_checksum_is_valid_until_the_next_change() {
        let mut checksums = RecentChecksums::starting_at(LogIndex(5), 1);
        checksums.record(LogIndex(7), 2);
        checksums.record(LogIndex(7), 3);
        assert_eq!(
            [4, 6, 7, 8].map(|index| checksums.after(LogIndex(index))),
            [None, Some(1), Some(3), Some(3)]
        );
        (9..).take(MAX_CHANGES).for_each(|index| checksums.record(LogIndex(index), index));
        assert_eq!([8, 9].map(|index| checksums.after(LogIndex(index))), [None, Some(9)]);
    }
}
