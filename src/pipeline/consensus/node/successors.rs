//! Tracks the disk health that followers report to the leader, and chooses the leader's successor. Successors are
//! ranked by disk health first. Among equals, a member with `--avoid-leading` is the second choice.

use std::cmp::Reverse;

use raft::eraftpb::{Message, MessageType};

use super::super::extensions::{DiskLatencies, FollowerReport};
use super::super::health::DiskHealth;
use super::Node;
use crate::base::ids::MemberId;
use crate::state::members::size::is_wanted;

/// The maximum number of committed entries that a member may lack and still be ready to become leader.
const MAX_LAG: u64 = 100;
/// A member whose disk health report is older than this many ticks may have just crashed, so it is not preferred as the
/// next leader over one with `--avoid-leading`.
const FRESH_TICKS: u64 = 3;

impl Node {
    /// Enables `--avoid-leading` without a restart, so that a simulation can compare runs with and without it.
    #[cfg(test)]
    pub(crate) fn avoid_leading(&mut self) {
        self.avoids_leading = true;
    }

    pub(crate) fn avoids_leading(&self) -> bool {
        self.avoids_leading
    }

    /// Returns the best voter to transfer leadership to. If no voter is ready, falls back to the one with the most
    /// entries, ranking voters with a full, failing or stalled disk second and unresponsive voters last.
    pub fn best_successor(&self) -> Option<MemberId> {
        if let Some(&(ready, _)) = self.ready_successors(DiskHealth::Slow).first() {
            return Some(ready);
        }
        let (progress, degraded) = (self.raw.raft.prs(), self.degraded_members());
        let voters = progress.conf().voters().ids();
        let candidates = progress.iter().filter(|(id, _)| **id != self.id.0 && voters.contains(**id));
        let any_avoids_leading = voters.iter().any(|id| self.peer_avoids_leading(MemberId(id)));
        let ranks = candidates.map(|(id, peer)| {
            let id = MemberId(*id);
            // A recent disk health report also shows that the peer responds. `recent_active` is not enough, because
            // raft clears it once per election timeout.
            let is_responsive = peer.recent_active || self.reports.contains_key(&id);
            let is_in_sync = peer.matched + MAX_LAG >= self.raw.raft.raft_log.committed;
            let is_preferred = any_avoids_leading && is_in_sync && self.is_preferred(id);
            (is_responsive, !degraded.contains(&id), is_preferred, peer.matched, id)
        });
        ranks.max().map(|(.., id)| id)
    }

    /// Returns the voters that could become leader now and whose disk health is `worst` or better, best first.
    pub(crate) fn ready_successors(&self, worst: DiskHealth) -> Vec<(MemberId, DiskLatencies)> {
        let rank = |(id, lag)| {
            let (member, (FollowerReport { disk_health, disks, .. }, received)) =
                (self.members.get(id)?, *self.reports.get(&id)?);
            let may_lead = !member.is_learner && is_wanted(&member.name, self.members.wanted_size());
            (may_lead && lag <= MAX_LAG && disk_health <= worst)
                .then_some(((disk_health, !self.is_preferred(id), Reverse(received), lag, id), disks))
        };
        let mut ranks: Vec<_> = self.lags().into_iter().filter_map(rank).collect();
        ranks.sort_unstable_by_key(|(rank, _)| *rank);
        ranks.into_iter().map(|((.., id), disks)| (id, disks)).collect()
    }

    /// Returns the voters to which a leader with `--avoid-leading` could transfer leadership now. etcd members never
    /// qualify, because their disk health is unknown.
    pub(crate) fn preferred_successors(&self) -> Vec<MemberId> {
        let ready = self.ready_successors(DiskHealth::Good).into_iter();
        ready.map(|(id, _)| id).filter(|id| self.is_preferred(*id)).collect()
    }

    pub(crate) fn peer_avoids_leading(&self, id: MemberId) -> bool {
        self.reports.get(&id).is_some_and(|(report, _)| report.avoids_leading)
    }

    pub(crate) fn reported_disk_health(&self) -> impl Iterator<Item = (MemberId, DiskHealth)> {
        self.reports.iter().map(|(id, (report, _))| (*id, report.disk_health))
    }

    pub(crate) fn degraded_members(&self) -> Vec<MemberId> {
        self.reported_disk_health()
            .filter(|(_, disk_health)| disk_health.is_degraded())
            .map(|(id, _)| id)
            .collect()
    }

    /// Returns the followers that report a full, failing or stalled disk, provided that this leader has a majority of
    /// responsive voters without them. Otherwise returns none. Heartbeats tell these followers that the quorum does not
    /// need them, and they trust that for a while. A follower is therefore never told before it has such a fault, or
    /// members whose disks fill at the same time would all reject their clients.
    pub(crate) fn dispensable_followers(&self) -> Vec<MemberId> {
        let voters = self.members.voters();
        let counts =
            |(id, disk_health): &(MemberId, DiskHealth)| !disk_health.is_degraded() && voters.contains(&id.0);
        let has_quorum = 1 + self.reported_disk_health().filter(counts).count() > voters.len() / 2;
        if has_quorum { self.degraded_members() } else { Vec::new() }
    }

    /// Records the follower's health report if this member is the leader and the message is a heartbeat response.
    pub(super) fn record_follower_report(&mut self, response: &Message) {
        if response.get_msg_type() == MessageType::MsgHeartbeatResponse && self.is_leader() {
            self.reports.insert(MemberId(response.from), (FollowerReport::of(response), self.ticks));
        }
    }

    /// Treats every follower's disk as slow, at best, until its next health report. Called after the loop has stalled
    /// on its disk: reports age by ticks, which stop during a stall, and followers that share the disk will also have
    /// stalled.
    pub(crate) fn mark_reports_slow(&mut self) {
        for (report, _) in self.reports.values_mut() {
            report.disk_health = report.disk_health.max(DiskHealth::Slow);
        }
    }

    /// Discards the followers' disk health reports that are older than one election timeout, or all of them if this
    /// member is not the leader.
    pub(super) fn expire_reports(&mut self) {
        let (is_leader, oldest) = (self.is_leader(), self.ticks.saturating_sub(self.election_ticks as u64));
        self.reports.retain(|_, (_, received)| is_leader && *received >= oldest);
        if !is_leader {
            self.followed_until = self.ticks;
        }
    }

    fn is_preferred(&self, id: MemberId) -> bool {
        let report = self.reports.get(&id);
        report
            .is_some_and(|(report, received)| !report.avoids_leading && self.ticks <= received + FRESH_TICKS)
    }
}
