//! Campaigns that do not wait for raft's election timeout, and transfers of leadership.

use raft::eraftpb::{Message, MessageType};
use raft::{INVALID_ID, StateRole};

use super::{Error, Node};
use crate::base::ids::MemberId;

/// The first voter campaigns after this many ticks without a message from a leader whose link broke.
const LOST_LEADER_TICKS: u64 = 2;
/// Voters campaign in the order of their ids, which avoids split votes. The ticks of different members are not
/// synchronized, so a distance of two ticks is needed to leave at least one tick between two campaigns.
const CAMPAIGN_SPACING_TICKS: u64 = 2;

impl Node {
    /// Campaigns at once if this member is the only voter.
    ///
    /// # Errors
    /// When raft refuses to campaign.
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

    /// Whether this member follows a leader, and has heard it since the last tick.
    pub(crate) fn has_fresh_leader_contact(&self) -> bool {
        let raft = &self.raw.raft;
        raft.state == StateRole::Follower
            && raft.leader_id != INVALID_ID
            && raft.election_elapsed == 0
            && self.leader_lost_since.is_none()
    }

    /// Called at each tick. Campaigns before the election timeout, in one of two cases. The link to the leader broke and
    /// no message followed, or leaderless members can reach each other again. Pre-vote makes this harmless: members that
    /// hear a leader refuse.
    ///
    /// During an election nobody hears a leader yet, so a pre-vote would pass and depose the winner. A new term therefore
    /// gets a whole election timeout to find its leader.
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

    /// Raft ignores a pre-vote for an election timeout after the leader's last message. If the link to that leader has
    /// broken here, too, this voter forgets the leader and answers at once. It keeps its own turn to campaign, because
    /// the candidate's log may be too short to win.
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

    /// A learner never campaigns, so raft would name its last leader for ever. A standby must report the loss of its
    /// voters, so it forgets a leader that has been silent for two election timeouts. The next heartbeat undoes that.
    pub(crate) fn forget_silent_leader(&mut self) {
        if self.is_learner() && self.raw.raft.election_elapsed >= 2 * self.election_ticks {
            self.raw.raft.leader_id = INVALID_ID;
            self.after_raft_call();
        }
    }

    /// The tick at which this voter campaigns, if the link to its leader has broken.
    fn campaign_tick_after_lost_leader(&self) -> Option<u64> {
        Some(self.leader_lost_since? + LOST_LEADER_TICKS + self.campaign_delay(self.leader())?)
    }

    /// The ticks that this voter leaves to those before it, of which `skipped` will not campaign. `None` for a learner.
    fn campaign_delay(&self, skipped: MemberId) -> Option<u64> {
        let voters = self.members.voters();
        let before = voters.iter().filter(|id| **id < self.id.0 && **id != skipped.0).count();
        voters.contains(&self.id.0).then_some(CAMPAIGN_SPACING_TICKS * before as u64)
    }

    /// A peer is reachable again. If there is no leader, the voters campaign one after the other.
    pub fn reachable(&mut self, peer: MemberId) {
        // A snapshot for this peer may have failed for lack of space. It may have restarted with more, so its pause
        // ends.
        self.snapshot_backoffs.members.remove(&peer);
        if self.members.voters().contains(&peer.0)
            && let Some(delay) = self.campaign_delay(MemberId(INVALID_ID))
        {
            self.campaign_at = Some(self.ticks + 1 + delay);
        }
    }

    /// Transfers the leadership, if this member leads.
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
