//! Finds the *head*, the newest segment that the backup has for the source cluster, and waits while another process
//! keeps extending it.

use std::thread;
use std::time::{Duration, Instant};

use prost::Message;
use tonic::Code;

use super::connection::Connection;
use super::error::SourceError;
use super::feed::FOLLOWER_MEMBER;
use super::{Context, Error};
use crate::backup::records::{self, Effect};
use crate::backup::{self, Archive, FetchedSegment, ObjectDefect, Segment};
use crate::net::client;
use crate::wire::KeyValue;
use crate::wire::etcdserverpb::RangeRequest;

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
    /// The last put in the newest segment that has entries, if there is one and it can be read.
    last_put: Option<KeyValue>,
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

    /// Checks whether the cluster provably has another history than this timeline, as a restored or cloned etcd with the
    /// same cluster ID has. `current` must come from a linearizable read that started after the head was read.
    pub async fn conflicts_with(&self, connection: &Connection, current: i64) -> Result<bool, SourceError> {
        if current < self.segment.header.end.revision {
            return Ok(true);
        }
        let Some(put) = &self.last_put else { return Ok(false) };
        let request = RangeRequest {
            key: put.key.clone(),
            revision: put.mod_revision,
            serializable: true,
            ..RangeRequest::default()
        };
        match connection.call(request).await {
            Ok(response) => Ok(response.kvs != [put.into()]),
            // The revision is compacted, which proves nothing.
            Err(SourceError::Client(client::Error::Refused(status))) if status.code() == Code::OutOfRange => {
                Ok(false)
            }
            Err(error) => Err(error),
        }
    }

    /// Waits for as long as a busy writer needs for its next segment, and returns whether one has appeared.
    pub fn is_advancing(&self, archive: &Archive) -> Result<bool, backup::Error> {
        let started = Instant::now();
        while !archive.has_segment(self.segment.timeline, self.segment.number + 1)? {
            if started.elapsed() >= FOLLOWER_STALL {
                return Ok(false);
            }
            thread::park_timeout(POLL_INTERVAL);
        }
        Ok(true)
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
            let barrier = runtime.block_on(connection.barrier())?;
            if runtime.block_on(self.conflicts_with(connection, barrier.revision))? {
                return Ok(self.segment);
            }
            // The value may be large, so compare it only once.
            self.last_put = None;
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
            match archive.fetch_segment(timeline, number) {
                Ok(fetched) => {
                    let segment = Segment { number: newest, ..fetched.segment.clone() };
                    let last_put =
                        last_put(archive, fetched).or_else(|error| error.into_defect().map(|_| None))?;
                    return Ok(Some(Self { segment, is_damaged: number < newest, last_put }));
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

/// Returns the last put in a segment or, if that segment is empty, in the last one with entries since the latest gap.
fn last_put(archive: &Archive, mut fetched: FetchedSegment) -> Result<Option<KeyValue>, backup::Error> {
    let Segment { timeline, header, .. } = &fetched.segment;
    if let Some(number) = header.entries_in.filter(|number| *number >= header.run) {
        fetched = archive.fetch_segment(*timeline, number)?;
    }
    let entries = archive.unpack(fetched)?.1.into_iter().rev();
    let mut effects = entries
        .flat_map(|(_, mut effects)| std::iter::from_fn(move || records::take_effect(&mut effects).ok()));
    Ok(effects.find_map(|effect| match effect {
        Effect::Change(change) if !change.tombstone => KeyValue::decode(&*change.pair).ok(),
        _ => None,
    }))
}
