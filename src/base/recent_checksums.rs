//! A short history of the checksums of a replicated table, such as the leases or users. Members have rarely applied
//! exactly the same entries, so they compare their checksums at an earlier index that all have applied.

use std::collections::VecDeque;

use super::ids::LogIndex;

/// How many checksums of a table are remembered. That covers several seconds at the highest rate at which entries are
/// fsynced.
const MAX_CHANGES: usize = 8192;

/// Recent checksums with the raft index at which each took effect. A checksum is valid until the index of the next one.
#[derive(Default)]
pub(crate) struct RecentChecksums(VecDeque<(LogIndex, u64)>);

impl RecentChecksums {
    /// Starts a history at `index`, for a table whose earlier checksums are unknown.
    pub fn starting_at(index: LogIndex, checksum: u64) -> Self {
        Self(VecDeque::from([(index, checksum)]))
    }

    /// Records the table's checksum after the entry at `index`. Successive calls must not decrease the index.
    pub fn record(&mut self, index: LogIndex, checksum: u64) {
        if self.0.back().is_some_and(|(last, _)| *last == index) {
            self.0.pop_back();
        } else if self.0.len() == MAX_CHANGES {
            self.0.pop_front();
        }
        self.0.push_back((index, checksum));
    }

    /// Returns the checksum after the entry at `index`, which must be completely applied. Returns `None` if the history
    /// does not go back that far.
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
