//! The interface through which the backup writer uses its member and the machine: clocks, consensus, local state and
//! threads. The simulation tests provide their own implementation.

use std::io;
use std::sync::Arc;
use std::thread::Builder;
use std::time::Duration;

use rustix::time::clock_gettime;

use super::{BackupState, BackupStateFile, Error};
use crate::backup::{SegmentAuthor, SourceState, block_on, records};
use crate::base::ids::{MemberId, Term};
use crate::base::system;
use crate::pipeline::consensus::{ConsensusError, Handle};
use crate::state::snapshot::SnapshotSource;
use crate::storage::datadir::{Incarnation, KnownMembers};

pub(crate) trait BackupHost: Send + Sync {
    /// Returns the wall-clock time in microseconds since 1970. It may jump.
    fn time_of_day(&self) -> i64;
    /// Reads a monotonic clock.
    fn uptime(&self) -> Duration;
    /// Returns the current raft term if this member is the leader.
    fn leader_term(&self) -> Option<Term>;
    /// Waits until every entry that was committed before this call has been applied (a read barrier). Returns the
    /// applied index.
    fn catch_up(&self) -> Result<u64, Error>;
    /// Returns this member's identity for segment headers, or `None` if its data directory has no incarnation (the
    /// random ID of a data directory).
    fn author(&self) -> Option<SegmentAuthor>;
    /// Returns what a backup follower knows about its cluster, for segment headers. A member has nothing to add.
    fn source_state(&self) -> Option<SourceState> {
        None
    }
    /// Reads the timeline number and encryption key ID that this member persisted for the configured backup target
    /// before startup.
    fn read_backup_state(&self) -> Option<BackupState>;
    fn write_backup_state(&self, state: &BackupState) -> io::Result<()>;
    /// Runs a long job, such as a full backup, in the background, so that the backup writer can continue to write
    /// segments.
    fn spawn(&self, work: Box<dyn FnOnce() + Send>) -> io::Result<()>;
}

/// What the backup writer needs only if it runs in a member of the cluster, as opposed to a client.
pub(crate) trait MemberHost: BackupHost {
    /// Captures the state after the latest applied entry, for a full backup.
    fn capture_state(&self) -> Result<SnapshotSource, Error>;
    /// Checks whether a segment's author belongs to this cluster, by comparing its incarnation (data directory ID) with
    /// the one known for its member ID. Returns `None` if this member has never had contact with that member ID.
    fn is_known_author(&self, author: SegmentAuthor) -> Option<bool>;
    /// Checks whether this cluster has removed a member with the author's member ID.
    fn has_removed(&self, _author: SegmentAuthor) -> bool {
        false
    }
    /// Checks whether this member is a standby (a permanent learner) whose data is known to be wrong, and which
    /// therefore must not write the backup.
    fn has_diverged(&self) -> bool {
        false
    }
}

/// Gives the backup writer the clocks, consensus, local state and threads of a real server, as opposed to a simulated
/// one.
pub(crate) struct ServerHost {
    pub consensus: Handle,
    pub member: MemberId,
    pub incarnation: Incarnation,
    pub known: Arc<KnownMembers>,
    pub state_file: BackupStateFile,
}

impl BackupHost for ServerHost {
    fn time_of_day(&self) -> i64 {
        records::now()
    }

    fn uptime(&self) -> Duration {
        uptime()
    }

    fn leader_term(&self) -> Option<Term> {
        let status = self.consensus.status();
        status.is_leader.then_some(status.term)
    }

    fn catch_up(&self) -> Result<u64, Error> {
        // Fail immediately without a leader. The linearizable read below would wait for its full timeout, and be
        // counted as a failed client read.
        if self.consensus.status().leader.0 == 0 {
            return Err(ConsensusError::NoLeader.into());
        }
        block_on(self.consensus.read_barrier())??;
        Ok(self.consensus.status().applied.index.0)
    }

    fn author(&self) -> Option<SegmentAuthor> {
        let author = SegmentAuthor { member: self.member.0, incarnation: self.incarnation.0 };
        (self.incarnation != Incarnation::default()).then_some(author)
    }

    fn read_backup_state(&self) -> Option<BackupState> {
        self.state_file.read()
    }

    fn write_backup_state(&self, state: &BackupState) -> io::Result<()> {
        self.state_file.write(state)
    }

    fn spawn(&self, work: Box<dyn FnOnce() + Send>) -> io::Result<()> {
        Builder::new().name("backup-base".to_owned()).spawn(work).map(drop)
    }
}

impl MemberHost for ServerHost {
    fn capture_state(&self) -> Result<SnapshotSource, Error> {
        Ok(block_on(self.consensus.provide_snapshot())??)
    }

    fn is_known_author(&self, author: SegmentAuthor) -> Option<bool> {
        let member = MemberId(author.member);
        let incarnation = Incarnation(author.incarnation);
        if member == self.member {
            return Some(incarnation == self.incarnation);
        }
        self.known.is_same(member, incarnation)
    }

    fn has_removed(&self, author: SegmentAuthor) -> bool {
        self.consensus.progress().is_removed(MemberId(author.member))
    }

    fn has_diverged(&self) -> bool {
        self.consensus.progress().standby.has_diverged()
    }
}

/// Reads the machine's uptime. Unlike `Instant`, this clock keeps running while the machine is suspended, so a
/// suspension does not look like a wall-clock jump.
pub(crate) fn uptime() -> Duration {
    Duration::try_from(clock_gettime(system::UPTIME_CLOCK)).unwrap_or_default()
}
