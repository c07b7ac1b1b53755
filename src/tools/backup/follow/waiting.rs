//! Waits while another process writes this cluster's newest timeline. That process may be following a clone or a
//! restored copy with the same cluster ID. Taking over its timeline would mix two histories, so the waiting process
//! keeps checking that the segments describe its own cluster.

use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use super::connection::{Barrier, Connection};
use super::head::Head;
use super::resume::{SavedHistory, Verdict};
use super::watch::SMALL_BACKLOG;
use super::{Context, Error};
use crate::cluster::backup_writer::uptime;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A backup follower saves a segment every 3 s even when idle, so it counts as stopped after this long without one.
pub(super) const FOLLOWER_STALL: Duration = Duration::from_secs(6);
/// Members save a segment at least every minute, so they count as stopped after this long without one.
const MEMBER_STALL: Duration = Duration::from_secs(75);
/// Another process's catch-up counts as failed if no segment appears for this long. This must exceed `FOLLOWER_STALL`,
/// for which a starting process waits before its first segment, or a successful catch-up could end in a gap.
const CATCH_UP_STALL: Duration = Duration::from_secs(15);
/// How often the revisions in new segments are compared with the cluster.
const COMPARISON_INTERVAL: Duration = Duration::from_secs(15);
/// The writer is *behind* once this many of its new segments end below a revision that the cluster had reached before
/// they appeared. One such segment is normal, because its upload may have started earlier.
const MAX_MISSES: u32 = 2;
/// A writer that stays behind for this long is assumed to follow another cluster. A shorter lag is normal after an
/// outage of the target.
const MAX_LAG: Duration = Duration::from_secs(60);

pub(super) enum WaitOutcome {
    /// The writer has stopped after the segment with this digest.
    Stopped(String),
    /// The timeline with this number does not follow this process's cluster, which needs a new one.
    Foreign(u64),
}

/// Polls for segments after `head` until their writer stops or turns out to back up another history. Meanwhile,
/// `/readyz` of this process succeeds for as long as those segments are current.
pub(super) fn wait(
    context: &Context,
    connection: &Arc<Connection>,
    mut head: Head,
) -> Result<WaitOutcome, Error> {
    let Context { archive, health, runtime, .. } = context;
    let foreign = WaitOutcome::Foreign(head.segment.timeline);
    let mut lag = Lag { awaited: runtime.block_on(connection.barrier())?, misses: 0 };
    let mut advanced_at = Instant::now();
    let mut next_comparison = advanced_at;
    let mut compared_revision = 0;
    let mut run_with_full_backup = None;
    loop {
        context.check_running()?;
        // Measure before the poll, so that a slow target or a pause of this process does not count as a stall.
        let stalled_for = advanced_at.elapsed();
        let has_advanced = head.advance(archive)?;
        let revision = head.segment.header.end.revision;
        // This barrier starts after the head was written, so a lower revision proves that the histories differ.
        let barrier = runtime.block_on(connection.barrier())?;
        if barrier.revision < revision {
            return Ok(foreign);
        }
        let max_stall = if head.segment.is_by_follower() { FOLLOWER_STALL } else { MEMBER_STALL };
        if has_advanced {
            advanced_at = Instant::now();
            lag.add_segment(revision, barrier);
        } else if stalled_for >= max_stall {
            return Ok(if lag.is_behind() { foreign } else { WaitOutcome::Stopped(head.segment.digest) });
        }
        if lag.is_behind() && uptime() >= lag.awaited.started + MAX_LAG {
            return Ok(foreign);
        }
        // Comparing events makes etcd load every later revision into memory, so compare only if there are few. If the
        // cluster is busier than that, the revision checks above reveal a clone.
        let is_recent = has_advanced && barrier.revision.saturating_sub(revision) <= SMALL_BACKLOG;
        if is_recent && revision > compared_revision && advanced_at >= next_comparison {
            let saved = SavedHistory::read(archive, &head.segment)?.after(compared_revision);
            if let Verdict::Different = runtime.block_on(saved.compare(connection, barrier.revision))? {
                return Ok(foreign);
            }
            compared_revision = revision;
            next_comparison = Instant::now() + COMPARISON_INTERVAL;
        }
        if run_with_full_backup != Some(head.segment.header.run) {
            run_with_full_backup = archive.full_backup_before(&head.segment)?.map(|found| found.header.run);
        }
        health.set_restorable(run_with_full_backup.map(|_| revision));
        health.add_barrier(barrier);
        thread::park_timeout(POLL_INTERVAL);
    }
}

/// Claims the one attempt to request the revisions after `head`, and returns `true` on success. Repeated attempts could
/// exhaust the memory of several members. If the attempt is already claimed, waits for its segment, and returns `false`
/// if none appears.
///
/// # Errors
/// `OtherWriter` if another process continues the backup meanwhile.
pub(super) fn claim_catch_up(context: &Context, head: &Head) -> Result<bool, Error> {
    if context.archive.claim_catch_up(head.segment.timeline, head.segment.number)? {
        return Ok(true);
    }
    tracing::info!("waiting while another process may be catching up");
    expect_no_segment(context, head, CATCH_UP_STALL).map(|()| false)
}

/// Waits for the writer of `head` to save another segment, before this process leaves a gap. That writer may have
/// seemed stopped only because the target refused writes, and may hold all missing revisions in its buffer. The wait
/// starts after a write to the target (the catch-up claim) has shown that it works again.
///
/// # Errors
/// `OtherWriter` if another process continues the backup meanwhile.
pub(super) fn wait_before_gap(context: &Context, head: &Head) -> Result<(), Error> {
    context.archive.claim_catch_up(head.segment.timeline, head.segment.number)?;
    expect_no_segment(context, head, FOLLOWER_STALL)
}

fn expect_no_segment(context: &Context, head: &Head, duration: Duration) -> Result<(), Error> {
    let started = Instant::now();
    while started.elapsed() < duration {
        thread::park_timeout(POLL_INTERVAL);
        context.check_running()?;
        if context.archive.has_segment(head.segment.timeline, head.segment.number + 1)? {
            return Err(Error::OtherWriter);
        }
    }
    Ok(())
}

/// Tracks whether another process's segments keep up with this process's cluster.
struct Lag {
    /// The barrier whose revision the writer's next segment should reach.
    awaited: Barrier,
    /// The number of segments since `awaited` that have not reached its revision.
    misses: u32,
}

impl Lag {
    /// Records a new segment that ends at `revision`. `barrier` is the first barrier after that segment appeared.
    fn add_segment(&mut self, revision: i64, barrier: Barrier) {
        if revision >= self.awaited.revision {
            *self = Self { awaited: barrier, misses: 0 };
        } else {
            self.misses += 1;
        }
    }

    fn is_behind(&self) -> bool {
        self.misses >= MAX_MISSES
    }
}
