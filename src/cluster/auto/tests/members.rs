//! The steps of a simulated member that runs: elections, replication, and the changes of members.

use std::collections::BTreeSet;

use rand::Rng;

use super::replica::{LoggedCommand, Replica};
use super::{HOSTS, HostProcess, SimulatedCluster, name, url};
use crate::base::ids::MemberId;
use crate::cluster::auto::AutoNotes;
use crate::cluster::auto::majority::{MajorityVerdict, without_leader};
use crate::cluster::auto::report::Leadership;
use crate::state::command::MemberChange;
use crate::state::members::size::{self, SizeStep};
use crate::wire::log::member_change::Kind as Change;

impl SimulatedCluster {
    pub fn running(&self, host: usize) -> Option<&Replica> {
        let runs = matches!(self.hosts[host].process, HostProcess::Follower | HostProcess::Leader);
        self.hosts[host].data.as_ref().filter(|_| runs)
    }

    pub fn data(&mut self, host: usize) -> &mut Replica {
        self.hosts[host].data.as_mut().expect("the host has data")
    }

    /// The hosts with members that accept this one, including its own.
    fn linked(&self, host: usize) -> Vec<(usize, &Replica)> {
        let Some(own) = self.running(host) else { return Vec::new() };
        let others = (0..HOSTS).filter(|other| self.reaches(host, *other));
        let is_linked = |(_, other): &(usize, &Replica)| {
            other.cluster == own.cluster
                && own.members.contains(MemberId(other.id))
                && !other.members.is_removed(MemberId(own.id))
        };
        others.filter_map(|other| Some((other, self.running(other)?))).filter(is_linked).collect()
    }

    /// The leader that this member follows, if a majority confirms it.
    pub fn leader_of(&self, host: usize) -> Option<usize> {
        (0..HOSTS).filter(|leader| matches!(self.hosts[*leader].process, HostProcess::Leader)).find(
            |leader| {
                let own = self.running(*leader).expect("a leader runs");
                let followers: Vec<_> =
                    self.linked(*leader).into_iter().filter(|(_, it)| it.term == own.term).collect();
                followers.iter().any(|(other, _)| *other == host)
                    && own.log[own.commit - 1].0 == own.term
                    && own.is_majority(&followers.iter().map(|(_, follower)| follower.id).collect())
            },
        )
    }

    /// A confirmed member has applied all that its leader has.
    pub fn leadership(&self, host: usize) -> Leadership {
        let leader = self.leader_of(host).and_then(|leader| self.running(leader));
        let current =
            leader.filter(|leader| self.running(host).is_some_and(|own| own.commit == leader.commit));
        current.map_or(Leadership::Absent, |leader| Leadership::Confirmed(leader.id))
    }

    pub fn step_member(&mut self, host: usize) {
        let own = self.running(host).expect("the member runs").clone();
        if own.members.is_removed(MemberId(own.id)) {
            return self.note_removal(host);
        }
        if matches!(self.hosts[host].process, HostProcess::Leader) {
            self.lead(host);
        }
        let Some(leader) = self.leader_of(host) else {
            match self.verdict(host) {
                MajorityVerdict::Led(view) if view.has_dropped(own.id) => self.note_removal(host),
                _ if self.random.random_ratio(1, 6) => self.campaign(host),
                _ => {}
            }
            return;
        };
        let is_wanted = size::is_wanted(&name(host), self.data(leader).members.wanted_size());
        if !own.members.contains(MemberId(own.id)) || !self.random.random_ratio(1, 3) {
            return;
        }
        if !own.names.contains_key(&own.id) {
            self.data(leader).append(LoggedCommand::Announce(own.id, name(host)));
        } else if !own.is_voter() && is_wanted {
            self.propose(leader, Change::Promote(own.id));
        }
    }

    pub fn verdict(&self, host: usize) -> MajorityVerdict {
        let own = self.running(host).expect("the member runs");
        let known = own.known_urls();
        let asked = (0..HOSTS).filter(|other| known.contains(&url(*other)) || self.has_service);
        without_leader(own.cluster, &asked.map(|other| self.ask(host, other)).collect::<Vec<_>>())
    }

    fn note_removal(&mut self, host: usize) {
        let (id, own) = (self.new_id(), self.data(host));
        let (removed, cluster, seen) =
            (Some(own.id), Some(own.cluster), own.known_urls().into_iter().collect());
        self.hosts[host].notes = Some(AutoNotes { id, removed, cluster, seen, founded: None });
        self.start(host);
    }

    fn campaign(&mut self, host: usize) {
        let own = self.running(host).expect("the member runs").clone();
        let linked = self.linked(host).into_iter();
        let voters: Vec<_> = linked.filter(|(_, other)| other.last_entry() <= own.last_entry()).collect();
        if !own.is_voter() || !own.is_majority(&voters.iter().map(|(_, voter)| voter.id).collect()) {
            return;
        }
        let term = 1 + voters.iter().map(|(_, voter)| voter.term).max().unwrap_or_default();
        for voter in voters.into_iter().map(|(voter, _)| voter).collect::<Vec<_>>() {
            self.meet(host, voter);
            (self.data(voter).term, self.hosts[voter].process) = (term, HostProcess::Follower);
        }
        self.hosts[host].process = HostProcess::Leader;
        self.data(host).append(LoggedCommand::Write(0));
    }

    fn meet(&mut self, one: usize, other: usize) {
        for (host, met) in [(one, other), (other, one)] {
            let id = self.data(met).id;
            self.data(host).begun.insert(id);
        }
    }

    fn lead(&mut self, host: usize) {
        if self.random.random_ratio(1, 8) {
            let write = LoggedCommand::Write(self.new_id());
            self.data(host).append(write);
        }
        let own = self.data(host).clone();
        let mut matched = BTreeSet::from([own.id]);
        for other in self.linked(host).into_iter().map(|(other, _)| other).collect::<Vec<_>>() {
            if self.data(other).term > own.term {
                self.hosts[host].process = HostProcess::Follower;
                return;
            }
            if other != host && self.random.random_ratio(2, 3) {
                self.meet(host, other);
                self.data(other).follow(&own);
                self.hosts[other].process = HostProcess::Follower;
                matched.insert(self.data(other).id);
            }
        }
        if own.is_majority(&matched) {
            self.data(host).commit_through(own.log.len());
            self.acknowledge(host);
        }
        let own = self.data(host).clone();
        match size::next_step(&own.list(), own.members.wanted_size(), MemberId(own.id), |id| {
            matched.contains(&id.0)
        }) {
            Some(SizeStep::Remove(id)) => self.propose(host, Change::Remove(id.0)),
            Some(SizeStep::HandOver(id)) => {
                let successor = (0..HOSTS).find(|other| self.running(*other).is_some_and(|it| it.id == id.0));
                self.campaign(successor.expect("a sound member runs"));
            }
            None => {}
        }
    }

    /// The leader's answer to a process without an id.
    pub fn request(&mut self, from: usize, cluster: u64, leader: Leadership, change: Change) {
        let is_asked = |host: &usize| {
            self.running(*host)
                .is_some_and(|it| it.cluster == cluster && leader == Leadership::Confirmed(it.id))
                && matches!(self.hosts[*host].process, HostProcess::Leader)
                && self.reaches(from, *host)
        };
        let Some(leader) = (0..HOSTS).find(is_asked) else { return };
        if let Change::Remove(id) = change {
            if self.linked(leader).iter().any(|(_, other)| other.id == id) {
                return;
            }
            let is_own =
                self.data(leader).members.get(MemberId(id)).is_none_or(|it| it.peer_ur_ls == [url(from)]);
            self.count(if is_own { "rejoins" } else { "removals of silent learners" });
        }
        self.propose(leader, change);
    }

    fn propose(&mut self, leader: usize, change: Change) {
        if self.data(leader).may_change() {
            let change = MemberChange { kind: Some(change), max_learners: Some(1) };
            self.data(leader).append(LoggedCommand::Change(change));
        }
    }
}
