//! A point: everything that decides the result of a restore. It is a part of the id of the restored cluster, so all its
//! members need the same one.

use std::fmt;
use std::str::FromStr;

use super::{Bounds, RestorePoint, Timeline};

/// A restored cluster begins at a multiple of this revision, and at least this far above all saved ones.
pub(crate) const REVISION_STEP: i64 = 1_000_000_000;
/// A store refuses higher revisions.
const MAX_REVISION: i64 = 1 << 62;
/// The limit of `--bump-revision` for a snapshot file.
pub(crate) const MAX_FILE_BUMP: i64 = MAX_REVISION / 2;
/// A restore raises the revision above any that is known, up to this one. It is above `MAX_FILE_BUMP` by more than a
/// cluster can ever write.
pub(crate) const MAX_KNOWN_REVISION: i64 = MAX_REVISION / 4 * 3;
/// The limit of `--bump-revision` for a backup. With `MAX_KNOWN_REVISION`, it stays below `MAX_REVISION`.
pub(crate) const MAX_BUMP: i64 = MAX_REVISION / 8;

/// Names the state that a restored cluster begins with. It stays the same while the backup grows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RestoreTarget {
    pub timeline: u64,
    pub index: u64,
    pub revision: i64,
    /// The revision of the restored cluster.
    pub start_revision: i64,
}

impl RestoreTarget {
    pub fn bounds(self) -> Bounds {
        Bounds { index: self.index, revision: self.revision, ..Bounds::NONE }
    }

    pub fn is_at(self, point: &RestorePoint) -> bool {
        (self.index, self.revision) == (point.index, point.revision)
    }

    /// Raises the revision by at least `bump` more, which is at most `MAX_BUMP`.
    pub fn bumped(self, bump: i64) -> Self {
        Self {
            start_revision: self.start_revision + (bump + REVISION_STEP - 1) / REVISION_STEP * REVISION_STEP,
            ..self
        }
    }

    /// The later timelines that may have been restored from the same moment, each with the point of that restore. They
    /// have raised this point, so a member that should join one of them needs that point instead.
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
