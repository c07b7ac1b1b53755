//! Decides the next step of a process, before it serves and while it serves. It has no clock, disk or network.
//! The caller repeats a round: read the directory, `decide`, store `notes`, publish `report`, and carry the step out.
//!
//! Each round computes the `facts`, and runs the rules of a `member` or of an `applicant` on them. A rule changes nothing.
//! It returns a `verdict`, which `decide` applies. `docs/internals/start.md` defines the words, and has the table of outcomes.

mod applicant;
mod damage;
mod facts;
mod founding;
mod joining;
mod majority;
mod member;
mod placement;
mod split;
mod survivor;
mod verdict;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::history::Force;
use super::inputs::{DataState, Directory, FirstStart, OwnMember, StartFlags, StartRound};
use super::notes::{Damage, DamagedPart, MemberRecord, StartNotes, UnfinishedStep};
use super::report::{ClusterView, FoundingPlan, Holding, MemberReport, Standing};
use super::waits::Wait;
use crate::cluster::peers::keep_callers;
use facts::{Facts, MemberFacts};
use verdict::{Change, Verdict};

/// A process that would act alone waits this long for others. Members that miss it call each second.
const LISTENING_TIME: Duration = Duration::from_millis(2500);
/// A settled member decides in this second after its start, and then with one of the two periods.
const FIRST_SECOND: u64 = 3;
const WATCHFUL_SECONDS: u64 = 2;
const IDLE_SECONDS: u64 = 300;
/// Without `auto`, the answers only serve to report a split brain, which is less urgent.
const REPORT_SECONDS: u64 = 5;

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum NextStep {
    /// Open the member in the directory and serve, or continue to.
    Serve,
    /// End the process with this cause.
    Refuse(Wait),
    /// Log the reason, and decide again. A running member keeps running, but is not ready.
    Wait(Wait),
    /// The notes now forbid this member to serve. A running one stops, and starts again. Any other decides again.
    Stop,
    /// Decide again soon.
    Repeat,

    /// Decide again with the answers.
    Ask(Questions),
    /// Read the log and the store, and decide again.
    Examine,
    /// Decide again with the content of the backup.
    ReadBackup,
    /// Decide again with the last revision that the backup has of this cluster.
    ReadBackupEnd(u64),

    /// Convert the data of etcd.
    TakeOver,
    /// Become a member as the flags say, with etcd's checks.
    Bootstrap(FirstStart),
    /// Become the founder with the id in the notes. Restore the plan's point, if it has one.
    Found(FoundingPlan),
    DiscardRestore,
    /// Ask the leader for this change.
    Request(Box<ClusterView>, JoinRequest),
    /// Become the member with the id in the notes.
    Enter(Box<ClusterView>),
    /// Drop all other members, and serve.
    Force(Force),
    /// Move the store aside, and fetch another one. Old stores may be deleted to get `room` bytes, if that is set.
    RepairStore {
        cause: String,
        room: Option<u64>,
    },
    /// Move the member's data into a folder. `covered_by` is the history that has all its writes.
    SetAside {
        covered_by: Option<u64>,
    },
    /// Delete the folder of this earlier member.
    Delete(u64),
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum JoinRequest {
    /// Add a learner with this id, and the URLs of this process.
    Add(u64),
    Remove(u64),
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Questions {
    pub urls: BTreeSet<String>,
    /// Also ask every address of `--initial-cluster-service`.
    pub asks_service: bool,
    pub patience: Patience,
    /// The others should ask this URL in return, because a rival or an empty founder may not know of this member.
    pub caller: Option<String>,
}

/// How long silent members are waited for.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Patience {
    /// An ordinary restart waits briefly, and only for the answers from these URLs.
    Restart(BTreeSet<String>),
    /// A member with a leader must hear of a rival soon, even if that is slower than its own cluster.
    Serving,
    /// Silence has consequences.
    Full,
}

/// What a process keeps between its rounds.
#[derive(Clone, Debug)]
pub(crate) struct Decider {
    flags: StartFlags,
    process: u64,
    pub notes: StartNotes,
    /// The member in the directory, with its notes in the view.
    own: Option<OwnMember>,
    /// See `StartRound::damage`.
    found_damage: Option<Damage>,
    pub memory: Memory,
    /// Lines for the log, which the caller takes.
    pub remarks: Vec<String>,
}

/// The results of earlier rounds on the same directory.
#[derive(Clone, Debug, Default)]
pub(crate) struct Memory {
    plan: Option<FoundingPlan>,
    /// The URLs of members that have called here, or that an answer has pointed to.
    callers: BTreeSet<String>,
    /// The learners that do not answer, and since when.
    silent_since: BTreeMap<u64, Duration>,
    is_misplaced: bool,
    /// Since this process started, another one has answered at its peer URL.
    has_twin: bool,
    /// The ids of the rivals that the last round has found.
    rivals: Vec<u64>,
    /// The log line about a rival that two rounds in a row have found. A single round can mistake a member that was
    /// removed just after its answer for a rival.
    pub split_brain: Option<String>,
    /// The last term in which another member has seen a vote of this one. A log without that vote is outdated.
    pub witnessed_vote: u64,
    /// The members of this history, as its other members have listed them. A caller that is neither among them nor in
    /// the own list may lead another history, so raft must not hear it.
    pub trusted: BTreeSet<u64>,
}

impl Decider {
    /// `process` is random.
    pub fn new(flags: StartFlags, process: u64) -> Self {
        let (notes, memory, remarks) = Default::default();
        Self { flags, process, notes, own: None, found_damage: None, memory, remarks }
    }

    pub fn decide(&mut self, round: &StartRound<'_>) -> NextStep {
        let has_answers = self.read(round) && round.answers.is_some();
        let facts = Facts::new(self, round);
        let verdict = match (by_directory(&facts, self.member()), self.member()) {
            (Some(verdict), _) => verdict,
            (None, own) if !has_answers => NextStep::Ask(self.questions(&facts, own)).into(),
            (None, Some(own)) => member::decide(&MemberFacts::new(self, own, facts)),
            (None, None) => applicant::decide(&facts),
        };
        verdict.changes.into_iter().for_each(|change| self.apply(change));
        verdict.step.unwrap_or(NextStep::Serve)
    }

    /// Notes that the member in the directory has been opened. No flag forces it from here on.
    pub fn begin_to_run(&mut self, view: ClusterView) {
        (self.flags.forces, self.flags.code, self.memory.is_misplaced) = (false, None, false);
        (self.found_damage, self.notes.own.damage, self.notes.own.has_resigned) = (None, None, false);
        self.hold(Some(OwnMember { view, state: DataState::Running }));
    }

    pub fn report(&self) -> MemberReport {
        self.report_with(self.memory.is_misplaced)
    }

    fn report_with(&self, is_misplaced: bool) -> MemberReport {
        let StartFlags { name, urls, service, token, .. } = &self.flags;
        let holds = match self.member() {
            Some(_) => Holding::Unopened,
            None if self.notes.removed.is_some() => Holding::Removed,
            None => {
                let founders = self.flags.founder_urls().filter(|_| self.flags.is_founder());
                let (id, plan) = (self.notes.id, self.memory.plan.clone());
                Holding::Nothing { id, founders: founders.cloned().collect(), plan }
            }
        };
        let standing = match (self.member(), &self.notes.own.yielded_to) {
            (None, _) => Standing::default(),
            _ if self.damage().is_some_and(|it| it.part == DamagedPart::Log) => Standing::WithoutData,
            (Some(own), _) if own.state != DataState::Closed && !own.view.has_data() => Standing::WithoutData,
            (_, Some(rival)) => Standing::Yielded(rival.clone()),
            _ if is_misplaced => Standing::Misplaced,
            _ => Standing::Starting,
        };
        let has_usable_code = self.fresh_code().is_some() && self.damage().is_none();
        let tells_founders = self.member().is_some() && self.flags.fixed.is_none();
        MemberReport {
            name: name.clone(),
            urls: urls.clone(),
            service: service.clone(),
            holds,
            process: self.process,
            clock: u64::MAX,
            token: Some(token.clone()),
            stored: self.member().map(|own| self.with_notes(own.view.clone())),
            standing,
            moved_to: None,
            founders: if tells_founders { self.flags.founders.clone() } else { Vec::new() },
            may_force: self.member().is_some() && (self.flags.forces || has_usable_code),
            is_misplaced,
            has_standby_flag: self.flags.is_standby,
        }
    }

    pub fn add_callers(&mut self, urls: impl IntoIterator<Item = String>) {
        keep_callers(&mut self.memory.callers, urls);
    }

    /// Whether a running member decides again in this second. `settled` is the number of members, if it has a leader
    /// and all its links.
    pub fn is_due(&self, second: u64, settled: Option<usize>) -> bool {
        let is_settled = settled == self.own.as_ref().map(|own| own.view.members.len());
        if self.flags.fixed.is_some() {
            return (settled.is_none() || !self.memory.callers.is_empty())
                && second.is_multiple_of(REPORT_SECONDS);
        }
        // A founder that is no member does not call, and could begin another cluster unnoticed.
        let mut others = self.flags.founders.iter().filter(|founder| founder.name != self.flags.name);
        let misses_founder = self.own.as_ref().is_some_and(|own| others.any(|it| !own.view.lists(it)));
        let period = if misses_founder { WATCHFUL_SECONDS } else { IDLE_SECONDS };
        !is_settled || !self.memory.callers.is_empty() || second % period == FIRST_SECOND % period
    }

    /// The member in the directory, unless it was removed.
    fn member(&self) -> Option<&OwnMember> {
        self.own.as_ref().filter(|own| self.flags.fixed.is_some() || self.notes.removed != Some(own.view.own))
    }

    /// The worst damage that this start has found, or that an earlier one has noted.
    fn damage(&self) -> Option<&Damage> {
        self.found_damage.iter().chain(&self.notes.own.damage).max_by_key(|damage| damage.part)
    }

    fn fresh_code(&self) -> Option<&String> {
        let code = self.flags.code.as_ref().filter(|_| self.flags.code != self.notes.own.spent_code);
        code.filter(|code| code.rsplit_once(':').is_some_and(|(name, _)| name == self.flags.name))
    }

    /// Takes the directory as it is now. Returns `false` if it is not that of the last round, as after a late mount.
    fn read(&mut self, round: &StartRound<'_>) -> bool {
        let identity = |decider: &Self| (decider.notes.id, decider.own.as_ref().map(|own| own.view.own));
        let before = identity(self);
        self.notes = round.notes.cloned().unwrap_or_default();
        self.hold(match round.directory {
            Directory::Member(own) => Some((**own).clone()),
            _ => None,
        });
        self.found_damage = round.damage.cloned();
        // Without `auto`, the operator vouches for the data, but only a force overrules a log that is known to be outdated.
        let is_waived = |it: &Damage| it.part != DamagedPart::Log || it.may_have_passed || self.flags.forces;
        self.notes.own.damage.take_if(|damage| self.flags.fixed.is_some() && is_waived(damage));
        let is_copy = !self.notes.urls.is_empty() && self.notes.urls != self.flags.urls;
        if self.member().is_none() && self.flags.fixed.is_none() {
            if self.notes.id == 0 || is_copy {
                (self.notes.id, self.notes.cluster, self.notes.seen) = (round.random, None, BTreeSet::new());
            }
            self.notes.urls.clone_from(&self.flags.urls);
        }
        // A stale DNS record may lead to any process. Only one that also advertises this URL is a twin.
        let at_own_url = round.answers.into_iter().flatten().filter(|it| self.flags.urls.contains(&it.place));
        let mut others = at_own_url.flat_map(|it| &it.report).filter(|it| it.process != self.process);
        self.memory.has_twin |= others.any(|it| self.flags.own().has_any(it.advertised()));
        let is_same = identity(self) == before;
        if !is_same {
            let Memory { callers, has_twin, .. } = std::mem::take(&mut self.memory);
            self.memory = Memory { callers, has_twin, ..Memory::default() };
        }
        is_same
    }

    fn hold(&mut self, own: Option<OwnMember>) {
        if let Some(own) = own.as_ref().filter(|own| own.view.own != self.notes.own.member) {
            self.notes.own = MemberRecord::new(own.view.own, None);
        }
        self.own = own.map(|own| OwnMember { view: self.with_notes(own.view), ..own });
    }

    fn with_notes(&self, view: ClusterView) -> ClusterView {
        let record = &self.notes.own;
        let is_of_member = |plan: &&FoundingPlan| plan.cluster() == view.cluster;
        ClusterView {
            lineage: record.lineage.clone(),
            founded: self.notes.founded.as_ref().filter(is_of_member).cloned(),
            code_salt: record.offer_at(view.last_entry).withdrawals,
            resumed: record.resumed.clone(),
            written_at: view.written_at.or(record.yielded_to.as_ref().and_then(|it| it.own_written_at)),
            written_before: record.last_write.map(|write| write.time),
            ..view
        }
    }

    fn questions(&self, facts: &Facts<'_>, own: Option<&OwnMember>) -> Questions {
        let Facts { flags, notes, memory, .. } = facts;
        // A process that may come to replace a member also asks its own URLs, to find a twin.
        let may_replace = if own.is_some() { self.damage().is_some() } else { notes.cluster.is_some() };
        let own_urls = flags.urls.iter().filter(|_| may_replace).cloned();
        let Some(own @ OwnMember { view, state }) = own else {
            let urls = own_urls.chain(applicant::urls_to_ask(facts)).collect();
            return Questions { urls, asks_service: true, patience: Patience::Full, caller: None };
        };
        let members =
            view.members.iter().filter(|it| it.id != view.own).chain(placement::moved_from(flags, own));
        let members: BTreeSet<String> = members.flat_map(|member| member.urls.clone()).collect();
        let rivals = notes.own.yielded_to.iter().flat_map(|rival| &rival.members).flat_map(|it| &it.urls);
        let founders = flags.founder_urls().filter(|_| flags.fixed.is_none());
        let all = members.iter().chain(rivals).chain(founders).chain(&memory.callers);
        let urls = all.filter(|url| flags.may_ask(url)).cloned().chain(own_urls).collect();
        let patience = match state {
            // The founders may count this host as their member. It would then serve other data to their clients.
            DataState::Closed if view.seems_always_alone() => {
                Patience::Restart(members.into_iter().chain(flags.founder_urls().cloned()).collect())
            }
            DataState::Closed => Patience::Restart(members),
            DataState::Running if view.is_confirmed() => Patience::Serving,
            _ => Patience::Full,
        };
        let expects_founders =
            *state == DataState::Running && !view.expected(&flags.name, &facts.report.founders).is_empty();
        let caller = flags.urls.first().filter(|_| !memory.rivals.is_empty() || expects_founders).cloned();
        Questions { urls, asks_service: patience == Patience::Full, patience, caller }
    }
}

/// The steps that follow from the flags and the directory alone. Without `auto`, every start takes one of them.
fn by_directory(facts: &Facts<'_>, own: Option<&OwnMember>) -> Option<Verdict> {
    let (flags, record, state) = (facts.flags, &facts.notes.own, facts.stored.map(|it| it.state));
    let last_force = facts.stored.and_then(|it| it.view.forces().last());
    match (record.unfinished.filter(|_| state.is_some()), last_force) {
        (Some(UnfinishedStep::SetAside { covered_by }), _) => {
            return Some(NextStep::SetAside { covered_by }.into());
        }
        (Some(UnfinishedStep::Force), Some(force)) => {
            // A clone must not finish the force, because it would begin the same generation a second time.
            let is_clone = !flags.own().has_any(&force.urls);
            let wait = NextStep::Wait(Wait::ForcedElsewhere(force.urls.join(",")));
            let step = if is_clone { wait } else { NextStep::Force(force.clone()) };
            return Some(step.after([Change::Misplaced(is_clone)]));
        }
        _ => {}
    }
    let lacks_log = state == Some(DataState::WithoutLog);
    let step = match (facts.round.directory, flags.fixed) {
        _ if state == Some(DataState::Running) => return None,
        (Directory::Importing, _) => NextStep::TakeOver,
        (Directory::Etcd { is_fresh }, _) if *is_fresh || flags.takes_over => NextStep::TakeOver,
        (Directory::Etcd { .. } | Directory::Unreadable, _) => NextStep::Serve,
        _ if own.is_none() && flags.founding_standby().is_some() => {
            NextStep::Refuse(flags.founding_standby()?)
        }
        (Directory::Empty | Directory::Restoring, Some(first)) => NextStep::Bootstrap(first),
        (_, Some(_)) if flags.forces => NextStep::Force(Force { id: facts.round.random, ..Force::default() }),
        (_, Some(_)) => match &record.damage {
            Some(damage) => NextStep::Refuse(Wait::OutdatedLog(damage.cause.clone())),
            None => return Some(NextStep::Serve.after([Change::Yielded(None)])),
        },
        _ if flags.forces && !lacks_log => NextStep::Refuse(Wait::ForceWithLog),
        (Directory::Restoring, None) if facts.notes.has_begun_restore() => NextStep::DiscardRestore,
        _ if own.is_none() => NextStep::Refuse(Wait::Contradiction(flags.contradiction.clone()?)),
        // Opening the directory finds the damage.
        _ if lacks_log && !flags.forces => NextStep::Serve,
        _ => return None,
    };
    Some(step.into())
}
