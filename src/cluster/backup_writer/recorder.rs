//! Gives applied entries their times, and keeps them for the writer. A time is sure only if the entry cannot have been
//! acknowledged long before: a member also applies old entries, after a restart and after it was cut off.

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

/// A follower's times are sure if it had all committed entries within this time. So they are at most this late.
const CONTACT_LIMIT: Duration = Duration::from_secs(3);

pub(crate) struct Recorder {
    pub(super) host: Arc<dyn BackupHost>,
    pub(super) buffer: EntryBuffer,
    replayed_through: LogIndex,
    /// The locks are held only for a reading, which `apply` and the threads of the backup all take.
    clock: Mutex<SteadyClock>,
    /// The uptime at which this member last had all committed entries.
    caught_up_at: Mutex<Option<Duration>>,
}

/// The state of a member at its start.
pub(crate) struct RecorderStart {
    pub position: LogPosition,
    pub revision: Revision,
    /// The end of its raft log.
    pub replayed_through: LogIndex,
}

/// The circumstances under which entries are applied.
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

    /// `apply` calls this before it answers, so that a restore to a time has every write acknowledged by then.
    pub fn stamp(&self) -> BatchStamp {
        let caught_up_at = *self.caught_up_at.lock();
        let is_in_contact = caught_up_at.is_some_and(|at| self.host.uptime() <= at + CONTACT_LIMIT);
        BatchStamp { clock: self.now(), is_in_contact, leader_term: self.host.leader_term() }
    }

    pub fn record(&self, effects: &AppliedEffects, stamp: BatchStamp) {
        self.buffer.push(effects, stamp.clock.time, |entry| {
            // A leader applies the entries of its own term as soon as they are committed, so it needs no barrier.
            let is_fresh = stamp.is_in_contact || stamp.leader_term == Some(entry.term);
            stamp.clock.is_reliable && is_fresh && entry.index > self.replayed_through
        });
    }

    /// The state has jumped to a received snapshot.
    pub fn skip_to(&self, position: LogPosition, revision: Revision) {
        self.buffer.restart_at(RestorePoint::new(position, revision, self.now().time));
    }

    /// Keeps the times of a follower sure, if it is called more often than `CONTACT_LIMIT`.
    pub fn confirm_contact(&self) {
        if let Err(error) = self.catch_up() {
            tracing::debug!(%error, "the backup has no contact with a leader");
        }
    }

    pub(super) fn now(&self) -> ClockReading {
        self.clock.lock().read(self.host.time_of_day(), self.host.uptime())
    }

    /// Waits until the buffer has every entry that was committed before this call. Returns the newest index.
    pub(super) fn catch_up(&self) -> Result<u64, Error> {
        let started = self.host.uptime();
        let applied = self.host.catch_up()?;
        // `apply` answers the barrier before it fills the buffer, so the last entries may still be on their way.
        while self.buffer.end().index < applied {
            if !self.buffer.wait(Duration::from_millis(1)) {
                return Err(ConsensusError::Stopped.into());
            }
        }
        let at = &mut *self.caught_up_at.lock();
        *at = Some(started).max(*at);
        Ok(applied)
    }
}
