//! Finds the *head*, the newest segment that the backup has for the source cluster, and waits while another process
//! keeps extending it.

use std::thread;
use std::time::{Duration, Instant};

use super::connection::Connection;
use super::feed::FOLLOWER_MEMBER;
use super::{Context, Error};
use crate::backup::{self, Archive, ObjectDefect, Segment};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Another backup follower counts as stopped once it has had work for this long without saving a segment.
const FOLLOWER_STALL: Duration = Duration::from_secs(6);
/// Members that write the backup count as stopped after this long, which lets one take over from another first.
const MEMBER_STALL: Duration = Duration::from_secs(20);
/// The writer of an idle cluster's backup counts as stopped after this long. It saves a segment every minute.
const IDLE_STALL: Duration = Duration::from_secs(90);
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

    /// Follows the segments that another process writes, and reports their freshness as this process's health. Returns
    /// the newest segment once that process has stopped, or has turned out to back up another history.
    pub fn wait_until_abandoned(
        mut self,
        context: &Context,
        connection: &Connection,
    ) -> Result<Segment, Error> {
        let Context { archive, health, runtime, .. } = context;
        let mut advanced_at = Instant::now();
        let mut complete_at = advanced_at;
        let mut run_with_full_backup = None;
        loop {
            context.check_running()?;
            let head = &self.segment;
            // The read starts after the segment was written, so the same history cannot have a lower revision.
            let barrier = runtime.block_on(connection.barrier())?;
            if barrier.revision < head.header.end.revision {
                return Ok(self.segment);
            }
            if run_with_full_backup != Some(head.header.run) {
                run_with_full_backup = archive.full_backup_before(head)?.map(|found| found.header.run);
            }
            let restorable = run_with_full_backup.map(|_| head.header.end.revision);
            health.set_restorable(restorable);
            health.add_barrier(barrier);
            if restorable == Some(barrier.revision) {
                complete_at = Instant::now();
            }
            let max_stall = if self.is_by_follower() { FOLLOWER_STALL } else { MEMBER_STALL };
            if complete_at.max(advanced_at).elapsed() >= max_stall || advanced_at.elapsed() >= IDLE_STALL {
                return Ok(self.segment);
            }
            thread::park_timeout(POLL_INTERVAL);
            if let Some(newer) = self.read_newer(archive)? {
                (self, advanced_at) = (newer, Instant::now());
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
                    return Ok(Some(Self {
                        segment: Segment { number: newest, ..segment },
                        is_damaged: number < newest,
                    }));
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
