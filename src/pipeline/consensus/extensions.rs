//! Decklog's extensions to raft messages. They reuse fields that raft leaves empty in these message types. The field
//! names are therefore misleading, and only this module reads or writes them. etcd, and releases that predate an
//! extension, ignore it and send 0. The encoding must never change, because members of different releases run in one
//! cluster.
//!
//! | message | field | carries |
//! | --- | --- | --- |
//! | heartbeat | `log_term`, `reject_hint` | [`LeaderReport`] |
//! | heartbeat | `index`, `commit_term` | [`RetentionHint`] |
//! | heartbeat response | `commit_term`, `reject_hint`, `log_term`, `index` | [`FollowerReport`] |
//! | heartbeat response with `reject` | `context` | [`Refusal`] |
//! | append, as a probe | `context` | [`EntryChecksum`] |
//! | ReadIndex request | `log_term` | [`ReaderTerm`] |

use std::time::Duration;

use bytes::Bytes;
use raft::eraftpb::{Message, MessageType};

use super::entry_checksum::EntryChecksum;
use super::health::DiskHealth;
use crate::base::ids::{LogIndex, Term};
use crate::wire::peer::RaftMessage;

/// What the leader reports in a heartbeat, so that the follower can decide whether it is unhealthy, and so must appear
/// down to clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LeaderReport {
    pub progress: LeaderProgress,
    /// The voters other than the heartbeat's recipient form a majority that responds and has no full, failing or
    /// stalled disk.
    pub peers_have_quorum: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LeaderProgress {
    /// The leader runs etcd or an earlier release, which do not report their applied index.
    Unreported,
    /// The leader is blocked on its own store. Encoded as an applied index of 1, which every follower has reached.
    Blocked,
    Applied(LogIndex),
}

/// Tells followers which part of the WAL to retain for lagging members, in case they become leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RetentionHint {
    /// The oldest entry that any lagging member still needs.
    pub oldest: Option<LogIndex>,
    /// A bitmap of the members that need a snapshot regardless of which WAL segments are retained, in the order of
    /// their IDs.
    pub needs_snapshot: u64,
}

/// What a follower reports in a heartbeat response, so that the leader can choose a successor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct FollowerReport {
    pub disk_health: DiskHealth,
    /// Disk latencies. They are sent only with `DiskHealth::Good`, because earlier releases take any nonzero latency to
    /// mean good disk health.
    pub disks: DiskLatencies,
    /// The follower has `--avoid-leading`. Encoded as 1 in the response's `index` field, because a leader drops a
    /// response whose index is beyond its log.
    pub avoids_leading: bool,
}

/// The measured latencies of a member's disks. Zero means unknown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct DiskLatencies {
    /// The mean duration of a WAL fsync.
    pub flush: Duration,
    /// The time per second that the store thread is busy.
    pub store_busy: Duration,
}

/// Notifies a follower that a proposal it forwarded was not added to the raft log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Refusal {
    pub cause: RefusalCause,
    /// The sequence number of the proposal.
    pub sequence: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RefusalCause {
    /// The cause is temporary. The follower proposes the commands again until their callers time out.
    TryAgain = 0,
    NoSpace = 1,
}

/// The term of the member that sends a ReadIndex request. Raft leaves `term` empty in such requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ReaderTerm(pub Term);

impl LeaderReport {
    pub fn add_to(self, heartbeat: &mut Message) {
        heartbeat.log_term = match self.progress {
            LeaderProgress::Unreported => 0,
            LeaderProgress::Blocked => 1,
            LeaderProgress::Applied(index) => index.0.max(1),
        };
        heartbeat.reject_hint = self.peers_have_quorum.into();
    }

    pub fn of(heartbeat: &Message) -> Self {
        let progress = match heartbeat.log_term {
            0 => LeaderProgress::Unreported,
            1 => LeaderProgress::Blocked,
            index => LeaderProgress::Applied(LogIndex(index)),
        };
        Self { progress, peers_have_quorum: heartbeat.reject_hint == 1 }
    }
}

impl RetentionHint {
    pub fn add_to(self, heartbeat: &mut Message) {
        heartbeat.index = self.oldest.map_or(0, |oldest| oldest.0.max(1));
        heartbeat.commit_term = self.needs_snapshot;
    }

    pub fn of(heartbeat: &Message) -> Self {
        let oldest = (heartbeat.index > 0).then_some(LogIndex(heartbeat.index));
        Self { oldest, needs_snapshot: heartbeat.commit_term }
    }
}

impl FollowerReport {
    pub fn add_to(self, response: &mut Message) {
        response.index = self.avoids_leading.into();
        response.commit_term = match self.disk_health {
            DiskHealth::Unknown => 0,
            DiskHealth::Good => 1,
            DiskHealth::Slow => 2,
            DiskHealth::Degraded => 3,
            DiskHealth::DegradedAndFull => 4,
        };
        if self.disk_health == DiskHealth::Good {
            let micros = |time: Duration| u64::try_from(time.as_nanos().div_ceil(1000)).unwrap_or(0);
            response.reject_hint = micros(self.disks.flush);
            response.log_term = micros(self.disks.store_busy).max(1);
        }
    }

    pub fn of(response: &Message) -> Self {
        let disk_health = match response.commit_term {
            0 if response.reject_hint == 0 => DiskHealth::Unknown,
            0 | 1 => DiskHealth::Good,
            2 => DiskHealth::Slow,
            4 => DiskHealth::DegradedAndFull,
            _ => DiskHealth::Degraded,
        };
        let [flush, store_busy] = [response.reject_hint, response.log_term].map(Duration::from_micros);
        Self { disk_health, disks: DiskLatencies { flush, store_busy }, avoids_leading: response.index == 1 }
    }
}

impl Refusal {
    /// Encodes the refusal as a rejected heartbeat response, which followers of earlier releases ignore. The caller
    /// sets `from`, `to` and `term`.
    pub fn to_message(self) -> Message {
        let context = [&[self.cause as u8][..], &self.sequence.to_be_bytes()].concat().into();
        Message { msg_type: MessageType::MsgHeartbeatResponse, reject: true, context, ..Message::default() }
    }

    /// Decodes the refusal in `message`. Returns `None` if the message is not a refusal.
    pub fn of(message: &Message) -> Option<Self> {
        if message.get_msg_type() != MessageType::MsgHeartbeatResponse || !message.reject {
            return None;
        }
        let (cause, sequence) = message.context.split_first()?;
        let is_for_space = *cause == RefusalCause::NoSpace as u8;
        Some(Self {
            cause: if is_for_space { RefusalCause::NoSpace } else { RefusalCause::TryAgain },
            sequence: u64::from_be_bytes(sequence.try_into().ok()?),
        })
    }
}

impl EntryChecksum {
    pub(super) fn add_to(self, probe: &mut Message) {
        probe.context = Bytes::copy_from_slice(&self.to_bytes());
    }

    pub(super) fn in_probe(append: &Message) -> Option<Self> {
        Self::from_bytes(&append.context)
    }
}

impl ReaderTerm {
    pub fn add_to(self, request: &mut Message) {
        request.log_term = self.0.0;
    }

    pub fn of(request: &Message) -> Self {
        Self(Term(request.log_term))
    }
}

/// Removes the extensions that etcd would misread from an outgoing message. Returns `false` if the message is a
/// `Refusal`, which must not be sent, because etcd would mistake it for a heartbeat response.
pub(crate) fn adapt_for_etcd(message: &mut RaftMessage) -> bool {
    if message.kind == MessageType::MsgReadIndex as u32 {
        message.log_term = 0;
    } else if message.kind == MessageType::MsgAppend as u32 {
        message.context.clear();
    }
    !(message.kind == MessageType::MsgHeartbeatResponse as u32 && message.reject)
}

#[cfg(test)]
mod tests;
