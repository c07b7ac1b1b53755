//! Limits how often a leader resends entries to a follower that cannot store them.
//!
//! A follower with a full disk drops appends, and raft resends them after every heartbeat response. That would cost
//! megabytes per second for as long as the disk stays full. If a follower reports a disk fault and has accepted nothing
//! for an election timeout, the leader therefore pauses between attempts.
//!
//! During a pause, appends are sent without their entries. The follower's responses keep raft's view of its log
//! current, so the first attempt after the repair succeeds. Heartbeats are not affected, because reads need them.

use raft::eraftpb::{Message, MessageType};

use super::Node;
use crate::base::ids::MemberId;

/// The longest pause between attempts to send entries to a follower that has a full, failing or stalled disk, if the
/// quorum does not need it.
const MAX_PAUSE_TICKS: u64 = 100;
/// The longest pause between attempts to send entries to a follower that has a full, failing or stalled disk, if the
/// quorum needs it. The pause is short, because all writes wait for that follower's recovery.
const MAX_QUORUM_PAUSE_TICKS: u64 = 10;

/// The attempts to send entries to a follower since it last accepted one.
#[derive(Clone, Copy)]
pub(super) struct Stall {
    /// The last entry that the follower has accepted.
    matched: u64,
    /// The tick of the first attempt to send entries since the follower last accepted one.
    first_attempt: u64,
    last_attempt: u64,
}

impl Node {
    /// Removes the entries from appends to followers with a full, failing or stalled disk, if the next attempt to send
    /// entries is not yet due.
    pub(super) fn pace_stalled_followers(&mut self, messages: &mut [Message]) {
        for message in messages {
            let to = MemberId(message.to);
            let has_entries = message.get_msg_type() == MessageType::MsgAppend && !message.entries.is_empty();
            if has_entries && self.reports_degraded(to) && !self.try_start_attempt(to) {
                message.entries.clear();
            }
        }
    }

    /// Forgets the stalls of followers that no longer report a disk fault. Runs on each tick.
    pub(super) fn forget_ended_stalls(&mut self) {
        let mut stalls = std::mem::take(&mut self.stalls);
        stalls.retain(|id, _| self.reports_degraded(*id));
        self.stalls = stalls;
    }

    fn reports_degraded(&self, follower: MemberId) -> bool {
        self.reports.get(&follower).is_some_and(|(report, _)| report.disk_health.is_degraded())
    }

    /// Checks whether another attempt to send entries to a follower with a full, failing or stalled disk is due, and
    /// records the attempt if so.
    fn try_start_attempt(&mut self, follower: MemberId) -> bool {
        let (matched, now) = (self.matched(follower), self.ticks);
        let stall = match self.stalls.get(&follower) {
            Some(stall) if stall.matched == matched => *stall,
            _ => Stall { matched, first_attempt: now, last_attempt: now },
        };
        // The pause before resending entries lasts as long as the follower had been stalled at the last attempt, so it
        // doubles with each attempt.
        let stalled = stall.last_attempt - stall.first_attempt;
        let pause =
            if stalled < self.election_ticks as u64 { 0 } else { stalled.min(self.max_pause(follower)) };
        let is_due = now >= stall.last_attempt + pause;
        if is_due {
            self.stalls.insert(follower, Stall { last_attempt: now, ..stall });
        }
        is_due
    }

    fn max_pause(&self, follower: MemberId) -> u64 {
        let is_voter = self.raw.raft.prs().conf().voters().contains(follower.0);
        if is_voter && !self.dispensable_followers().contains(&follower) {
            MAX_QUORUM_PAUSE_TICKS
        } else {
            MAX_PAUSE_TICKS
        }
    }
}
