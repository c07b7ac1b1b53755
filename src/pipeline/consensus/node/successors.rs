//! The fitness of the other members as a leader knows it, and the choice of its successor. Fitness comes first.
//! Among equally fit members, a *reluctant* one, which has `--avoid-leading`, is the second choice.

use std::cmp::Reverse;

use raft::eraftpb::{Message, MessageType};

use super::super::extensions::{DiskLatencies, FollowerReport};
use super::super::health::DiskHealth;
use super::Node;
use crate::base::ids::MemberId;
use crate::state::members::size::is_wanted;

/// A member that is ready to take over lacks at most this many committed entries.
const MAX_LAG: u64 = 100;
/// A member whose report is older than this many ticks may just have died, so it is not preferred to a reluctant one.
const FRESH_TICKS: u64 = 3;

impl Node {
    /// Makes this member reluctant. It is not in `NodeOptions`, because users of the library build those field by field.
    pub(crate) fn avoid_leading(&mut self) {
        self.avoids_leading = true;
    }

    pub(crate) fn avoids_leading(&self) -> bool {
        self.avoids_leading
    }

    /// The best voter for a transfer of leadership. If none is ready to take over, it is the one with the most log
    /// entries. An unfit voter is then the second choice, and a silent one the last.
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
            // Raft clears `recent_active` once per election timeout.
            let is_responsive = peer.recent_active || self.reports.contains_key(&id);
            let is_in_sync = peer.matched + MAX_LAG >= self.raw.raft.raft_log.committed;
            let is_preferred = any_avoids_leading && is_in_sync && self.is_preferred(id);
            (is_responsive, !degraded.contains(&id), is_preferred, peer.matched, id)
        });
        ranks.max().map(|(.., id)| id)
    }

    /// The voters that could take over now, and whose fitness is `worst` or better. The best comes first.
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

    /// The voters to which a reluctant leader could hand over now. A member of etcd is never one, because its fitness is
    /// unknown.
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

    /// The unfit followers, if the other voters that respond are a majority with this leader. A follower trusts this
    /// answer for a while. If it got one in advance, members whose disks fill together would all be sick.
    pub(crate) fn dispensable_followers(&self) -> Vec<MemberId> {
        let voters = self.members.voters();
        let counts =
            |(id, disk_health): &(MemberId, DiskHealth)| !disk_health.is_degraded() && voters.contains(&id.0);
        let has_quorum = 1 + self.reported_disk_health().filter(counts).count() > voters.len() / 2;
        if has_quorum { self.degraded_members() } else { Vec::new() }
    }

    /// Takes the report, if this is a response to a heartbeat.
    pub(super) fn record_follower_report(&mut self, response: &Message) {
        if response.get_msg_type() == MessageType::MsgHeartbeatResponse && self.is_leader() {
            self.reports.insert(MemberId(response.from), (FollowerReport::of(response), self.ticks));
        }
    }

    /// Reports age by ticks, and those stop while the loop waits for its disk. If the members share that disk, the
    /// followers have waited, too. So each counts as slow until its next report.
    pub(crate) fn mark_reports_slow(&mut self) {
        for (report, _) in self.reports.values_mut() {
            report.disk_health = report.disk_health.max(DiskHealth::Slow);
        }
    }

    /// A report counts for one election timeout.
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
