//! Consensus: one loop owns raft and its log. All other modules hold a [`Handle`]. Owns the order and the durability of
//! commands. It reads four things of a command: membership changes, whether it frees space on a full disk, whether it
//! is bound to a term, and which lease it grants or revokes. `apply` interprets everything else.
//! `docs/internals/consensus.md` defines the words, and lists the invariants.

mod connections;
mod disk_fault;
mod entry_checksum;
mod event_loop;
mod extensions;
mod handle;
mod health;
mod lease_changes;
mod log;
mod message;
mod node;
mod pending;
mod progress;
mod proposal;
mod read_index;
mod read_queue;
mod recovery;
mod stall_detector;
mod standby;
mod timer;

pub use raft::eraftpb::{Message, MessageType};

use crate::base::ids::{LogPosition, MemberId, Term};
use crate::state::command::Rejection;
use crate::state::members::Membership;
use crate::state::snapshot::ReceivedSnapshot;

pub use connections::{ConnectionGuard, Connections};
pub(crate) use disk_fault::DiskFault;
pub(crate) use event_loop::DirectApply;
#[cfg(test)]
pub(crate) use event_loop::tests::idle_loop;
pub use event_loop::{Committed, Loop, LoopOptions, LoopParts, Stopper, Transport};
pub(crate) use extensions::adapt_for_etcd;
pub use handle::{Handle, SubmittedCommand};
pub(crate) use health::RemoteLeader;
pub(crate) use log::check_wal_matches_store;
pub use log::{BEGINNING, FinishedLogRead, LogRead, LogTimers, RaftLog};
pub(crate) use message::is_vote;
pub use message::{BadMessage, from_wire, to_wire};
pub use node::{CommittedEntry, Error, KeptLogLimit, Network, Node, NodeOptions, Step};
pub use progress::Progress;
pub use proposal::{Proposal, Replies};
pub use read_index::{GrantedReads, ReadReply};
pub use recovery::{
    NeededSnapshot, changes_after, force_new_cluster, needed_snapshot, removed_after, restart_after,
};
pub(crate) use recovery::{begin_after, continue_alone, last_client_write, memberships_in_wal};

/// Entries that may be committed but not yet applied. Above this number, proposals are refused, as in etcd.
pub const MAX_APPLY_BACKLOG: u64 = 5000;

/// The most bytes of a command, whatever `--max-request-bytes` says. Each member accepts this much from a leader, as in
/// etcd. Its log and its snapshots can hold it, too.
pub const MAX_COMMAND_BYTES: usize = 512 << 20;

/// Why a proposal or a linearizable read failed. Nothing was changed after `Rejected`, nor after the refusals before
/// the log: `TooManyRequests`, `TooLarge`, `NoLeader`, `NotLeader`, `NoSpace`. After the others the outcome is unknown.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConsensusError {
    /// Apply refused the command.
    #[error(transparent)]
    Rejected(#[from] Rejection),
    /// Too many entries are committed but not applied, or the queue of proposals is full.
    #[error("too many requests")]
    TooManyRequests,
    /// The encoded command is above `--max-request-bytes` or `MAX_COMMAND_BYTES`.
    #[error("request is too large")]
    TooLarge,
    #[error("no leader")]
    NoLeader,
    #[error("leader changed")]
    LeaderChanged,
    /// Only the leader can do this, and this member does not lead.
    #[error("not leader")]
    NotLeader,
    #[error("request timed out")]
    Timeout,
    /// There was no leader during the whole request.
    #[error("context deadline exceeded")]
    TimeoutWithoutLeader,
    /// The leader was lost during the request.
    #[error("request timed out, possibly due to previous leader failure")]
    TimeoutLeaderFailed,
    /// The connection to the leader broke during the request. On the leader: the connection to a quorum.
    #[error("request timed out, possibly due to connection lost")]
    TimeoutConnectionLost,
    #[error("server stopped")]
    Stopped,
    /// The disk is full. The log did not take the command.
    #[error("no space left for the WAL")]
    NoSpace,
}

impl ConsensusError {
    /// Whether the command was refused before it could reach the log.
    pub fn is_refusal(&self) -> bool {
        matches!(
            self,
            Self::TooManyRequests | Self::TooLarge | Self::NoLeader | Self::NotLeader | Self::NoSpace
        )
    }

    /// Whether the request ran out of time.
    pub fn is_timeout(&self) -> bool {
        matches!(
            self,
            Self::Timeout
                | Self::TimeoutWithoutLeader
                | Self::TimeoutLeaderFailed
                | Self::TimeoutConnectionLost
        )
    }
}

/// The present state of consensus on this member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Status {
    pub term: Term,
    /// 0 when there is no leader.
    pub leader: MemberId,
    pub is_leader: bool,
    pub is_learner: bool,
    /// The newest committed entry.
    pub committed: LogPosition,
    /// The newest entry whose effect is visible.
    pub applied: LogPosition,
}

/// A complete snapshot from a leader, with raft's message for it.
#[derive(Debug)]
pub struct LeaderSnapshot {
    pub message: Message,
    pub position: LogPosition,
    pub members: Membership,
    pub snapshot: SnapshotContent,
}

/// A received snapshot that replaces the state of this member.
#[derive(Debug)]
pub struct Install {
    pub position: LogPosition,
    pub snapshot: SnapshotContent,
}

/// The content of a received snapshot, complete and durable.
pub type SnapshotContent = Box<ReceivedSnapshot>;
