//! Feeds the backup writer's buffer from one watch, as `apply` does in a member. Each revision becomes one entry, whose
//! index is a counter and whose term is 0. A linearizable read every second proves that the watch is current.

use std::collections::HashSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::connection::{Barrier, Connection};
use super::error::SourceError;
use super::health::Health;
use super::leases::KnownLeases;
use super::watch::{KeyWatch, MAX_BACKLOG, SMALL_BACKLOG, WatchedRevision};
use crate::backup::{RestorePoint, SegmentAuthor};
use crate::base::ids::{LogIndex, LogPosition, Revision, Term};
use crate::cluster::backup_writer::{Recorder, uptime};
use crate::pipeline::apply::{AppliedEffects, AppliedEntry};
use crate::storage::{Table, TableWrite};

const BARRIER_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct Feed {
    pub connection: Arc<Connection>,
    /// Identifies the segments with this feed's entries. Each feed has its own, because an upload that arrives late may
    /// hold an earlier feed's entries under the same indexes.
    pub author: SegmentAuthor,
    recorder: Arc<Recorder>,
    state: watch::Sender<State>,
    is_catching_up: AtomicBool,
}

struct State {
    /// The position and revision of the last recorded entry.
    position: LogPosition,
    revision: i64,
    /// The keys of the lease rows that were recorded since a snapshot was requested, or `None` without such a request.
    recent_leases: Option<HashSet<Bytes>>,
    /// A closed feed records nothing, because the buffer may already belong to the next one.
    is_closed: bool,
}

impl Feed {
    /// Empties the buffer of `recorder`, and continues it after `start`.
    pub fn new(connection: Arc<Connection>, recorder: Arc<Recorder>, start: RestorePoint) -> Self {
        let position = LogPosition { index: LogIndex(start.index), term: Term(0) };
        recorder.skip_to(position, Revision(start.revision));
        let state = State { position, revision: start.revision, recent_leases: None, is_closed: false };
        let author = SegmentAuthor { member: SegmentAuthor::FOLLOWER_MEMBER, incarnation: rand::random() };
        Self { connection, author, recorder, state: watch::Sender::new(state), is_catching_up: true.into() }
    }

    /// Records the revisions of `watch` until it fails or the feed is closed. Returns the reason.
    pub async fn run(self: Arc<Self>, watch: KeyWatch, health: Arc<Health>) -> SourceError {
        let Err(error) = tokio::select! {
            failed = self.record_watch(watch) => failed,
            failed = self.confirm_periodically(&health) => failed,
            () = self.closed() => Err(SourceError::WatchEnded),
        };
        self.close();
        error
    }

    pub fn close(&self) {
        self.state.send_modify(|state| state.is_closed = true);
    }

    pub fn is_closed(&self) -> bool {
        self.state.borrow().is_closed
    }

    pub async fn closed(&self) {
        drop(self.state.subscribe().wait_for(|state| state.is_closed).await);
    }

    /// Returns the index of the last recorded entry.
    pub fn index(&self) -> u64 {
        self.state.borrow().position.index.0
    }

    /// Returns whether the watch has yet to receive a backlog. If it ends meanwhile, that backlog may be the cause.
    pub fn is_catching_up(&self) -> bool {
        self.is_catching_up.load(Ordering::Relaxed)
    }

    /// Waits until every write that was acknowledged before this call is recorded.
    pub async fn catch_up(&self) -> Result<Barrier, SourceError> {
        tokio::select! {
            biased;
            () = self.closed() => Err(SourceError::WatchEnded),
            reached = self.reach_barrier() => reached,
        }
    }

    /// Starts noting which leases are recorded. Must be called before a snapshot is requested, and be followed by
    /// `correct_rows`.
    pub fn track_leases(&self) {
        self.state.send_modify(|state| state.recent_leases = Some(HashSet::new()));
    }

    /// Records an entry with the changes to leases, users and roles that a snapshot has revealed. The feed must have
    /// reached the snapshot's revision. Leases that were recorded since `track_leases` are left as they are: the
    /// snapshot may predate them, and removing one would leave its keys without a lease.
    pub fn correct_rows(&self, mut rows: Vec<TableWrite>) {
        self.state.send_modify(|state| {
            let recent = state.recent_leases.take().unwrap_or_default();
            rows.retain(|row| row.table != Table::Lease || !recent.contains(&row.key));
            if !state.is_closed && !rows.is_empty() {
                let entries = vec![state.next_entry(state.revision, rows.len())];
                let rows = rows.into_iter().map(|row| (Revision(state.revision), row)).collect();
                self.recorder
                    .record(&AppliedEffects { entries, changes: Vec::new(), rows }, self.recorder.stamp());
            }
        });
    }

    async fn record_watch(&self, mut watch: KeyWatch) -> Result<Infallible, SourceError> {
        let mut leases = KnownLeases::default();
        let mut last = self.state.borrow().revision;
        loop {
            let batch = watch.next_batch().await?;
            // Every revision changes a key, so a skipped revision means that the watch has lost events.
            for &WatchedRevision { revision: found, .. } in &batch {
                if last.checked_add(1) != Some(found) {
                    return Err(SourceError::OutOfOrder { last, found });
                }
                last = found;
            }
            // During the lookups, further events wait in the stream's flow control window.
            let rows = leases.rows_for(&batch, &self.connection).await?;
            self.state.send_modify(|state| self.record(state, batch, rows));
        }
    }

    fn record(&self, state: &mut State, batch: Vec<WatchedRevision>, rows: Vec<(Revision, TableWrite)>) {
        if state.is_closed {
            return;
        }
        if let Some(recent) = &mut state.recent_leases {
            recent.extend(rows.iter().map(|(_, row)| row.key.clone()));
        }
        let mut effects = AppliedEffects { rows, ..AppliedEffects::default() };
        for WatchedRevision { revision, changes } in batch {
            let rows = effects.rows.partition_point(|(needed_at, _)| needed_at.0 <= revision);
            effects.entries.push(state.next_entry(revision, rows));
            effects.changes.extend(changes.into_iter().map(|change| change.stored));
        }
        self.recorder.record(&effects, self.recorder.stamp());
    }

    async fn confirm_periodically(&self, health: &Health) -> Result<Infallible, SourceError> {
        loop {
            let barrier = self.reach_barrier().await?;
            self.recorder.record_contact(barrier.started);
            health.add_barrier(barrier);
            sleep(BARRIER_INTERVAL.saturating_sub(uptime().saturating_sub(barrier.started))).await;
        }
    }

    async fn reach_barrier(&self) -> Result<Barrier, SourceError> {
        let mut state = self.state.subscribe();
        let last = state.borrow().revision;
        let barrier = self.connection.barrier().await?;
        if barrier.revision < last {
            return Err(SourceError::OutOfOrder { last, found: barrier.revision });
        }
        let max_silence = KeyWatch::max_silence(&self.connection);
        loop {
            let backlog = barrier.revision.saturating_sub(state.borrow_and_update().revision);
            if backlog <= 0 {
                self.is_catching_up.store(false, Ordering::Relaxed);
                return Ok(barrier);
            }
            self.is_catching_up.fetch_or(backlog > SMALL_BACKLOG, Ordering::Relaxed);
            // A burst of writes may briefly be in transit. A lasting backlog is one that etcd reads from its database.
            if backlog > MAX_BACKLOG && uptime() >= barrier.started + BARRIER_INTERVAL {
                return Err(SourceError::Backlog(backlog));
            }
            if timeout(max_silence, state.changed()).await.is_err() {
                return Err(SourceError::Stalled(max_silence));
            }
        }
    }
}

impl State {
    fn next_entry(&mut self, revision: i64, rows: usize) -> AppliedEntry {
        self.position.index.0 += 1;
        self.revision = revision;
        AppliedEntry { position: self.position, revision: Revision(revision), rows }
    }
}
