//! Defines the restore target, the value of `--point`, which fully determines the result of a restore. It is an input
//! to the restored cluster's ID, so all members of that cluster must use the same one.

use std::fmt;
use std::str::FromStr;

use super::{Bounds, RestorePoint, Timeline};

/// A restored cluster starts at a multiple of this revision, and at least this far above every revision in the backup.
pub(crate) const REVISION_STEP: i64 = 1_000_000_000;
/// The upper limit for revisions in a store.
const MAX_REVISION: i64 = 1 << 62;
/// The largest `--bump-revision` allowed when restoring a snapshot file.
pub(crate) const MAX_FILE_BUMP: i64 = MAX_REVISION / 2;
/// A restored cluster starts above every revision in the backup, but higher revisions count as this value. It exceeds
/// the largest `--bump-revision` of a snapshot restore by more revisions than a cluster can ever write.
pub(crate) const MAX_KNOWN_REVISION: i64 = MAX_REVISION / 4 * 3;
/// The largest `--bump-revision` allowed when restoring a continuous backup. Even when added to the highest revision
/// that a restore takes from a backup, it stays below the store's revision limit.
pub(crate) const MAX_BUMP: i64 = MAX_REVISION / 8;

/// Specifies the state with which a restored cluster starts: a restore point within a timeline, and the cluster's first
/// revision. Its meaning does not change as the backup grows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RestoreTarget {
    pub timeline: u64,
    pub index: u64,
    pub revision: i64,
    /// The revision at which the restored cluster starts, far above the `revision` of the restored data.
    pub start_revision: i64,
}

impl RestoreTarget {
    pub fn bounds(self) -> Bounds {
        Bounds { index: self.index, revision: self.revision, ..Bounds::NONE }
    }

    pub fn is_at(self, point: &RestorePoint) -> bool {
        (self.index, self.revision) == (point.index, point.revision)
    }

    /// Returns a copy in which the restored cluster starts at a higher revision. The increase is `bump` rounded up to a
    /// multiple of one billion (`REVISION_STEP`). `bump` must not exceed `MAX_BUMP`, the limit of `--bump-revision`.
    pub fn bumped(self, bump: i64) -> Self {
        Self {
            start_revision: self.start_revision + (bump + REVISION_STEP - 1) / REVISION_STEP * REVISION_STEP,
            ..self
        }
    }

    /// Returns the later timelines whose clusters may already have been restored from this restore point, each with the
    /// `--point` value that its restore would have used. A new restore starts above those timelines' revisions, so a
    /// member that should join one of those clusters needs the returned value instead of `self`.
    pub fn earlier_restores(self, timelines: &[Timeline]) -> Vec<(u64, Self)> {
        let source_extent =
            timelines.iter().find(|timeline| timeline.number == self.timeline).and_then(Timeline::extent);
        let source_end = source_extent.map_or(self.revision, |(_, end)| end.revision);
        let later = timelines.iter().filter(|timeline| timeline.number > self.timeline);
        let earlier_restores = later.filter_map(|timeline| {
            let start_revision = timeline.extent()?.0.revision / REVISION_STEP * REVISION_STEP;
            (start_revision > source_end).then_some((timeline.number, Self { start_revision, ..self }))
        });
        earlier_restores.collect()
    }
}

impl fmt::Display for RestoreTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}-{}-{}", self.timeline, self.index, self.revision, self.start_revision)
    }
}

impl FromStr for RestoreTarget {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let numbers: Option<Vec<i64>> = text.trim().split('-').map(|number| number.parse().ok()).collect();
        match numbers.as_deref() {
            Some(&[timeline, index, revision, start_revision])
                if revision < start_revision && start_revision < MAX_REVISION =>
            {
                Ok(Self {
                    timeline: timeline.cast_unsigned(),
                    index: index.cast_unsigned(),
                    revision,
                    start_revision,
                })
            }
            _ => Err("copy it from the output of decklog restore"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::BackupSummary;

    #[test]
    fn a_cluster_with_the_highest_bump_can_be_restored() {
        let revision = MAX_FILE_BUMP + 1000 * REVISION_STEP;
        let start_revision = BackupSummary::default().start_revision_above(revision);
        let target = RestoreTarget { timeline: 1, index: 1, revision, start_revision }.bumped(MAX_BUMP);
        assert!(start_revision > revision);
        assert_eq!(target.to_string().parse(), Ok(target));
    }
}
