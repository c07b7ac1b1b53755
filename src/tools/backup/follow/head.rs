//! Finds the head of the backup: the newest segment that the target has for the source cluster.

use super::{Context, Error};
use crate::backup::{self, Archive, ObjectDefect, Segment};

/// A timeline is continued only if at most this many segments at its end are damaged.
const MAX_DAMAGED: u64 = 4;

/// What the backup holds for one cluster.
pub(super) struct Listing {
    pub head: Option<Head>,
    /// The number that a new timeline would get.
    pub next_timeline: u64,
}

#[derive(Clone)]
pub(super) struct Head {
    /// The timeline's newest intact segment. If later ones are damaged, `number` is that of the newest of them, so that
    /// the next segment gets an unused number.
    pub segment: Segment,
    /// Whether the timeline's newest segment is damaged, so that it can be continued only after a gap.
    pub is_damaged: bool,
}

impl Listing {
    /// Finds the head of the newest timeline of `cluster`.
    ///
    /// # Errors
    /// `OtherBackup` if the target holds only other clusters and `--accept-cluster` does not name this one, because a
    /// mistyped flag is then more likely than a restore. `MissingKey` if this process lacks the backup's encryption
    /// key: its segments would expose the data, or could not be restored together with the existing ones.
    pub fn read(context: &Context, cluster: u64) -> Result<Self, Error> {
        let archive = &context.archive;
        let mut next_timeline = 1;
        let mut other_cluster = None;
        for timeline in archive.timelines()?.into_iter().rev() {
            let last = archive.last_segment(timeline)?;
            // A timeline without objects may belong to a process that is writing its first segment. Reuse its number,
            // so that both processes compete for that segment instead of starting two timelines.
            let is_used = last.is_some() || !archive.full_backup_numbers(timeline)?.is_empty();
            next_timeline = next_timeline.max(timeline + u64::from(is_used));
            let head = last.map_or(Ok(None), |last| Head::read(archive, timeline, last))?;
            // Damaged segments do not show whether they were encrypted, but the timeline's full backups do.
            if archive.key_id().is_none()
                && head.as_ref().is_none_or(|head| head.is_damaged)
                && let Some(key) = archive.full_backup_key_after(timeline, 0)?
            {
                return Err(Error::MissingKey(key));
            }
            let Some(head) = head else { continue };
            let is_own = head.segment.cluster() == Some(cluster);
            if let Some(key) = &head.segment.key
                && (archive.key_id().is_none() || (is_own && !archive.has_key(key)))
            {
                return Err(Error::MissingKey(key.clone()));
            }
            if is_own {
                return Ok(Self { head: Some(head), next_timeline });
            }
            other_cluster.get_or_insert(head.segment.header.cluster);
        }
        match other_cluster.filter(|_| context.flags.accept_cluster != Some(cluster)) {
            Some(saved) => Err(Error::OtherBackup { saved, found: cluster }),
            None => Ok(Self { head: None, next_timeline }),
        }
    }
}

impl Head {
    /// Moves to the timeline's newest segment, and returns whether there was a newer one. It probes for the following
    /// segment numbers, because in S3 that is much cheaper than a listing.
    pub fn advance(&mut self, archive: &Archive) -> Result<bool, backup::Error> {
        let Segment { timeline, number: mut newest, .. } = self.segment;
        while archive.has_segment(timeline, newest + 1)? {
            newest += 1;
        }
        if newest > self.segment.number
            && let Some(newer) = Self::read(archive, timeline, newest)?
        {
            *self = newer;
            return Ok(true);
        }
        Ok(false)
    }

    fn read(archive: &Archive, timeline: u64, newest: u64) -> Result<Option<Self>, backup::Error> {
        for number in (newest.saturating_sub(MAX_DAMAGED)..=newest).rev() {
            match archive.segment(timeline, number) {
                Ok(segment) => {
                    let segment = Segment { number: newest, ..segment };
                    return Ok(Some(Self { segment, is_damaged: number < newest }));
                }
                Err(
                    error @ backup::Error::Unusable {
                        defect: ObjectDefect::Damaged(_) | ObjectDefect::Missing | ObjectDefect::Swapped(_),
                        ..
                    },
                ) => {
                    tracing::debug!(%error, "the end of a timeline cannot be read");
                }
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }
}
