//! Decklog's additions to raft's messages. They use fields that raft leaves empty in these messages, so the names of
//! the fields mislead, and only this module reads or writes them. etcd and releases that do not know an addition ignore
//! it, and send 0. The bytes must never change, because members of all releases run together.
//!
//! | message | field | carries |
//! | --- | --- | --- |
//! | heartbeat | `log_term`, `reject_hint` | [`LeaderReport`] |
//! | heartbeat | `index`, `commit_term` | [`NeededLog`] |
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

/// What a follower needs to know to tell whether it is sick.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LeaderReport {
    pub progress: LeaderProgress,
    /// The voters other than the receiver are a majority that responds and is not unfit.
    pub peers_have_quorum: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LeaderProgress {
    /// The leader runs etcd, or an earlier release.
    Unreported,
    /// The leader waits for its own store. It is sent as index 1, which no follower lacks.
    Blocked,
    Applied(LogIndex),
}

/// The part of the log that followers keep for members that lag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RetentionHint {
    /// The oldest entry that a member needs.
    pub oldest: Option<LogIndex>,
    /// A bit for each member that needs a snapshot anyway, in the order of their ids.
    pub needs_snapshot: u64,
}

/// What a leader needs to know to choose a successor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct FollowerReport {
    pub disk_health: DiskHealth,
    /// Only a fit member sends them, because for an earlier release a time means that the member is fit.
    pub disks: DiskLatencies,
    /// The member has `--avoid-leading`. It is sent as index 1, because a leader drops a response beyond its log.
    pub avoids_leading: bool,
}

/// How slow the disks of a member are. A time is zero while it is unknown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct DiskLatencies {
    /// A mean flush of the log.
    pub flush: Duration,
    /// How much of each second the store works.
    pub store_busy: Duration,
}

/// A forwarded proposal has not reached the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Refusal {
    pub cause: RefusalCause,
    /// The sequence number of the proposal.
    pub sequence: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RefusalCause {
    /// The follower proposes the commands again, while their callers have time left.
    TryAgain = 0,
    NoSpace = 1,
}

/// The term of the member that asks for a read. Raft leaves `term` empty in that message.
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
    /// The caller adds the addresses and the term. A follower of an earlier release ignores this message.
    pub fn to_message(self) -> Message {
        let context = [&[self.cause as u8][..], &self.sequence.to_be_bytes()].concat().into();
        Message { msg_type: MessageType::MsgHeartbeatResponse, reject: true, context, ..Message::default() }
    }

    /// `None` for other messages.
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

/// Removes the additions that etcd would misread. Returns `false` for a refusal, which must not be sent at all, because
/// etcd would take it for the response to a heartbeat.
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
