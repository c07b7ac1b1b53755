//! The data of a simulated member: a raft log, and the state after its committed entries.

use super::{SPARE, url};
use crate::backup::TimelineEnd;
use crate::cluster::start::persisted::LastWrite;
use crate::cluster::start::report::{ClusterView, ListedMember};

/// Simulated member names are stored as numbers, and this one stands for the standby (permanent learner) `dr-3`. The 3
/// in that name cannot be used, because it is also a host's number.
pub(super) const STANDBY: usize = 200 + SPARE;
const STANDBY_NAME: &str = "dr-3";

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum LoggedCommand {
    /// The first entry of a cluster or of a leader's term. The random number makes different histories distinguishable.
    Mark(u64),
    /// A client write, as an index into `Facts::writes`.
    Write(usize),
    RaiseRevision(i64),
    Announce(u64, usize),
    Add(MemberEntry),
    Promote(u64),
    Remove(u64),
    UpdateAddress(u64, usize),
    Resize(usize),
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct MemberEntry {
    pub id: u64,
    pub address: usize,
    /// The number in the member's name. `None` until the member has started.
    pub name: Option<usize>,
    pub is_learner: bool,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Replica {
    pub cluster: u64,
    pub id: u64,
    pub incarnation: u64,
    pub peer_incarnations: Vec<(u64, u64)>,
    /// The member list in the metadata files, which lags behind the applied membership.
    pub stored_members: Vec<MemberEntry>,
    pub term: u64,
    pub log: Vec<(u64, LoggedCommand)>,
    pub commit: usize,
    pub has_damaged_wal: bool,
    /// When the WAL was last modified, in simulation time without the host's clock offset.
    pub written_at: u64,
    pub members: Vec<MemberEntry>,
    pub removed: Vec<u64>,
    pub size: Option<usize>,
    pub revision: i64,
    pub truth: GroundTruth,
}

/// What really happened in a member's history. The startup decision never sees this.
#[derive(Clone, Debug, Default)]
pub(super) struct GroundTruth {
    pub is_foreign: bool,
    /// Identifies a period in which no revision may be reused. A forced recovery and a restore from the backup keep the
    /// epoch.
    pub epoch: u64,
    /// Identifies one sequence of committed log entries. It changes whenever the backup starts a new timeline (a
    /// separate sequence of revisions).
    pub history: u64,
    pub replaces: Vec<TimelineEnd>,
}

pub(super) fn name(number: usize) -> String {
    if number == STANDBY { STANDBY_NAME.to_owned() } else { format!("m-{number}") }
}

/// Returns the number in a member name or a URL.
pub(super) fn number_in(text: &str) -> Option<usize> {
    if text.starts_with(STANDBY_NAME) {
        return Some(STANDBY);
    }
    text.split(|letter: char| !letter.is_ascii_digit()).find_map(|digits| digits.parse().ok())
}

impl MemberEntry {
    pub fn of(member: &ListedMember) -> Self {
        let address = number_in(&member.urls[0]).expect("a URL has a number");
        Self { id: member.id, address, name: number_in(&member.name), is_learner: member.is_learner }
    }

    pub fn is_standby(&self) -> bool {
        self.is_learner && self.name == Some(STANDBY)
    }

    pub fn listed(&self) -> ListedMember {
        let name = self.name.map(name).unwrap_or_default();
        ListedMember {
            id: self.id,
            name,
            urls: vec![url(self.address)],
            is_learner: self.is_learner,
            is_standby: self.is_standby(),
        }
    }
}

impl Replica {
    /// Writes the initial log, which is the same on all initial members.
    pub fn bootstrap(&mut self, data: &[LoggedCommand]) {
        let members = self
            .stored_members
            .iter()
            .map(|member| LoggedCommand::Add(MemberEntry { name: None, ..*member }));
        let entries =
            [LoggedCommand::Mark(self.cluster)].into_iter().chain(data.iter().copied()).chain(members);
        (self.log, self.term) = (entries.map(|entry| (1, entry)).collect(), 1);
        self.commit_through(self.log.len());
    }

    pub fn member(&self, id: u64) -> Option<&MemberEntry> {
        self.members.iter().find(|member| member.id == id)
    }

    pub fn voters(&self) -> impl Iterator<Item = u64> {
        self.members.iter().filter(|member| !member.is_learner).map(|member| member.id)
    }

    pub fn is_voter(&self) -> bool {
        self.voters().any(|id| id == self.id)
    }

    pub fn is_majority(&self, has: impl Fn(u64) -> bool) -> bool {
        self.voters().filter(|id| has(*id)).count() > self.voters().count() / 2
    }

    pub fn last_entry(&self) -> (u64, u64) {
        (self.log.last().map_or(0, |(term, _)| *term), self.log.len() as u64)
    }

    pub fn last_write(&self, clock_offset: u64) -> LastWrite {
        let index = self.log.iter().rposition(|(_, entry)| matches!(entry, LoggedCommand::Write(_)));
        let index = index.or((!self.log.is_empty()).then_some(0));
        let entry = index.map_or((0, 0), |index| (self.log[index].0, index as u64 + 1));
        LastWrite { entry, time: self.written_at + clock_offset }
    }

    pub fn writes(&self) -> impl Iterator<Item = usize> {
        self.log.iter().filter_map(
            |(_, entry)| if let LoggedCommand::Write(write) = entry { Some(*write) } else { None },
        )
    }

    pub fn has_same_history(&self, other: &Self) -> bool {
        let common = self.commit.min(other.commit);
        self.log[..common] == other.log[..common]
    }

    /// Returns whether this leader may propose a membership change. Raft allows one pending change at most, and none
    /// before an entry of the leader's term is committed.
    pub fn may_change(&self) -> bool {
        self.log[self.commit - 1].0 == self.term
            && self.log[self.commit..].iter().all(|(_, entry)| matches!(entry, LoggedCommand::Write(_)))
    }

    pub fn commit_through(&mut self, commit: usize) {
        while self.commit < commit {
            self.apply(self.log[self.commit].1);
            self.commit += 1;
        }
    }

    fn accepts_learner(&self) -> bool {
        self.members.iter().all(|member| !member.is_learner || member.is_standby())
    }

    fn apply(&mut self, entry: LoggedCommand) {
        let is_free = |address| self.members.iter().all(|member| member.address != address);
        let is_refused = match entry {
            LoggedCommand::Add(member) => {
                let is_used = self.member(member.id).is_some() || self.removed.contains(&member.id);
                is_used || !is_free(member.address) || !self.accepts_learner()
            }
            LoggedCommand::UpdateAddress(_, address) => !is_free(address),
            LoggedCommand::Remove(id) => self.member(id).is_none() || self.voters().eq([id]),
            _ => false,
        };
        let mut change = |id, change: &dyn Fn(&mut MemberEntry)| {
            self.members.iter_mut().filter(|it| it.id == id).for_each(change)
        };
        match entry {
            _ if is_refused => {}
            LoggedCommand::Mark(_) => {}
            LoggedCommand::Write(_) => self.revision += 1,
            LoggedCommand::RaiseRevision(revision) => self.revision = self.revision.max(revision),
            LoggedCommand::Announce(id, name) => change(id, &|member| member.name = Some(name)),
            LoggedCommand::Promote(id) => change(id, &|member| member.is_learner = false),
            LoggedCommand::UpdateAddress(id, address) => change(id, &|member| member.address = address),
            LoggedCommand::Add(member) => self.members.push(member),
            LoggedCommand::Remove(id) => {
                self.members.retain(|member| member.id != id);
                self.removed.push(id);
            }
            LoggedCommand::Resize(size) => self.size = Some(size),
        }
    }

    pub fn recover(&mut self, mark: u64, address: usize, revision: i64) {
        let own = self.id;
        let removals =
            self.log[self.commit..].iter_mut().filter(|(_, entry)| *entry == LoggedCommand::Remove(own));
        removals.for_each(|(_, entry)| *entry = LoggedCommand::Mark(mark));
        self.commit_through(self.log.len());
        self.term += 1;
        let others = self
            .members
            .iter()
            .filter(|member| member.id != own)
            .map(|member| LoggedCommand::Remove(member.id));
        let entries = [LoggedCommand::Mark(mark), LoggedCommand::Promote(own)].into_iter().chain(others);
        let entries = entries
            .chain([LoggedCommand::UpdateAddress(own, address), LoggedCommand::RaiseRevision(revision)]);
        self.log.extend(entries.map(|entry| (self.term, entry)));
        self.commit_through(self.log.len());
        self.stored_members.clone_from(&self.members);
    }

    /// Returns the view from the metadata files, which do not distinguish learners from voters.
    pub fn metadata_view(&self) -> ClusterView {
        self.view_of(self.stored_members.iter().map(|member| MemberEntry { is_learner: false, ..*member }))
    }

    pub fn open_view(&self) -> ClusterView {
        if self.commit == 0 {
            return self.metadata_view();
        }
        ClusterView {
            removed: self.removed.clone(),
            target_size: self.size.and_then(|size| size.try_into().ok()),
            accepts_learner: self.accepts_learner(),
            last_entry: self.last_entry(),
            revision: self.revision,
            ..self.view_of(self.members.iter().copied())
        }
    }

    fn view_of(&self, members: impl Iterator<Item = MemberEntry>) -> ClusterView {
        ClusterView {
            cluster: self.cluster,
            member_id: self.id,
            members: members.map(|member| member.listed()).collect(),
            started_peers: self.peer_incarnations.iter().map(|(id, _)| *id).collect(),
            incarnation: self.incarnation,
            peer_incarnations: self.peer_incarnations.clone(),
            ..ClusterView::default()
        }
    }

    pub fn describe(&self) -> String {
        let members: Vec<_> =
            self.members.iter().map(|it| (it.id % 1000, it.address, u8::from(it.is_learner))).collect();
        let (id, cluster, history) = (self.id % 1000, self.cluster % 1000, self.truth.history % 1000);
        format!("{id} of {cluster}/{history}, log {:?} {}, {members:?}", self.last_entry(), self.commit)
    }
}
