//! The data directory of a simulated member. It has raft's rules for votes and logs, and the real rules for members.
//! It lacks the check of incarnations, so an id that is used twice shows as a lost entry.

use std::collections::{BTreeMap, BTreeSet};

use crate::base::ids::MemberId;
use crate::cluster::auto::report::{ClusterView, FoundingPlan, Leadership, ListedMember};
use crate::state::command::MemberChange;
use crate::state::members::Membership;
use crate::wire::etcdserverpb::Member;

#[derive(Clone, Debug, PartialEq)]
pub(super) enum LoggedCommand {
    /// A client's write, or the first entry of a leader.
    Write(u64),
    Change(MemberChange),
    Announce(u64, String),
}

#[derive(Clone, Debug, Default)]
pub(super) struct Replica {
    pub cluster: u64,
    pub id: u64,
    pub term: u64,
    pub log: Vec<(u64, LoggedCommand)>,
    pub commit: usize,
    /// Empty until a member that has joined gets a snapshot.
    pub members: Membership,
    pub names: BTreeMap<u64, String>,
    pub begun: BTreeSet<u64>,
    pub founded: Option<FoundingPlan>,
    /// The peer URLs of the members at the first start.
    pub remembered: Vec<String>,
}

impl Replica {
    pub fn joining(cluster: u64, id: u64, members: &[ListedMember]) -> Self {
        let remembered = members.iter().flat_map(|member| member.urls.clone()).collect();
        Self { cluster, id, remembered, ..Self::default() }
    }

    pub fn founding(plan: FoundingPlan, id: u64) -> Self {
        let member =
            |it: &ListedMember| Member { id: it.id, peer_ur_ls: it.urls.clone(), ..Member::default() };
        let members = Membership::new(plan.founders.iter().map(member).collect());
        let joining = Self::joining(plan.cluster(), id, &plan.founders);
        Self { members, log: vec![(0, LoggedCommand::Write(0))], commit: 1, founded: Some(plan), ..joining }
    }

    pub fn last_entry(&self) -> (u64, u64) {
        (self.log.last().map_or(0, |(term, _)| *term), self.log.len() as u64)
    }

    pub fn is_voter(&self) -> bool {
        self.members.voters().contains(&self.id)
    }

    pub fn is_majority(&self, ids: &BTreeSet<u64>) -> bool {
        let voters = self.members.voters();
        voters.iter().filter(|voter| ids.contains(voter)).count() > voters.len() / 2
    }

    pub fn list(&self) -> Vec<Member> {
        let named = |it: Member| Member { name: self.names.get(&it.id).cloned().unwrap_or_default(), ..it };
        self.members.list().into_iter().map(named).collect()
    }

    pub fn known_urls(&self) -> BTreeSet<String> {
        self.members.list().into_iter().flat_map(|it| it.peer_ur_ls).chain(self.remembered.clone()).collect()
    }

    /// A leader has one change under way at most, and none before an entry of its term is committed.
    pub fn may_change(&self) -> bool {
        self.log[self.commit - 1].0 == self.term
            && !self.log[self.commit..].iter().any(|(_, command)| matches!(command, LoggedCommand::Change(_)))
    }

    pub fn append(&mut self, command: LoggedCommand) {
        self.log.push((self.term, command));
    }

    pub fn commit_through(&mut self, commit: usize) {
        for (_, command) in &self.log[self.commit.min(commit)..commit] {
            match command {
                // A refused change has no effect.
                LoggedCommand::Change(change) => drop(self.members.apply(change)),
                LoggedCommand::Announce(id, name) => drop(self.names.insert(*id, name.clone())),
                LoggedCommand::Write(_) => {}
            }
        }
        self.commit = self.commit.max(commit);
    }

    pub fn follow(&mut self, leader: &Self) {
        assert!(leader.log.starts_with(&self.log[..self.commit]), "a leader lacks a committed entry");
        (self.term, self.log) = (leader.term, leader.log.clone());
        if self.commit == 0 {
            (self.members, self.names) = (leader.members.clone(), leader.names.clone());
            self.commit = leader.commit;
        }
        self.commit_through(leader.commit);
    }

    pub fn view(&self, leader: Leadership) -> Option<ClusterView> {
        self.members.contains(MemberId(self.id)).then(|| ClusterView {
            cluster: self.cluster,
            own: self.id,
            members: self.list().into_iter().map(ListedMember::from).collect(),
            removed: self.members.removed().map(|id| id.0).collect(),
            begun: self.begun.iter().copied().collect(),
            leader,
            size: self.members.wanted_size(),
            takes_learner: self.members.learners().is_empty(),
            last_entry: self.last_entry(),
            founded: self.founded.clone(),
        })
    }
}
