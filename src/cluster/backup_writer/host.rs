//! All that the writer of the backup needs of its member and of the machine. The simulation has its own.

use std::io;
use std::sync::Arc;
use std::thread::Builder;
use std::time::Duration;

use rustix::time::clock_gettime;

use super::{BackupState, BackupStateFile, Error};
use crate::backup::{SegmentAuthor, block_on, records};
use crate::base::ids::{MemberId, Term};
use crate::base::system;
use crate::pipeline::consensus::{ConsensusError, Handle};
use crate::state::snapshot::SnapshotSource;
use crate::storage::datadir::{Incarnation, KnownMembers};

pub(crate) trait BackupHost: Send + Sync {
    /// In microseconds since 1970. It may jump.
    fn time_of_day(&self) -> i64;
    /// A clock that never jumps.
    fn uptime(&self) -> Duration;
    /// The current term, if this member leads.
    fn leader_term(&self) -> Option<Term>;
    /// Waits until every entry that was committed before this call is applied. Returns the newest index.
    fn catch_up(&self) -> Result<u64, Error>;
    /// The state after the newest applied entry.
    fn capture_state(&self) -> Result<SnapshotSource, Error>;
    /// `None` if the data directory has no incarnation number.
    fn author(&self) -> Option<SegmentAuthor>;
    /// Whether an author belongs to this cluster. `None` if this member has never met one with that id.
    fn is_known_author(&self, author: SegmentAuthor) -> Option<bool>;
    /// Whether this cluster has removed a member with the id of this author.
    fn has_removed(&self, _author: SegmentAuthor) -> bool {
        false
    }
    /// The note about this target, from before the start.
    fn read_backup_state(&self) -> Option<BackupState>;
    fn write_backup_state(&self, state: &BackupState) -> io::Result<()>;
    /// Whether this member is a standby whose data is known to be wrong. It must not write the backup.
    fn has_diverged(&self) -> bool {
        false
    }
    /// Runs long work, while the writer continues.
    fn spawn(&self, work: Box<dyn FnOnce() + Send>) -> io::Result<()>;
}

/// A member of a running server.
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

    /// Unlike `Instant`, this clock continues while the machine is suspended, as the time of day does.
    fn uptime(&self) -> Duration {
        Duration::try_from(clock_gettime(system::UPTIME_CLOCK)).unwrap_or_default()
    }

    fn leader_term(&self) -> Option<Term> {
        let status = self.consensus.status();
        status.is_leader.then_some(status.term)
    }

    fn catch_up(&self) -> Result<u64, Error> {
        // A barrier would wait for its whole time limit, and count as a failed read of a client.
        if self.consensus.status().leader.0 == 0 {
            return Err(ConsensusError::NoLeader.into());
        }
        block_on(self.consensus.read_barrier())??;
        Ok(self.consensus.status().applied.index.0)
    }

    fn capture_state(&self) -> Result<SnapshotSource, Error> {
        Ok(block_on(self.consensus.provide_snapshot())??)
    }

    fn author(&self) -> Option<SegmentAuthor> {
        let author = SegmentAuthor { member: self.member.0, incarnation: self.incarnation.0 };
        (self.incarnation != Incarnation::default()).then_some(author)
    }

    fn is_known_author(&self, author: SegmentAuthor) -> Option<bool> {
        let (member, incarnation) = (MemberId(author.member), Incarnation(author.incarnation));
        if member == self.member {
            return Some(incarnation == self.incarnation);
        }
        self.known.is_same(member, incarnation)
    }

    fn has_removed(&self, author: SegmentAuthor) -> bool {
        self.consensus.progress().is_removed(MemberId(author.member))
    }

    fn read_backup_state(&self) -> Option<BackupState> {
        self.state_file.read()
    }

    fn write_backup_state(&self, state: &BackupState) -> io::Result<()> {
        self.state_file.write(state)
    }

    fn has_diverged(&self) -> bool {
        self.consensus.progress().standby.has_diverged()
    }

    fn spawn(&self, work: Box<dyn FnOnce() + Send>) -> io::Result<()> {
        Builder::new().name("backup-base".to_owned()).spawn(work).map(drop)
    }
}
