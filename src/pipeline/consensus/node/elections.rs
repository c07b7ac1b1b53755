//! Early campaigns, which do not wait for raft's election timeout, and leadership transfers.

use raft::eraftpb::{Message, MessageType};
use raft::{INVALID_ID, StateRole};

use super::{Error, Node};
use crate::base::ids::MemberId;

/// The remaining voter with the lowest ID campaigns after this many ticks without a message from a leader whose
/// connection broke.
const LOST_LEADER_TICKS: u64 = 2;
/// The ticks between the early campaigns of successive voters, which campaign in ID order to avoid split votes.
/// Members' ticks are not synchronized, so two ticks are needed to guarantee at least one tick between campaigns.
const CAMPAIGN_SPACING_TICKS: u64 = 2;

impl Node {
    /// Campaigns at once if this member is the only voter.
    ///
    /// # Errors
    /// Fails if raft refuses to campaign.
    pub fn campaign_if_alone(&mut self) -> Result<(), Error> {
        if self.is_only_voter() && !self.is_leader() {
            self.raw.campaign()?;
        }
        Ok(())
    }

    /// Skips the fixed part of the first election timeout, except for one tick. A starting member need not wait long
    /// for a leader that does not exist.
    pub fn skip_first_timeout(&mut self) {
        for _ in 0..self.election_ticks.saturating_sub(1) {
            self.tick();
        }
    }

    /// Checks whether this member is a follower that has received a message from its leader since the last tick.
    pub(crate) fn has_fresh_leader_contact(&self) -> bool {
        let raft = &self.raw.raft;
        raft.state == StateRole::Follower
            && raft.leader_id != INVALID_ID
            && raft.election_elapsed == 0
            && self.leader_lost_since.is_none()
    }

    /// Campaigns before the election timeout if the connection to the leader broke and no message followed, or if
    /// leaderless members can reach each other again. Runs on each tick. Pre-vote makes a false alarm harmless, because
    /// members that still reach a leader reject the request.
    ///
    /// During an election, no member knows a leader yet, so a pre-vote would succeed and depose the winner. Early
    /// campaigns are therefore suppressed for one election timeout after a new term starts, unless its leader is known
    /// sooner.
    pub(super) fn campaign_early(&mut self) {
        let raft = &self.raw.raft;
        let due = if raft.leader_id == INVALID_ID {
            self.campaign_at
        } else {
            self.campaign_tick_after_lost_leader()
        };
        let is_electing =
            self.election_since.is_some_and(|since| self.ticks < since + self.election_ticks as u64);
        let is_idle = matches!(raft.state, StateRole::Follower | StateRole::PreCandidate);
        if due == Some(self.ticks) && !is_electing && is_idle && raft.pre_vote && raft.promotable() {
            tracing::info!("no message from a leader: starting an election");
            if let Err(error) = self.raw.campaign() {
                tracing::debug!(%error, "raft refused to campaign");
            }
        }
    }

    /// Forgets the leader when a pre-vote request arrives and this voter's connection to that leader has also broken.
    /// The voter then responds immediately, whereas raft would ignore pre-votes for an election timeout after the
    /// leader's last message. Its own early campaign stays scheduled, because the candidate's log may be too short to
    /// win.
    pub(super) fn forget_lost_leader(&mut self, message: &Message) {
        let raft = &self.raw.raft;
        if message.get_msg_type() == MessageType::MsgRequestPreVote
            && message.term > raft.term
            && raft.pre_vote
            && let Some(tick) = self.campaign_tick_after_lost_leader()
        {
            self.campaign_at = Some(tick);
            self.raw.raft.leader_id = INVALID_ID;
        }
    }

    /// Makes a learner forget a leader that has been silent for two election timeouts, until the next heartbeat. A
    /// learner never campaigns, so raft would report its last leader forever, but a standby (a permanent learner) must
    /// report the loss of its voters.
    pub(crate) fn forget_silent_leader(&mut self) {
        if self.is_learner() && self.raw.raft.election_elapsed >= 2 * self.election_ticks {
            self.raw.raft.leader_id = INVALID_ID;
            self.after_raft_call();
        }
    }

    /// Returns the tick at which this voter campaigns, if its connection to the leader has broken.
    fn campaign_tick_after_lost_leader(&self) -> Option<u64> {
        Some(self.leader_lost_since? + LOST_LEADER_TICKS + self.campaign_delay(self.leader())?)
    }

    /// Returns the ticks that this voter waits so that voters with lower IDs, other than `skipped`, campaign first.
    /// Returns `None` for a learner.
    fn campaign_delay(&self, skipped: MemberId) -> Option<u64> {
        let voters = self.members.voters();
        let before = voters.iter().filter(|id| **id < self.id.0 && **id != skipped.0).count();
        voters.contains(&self.id.0).then_some(CAMPAIGN_SPACING_TICKS * before as u64)
    }

    /// Reports that a peer is reachable again. If there is no leader, the voters then campaign one after another.
    pub fn reachable(&mut self, peer: MemberId) {
        // End the peer's snapshot backoff. Its last snapshot may have failed for lack of space, and it may have
        // restarted with more.
        self.snapshot_backoffs.members.remove(&peer);
        // A ReadIndex request that was sent to the leader without a connection is lost. Start another round, so that its
        // readers do not wait for the timeout.
        if peer == self.leader() {
            self.reads.drop_rounds();
        }
        if self.members.voters().contains(&peer.0)
            && let Some(delay) = self.campaign_delay(MemberId(INVALID_ID))
        {
            self.campaign_at = Some(self.ticks + 1 + delay);
        }
    }

    /// Starts a leadership transfer to `to`, if this member is the leader.
    pub fn transfer_leadership(&mut self, to: MemberId) {
        if self.is_leader() {
            self.raw.transfer_leader(to.0);
        }
    }

    pub(crate) fn is_transferring(&self) -> bool {
        self.is_leader() && self.raw.raft.lead_transferee.is_some()
    }

    /// Repeats `MsgTimeoutNow` to the successor during a transfer of leadership. The first message may be lost. Raft
    /// also ignores it while the successor has a committed membership change to apply.
    pub(super) fn repeat_transfer(&mut self) {
        let raft = &mut self.raw.raft;
        let last = raft.raft_log.last_index();
        if let Some(to) = raft.lead_transferee
            && raft.prs().get(to).is_some_and(|progress| progress.matched == last)
        {
            raft.send_timeout_now(to);
        }
    }
}
