//! Campaigns that do not wait for raft's election timeout, and transfers of leadership.

use raft::StateRole;

use super::{Error, Node};
use crate::base::ids::MemberId;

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
    pub(crate) fn has_just_heard_leader(&self) -> bool {
        let raft = &self.raw.raft;
        raft.state == StateRole::Follower
            && raft.leader_id != raft::INVALID_ID
            && raft.election_elapsed == 0
            && self.leader_lost_since.is_none()
    }

    /// Campaigns before the election timeout, in one of two cases. The link to the leader broke and no message
    /// followed, or leaderless members can reach each other again. Pre-vote makes this harmless: members that hear a
    /// leader refuse.
    pub(super) fn campaign_early(&mut self) {
        let raft = &self.raw.raft;
        let is_idle = matches!(raft.state, StateRole::Follower | StateRole::PreCandidate);
        if raft.pre_vote && is_idle && raft.promotable() {
            tracing::info!("no message from a leader: starting an election");
            if let Err(error) = self.raw.campaign() {
                tracing::debug!(%error, "raft refused to campaign");
            }
        }
    }

    /// A peer is reachable again. If there is no leader, the voters campaign one tick after the other, which avoids
    /// split votes.
    pub fn reachable(&mut self, peer: MemberId) {
        // A snapshot for this peer may have failed for lack of space. It may have restarted with more, so its pause
        // ends.
        self.snapshot_pauses.failed.remove(&peer);
        let mut voters = self.members.voters();
        voters.sort_unstable();
        let place = voters.iter().position(|voter| *voter == self.id.0);
        if let Some(place) = place.filter(|_| voters.contains(&peer.0)) {
            self.campaign_at = Some(self.ticks + 1 + place as u64);
        }
    }

    /// Transfers the leadership, if this member leads.
    pub fn transfer_leadership(&mut self, to: MemberId) {
        if self.is_leader() {
            self.raw.transfer_leader(to.0);
        }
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
