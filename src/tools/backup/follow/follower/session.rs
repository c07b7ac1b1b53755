//! Writes the segments and full backups of one feed. The feed keeps running while the target is unavailable, so an
//! outage leaves a gap only if the buffer overflows.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use super::{Follower, Resumption};
use crate::backup::{self, Segment};
use crate::cluster::backup_writer::{self, Continuation, Goal, SAVE_INTERVAL, TICK, uptime};
use crate::tools::backup::follow::connection::Connection;
use crate::tools::backup::follow::error::{Error, SourceError};
use crate::tools::backup::follow::feed::Feed;
use crate::tools::backup::follow::waiting::FOLLOWER_STALL;

const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// The progress of saving the revisions of one watch.
struct Session<'a> {
    follower: &'a mut Follower,
    feed: Arc<Feed>,
    continuation: Continuation,
    /// The uptime at which the last successful save started. `None` before the first one.
    saved_at: Option<Duration>,
    /// Whether the last save failed. Its segments may exist nevertheless, for example if only a response was lost.
    is_in_doubt: bool,
}

impl Follower {
    /// Saves the revisions of a watch until it ends, another process takes over, or this process is stopping.
    pub(super) fn write(&mut self, connection: &Arc<Connection>, resumption: Resumption) -> Result<!, Error> {
        let Resumption { continuation, start, watch, source } = resumption;
        let context = self.context;
        let full_backup =
            continuation.head().map_or(Ok(None), |head| context.archive.full_backup_before(head))?;
        // Clear the monitor's flag if no full backup is listed, but never set it here: this process may already know
        // that the listed one is damaged.
        if let Some(full_backup) = &full_backup {
            context.health.set_full_backup(full_backup);
        } else {
            self.appender.monitor.set_has_full_backup(false);
            context.health.set_restorable(None);
        }
        self.appender.maintenance.invalidate_inspection();
        let feed = Arc::new(Feed::new(connection.clone(), self.appender.recorder.clone(), start, source));
        self.host.attach(&feed);
        let task = context.runtime.spawn(feed.clone().run(watch, context.health.clone()));
        self.full_backups.check_for_changes(&feed, continuation.head());
        match continuation.head().map(|head| context.archive.recent_guesses(head)).transpose() {
            Ok(guesses) => feed.repeat_lookups(guesses.unwrap_or_default()),
            Err(error) => self.appender.monitor.report_failure("cannot read the last saved leases", &error),
        }
        let mut session =
            Session { follower: self, feed: feed.clone(), continuation, saved_at: None, is_in_doubt: false };
        let result = session.run();
        let Session { continuation, .. } = session;
        context.health.writing.set(0);
        feed.close();
        self.may_catch_up = !feed.is_catching_up();
        // If the feed ended before it caught up, its backlog may have crashed the member. Claim the catch-up in the
        // target, so that other processes do not crash further members with the same request.
        if let Some(head) = continuation.previous().filter(|_| !self.may_catch_up)
            && let Err(error) = context.archive.claim_catch_up(head.timeline, head.number)
        {
            self.appender.monitor.report_failure("cannot record a failed catch-up", &error);
        }
        self.full_backups.discard_snapshot();
        let reason = context.runtime.block_on(task).expect("a panic aborts the process");
        result.and(Err(reason.into()))
    }
}

impl Session<'_> {
    /// Returns `Ok` once the watch has ended or the process is stopping.
    fn run(&mut self) -> Result<(), Error> {
        // The head's writer may still be running, so give it time to save its next segment first. Displacing it would
        // cancel its snapshot download. Worse, if this process follows a clone of the cluster, the clone's writes would
        // enter the original's timeline.
        if self.follower.is_starting && self.continuation.head().is_some() {
            self.follower.context.runtime.block_on(async { sleep(FOLLOWER_STALL).await });
        }
        while !self.feed.is_closed() && self.follower.context.check_running().is_ok() {
            if uptime() >= self.follower.appender.not_before
                && let Err(error) = self.step()
            {
                self.handle_failure(error)?;
            }
            self.follower.appender.recorder.wait_for_entries(TICK);
        }
        // Save the buffered entries, because the source may never come back. At shutdown, the watch is still open, so
        // first wait for the remaining writes and lease TTLs.
        self.follower.context.runtime.block_on(self.feed.finish_lookups());
        let goal = self.follower.appender.confirmed_goal();
        if self.continuation.head().is_some() && (goal.is_ok() || self.feed.index() > self.saved_index()) {
            let goal = goal.unwrap_or_else(|_ended| self.follower.appender.buffered_goal());
            match self.save(goal) {
                Ok(_) | Err(Error::OtherWriter | Error::Target(backup::Error::Exists(_))) => {}
                Err(error) => {
                    self.follower.appender.monitor.report_failure("cannot save the newest writes", &error)
                }
            }
        }
        Ok(())
    }

    /// Schedules a retry, or returns the error if this watch cannot continue the backup.
    fn handle_failure(&mut self, error: Error) -> Result<(), Error> {
        let appender = &mut self.follower.appender;
        match error {
            // Neither error needs handling here. If a segment already exists, the next save checks who created it. If
            // the watch has ended, the feed reports why.
            Error::Target(backup::Error::Exists(_)) | Error::Source(SourceError::WatchEnded) => {}
            Error::OtherWriter | Error::RenamedKeys => return Err(error),
            Error::Writer(backup_writer::Error::HeadLost(_) | backup_writer::Error::BackupMissing) => {
                self.follower.context.health.set_restorable(None);
                return Err(error);
            }
            _ if self.follower.is_starting => return Err(error),
            _ => {
                appender.monitor.report_failure("cannot write the backup; retrying", &error);
                // Retry within one save interval. After a longer pause, a waiting process would take over as soon as
                // the target recovers, and the writes in this process's buffer could be lost.
                let now = uptime();
                appender.not_before = appender.not_before.clamp(now + RETRY_PAUSE, now + SAVE_INTERVAL);
            }
        }
        Ok(())
    }

    fn step(&mut self) -> Result<(), Error> {
        let head = self.save_if_due()?;
        let Follower { context, appender, full_backups, .. } = &mut *self.follower;
        full_backups.poll(&head)?;
        let needs_full_backup = appender.needs_full_backup(&head)?;
        let has_full_backup = !appender.monitor.lacks_full_backup();
        context.health.set_restorable(has_full_backup.then_some(head.header.end.revision));
        if !needs_full_backup {
            return full_backups.request_after_change(&head);
        }
        // Save a segment before both the download and the upload of a full backup. That fails if another process has
        // taken over, so a former writer cannot start a redundant download or upload.
        if full_backups.has_snapshot() {
            let head = self.save_current()?;
            self.follower.full_backups.upload(&mut self.follower.appender, &head)?;
        } else if let Some(last) = full_backups.may_download(appender, &head)? {
            let head = self.save_current()?;
            self.follower.full_backups.download(self.feed.clone(), head, last)?;
        }
        Ok(())
    }

    /// Returns the newest segment, after writing one if that is due.
    fn save_if_due(&mut self) -> Result<Segment, Error> {
        let appender = &self.follower.appender;
        let Some((head, saved_at)) = self.continuation.head().zip(self.saved_at) else {
            let head = self.save_current()?;
            self.follower.context.health.writing.set(1);
            let endpoint = &self.feed.connection.endpoint;
            tracing::info!(
                endpoint,
                cluster = head.header.cluster,
                revision = head.header.end.revision,
                "following the cluster"
            );
            return Ok(head);
        };
        // Save empty segments as often as others, because waiting processes take over when no new segment appears.
        match appender.due_goal(uptime().saturating_sub(saved_at), SAVE_INTERVAL)? {
            Some(goal) => self.save(goal),
            None if self.is_in_doubt => self.save_current(),
            None => Ok(head.clone()),
        }
    }

    /// Saves every write that was acknowledged before this call.
    fn save_current(&mut self) -> Result<Segment, Error> {
        let goal = self.follower.appender.confirmed_goal()?;
        self.save(goal)
    }

    fn save(&mut self, goal: Goal) -> Result<Segment, Error> {
        if self.is_in_doubt {
            self.find_own_segments()?;
        }
        let started = uptime();
        self.is_in_doubt = true;
        let head = self.follower.appender.save(self.continuation.clone(), goal)?;
        self.is_in_doubt = false;
        self.saved_at = Some(started);
        self.continuation = Continuation::Unbroken(head.clone());
        self.follower.own_author = head.header.author;
        self.follower.has_written = true;
        self.follower.report_progress();
        Ok(head)
    }

    /// Advances past the segments that a failed save has created, for example if only a response was lost.
    ///
    /// # Errors
    /// `OtherWriter` if the next segment is not from this watch.
    fn find_own_segments(&mut self) -> Result<(), Error> {
        let appender = &mut self.follower.appender;
        loop {
            let next = self.continuation.next();
            if !appender.archive.has_segment(next.timeline, next.number)? {
                return Ok(());
            }
            match appender.archive.segment(next.timeline, next.number) {
                Ok(segment) if segment.header.author == Some(self.feed.author) => {
                    appender.record_saved(&segment, uptime());
                    self.continuation = Continuation::Unbroken(segment);
                }
                Err(error) if !error.is_defect() => return Err(error.into()),
                _ => return Err(Error::OtherWriter),
            }
        }
    }

    fn saved_index(&self) -> u64 {
        self.continuation.previous().map_or(0, |previous| previous.header.end.index)
    }
}
