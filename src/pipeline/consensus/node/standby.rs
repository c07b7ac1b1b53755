//! The checks by which a standby (a permanent learner) detects that its voters have lost committed entries, as happens
//! when they all start from old copies of their data. Raft assumes that this is impossible. Without these checks, the
//! standby would acknowledge entries that the leader lacks, and every read barrier would succeed immediately on the
//! abandoned data.

use std::collections::VecDeque;

use raft::ReadState;
use raft::eraftpb::Message;

use super::super::read_index::RoundContext;
use super::Node;
use super::disputes::DISPUTE_TIMEOUTS;

/// The number of recent ReadIndex rounds for which a standby accepts responses. The readers of older rounds have timed
/// out.
const MAX_ROUNDS: usize = 128;

#[derive(Default)]
pub(super) struct StandbyChecks {
    /// This member has `--standby`.
    is_enabled: bool,
    /// The ReadIndex rounds under the current leader, each with this member's commit index when the round started.
    rounds: VecDeque<(RoundContext, u64)>,
    /// The tick since which every read index from the current leader has been below this member's commit index.
    too_low_since: Option<u64>,
    /// A description of how the voters' history contradicts this member's. Once it is set, this member ignores all raft
    /// messages.
    conflict: Option<String>,
}

impl StandbyChecks {
    /// Forgets the recorded ReadIndex rounds, and how long the leader's read indexes have been below this member's
    /// commit index. Called when the leader or the term changes.
    pub fn drop_rounds(&mut self) {
        self.rounds.clear();
        self.too_low_since = None;
    }
}

impl Node {
    /// Enables the checks that detect when the voters have lost entries that this member has committed. Called before
    /// the first message if this member has `--standby`.
    pub(crate) fn enable_standby_checks(&mut self) {
        self.standby.is_enabled = true;
    }

    /// Returns the message for the operator, once this standby has detected that its history diverges from the voters'.
    pub(crate) fn standby_conflict(&self) -> Option<&str> {
        self.standby.conflict.as_deref()
    }

    /// Checks whether this member has `--standby` and is not a voter. A promoted standby may be needed for quorum, so
    /// it behaves like any other voter.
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

    /// Checks whether a standby must ignore an append or a snapshot that shows the leader's log only through `index`.
    /// Raft would respond by acknowledging the standby's commit index, although the leader may lack that entry. A
    /// leader that has the entry shows it in a later append.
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

    /// Checks whether a read index may complete its ReadIndex round. On a standby, it must be at least the local commit
    /// index from the start of that round.
    ///
    /// Divergence lasts until the standby is wiped, so it is reported only if one leader keeps sending low indexes.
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
