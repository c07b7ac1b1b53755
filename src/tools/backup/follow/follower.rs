//! The main loop of `decklog backup follow`. Each connection starts by reading the head from the backup target, so a
//! restart, a change of endpoint and a takeover from another process all run the same code.

mod session;

use std::sync::Arc;
use std::thread;
use std::time::Duration;

use super::connection::{Connection, Connector};
use super::error::SourceError;
use super::full_backup::FullBackups;
use super::head::{Head, Listing};
use super::host::ClientHost;
use super::resume::{NOTHING_TO_COMPARE, SavedHistory, Verdict};
use super::waiting::{self, WaitOutcome};
use super::watch::{KeyWatch, SMALL_BACKLOG};
use super::{Context, Error};
use crate::backup::{REVISION_STEP, RestorePoint, SegmentAuthor, SourceState};
use crate::base::ids::{ClusterId, LogIndex, LogPosition, Revision};
use crate::cluster::backup_writer::{
    AppenderParts, Continuation, MemberLineage, RecorderStart, SegmentAppender,
};
use crate::server::process;

/// Memory for the writes that are not yet saved, and for the segment that is being uploaded.
const MEMORY_BYTES: usize = 88 << 20;
const MIN_RECONNECT_PAUSE: Duration = Duration::from_millis(100);
const MAX_RECONNECT_PAUSE: Duration = Duration::from_secs(3);

struct Follower {
    context: &'static Context,
    host: Arc<ClientHost>,
    appender: SegmentAppender,
    full_backups: FullBackups,
    /// The author of the last segment that this process wrote, or of the head that it is taking over. A head by any
    /// other author means that another process may be writing the backup.
    own_author: Option<SegmentAuthor>,
    /// Whether this process has written a segment since it last waited for another one.
    has_written: bool,
    /// Whether this process has yet to write a segment or wait for another writer. Until then, a failure of the target
    /// probably means a wrong setting, so it ends the process instead of being retried.
    is_starting: bool,
    /// Whether the next watch may request the revisions since the head. After one failed attempt, the backup continues
    /// with a gap: etcd loads the whole backlog into memory, so retries could crash one member after another.
    may_catch_up: bool,
    reconnect_pause: Duration,
}

/// A newly opened watch, and the position in the backup at which its revisions will be saved.
struct Resumption {
    continuation: Continuation,
    /// The restore point just before the watch's next revision.
    start: RestorePoint,
    watch: KeyWatch,
    source: SourceState,
}

/// Writes the backup until the process is stopping. Fails only at startup, or if the endpoint renames keys.
pub(super) fn run(context: &'static Context, mut connector: Connector) -> Result<(), Error> {
    let connection = context.runtime.block_on(connector.connect())?;
    context.runtime.block_on(connection.check_root_role())?;
    Listing::read(context, connection.cluster())?;
    context.archive.check_exclusive()?;
    context.runtime.spawn(context.health.clone().warn_while_stale());
    let mut follower = Follower::new(context, connection.cluster());
    let mut connected = Ok(connection);
    loop {
        let Err(error) = connected.and_then(|connection| follower.follow(&connection));
        if matches!(error, Error::Source(SourceError::TooLarge)) {
            follower.may_catch_up = false;
        }
        let monitor = &follower.appender.monitor;
        match error {
            _ if context.check_running().is_err() => return Ok(()),
            Error::OtherWriter => follower.resign(),
            Error::RenamedKeys => return Err(error),
            Error::Source(_) => monitor.report_failure("cannot follow the cluster; reconnecting", &error),
            _ if follower.is_starting => return Err(error),
            _ => monitor.report_failure("cannot write the backup; retrying", &error),
        }
        thread::park_timeout(follower.reconnect_pause);
        follower.reconnect_pause = MAX_RECONNECT_PAUSE.min(follower.reconnect_pause * 2);
        connected = context.runtime.block_on(connector.connect()).map_err(Error::from);
    }
}

impl Follower {
    fn new(context: &'static Context, cluster: u64) -> Self {
        let host = Arc::new(ClientHost::new(context.runtime.clone(), context.health.clone()));
        let appender = SegmentAppender::new(AppenderParts {
            archive: context.archive.clone(),
            retention: context.flags.backup_keep,
            cluster: ClusterId(cluster),
            // Never mark a new timeline as superseding an older one. Otherwise, if the source lost its data, a restore
            // would choose the empty timeline by default.
            lineage: MemberLineage::default(),
            host: host.clone(),
            metrics: context.health.writer_metrics.clone(),
            start: RecorderStart {
                position: LogPosition::default(),
                revision: Revision(0),
                replayed_through: LogIndex(0),
            },
            memory: MEMORY_BYTES,
        });
        Self {
            context,
            host,
            full_backups: FullBackups::new(context, appender.monitor.clone()),
            appender,
            own_author: None,
            has_written: false,
            is_starting: true,
            may_catch_up: true,
            reconnect_pause: MIN_RECONNECT_PAUSE,
        }
    }

    /// Writes the backup from `connection` until an error or a shutdown interrupts it.
    fn follow(&mut self, connection: &Arc<Connection>) -> Result<!, Error> {
        let listing = self.wait_for_other_writer(connection)?;
        let resumption = self.resume(connection, listing)?;
        self.write(connection, resumption)
    }

    /// Returns the backup's listing once no other process is writing this cluster's newest timeline.
    fn wait_for_other_writer(&mut self, connection: &Arc<Connection>) -> Result<Listing, Error> {
        let mut outcome = None;
        loop {
            self.context.health.forget_revisions();
            self.appender.check_mounted()?;
            let listing = Listing::read(self.context, connection.cluster())?;
            let head = match (&listing.head, outcome) {
                (Some(head), Some(WaitOutcome::Foreign(timeline))) if timeline == head.segment.timeline => {
                    warn_about_other_history(head);
                    return Ok(Listing { head: None, ..listing });
                }
                (Some(head), Some(WaitOutcome::Stopped(digest))) if digest == head.segment.digest => {
                    return Ok(listing);
                }
                (Some(head), _) if self.must_wait_for(head) => head.clone(),
                _ => return Ok(listing),
            };
            // Once the appender has recorded a head, it reports the start of another timeline as a fault. Do not record
            // a member's head, because this command always starts a new timeline after one.
            if head.segment.is_by_follower() {
                self.appender.record_head(&head.segment);
            }
            self.resign();
            let writer = if head.segment.is_by_follower() { "decklog backup follow" } else { "a member" };
            tracing::info!(
                writer,
                timeline = head.segment.timeline,
                "waiting while another process writes the backup"
            );
            outcome = Some(waiting::wait(self.context, connection, head)?);
        }
    }

    /// Checks whether to wait for the writer of `head` to stop before opening a watch. A starting process does not wait
    /// for another backup follower here, because that is probably its stopped predecessor, and the backlog could
    /// meanwhile grow too large to catch up on. It waits before its first segment instead.
    fn must_wait_for(&self, head: &Head) -> bool {
        !head.segment.is_by_follower() || (!self.is_starting && head.segment.header.author != self.own_author)
    }

    /// Opens a watch, and decides whether it continues the head directly, follows a gap, or starts a new timeline.
    fn resume(&mut self, connection: &Arc<Connection>, listing: Listing) -> Result<Resumption, Error> {
        let runtime = &self.context.runtime;
        let barrier = runtime.block_on(connection.barrier())?;
        let state = runtime.block_on(connection.state_after(barrier))?;
        let source = state.unwrap_or_default();
        let mut continuation = Continuation::NewTimeline { timeline: listing.next_timeline, ancestor: None };
        // A member's timeline cannot be continued: its entries have raft indexes and terms, which a watch lacks.
        if let Some(head) = listing.head.filter(|head| head.segment.is_by_follower()) {
            self.appender.record_head(&head.segment);
            self.own_author = head.segment.header.author;
            let start = head.segment.header.end;
            match self.compare(connection, &head, state)? {
                Verdict::Same(watch) => {
                    return Ok(Resumption {
                        continuation: Continuation::Unbroken(head.segment),
                        start,
                        watch: *watch,
                        source,
                    });
                }
                Verdict::Gap(reason) => {
                    if !self.has_written {
                        waiting::wait_before_gap(self.context, &head)?;
                    }
                    tracing::warn!(
                        reason,
                        last_saved_revision = start.revision,
                        "cannot continue the backup without a gap"
                    );
                    continuation = Continuation::AfterGap(head.segment);
                }
                Verdict::Different => warn_about_other_history(&head),
            }
        }
        let revision = runtime.block_on(connection.barrier())?.revision;
        let watch = runtime.block_on(KeyWatch::open(connection, revision.saturating_add(1)))?;
        let index = continuation.previous().map_or(0, |previous| previous.header.end.index) + 1;
        Ok(Resumption {
            continuation,
            start: RestorePoint { index, revision, ..RestorePoint::default() },
            watch,
            source,
        })
    }

    /// Decides whether the source still has the history that the backup holds up to `head`. `state` must have been read
    /// after `head`, or an outdated raft index could be mistaken for a restore.
    fn compare(
        &mut self,
        connection: &Arc<Connection>,
        head: &Head,
        state: Option<SourceState>,
    ) -> Result<Verdict, Error> {
        let Context { archive, runtime, .. } = self.context;
        let saved = SavedHistory::read(archive, &head.segment)?;
        let current = runtime.block_on(connection.barrier())?.revision;
        let backlog = current.saturating_sub(head.segment.header.end.revision);
        // Only a restore raises the revision this far. The restored cluster may be a recovery test, whose writes must
        // not enter the original's timeline.
        let is_bumped = backlog >= REVISION_STEP / 2;
        // A restore also resets the raft index. That reveals a restore with a small revision bump, unless the restored
        // cluster's index has already caught up with the saved one.
        let states = head.segment.header.source.zip(state);
        let is_reset = states.is_some_and(|(saved, state)| state.raft_index < saved.raft_index);
        let is_unchanged =
            backlog == 0 && states.is_some_and(|(saved, state)| state.raft_term == saved.raft_term);
        Ok(if backlog < 0 || is_bumped || is_reset {
            Verdict::Different
        } else if head.is_damaged {
            Verdict::Gap("the newest segment is damaged")
        } else if head.segment.key.is_none() && archive.key_id().is_some() {
            Verdict::Gap("encryption starts with a new full backup")
        } else if !self.may_catch_up
            || (backlog > SMALL_BACKLOG && !waiting::claim_catch_up(self.context, head)?)
        {
            Verdict::Gap("an earlier watch has failed to catch up")
        } else {
            self.may_catch_up = backlog == 0;
            match runtime.block_on(saved.compare(connection, current))? {
                // If an idle cluster's last write was a deletion, compaction may have left no event to compare. Accept
                // an unchanged revision and raft term instead, or every reconnect would leave a gap.
                Verdict::Gap(NOTHING_TO_COMPARE) if is_unchanged => Verdict::Same(Box::new(
                    runtime.block_on(KeyWatch::open(connection, current.saturating_add(1)))?,
                )),
                verdict => verdict,
            }
        })
    }

    /// Gives up the role of writer and resets its state, because another process has continued the backup.
    fn resign(&mut self) {
        self.own_author = None;
        self.has_written = false;
        self.context.health.old_users.set(0);
        self.may_catch_up = true;
        self.appender.maintenance.resign();
        self.report_progress();
    }

    /// Records that both the source and the target work. The first call ends the startup, and notifies systemd.
    fn report_progress(&mut self) {
        self.reconnect_pause = MIN_RECONNECT_PAUSE;
        if std::mem::take(&mut self.is_starting) {
            let Context { flags, location, archive, .. } = self.context;
            let key = archive.key_id().unwrap_or("none");
            let keep = humantime::format_duration(flags.backup_keep);
            tracing::info!(to = %location, %keep, key, "started the continuous backup");
            process::notify_ready(std::env::var("NOTIFY_SOCKET").ok().as_deref());
        }
    }
}

fn warn_about_other_history(head: &Head) {
    tracing::warn!(
        timeline = head.segment.timeline,
        last_saved_revision = head.segment.header.end.revision,
        "the cluster's history differs from the backup, so it was restored, reverted or emptied, or the backup of a \
         clone uses the same target"
    );
}
