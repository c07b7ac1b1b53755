//! A member whose data is damaged, unreadable or outdated. Its data stays as it is until the others can replace it, so
//! members that are damaged at once lose nothing more.
//!
//! | damaged | the member needs | and then |
//! | --- | --- | --- |
//! | the store | a running member that does not lag too far | fetches a snapshot. Its log has its votes, so it keeps its id |
//! | the log | a leader that was confirmed without it | has its id removed, and joins like any removed member |
//! | the notes | the same | serves, because its history is the one that counts |

use super::facts::MemberFacts;
use super::joining::needed_bytes;
use super::verdict::{Change, Verdict};
use super::{JoinRequest, NextStep, split_brain};
use crate::cluster::start::persisted::{Damage, DamagedPart};
use crate::cluster::start::report::ClusterView;
use crate::cluster::start::waits::Wait;

const MINUTE_MILLIS: u64 = 60_000;
const DAY_MILLIS: u64 = 24 * 60 * MINUTE_MILLIS;
/// Each repair loads another member with a snapshot. So only this many in a day begin at once.
const UNDELAYED_REPAIRS: usize = 3;
/// The minutes before each further one.
const DELAY_MINUTES: [u64; 5] = [10, 40, 160, 640, 1440];

pub(super) fn repair_or_wait(facts: &MemberFacts<'_>) -> Verdict {
    let Some(Damage { part, cause, may_be_transient, needed_entry }) = facts.damage.cloned() else {
        return Verdict::pass();
    };
    if let Some(misplacement) = facts.misplacement.clone() {
        return misplacement.into();
    }
    let is_alone = facts.view.members.len() <= 1 && facts.peers.is_empty();
    // Earlier releases do not tell where their log ends.
    let has_entry = |view: &ClusterView| view.member_id == 0 || view.last_entry.1 >= needed_entry;
    let has_source = facts.confirmed_view.is_some()
        || facts.peers.iter().filter_map(|(it, _)| it.running_view()).any(has_entry);
    let is_early = facts.round.uptime < facts.flags.grace_period;
    match (part, facts.confirmed_view) {
        // A fault of shared storage may have stopped all members. The wait keeps a lasting one from causing a loop.
        (_, None) if may_be_transient && is_early => Wait::TransientFault(cause).into(),
        (_, None) if may_be_transient => NextStep::Repeat.after([Change::ForgetDamage]),
        (DamagedPart::PersistedState, Some(_)) => {
            let warning = format!("{cause}, but the others have confirmed this member");
            NextStep::Repeat.after([Change::ForgetDamage, Change::Warning(warning)])
        }
        (DamagedPart::PersistedState, None) if is_alone => {
            NextStep::Refuse(Wait::LostPersistedState(cause)).into()
        }
        (DamagedPart::PersistedState, None) => Wait::LostPersistedState(cause).into(),
        // Opening the directory names the cause, and the remedies of a single member.
        (DamagedPart::Wal, _) if is_alone && facts.round.damage.is_some() => NextStep::Serve.into(),
        (DamagedPart::Wal, Some(confirmed)) => request_own_removal(facts, cause, confirmed),
        (DamagedPart::Wal, None) => {
            split_brain::wait_if_excluded(facts).unwrap_or(Wait::DamagedWal(cause)).into()
        }
        (DamagedPart::Store, confirmed) if has_source => throttle_repair(
            facts,
            cause.clone(),
            NextStep::RepairStore { cause, needed_bytes: confirmed.map(needed_bytes) }.into(),
        ),
        (DamagedPart::Store, _) => {
            split_brain::wait_if_excluded(facts).unwrap_or(Wait::DamagedStore(cause)).into()
        }
    }
}

/// The removal comes before any change of the data. Its commit proves that a majority has all acknowledged writes.
fn request_own_removal(facts: &MemberFacts<'_>, cause: String, confirmed: &ClusterView) -> Verdict {
    let id = facts.view.member_id;
    let is_listed_here = confirmed.member(id).is_some_and(|listed| listed.has_any_url(&facts.flags.urls));
    let request = NextStep::RequestChange(Box::new(confirmed.clone()), JoinRequest::Remove(id));
    if facts.volatile.has_duplicate {
        Wait::DuplicateProcess.into()
    } else if !is_listed_here
        || facts.peers.iter().any(|(report, view)| view.member_id == id && report.is_active())
    {
        Wait::DamagedCopy(cause).into()
    } else if facts.persisted.member.requested_removal {
        request.into()
    } else {
        let warning = format!("{cause}; this member will rejoin with a new ID");
        throttle_repair(facts, cause, request.after([Change::RequestedRemoval, Change::Warning(warning)]))
    }
}

/// Counts a repair and begins it, or pauses if the disk keeps failing.
fn throttle_repair(facts: &MemberFacts<'_>, cause: String, start: Verdict) -> Verdict {
    let clock = facts.round.clock;
    let recent: Vec<_> =
        facts.persisted.repair_times.iter().copied().filter(|it| it.abs_diff(clock) < DAY_MILLIS).collect();
    if let (Some(excess), Some(last)) = (recent.len().checked_sub(UNDELAYED_REPAIRS), recent.last()) {
        let minutes = DELAY_MINUTES[excess.min(DELAY_MINUTES.len() - 1)];
        if last.abs_diff(clock) < minutes * MINUTE_MILLIS {
            return Wait::FailingDisk { cause, repairs: recent.len(), minutes }.into();
        }
    }
    start.with([Change::Repairs([recent, vec![clock]].concat())])
}
