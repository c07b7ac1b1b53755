//! Decides the next step of a process, before it serves and while it serves. It has no clock, disk or network.
//! The caller repeats a round: read the directory, `decide`, store `notes`, publish `report`, and carry the step out.
//!
//! Each round computes the `facts`, and runs the rules of a `member` or of an `applicant` on them. A rule changes nothing.
//! It returns a `verdict`, which `decide` applies. `docs/internals/start.md` defines the words, and has the table of outcomes.

mod bootstrap;
mod damage;
mod facts;
mod joining;
mod majority;
mod member;
mod non_member;
mod placement;
mod split_brain;
mod survivor;
mod verdict;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::history::ForcedRecovery;
use super::inputs::{DataState, Directory, FixedClusterState, LocalMember, RoundInput, StartFlags};
use super::persisted::{Damage, DamagedPart, MemberRecord, PersistedState, UnfinishedStep};
use super::report::{BootstrapPlan, ClusterView, DirContents, MemberReport, UnopenedReason};
use super::waits::Wait;
use crate::cluster::peers::add_caller_urls;
use facts::{Facts, MemberFacts};
use verdict::{Change, Verdict};

/// A process that would act alone waits this long for others. Members that miss it call each second.
const PEER_CONTACT_WINDOW: Duration = Duration::from_millis(2500);
/// A settled member decides in this second after its start, and then with one of the two periods.
const FIRST_ROUND_SECOND: u64 = 3;
const FAST_POLL_SECONDS: u64 = 2;
const IDLE_POLL_SECONDS: u64 = 300;
/// Without `auto`, the answers only serve to report a split brain, which is less urgent.
const REPORT_ONLY_SECONDS: u64 = 5;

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
    Poll(PollRequest),
    /// Read the log and the store, and decide again.
    Inspect,
    /// Decide again with the content of the backup.
    ReadBackup,
    /// Decide again with the last revision that the backup has of this cluster.
    ReadBackupEnd(u64),

    /// Convert the data of etcd.
    TakeOver,
    /// Become a member as the flags say, with etcd's checks.
    InitFromFlags(FixedClusterState),
    /// Become the founder with the id in the notes. Restore the plan's point, if it has one.
    Bootstrap(BootstrapPlan),
    DiscardRestore,
    /// Ask the leader for this change.
    RequestChange(Box<ClusterView>, JoinRequest),
    /// Become the member with the id in the notes.
    Join(Box<ClusterView>),
    /// Drop all other members, and serve.
    Recover(ForcedRecovery),
    /// Move the store aside, and fetch another one. Old stores may be deleted to get `room` bytes, if that is set.
    RepairStore {
        cause: String,
        needed_bytes: Option<u64>,
    },
    /// Move the member's data into a folder. `covered_by` is the history that has all its writes.
    SetAside {
        covered_by: Option<u64>,
    },
    /// Delete the folder of this earlier member.
    DeleteSetAside(u64),
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum JoinRequest {
    /// Add a learner with this id, and the URLs of this process.
    Add(u64),
    Remove(u64),
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct PollRequest {
    pub urls: BTreeSet<String>,
    /// Also ask every address of `--initial-cluster-service`.
    pub polls_service: bool,
    pub timeout: PollTimeout,
    /// The others should ask this URL in return, because a rival or an empty founder may not know of this member.
    pub callback_url: Option<String>,
}

/// How long silent members are waited for.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum PollTimeout {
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
    run_id: u64,
    pub persisted: PersistedState,
    /// The member in the directory, with its notes in the view.
    local: Option<LocalMember>,
    /// See `StartRound::damage`.
    found_damage: Option<Damage>,
    pub volatile: VolatileState,
    /// Lines for the log, which the caller takes.
    pub warnings: Vec<String>,
}

/// The results of earlier rounds on the same directory.
#[derive(Clone, Debug, Default)]
pub(crate) struct VolatileState {
    plan: Option<BootstrapPlan>,
    /// The URLs of members that have called here, or that an answer has pointed to.
    callers: BTreeSet<String>,
    /// The learners that do not answer, and since when.
    unresponsive_since: BTreeMap<u64, Duration>,
    is_misplaced: bool,
    /// Since this process started, another one has answered at its peer URL.
    has_duplicate: bool,
    /// The ids of the rivals that the last round has found.
    conflicting_ids: Vec<u64>,
    /// The log line about a rival that two rounds in a row have found. A single round can mistake a member that was
    /// removed just after its answer for a rival.
    pub split_brain: Option<String>,
    /// The last term in which another member has seen a vote of this one. A log without that vote is outdated.
    pub witnessed_vote_term: u64,
    /// The members of this history, as its other members have listed them. A caller that is neither among them nor in
    /// the own list may lead another history, so raft must not hear it.
    pub trusted: BTreeSet<u64>,
}

impl Decider {
    /// `process` is random.
    pub fn new(flags: StartFlags, run_id: u64) -> Self {
        let (persisted, volatile, warnings) = Default::default();
        Self { flags, run_id, persisted, local: None, found_damage: None, volatile, warnings }
    }

    pub fn decide(&mut self, round: &RoundInput<'_>) -> NextStep {
        let has_responses = self.load_round(round) && round.responses.is_some();
        let facts = Facts::new(self, round);
        let verdict = match (decide_locally(&facts, self.member()), self.member()) {
            (Some(verdict), _) => verdict,
            (None, local) if !has_responses => NextStep::Poll(self.poll_request(&facts, local)).into(),
            (None, Some(local)) => member::decide(&MemberFacts::new(self, local, facts)),
            (None, None) => non_member::decide(&facts),
        };
        verdict.changes.into_iter().for_each(|change| self.apply(change));
        verdict.step.unwrap_or(NextStep::Serve)
    }

    /// Notes that the member in the directory has been opened. No flag forces it from here on.
    pub fn mark_running(&mut self, view: ClusterView) {
        (self.flags.force_new_cluster, self.flags.recovery_code, self.volatile.is_misplaced) =
            (false, None, false);
        (self.found_damage, self.persisted.member.damage, self.persisted.member.requested_removal) =
            (None, None, false);
        self.set_local_member(Some(LocalMember { view, state: DataState::Running }));
    }

    pub fn report(&self) -> MemberReport {
        self.report_with(self.volatile.is_misplaced)
    }

    fn report_with(&self, is_misplaced: bool) -> MemberReport {
        let StartFlags { name, urls, service, token, .. } = &self.flags;
        let contents = match self.member() {
            Some(_) => DirContents::Unopened,
            None if self.persisted.removed_id.is_some() => DirContents::Removed,
            None => {
                let initial_urls = self.flags.initial_urls().filter(|_| self.flags.is_initial_member());
                let (id, plan) = (self.persisted.chosen_id, self.volatile.plan.clone());
                DirContents::Empty { id, initial_urls: initial_urls.cloned().collect(), plan }
            }
        };
        let unopened_reason = match (self.member(), &self.persisted.member.fenced_by) {
            (None, _) => UnopenedReason::default(),
            _ if self.damage().is_some_and(|it| it.part == DamagedPart::Wal) => UnopenedReason::WithoutData,
            (Some(local), _) if local.state != DataState::MetadataOnly && !local.view.has_data() => {
                UnopenedReason::WithoutData
            }
            (_, Some(conflict)) => UnopenedReason::Fenced(conflict.clone()),
            _ if is_misplaced => UnopenedReason::Misplaced,
            _ => UnopenedReason::Starting,
        };
        let has_usable_code = self.unspent_code().is_some() && self.damage().is_none();
        let reports_initial = self.member().is_some() && self.flags.fixed_state.is_none();
        MemberReport {
            name: name.clone(),
            urls: urls.clone(),
            service: service.clone(),
            contents,
            run_id: self.run_id,
            clock: u64::MAX,
            token: Some(token.clone()),
            stored_view: self.member().map(|local| self.with_persisted(local.view.clone())),
            unopened_reason,
            moved_to: None,
            initial_members: if reports_initial { self.flags.initial_members.clone() } else { Vec::new() },
            may_force: self.member().is_some() && (self.flags.force_new_cluster || has_usable_code),
            is_misplaced,
            has_standby_flag: self.flags.is_standby,
        }
    }

    pub fn add_callers(&mut self, urls: impl IntoIterator<Item = String>) {
        add_caller_urls(&mut self.volatile.callers, urls);
    }

    /// Whether a running member decides again in this second. `settled` is the number of members, if it has a leader
    /// and all its links.
    pub fn is_due(&self, second: u64, settled: Option<usize>) -> bool {
        let is_settled = settled == self.local.as_ref().map(|local| local.view.members.len());
        if self.flags.fixed_state.is_some() {
            return (settled.is_none() || !self.volatile.callers.is_empty())
                && second.is_multiple_of(REPORT_ONLY_SECONDS);
        }
        // A founder that is no member does not call, and could begin another cluster unnoticed.
        let mut others = self.flags.initial_members.iter().filter(|member| member.name != self.flags.name);
        let lacks_initial_member =
            self.local.as_ref().is_some_and(|local| others.any(|it| !local.view.lists(it)));
        let period = if lacks_initial_member { FAST_POLL_SECONDS } else { IDLE_POLL_SECONDS };
        !is_settled || !self.volatile.callers.is_empty() || second % period == FIRST_ROUND_SECOND % period
    }

    /// The member in the directory, unless it was removed.
    fn member(&self) -> Option<&LocalMember> {
        self.local.as_ref().filter(|local| {
            self.flags.fixed_state.is_some() || self.persisted.removed_id != Some(local.view.member_id)
        })
    }

    /// The worst damage that this start has found, or that an earlier one has noted.
    fn damage(&self) -> Option<&Damage> {
        self.found_damage.iter().chain(&self.persisted.member.damage).max_by_key(|damage| damage.part)
    }

    fn unspent_code(&self) -> Option<&String> {
        let code = self
            .flags
            .recovery_code
            .as_ref()
            .filter(|_| self.flags.recovery_code != self.persisted.member.spent_code);
        code.filter(|code| code.rsplit_once(':').is_some_and(|(name, _)| name == self.flags.name))
    }

    /// Takes the directory as it is now. Returns `false` if it is not that of the last round, as after a late mount.
    fn load_round(&mut self, round: &RoundInput<'_>) -> bool {
        let identity = |decider: &Self| {
            (decider.persisted.chosen_id, decider.local.as_ref().map(|local| local.view.member_id))
        };
        let before = identity(self);
        self.persisted = round.persisted.cloned().unwrap_or_default();
        self.set_local_member(match round.directory {
            Directory::Member(local) => Some((**local).clone()),
            _ => None,
        });
        self.found_damage = round.damage.cloned();
        // Without `auto`, the operator vouches for the data, but only a force overrules a log that is known to be outdated.
        let is_waived =
            |it: &Damage| it.part != DamagedPart::Wal || it.may_be_transient || self.flags.force_new_cluster;
        self.persisted.member.damage.take_if(|damage| self.flags.fixed_state.is_some() && is_waived(damage));
        let is_copy =
            !self.persisted.chosen_for_urls.is_empty() && self.persisted.chosen_for_urls != self.flags.urls;
        if self.member().is_none() && self.flags.fixed_state.is_none() {
            if self.persisted.chosen_id == 0 || is_copy {
                (self.persisted.chosen_id, self.persisted.last_cluster, self.persisted.last_peer_urls) =
                    (round.random, None, BTreeSet::new());
            }
            self.persisted.chosen_for_urls.clone_from(&self.flags.urls);
        }
        // A stale DNS record may lead to any process. Only one that also advertises this URL is a twin.
        let at_own_url = round.responses.into_iter().flatten().filter(|it| self.flags.urls.contains(&it.url));
        let mut others = at_own_url.flat_map(|it| &it.report).filter(|it| it.run_id != self.run_id);
        self.volatile.has_duplicate |=
            others.any(|it| self.flags.as_member().has_any_url(it.advertised_urls()));
        let is_same = identity(self) == before;
        if !is_same {
            let VolatileState { callers, has_duplicate, .. } = std::mem::take(&mut self.volatile);
            self.volatile = VolatileState { callers, has_duplicate, ..VolatileState::default() };
        }
        is_same
    }

    fn set_local_member(&mut self, local: Option<LocalMember>) {
        if let Some(local) = local.as_ref().filter(|local| local.view.member_id != self.persisted.member.id) {
            self.persisted.member = MemberRecord::new(local.view.member_id, None);
        }
        self.local = local.map(|local| LocalMember { view: self.with_persisted(local.view), ..local });
    }

    fn with_persisted(&self, view: ClusterView) -> ClusterView {
        let record = &self.persisted.member;
        let is_of_cluster = |plan: &&BootstrapPlan| plan.cluster_id() == view.cluster;
        ClusterView {
            lineage: record.lineage.clone(),
            bootstrap_plan: self.persisted.bootstrap_plan.as_ref().filter(is_of_cluster).cloned(),
            code_salt: record.offer_at(view.last_entry).revocations,
            resume_codes: record.resume_codes.clone(),
            written_at: view.written_at.or(record.fenced_by.as_ref().and_then(|it| it.local_written_at)),
            written_before: record.last_write.map(|write| write.time),
            ..view
        }
    }

    fn poll_request(&self, facts: &Facts<'_>, local: Option<&LocalMember>) -> PollRequest {
        let Facts { flags, persisted, volatile, .. } = facts;
        // A process that may come to replace a member also asks its own URLs, to find a twin.
        let may_replace =
            if local.is_some() { self.damage().is_some() } else { persisted.last_cluster.is_some() };
        let own_urls = flags.urls.iter().filter(|_| may_replace).cloned();
        let Some(local @ LocalMember { view, state }) = local else {
            let urls = own_urls.chain(non_member::urls_to_poll(facts)).collect();
            return PollRequest { urls, polls_service: true, timeout: PollTimeout::Full, callback_url: None };
        };
        let members = view
            .members
            .iter()
            .filter(|it| it.id != view.member_id)
            .chain(placement::entry_if_moved(flags, local));
        let members: BTreeSet<String> = members.flat_map(|member| member.urls.clone()).collect();
        let conflict_urls =
            persisted.member.fenced_by.iter().flat_map(|conflict| &conflict.members).flat_map(|it| &it.urls);
        let initial_urls = flags.initial_urls().filter(|_| flags.fixed_state.is_none());
        let all = members.iter().chain(conflict_urls).chain(initial_urls).chain(&volatile.callers);
        let urls = all.filter(|url| flags.may_poll(url)).cloned().chain(own_urls).collect();
        let timeout = match state {
            // The founders may count this host as their member. It would then serve other data to their clients.
            DataState::MetadataOnly if view.seems_always_alone() => {
                PollTimeout::Restart(members.into_iter().chain(flags.initial_urls().cloned()).collect())
            }
            DataState::MetadataOnly => PollTimeout::Restart(members),
            DataState::Running if view.is_confirmed() => PollTimeout::Serving,
            _ => PollTimeout::Full,
        };
        let expects_peers = *state == DataState::Running
            && !view.expected_members(&flags.name, &facts.report.initial_members).is_empty();
        let callback_url =
            flags.urls.first().filter(|_| !volatile.conflicting_ids.is_empty() || expects_peers).cloned();
        PollRequest { urls, polls_service: timeout == PollTimeout::Full, timeout, callback_url }
    }
}

/// The steps that follow from the flags and the directory alone. Without `auto`, every start takes one of them.
fn decide_locally(facts: &Facts<'_>, local: Option<&LocalMember>) -> Option<Verdict> {
    let (flags, record, state) = (facts.flags, &facts.persisted.member, facts.stored.map(|it| it.state));
    let last_recovery = facts.stored.and_then(|it| it.view.recoveries().last());
    match (record.unfinished.filter(|_| state.is_some()), last_recovery) {
        (Some(UnfinishedStep::SetAside { covered_by }), _) => {
            return Some(NextStep::SetAside { covered_by }.into());
        }
        (Some(UnfinishedStep::Recover), Some(recovery)) => {
            // A clone must not finish the force, because it would begin the same generation a second time.
            let is_clone = !flags.as_member().has_any_url(&recovery.urls);
            let wait = NextStep::Wait(Wait::RecoveryStartedElsewhere(recovery.urls.join(",")));
            let step = if is_clone { wait } else { NextStep::Recover(recovery.clone()) };
            return Some(step.after([Change::Misplaced(is_clone)]));
        }
        _ => {}
    }
    let lacks_wal = state == Some(DataState::WalMissing);
    let step = match (facts.round.directory, flags.fixed_state) {
        _ if state == Some(DataState::Running) => return None,
        (Directory::Importing, _) => NextStep::TakeOver,
        (Directory::Etcd { is_fresh }, _) if *is_fresh || flags.takes_over => NextStep::TakeOver,
        (Directory::Etcd { .. } | Directory::Unreadable, _) => NextStep::Serve,
        _ if local.is_none() && flags.standby_bootstrap_error().is_some() => {
            NextStep::Refuse(flags.standby_bootstrap_error()?)
        }
        (Directory::Empty | Directory::Restoring, Some(fixed_state)) => NextStep::InitFromFlags(fixed_state),
        (_, Some(_)) if flags.force_new_cluster => {
            NextStep::Recover(ForcedRecovery { id: facts.round.random, ..ForcedRecovery::default() })
        }
        (_, Some(_)) => match &record.damage {
            Some(damage) => NextStep::Refuse(Wait::OutdatedWal(damage.cause.clone())),
            None => return Some(NextStep::Serve.after([Change::FencedBy(None)])),
        },
        _ if flags.force_new_cluster && !lacks_wal => NextStep::Refuse(Wait::ForceWithWal),
        (Directory::Restoring, None) if facts.persisted.has_started_restore() => NextStep::DiscardRestore,
        _ if local.is_none() => NextStep::Refuse(Wait::UrlMismatch(flags.url_mismatch.clone()?)),
        // Opening the directory finds the damage.
        _ if lacks_wal && !flags.force_new_cluster => NextStep::Serve,
        _ => return None,
    };
    Some(step.into())
}
