//! The checks by which a standby notices that its voters have lost committed entries, as happens when they all start
//! from old copies of their data. Raft assumes that this is impossible. The standby would acknowledge entries that the
//! leader lacks, and every read barrier would succeed at once on the abandoned data.

use std::collections::VecDeque;

use raft::ReadState;
use raft::eraftpb::Message;

use super::super::read_index::RoundContext;
use super::Node;
use super::disputes::DISPUTE_TIMEOUTS;

/// The newest ReadIndex rounds whose responses count. The readers of an older one have timed out.
const MAX_ROUNDS: usize = 128;

#[derive(Default)]
pub(super) struct StandbyChecks {
    /// This member has `--standby`.
    is_enabled: bool,
    /// The rounds under the present leader, each with this member's commit index at its start.
    rounds: VecDeque<(RoundContext, u64)>,
    /// The tick since which all read indexes of the present leader were too low.
    too_low_since: Option<u64>,
    /// How the voters' history contradicts this member's. From then on, it ignores all messages.
    conflict: Option<String>,
}

impl StandbyChecks {
    /// The leader or the term has changed.
    pub fn drop_rounds(&mut self) {
        self.rounds.clear();
        self.too_low_since = None;
    }
}

impl Node {
    /// Called before the first message, if this member has `--standby`.
    pub(crate) fn enable_standby_checks(&mut self) {
        self.standby.is_enabled = true;
    }

    /// The message for the operator, once this standby has given up on its voters.
    pub(crate) fn standby_conflict(&self) -> Option<&str> {
        self.standby.conflict.as_deref()
    }

    /// A promoted standby may be needed for the quorum, so it behaves like any voter.
    pub(super) fn is_standby(&self) -> bool {
        self.standby.is_enabled && !self.raw.raft.prs().conf().voters().contains(self.id.0)
    }

    pub(super) fn record_divergence(&mut self, evidence: &str) {
        self.standby.conflict.get_or_insert_with(|| {
            format!(
                "{evidence}, so the voters were probably started from an old copy of their data. This standby and \
                 its backup may have the only copy of the lost writes. Stop it and keep both, because a restart \
                 may overwrite its data. Give its replacement another --backup-to; see docs/standby.md#if-its-data-diverges"
            )
        });
    }

    /// Whether a standby must ignore an append or a snapshot that shows the leader's log only through `index`. Raft
    /// would acknowledge its own commit index. If the leader lacks that entry, etcd panics, or sends snapshots
    /// endlessly. A leader that has it shows that in a later append.
    pub(super) fn is_standby_ahead_of(&self, index: u64) -> bool {
        self.is_standby() && index < self.raw.raft.raft_log.committed
    }

    pub(super) fn is_standby_ahead_of_append(&self, append: &Message) -> bool {
        let last = append.entries.last().map_or(append.index, |entry| entry.index);
        self.is_standby_ahead_of(last.max(append.commit))
    }

    pub(super) fn record_standby_round(&mut self, context: RoundContext) {
        if self.is_standby() {
            self.standby.rounds.truncate(MAX_ROUNDS - 1);
            self.standby.rounds.push_front((context, self.raw.raft.raft_log.committed));
        }
    }

    /// Whether a read index may end its round. On a standby, it must include all that was committed before the round.
    ///
    /// One low index proves nothing: after a crash, etcd's only voter responds before it has committed an entry of its
    /// new term. That takes one flush, and a leader that is silent for so long is forgotten, which restarts the wait.
    pub(super) fn accepts_read_index(&mut self, read: &ReadState) -> bool {
        if !self.is_standby() {
            return true;
        }
        let round = self.standby.rounds.iter().find(|(context, _)| context[..] == read.request_ctx[..]);
        let Some(&(_, committed)) = round else { return false };
        if read.index >= committed {
            self.standby.too_low_since = None;
            return true;
        }
        let since = *self.standby.too_low_since.get_or_insert(self.ticks);
        if self.ticks >= since + (DISPUTE_TIMEOUTS * self.election_ticks) as u64 {
            self.record_divergence(&format!(
                "this standby has committed entry {committed}, but the leader, member {:x}, only entry {}",
                self.raw.raft.leader_id, read.index
            ));
        }
        false
    }
}
