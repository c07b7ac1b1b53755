//! The one decision: the next step of a process, before it serves and while it serves. Pure.
//! The caller repeats this: read the directory, `decide`, store `notes`, publish `report`, and carry the step out.
//!
//! | the directory holds | the rules |
//! | --- | --- |
//! | no member, or a removed one | `applicant` chooses the cluster, and then `founding` or `joining` applies |
//! | a member | `member` has their order: `rivals` with their `claims`, `placement`, `damage`, `survivor`. `majority` explains a missing leader |

mod applicant;
mod claims;
mod damage;
mod founding;
mod joining;
mod majority;
mod member;
mod placement;
mod rivals;
mod survivor;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::history::Force;
use super::inputs::{DataState, Directory, FirstStart, OwnMember, StartFlags, StartRound};
use super::notes::{Damage, DamagedPart, MemberRecord, StartNotes, UnfinishedStep};
use super::report::{ClusterView, FoundingPlan, Holding, MemberReport, Standing};
use crate::cluster::peers::keep_callers;

/// A process that would act alone waits this long for others. Members that miss it call each second.
const LISTENING_TIME: Duration = Duration::from_millis(2500);
/// A settled member decides in this second after its start, and then with one of the two periods.
const FIRST_SECOND: u64 = 3;
const WATCHFUL_SECONDS: u64 = 2;
const IDLE_SECONDS: u64 = 300;

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum NextStep {
    /// Open the member in the directory and serve, or continue to.
    Serve,
    /// End the process with this cause.
    Refuse(String),
    /// The text says what was found, and what an operator can do. A running member keeps running, but is not ready.
    Wait(String),
    /// Stop serving, and start again. The notes have the reason.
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
    /// An ordinary restart waits briefly, and only for the members at these URLs.
    Restart(BTreeSet<String>),
    /// A member with a leader must hear of a rival soon, even if that is slower than its own cluster.
    Serving,
    /// Silence has consequences.
    Full,
}

/// See the module.
#[derive(Clone, Debug)]
pub(crate) struct Decider {
    flags: StartFlags,
    process: u64,
    pub notes: StartNotes,
    /// The member in the directory, with its notes in the view.
    own: Option<OwnMember>,
    /// See `StartRound::damage`.
    found_damage: Option<Damage>,
    memory: Memory,
    /// Lines for the log, which the caller takes.
    pub remarks: Vec<String>,
}

/// The results of earlier rounds on the same directory.
#[derive(Clone, Debug, Default)]
struct Memory {
    plan: Option<FoundingPlan>,
    /// The URLs of members that have called here, or that an answer has pointed to.
    callers: BTreeSet<String>,
    /// The learners that do not answer, and since when.
    silent_since: BTreeMap<u64, Duration>,
    is_misplaced: bool,
    has_rival: bool,
    /// For how many rounds in a row its side has not served.
    rounds_down: u64,
    /// The members that this one had removed before it asked.
    removed: Vec<u64>,
    /// See `witnessed_vote`.
    witnessed_vote: u64,
    /// See `trusted`.
    trusted: BTreeSet<u64>,
}

impl Decider {
    /// `process` is random.
    pub fn new(flags: StartFlags, process: u64) -> Self {
        let (notes, memory, remarks) = Default::default();
        Self { flags, process, notes, own: None, found_damage: None, memory, remarks }
    }

    pub fn decide(&mut self, round: &StartRound<'_>) -> NextStep {
        let has_answers = self.read(round) && round.answers.is_some();
        let is_own_restore = self.notes.founded.as_ref().is_some_and(|plan| plan.point.is_some());
        let lacks_log = self.own.as_ref().is_some_and(|own| own.state == DataState::WithoutLog);
        if let Some(step) = self.unfinished_step() {
            return step;
        }
        match (round.directory, self.flags.fixed) {
            (Directory::Importing, _) => NextStep::TakeOver,
            (Directory::Etcd { is_fresh }, _) if *is_fresh || self.flags.takes_over => NextStep::TakeOver,
            (Directory::Etcd { .. } | Directory::Unreadable, _) => NextStep::Serve,
            (Directory::Empty | Directory::Restoring, Some(first)) => NextStep::Bootstrap(first),
            (Directory::Member(_), Some(_)) if self.flags.forces => {
                NextStep::Force(Force { id: round.random, ..Force::default() })
            }
            (Directory::Member(_), Some(_)) => {
                self.notes.own.yielded_to = None;
                self.refuse_outdated_log().unwrap_or(NextStep::Serve)
            }
            _ if self.flags.forces && !lacks_log => NextStep::Refuse(survivor::ONLY_FOR_LOST_LOG.to_owned()),
            (Directory::Restoring, None) if is_own_restore => NextStep::DiscardRestore,
            _ => match (self.member().cloned(), &self.flags.contradiction) {
                (None, Some(contradiction)) => NextStep::Refuse(contradiction.clone()),
                // Opening the directory finds the damage.
                (Some(_), _) if lacks_log && !self.flags.forces => NextStep::Serve,
                _ if !has_answers => NextStep::Ask(self.questions()),
                (Some(own), _) => self.as_member(&own, round),
                (None, None) => self.as_applicant(round),
            },
        }
    }

    /// Notes that the member in the directory has been opened. No flag forces it from here on.
    pub fn begin_to_run(&mut self, view: ClusterView) {
        (self.flags.forces, self.flags.code, self.memory.is_misplaced) = (false, None, false);
        (self.found_damage, self.notes.own.damage, self.notes.own.has_resigned) = (None, None, false);
        self.hold(Some(OwnMember { view, state: DataState::Running }));
    }

    pub fn report(&self) -> MemberReport {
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
            _ if self.memory.is_misplaced => Standing::Misplaced,
            _ => Standing::Starting,
        };
        MemberReport {
            name: name.clone(),
            urls: urls.clone(),
            service: service.clone(),
            holds,
            process: self.process,
            clock: 0,
            token: self.flags.fixed.is_none().then(|| token.clone()),
            stored: self.member().map(|own| self.with_notes(own.view.clone())),
            standing,
            moved_to: None,
            founders: if self.member().is_some() && self.flags.fixed.is_none() {
                self.flags.founders.clone()
            } else {
                Vec::new()
            },
            may_force: self.member().is_some() && (self.flags.forces || self.fresh_code().is_some()),
            is_misplaced: self.memory.is_misplaced,
        }
    }

    pub fn add_callers(&mut self, urls: impl IntoIterator<Item = String>) {
        keep_callers(&mut self.memory.callers, urls);
    }

    /// The members of this history, as its other members have listed them. A caller that is neither among them nor in
    /// the own list may lead another history, so raft must not hear it.
    pub fn trusted(&self) -> &BTreeSet<u64> {
        &self.memory.trusted
    }

    /// Whether a running member decides again in this second. `settled` is the number of members, if it has a leader
    /// and all its links.
    pub fn is_due(&self, second: u64, settled: Option<usize>) -> bool {
        let is_settled = settled == self.own.as_ref().map(|own| own.view.members.len());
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
                let StartNotes { removed, own, .. } = std::mem::take(&mut self.notes);
                self.notes = StartNotes { id: round.random, removed, own, ..StartNotes::default() };
            }
            self.notes.urls.clone_from(&self.flags.urls);
        }
        let is_same = identity(self) == before;
        if !is_same {
            self.memory = Memory { callers: std::mem::take(&mut self.memory.callers), ..Memory::default() };
        }
        is_same
    }

    fn hold(&mut self, own: Option<OwnMember>) {
        if let Some(own) = own.as_ref().filter(|own| own.view.own != self.notes.own.member) {
            self.notes.own = MemberRecord::new(own.view.own, None);
        }
        if own.as_ref().is_some_and(|own| self.flags.fixed.is_none() && self.is_of_other_host(&own.view)) {
            self.notes.own.distrust_times();
        }
        self.own = own.map(|own| OwnMember { view: self.with_notes(own.view), ..own });
    }

    fn with_notes(&self, view: ClusterView) -> ClusterView {
        let record = &self.notes.own;
        let is_of_member = |plan: &&FoundingPlan| plan.cluster() == view.cluster;
        ClusterView {
            lineage: record.lineage.clone(),
            founded: self.notes.founded.as_ref().filter(is_of_member).cloned(),
            code_salt: record.offer_at(view.last_entry).withdrawals
                ^ record.yielded_to.as_ref().map_or(0, |rival| rival.tag),
            ..view
        }
    }

    fn unfinished_step(&mut self) -> Option<NextStep> {
        let own = self.own.as_ref()?;
        match self.notes.own.unfinished? {
            UnfinishedStep::Force => own.view.forces().last().cloned().map(|force| self.resume_force(force)),
            UnfinishedStep::SetAside { covered_by } => Some(NextStep::SetAside { covered_by }),
        }
    }

    fn questions(&mut self) -> Questions {
        match self.member().cloned() {
            Some(own) => self.questions_of_member(&own),
            None => Questions {
                urls: self.urls_to_ask(),
                asks_service: true,
                patience: Patience::Full,
                caller: None,
            },
        }
    }
}
