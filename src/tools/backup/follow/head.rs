//! Finds the *head*, the newest segment that the backup has for the source cluster, and waits while another process
//! keeps extending it.

use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use super::connection::Connection;
use super::feed::FOLLOWER_MEMBER;
use super::resume::{SavedHistory, Verdict};
use super::{Context, Error};
use crate::backup::{self, Archive, ObjectDefect, Segment};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A backup follower saves a segment every 3 s even without writes, so it counts as stopped after this long.
pub(super) const FOLLOWER_STALL: Duration = Duration::from_secs(6);
/// Members save a segment at least every minute, so they count as no longer writing the backup after this long.
const MEMBER_STALL: Duration = Duration::from_secs(75);
/// How often a waiting process compares new segments with its cluster. Their writer may be following a clone, which
/// has the same cluster ID.
const COMPARISON_INTERVAL: Duration = Duration::from_secs(15);
/// A timeline is continued only if at most this many segments at its end are damaged.
const MAX_DAMAGED: u64 = 4;

/// What the backup holds for one cluster.
pub(super) struct Listing {
    pub head: Option<Head>,
    /// The number that a new timeline would get.
    pub next_timeline: u64,
}

pub(super) struct Head {
    /// The last intact segment of a timeline, but with the number of the newest one.
    pub segment: Segment,
    /// Whether the timeline's newest segment is damaged, so that it can be continued only after a gap.
    pub is_damaged: bool,
}

impl Listing {
    /// Finds the newest timeline of `cluster`.
    ///
    /// # Errors
    /// `OtherBackup` if the target holds only other clusters, because a mistyped flag is then more likely than a
    /// restore. `MissingKey` if new segments would expose encrypted data, or could not be restored with the old ones.
    pub fn read(context: &Context, cluster: u64) -> Result<Self, Error> {
        let archive = &context.archive;
        let mut next_timeline = 1;
        let mut other_cluster = None;
        for timeline in archive.timelines()?.into_iter().rev() {
            let last = archive.last_segment(timeline)?;
            // Another process may be writing the first segment of an empty timeline. Both must compete for that
            // segment, instead of starting two timelines.
            let is_used = last.is_some() || !archive.full_backup_numbers(timeline)?.is_empty();
            next_timeline = next_timeline.max(timeline + u64::from(is_used));
            let Some(head) = last.map_or(Ok(None), |last| Head::read(archive, timeline, last))? else {
                continue;
            };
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
    pub fn is_by_follower(&self) -> bool {
        self.segment.header.author.is_some_and(|author| author.member == FOLLOWER_MEMBER)
    }

    /// Follows the segments that another process writes, and is ready for as long as they are current. Returns
    /// the newest segment once that process has stopped, or has turned out to back up another history.
    pub fn wait_until_abandoned(
        mut self,
        context: &Context,
        connection: &Arc<Connection>,
    ) -> Result<Segment, Error> {
        let Context { archive, health, runtime, .. } = context;
        let mut advanced_at = Instant::now();
        let mut stalled_for = Duration::ZERO;
        let mut next_comparison = advanced_at + POLL_INTERVAL;
        let mut compared_revision = None;
        let mut run_with_full_backup = None;
        loop {
            context.check_running()?;
            let head = &self.segment;
            let revision = head.header.end.revision;
            // The read starts after the segment was written, so the same history cannot have a lower revision.
            let barrier = runtime.block_on(connection.barrier())?;
            let max_stall = if self.is_by_follower() { FOLLOWER_STALL } else { MEMBER_STALL };
            if barrier.revision < revision || stalled_for >= max_stall {
                return Ok(self.segment);
            }
            // Compare only a segment that has just appeared, so that etcd has few later revisions to send.
            if stalled_for.is_zero()
                && compared_revision != Some(revision)
                && Instant::now() >= next_comparison
            {
                let saved = SavedHistory::read(archive, head)?;
                if let Verdict::Different = runtime.block_on(saved.compare(connection, barrier.revision))? {
                    return Ok(self.segment);
                }
                compared_revision = Some(revision);
                next_comparison = Instant::now() + COMPARISON_INTERVAL;
            }
            if run_with_full_backup != Some(head.header.run) {
                run_with_full_backup = archive.full_backup_before(head)?.map(|found| found.header.run);
            }
            health.set_restorable(run_with_full_backup.map(|_| revision));
            health.add_barrier(barrier);
            thread::park_timeout(POLL_INTERVAL);
            // Measure before the poll, so that a slow target or a pause of this process does not count as a stall.
            stalled_for = advanced_at.elapsed();
            if let Some(newer) = self.read_newer(archive)? {
                (self, advanced_at, stalled_for) = (newer, Instant::now(), Duration::ZERO);
            }
        }
    }

    /// Returns the timeline's head if it has advanced. In S3, probing names is much cheaper than listing them.
    fn read_newer(&self, archive: &Archive) -> Result<Option<Self>, backup::Error> {
        let Segment { timeline, number: mut newest, .. } = self.segment;
        while archive.has_segment(timeline, newest + 1)? {
            newest += 1;
        }
        if newest == self.segment.number { Ok(None) } else { Self::read(archive, timeline, newest) }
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
