//! Timestamps applied entries and buffers them for the backup writer. Raft entries carry no time, so a member records
//! when it applies them. That timestamp is *reliable* only if the entry cannot have been acknowledged much earlier,
//! which it may have been when a member catches up after a restart or a partition.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::buffer::EntryBuffer;
use super::clock::{ClockReading, SteadyClock};
use super::{BackupHost, Error};
use crate::backup::RestorePoint;
use crate::base::ids::{LogIndex, LogPosition, Revision, Term};
use crate::pipeline::apply::AppliedEffects;
use crate::pipeline::consensus::ConsensusError;

/// The timestamps that a follower gives to applied entries are reliable only if it has completed a linearizable read
/// this recently, which bounds how late they can be.
const CONTACT_LIMIT: Duration = Duration::from_secs(3);

pub(crate) struct Recorder {
    pub(super) host: Arc<dyn BackupHost>,
    pub(super) buffer: EntryBuffer,
    replayed_through: LogIndex,
    /// Shared by `apply` and the backup threads, which hold the lock only to take a reading.
    clock: Mutex<SteadyClock>,
    /// The uptime at which this member's last successful read barrier (the wait of a linearizable read) started. The
    /// member has applied all entries committed before then.
    caught_up_at: Mutex<Option<Duration>>,
}

/// The state of a member at startup, from which the backup recorder continues.
pub(crate) struct RecorderStart {
    pub position: LogPosition,
    pub revision: Revision,
    /// The last index in the raft log at startup. Entries up to it are replayed, so their timestamps are unreliable.
    pub replayed_through: LogIndex,
}

/// The time at which a batch of entries is applied, and the facts that determine whether that timestamp is reliable.
#[derive(Clone, Copy)]
pub(crate) struct BatchStamp {
    clock: ClockReading,
    is_in_contact: bool,
    leader_term: Option<Term>,
}

impl Recorder {
    pub(super) fn new(host: Arc<dyn BackupHost>, start: &RecorderStart, capacity: usize) -> Self {
        let time = host.time_of_day();
        Self {
            buffer: EntryBuffer::new(RestorePoint::new(start.position, start.revision, time), capacity),
            replayed_through: start.replayed_through,
            clock: Mutex::new(SteadyClock::new(time, host.uptime())),
            caught_up_at: Mutex::new(None),
            host,
        }
    }

    /// Takes the timestamp for the next batch of entries. `apply` must call this before it responds to clients, so that
    /// a restore to a given time includes every write acknowledged by then.
    pub fn stamp(&self) -> BatchStamp {
        let caught_up_at = *self.caught_up_at.lock();
        let is_in_contact = caught_up_at.is_some_and(|at| self.host.uptime() <= at + CONTACT_LIMIT);
        BatchStamp { clock: self.now(), is_in_contact, leader_term: self.host.leader_term() }
    }

    pub fn record(&self, effects: &AppliedEffects, stamp: BatchStamp) {
        self.buffer.push(effects, stamp.clock.time, |entry| {
            // A leader applies entries of its own term as soon as they are committed, so their timestamps are reliable
            // even if it has not recently confirmed that it is up to date.
            let is_fresh = stamp.is_in_contact || stamp.leader_term == Some(entry.term);
            stamp.clock.is_reliable && is_fresh && entry.index > self.replayed_through
        });
    }

    /// Drops the buffered entries and continues at `position`, because the member has installed a snapshot from the
    /// leader.
    pub fn skip_to(&self, position: LogPosition, revision: Revision) {
        self.buffer.restart_at(RestorePoint::new(position, revision, self.now().time));
    }

    /// Confirms, as a linearizable read does, that this member has applied all committed entries. The timestamps that a
    /// follower gives to entries stay reliable only if this succeeds at least every 3 seconds (`CONTACT_LIMIT`).
    pub fn confirm_contact(&self) {
        if let Err(error) = self.catch_up() {
            tracing::debug!(%error, "the backup has no contact with a leader");
        }
    }

    /// Records that the buffer has every entry that was committed before the uptime `started`.
    pub fn record_contact(&self, started: Duration) {
        let at = &mut *self.caught_up_at.lock();
        *at = Some(started).max(*at);
    }

    /// Waits until a burst of entries has been recorded, or `timeout` has elapsed.
    pub fn wait_for_entries(&self, timeout: Duration) {
        self.buffer.wait(timeout);
    }

    pub(super) fn now(&self) -> ClockReading {
        self.clock.lock().read(self.host.time_of_day(), self.host.uptime())
    }

    /// Waits until every entry that was committed before this call has been added to the buffer. Returns the applied
    /// index.
    pub(super) fn catch_up(&self) -> Result<u64, Error> {
        let started = self.host.uptime();
        let applied = self.host.catch_up()?;
        // The apply thread reports entries as applied before it adds them to the backup buffer, so the last ones may
        // not have arrived there yet.
        while self.buffer.end().index < applied {
            if !self.buffer.wait(Duration::from_millis(1)) {
                return Err(ConsensusError::Stopped.into());
            }
        }
        self.record_contact(started);
        Ok(applied)
    }
}
