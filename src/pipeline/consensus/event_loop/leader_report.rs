//! What a leader tells its followers, so that each can see whether it is sick (see `sickness`).
//!
//! The report is in two fields that raft does not use in heartbeats. `log_term` has the leader's applied index, and
//! `reject_hint` is 1 if the receiver is *spared*: the other voters are a healthy majority. etcd and earlier releases
//! ignore both fields, and send 0. Under such a leader, nobody is spared, and its commit index counts as applied.

use raft::eraftpb::{Message, MessageType};

use super::Loop;
use crate::base::ids::{LogIndex, MemberId};

/// The report that this member sends while it leads, as of the last tick.
#[derive(Default)]
pub(super) struct OwnReport {
    applied: LogIndex,
    spared: Vec<MemberId>,
}

/// The last report that this member has received.
#[derive(Default)]
pub(super) struct HeardReport {
    applied: Option<LogIndex>,
    committed: LogIndex,
    is_spared: bool,
}

impl OwnReport {
    pub fn add_to(&self, heartbeat: &mut Message) {
        heartbeat.log_term = self.applied.0;
        heartbeat.reject_hint = u64::from(self.spared.contains(&MemberId(heartbeat.to)));
    }
}

impl Loop {
    /// Called for each message, also for the appends that this member drops. Raft caps the commit index in a heartbeat
    /// at what the follower has, so only an append shows how far behind this member is.
    pub(super) fn hear_report(&mut self, message: &Message) {
        if message.from != self.node.leader().0 {
            return;
        }
        let heard = &mut self.heard_report;
        heard.committed = heard.committed.max(LogIndex(message.commit));
        if message.get_msg_type() == MessageType::MsgHeartbeat {
            heard.applied = (message.log_term > 0).then_some(LogIndex(message.log_term));
            heard.is_spared = message.reject_hint == 1;
        }
    }

    /// Called at each tick.
    pub(super) fn update_reports(&mut self) {
        let (is_leader, is_unfit) = (self.node.is_leader(), self.fitness.is_unfit());
        let spared = if is_leader && !is_unfit { self.node.spared_members() } else { Vec::new() };
        self.own_report = OwnReport { applied: self.progress.applied().index, spared };
        if is_leader {
            self.heard_report = HeardReport::default();
        }
        let HeardReport { applied, committed, is_spared } = self.heard_report;
        self.progress.sickness.report(applied.unwrap_or(committed), is_unfit && is_spared);
    }
}
