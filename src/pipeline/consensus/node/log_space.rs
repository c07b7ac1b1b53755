//! Reserves WAL space before raft accepts an entry, and refuses entries that do not fit. Also keeps ordinary writes
//! from using up the space that a follower with a full disk has reserved for deletions.

use raft::StateRole;
use raft::eraftpb::{Entry, Message, MessageType};

use super::super::health::DiskHealth;
use super::super::proposal::ProposalBatch;
use super::{Error, Node};
use crate::base::ids::{LogIndex, MemberId};
use crate::state::command;
use crate::storage;
use crate::storage::wal::Shortage;

/// The maximum bytes that the WAL needs for an entry in addition to its data.
const ENTRY_OVERHEAD: usize = 64;
/// A follower with a full disk has some space reserved for deletions. The leader's log may run ahead of the followers
/// that have free space by that reserve divided by this number. The last step can add another half of the reserve, and
/// the remainder is left for deletions.
const LAG_DIVISOR: u64 = 4;

impl Node {
    /// Returns why the WAL is refusing entries, if it is. See `Wal::shortage`.
    pub(crate) fn log_shortage(&mut self) -> Option<Shortage> {
        self.raw.mut_store().shortage()
    }

    /// Releases unused WAL reservations. Called when raft has nothing left to write, so any remaining reservation
    /// belongs to an entry or snapshot that raft refused, for example during a leadership transfer. The reservations of
    /// retries would otherwise accumulate, and fill the disk with spare segments.
    ///
    /// # Errors
    /// Disk errors.
    pub(crate) fn release_log_space(&mut self) -> Result<(), Error> {
        Ok(self.raw.mut_store().release()?)
    }

    /// Reserves WAL space for the entries of a message. On an error, the caller drops the message. If it was an append,
    /// the leader sends the entries again.
    pub(super) fn reserve_for(&mut self, message: &Message) -> Result<(), storage::Error> {
        let allowed_when_full =
            || message.entries.iter().all(|entry| command::batch_allowed_when_full(&entry.data));
        match message.get_msg_type() {
            MessageType::MsgPropose if self.raw.raft.state == StateRole::Leader => {
                let bytes = bytes_of(&message.entries);
                let log = self.raw.mut_store();
                log.reserve(bytes).or_else(|fault| {
                    if allowed_when_full() { log.reserve_with_spares(bytes) } else { Err(fault) }
                })
            }
            MessageType::MsgAppend => match self.entries_to_append(message) {
                [] => Ok(()),
                entries => self.raw.mut_store().reserve_with_spares(bytes_of(entries)),
            },
            _ => Ok(()),
        }
    }

    /// Returns the entries of a leader's message that raft will append. Excludes messages from an older term, entries
    /// after a gap, and entries that are already in the log.
    fn entries_to_append<'a>(&self, message: &'a Message) -> &'a [Entry] {
        let log = &self.raw.raft.raft_log;
        let is_refused = message.term < self.raw.raft.term
            || message.index < log.committed
            || !log.match_term(message.index, message.log_term);
        if is_refused {
            return &[];
        }
        let is_known = |entry: &Entry| log.match_term(entry.index, entry.term);
        let first = message.entries.iter().position(|entry| !is_known(entry));
        first.and_then(|first| message.entries.get(first..)).unwrap_or_default()
    }

    /// Reserves space for a batch in this leader's WAL, and returns the proposals that may proceed. On a full disk,
    /// only those that free space may proceed, and the remainder fail.
    pub(super) fn reserve_for_batch(&mut self, batch: ProposalBatch) -> ProposalBatch {
        let Err(fault) = self.raw.mut_store().reserve(batch.bytes()) else {
            return batch;
        };
        tracing::debug!(%fault, "the WAL cannot accept a proposal");
        let error = self.error_for_space();
        let batch = batch.keep_allowed_when_full(&error);
        if self.raw.mut_store().reserve_with_spares(batch.bytes()).is_ok() {
            return batch;
        }
        batch.fail(&error);
        ProposalBatch::default()
    }

    /// Checks whether every majority includes a follower whose store's disk is full. Further writes would use up the
    /// space that this follower has reserved for deletions, after which not even a deletion could be committed.
    pub(crate) fn needs_full_follower(&self) -> bool {
        self.has_full_voter() && self.last_entry_of_majority_with_space().is_none()
    }

    /// Checks whether the voters with free space form a majority, but lag so far that writes are being committed
    /// through a follower with a full disk instead. This happens when one of those voters freezes. Its last disk health
    /// report counts for an election timeout, which is long enough for large writes to use up the space that the full
    /// follower has reserved for deletions.
    pub(crate) fn followers_with_space_lag(&self) -> bool {
        let max_lag = self.log().full_disk_reserve_bytes() / LAG_DIVISOR;
        let lags = |index| self.log().exceeds_after(index, max_lag);
        self.has_full_voter() && self.last_entry_of_majority_with_space().is_some_and(lags)
    }

    fn has_full_voter(&self) -> bool {
        let is_voter = |id| self.members.get(id).is_some_and(|member| !member.is_learner);
        self.reported_disk_health()
            .any(|(id, disk_health)| disk_health == DiskHealth::DegradedAndFull && is_voter(id))
    }

    /// Returns the commit index that the voters with free space would reach on their own, or `None` if they are not a
    /// majority.
    fn last_entry_of_majority_with_space(&self) -> Option<LogIndex> {
        // A member that has not reported its disk health does not count towards the majority. A new leader has no
        // reports yet, however, so for one election timeout it assumes that such members have space.
        let is_new = self.ticks <= self.followed_until + self.election_ticks as u64;
        let has_space = |id: &&u64| match self.reports.get(&MemberId(**id)) {
            Some((report, _)) => report.disk_health != DiskHealth::DegradedAndFull,
            None => **id == self.id.0 || is_new,
        };
        let voters = self.members.voters();
        let progress = voters.iter().filter(has_space).filter_map(|id| self.raw.raft.prs().get(*id));
        let mut matched: Vec<_> = progress.map(|progress| LogIndex(progress.matched)).collect();
        matched.sort_unstable();
        matched.into_iter().rev().nth(voters.len() / 2)
    }
}

fn bytes_of(entries: &[Entry]) -> usize {
    entries.iter().map(|entry| entry.data.len() + entry.context.len() + ENTRY_OVERHEAD).sum()
}
