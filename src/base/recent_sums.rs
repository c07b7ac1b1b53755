//! The sums that a table had after its recent changes. Members are seldom at the same entry, so they compare the sums of
//! an entry that all have passed.

use std::collections::VecDeque;

use super::ids::LogIndex;

/// Enough for several seconds of the highest rate at which entries are flushed.
const MAX_CHANGES: usize = 8192;

/// Each sum holds from its entry until that of the next one.
#[derive(Default)]
pub(crate) struct RecentSums(VecDeque<(LogIndex, u64)>);

impl RecentSums {
    /// For a table whose earlier states are unknown.
    pub fn beginning_at(index: LogIndex, sum: u64) -> Self {
        Self(VecDeque::from([(index, sum)]))
    }

    /// The indexes must not decrease.
    pub fn note(&mut self, index: LogIndex, sum: u64) {
        if self.0.back().is_some_and(|(last, _)| *last == index) {
            self.0.pop_back();
        } else if self.0.len() == MAX_CHANGES {
            self.0.pop_front();
        }
        self.0.push_back((index, sum));
    }

    /// The sum after an entry that is completely applied. `None` if that was too long ago.
    pub fn after(&self, index: LogIndex) -> Option<u64> {
        self.0.iter().rfind(|(since, _)| *since <= index).map(|(_, sum)| *sum)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sum_holds_until_the_next_change() {
        let mut sums = RecentSums::beginning_at(LogIndex(5), 1);
        sums.note(LogIndex(7), 2);
        sums.note(LogIndex(7), 3);
        assert_eq!([4, 6, 7, 8].map(|index| sums.after(LogIndex(index))), [None, Some(1), Some(3), Some(3)]);
        (9..).take(MAX_CHANGES).for_each(|index| sums.note(LogIndex(index), index));
        assert_eq!([8, 9].map(|index| sums.after(LogIndex(index))), [None, Some(9)]);
    }
}
