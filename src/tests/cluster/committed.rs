//! The reference copy of a simulated cluster's committed raft log, with its effect on the naive model and on a plain
//! member list. The first member to apply an entry adds it here. Every other member must apply the same entry with the
//! same outcomes.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::process::Applied;
use crate::pipeline::consensus::BEGINNING;
use crate::state::command::{Command, CommandResult, Kind, MemberChange, Outcome, Rejection, decode};
use crate::tests::model::naive::NaiveModel;
use crate::wire::etcdserverpb as pb;
use crate::wire::log::member_change::Kind as Change;

struct Entry {
    term: u64,
    data: Bytes,
    outcomes: Vec<CommandResult>,
}

pub struct CommittedLog {
    pub naive: NaiveModel,
    pub members: BTreeMap<u64, pb::Member>,
    pub removed: BTreeSet<u64>,
    /// The committed entries in order, except for the first entry of the raft log, which bootstraps the cluster.
    entries: Vec<Entry>,
}

/// A successfully applied command, with the ID of the member that proposed it and the term of its entry.
pub struct AppliedCommand {
    pub command: Command,
    pub proposer: u64,
    pub term: u64,
}

impl CommittedLog {
    pub fn new(members: &[pb::Member]) -> Self {
        let members = members.iter().map(|member| (member.id, member.clone())).collect();
        Self { naive: NaiveModel::default(), members, removed: BTreeSet::new(), entries: Vec::new() }
    }

    /// Returns the raft index of the latest committed entry.
    pub fn index(&self) -> u64 {
        BEGINNING.index.0 + self.entries.len() as u64
    }

    /// Records an entry that a member has applied, and checks its outcomes. Returns the entry's successful commands if
    /// this member is the first to apply it, and nothing otherwise.
    pub fn record_applied(&mut self, seed: u64, applied: Applied) -> Vec<AppliedCommand> {
        let Applied { position, data, outcomes } = applied;
        let index = position.index.0;
        assert!(index <= self.index() + 1, "seed {seed}: entry {index} is applied before its predecessor");
        let offset = usize::try_from(index - BEGINNING.index.0 - 1).expect("there are few entries");
        if let Some(known) = self.entries.get(offset) {
            assert_eq!(
                (known.term, &known.data),
                (position.term.0, &data),
                "seed {seed}: entry {index} differs between members"
            );
            assert_eq!(
                known.outcomes, outcomes,
                "seed {seed}: entry {index} has different outcomes on two members"
            );
            return Vec::new();
        }
        let mut new_commands = Vec::new();
        let batch = decode(index, &data).expect("the entry is valid");
        assert_eq!(batch.commands.len(), outcomes.len(), "seed {seed}: each command has an outcome");
        let mut expected = Vec::new();
        for (command, found) in batch.commands.into_iter().zip(&outcomes) {
            let term = position.term.0;
            let is_stale = command.only_in_term != 0 && command.only_in_term != term;
            let outcome = match found {
                _ if is_stale => Err(Rejection::OtherTerm),
                // The naive model has no users, so accept any auth rejection. `simulation::tokens` checks that the
                // commands that did succeed were permitted.
                Err(Rejection::Auth(_)) => found.clone(),
                _ => self.apply_command(&command),
            };
            if outcome.is_ok() {
                new_commands.push(AppliedCommand { command, proposer: batch.proposer, term });
            }
            expected.push(outcome);
        }
        assert_eq!(outcomes, expected, "seed {seed}: entry {index} has other outcomes than the model");
        self.entries.push(Entry { term: position.term.0, data, outcomes });
        new_commands
    }

    fn apply_command(&mut self, command: &Command) -> CommandResult {
        match command.kind.as_ref().expect("each command has a kind") {
            Kind::MemberChange(change) => {
                self.apply_member_change(change)?;
                Ok(Outcome::Members(self.members.values().cloned().collect()))
            }
            Kind::Auth(_) => Ok(Outcome::Auth),
            kind => self.naive.apply(kind),
        }
    }

    fn apply_member_change(&mut self, change: &MemberChange) -> Result<(), Rejection> {
        let url_is_taken = |member: &pb::Member| {
            let mut others = self.members.values().filter(|other| other.id != member.id);
            others.any(|other| other.peer_ur_ls == member.peer_ur_ls)
        };
        match change.kind.as_ref().expect("each change has a kind") {
            Change::Add(member) if self.removed.contains(&member.id) => {
                return Err(Rejection::MemberNotFound);
            }
            Change::Add(member) if self.members.contains_key(&member.id) => {
                return Err(Rejection::MemberExists);
            }
            Change::Update(member) if !self.members.contains_key(&member.id) => {
                return Err(Rejection::MemberNotFound);
            }
            Change::Add(member) | Change::Update(member) if url_is_taken(member) => {
                return Err(Rejection::PeerUrlsExist);
            }
            Change::Add(member) => {
                let learners = self.members.values().filter(|member| member.is_learner).count() as u64;
                if member.is_learner && change.max_learners.is_some_and(|max| learners >= max) {
                    return Err(Rejection::TooManyLearners);
                }
                self.members.insert(member.id, member.clone());
            }
            Change::Remove(id) => {
                let member = self.members.get(id).ok_or(Rejection::MemberNotFound)?;
                if !member.is_learner && self.voters().len() == 1 {
                    return Err(Rejection::LastVoter);
                }
                self.members.remove(id);
                self.removed.insert(*id);
            }
            Change::Promote(id) => {
                let member = self.members.get_mut(id).ok_or(Rejection::MemberNotFound)?;
                if !std::mem::take(&mut member.is_learner) {
                    return Err(Rejection::MemberNotLearner);
                }
            }
            Change::Update(update) => {
                let member = self.members.get_mut(&update.id).ok_or(Rejection::MemberNotFound)?;
                member.peer_ur_ls.clone_from(&update.peer_ur_ls);
            }
            Change::Mixed(_) => {}
        }
        Ok(())
    }

    pub fn voters(&self) -> Vec<u64> {
        self.members.values().filter(|member| !member.is_learner).map(|member| member.id).collect()
    }
}
