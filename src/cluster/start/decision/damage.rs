//! The rules for a member whose data is damaged, unreadable or outdated. The data stays untouched until peers can
//! replace it, so that nothing more is lost if several members are damaged at the same time.
//!
//! | damaged | the member waits for | and then |
//! | --- | --- | --- |
//! | the store | a running peer that is recent enough | fetches a snapshot. It keeps its ID, as the WAL has its votes |
//! | the WAL | a leader confirmed without its help | has its ID removed, and rejoins like any removed member |
//! | `auto.json` | a leader confirmed without its help | serves, because a majority has its history |

use super::facts::MemberFacts;
use super::joining::needed_bytes;
use super::verdict::{Change, Verdict};
use super::{JoinRequest, NextStep, split_brain};
use crate::cluster::start::persisted::{Damage, DamagedPart};
use crate::cluster::start::report::ClusterView;
use crate::cluster::start::waits::Wait;

const MINUTE_MILLIS: u64 = 60_000;
const DAY_MILLIS: u64 = 24 * 60 * MINUTE_MILLIS;
/// How many automatic repairs of a member's data per day start without a delay. They are limited because each costs a
/// peer a snapshot transfer.
const UNDELAYED_REPAIRS: usize = 3;
/// The growing delays before further repairs of a member's data, once the day's undelayed repairs are used up. The last
/// value repeats.
const DELAY_MINUTES: [u64; 5] = [10, 40, 160, 640, 1440];

pub(super) fn repair_or_wait(facts: &MemberFacts<'_>) -> Verdict {
    let Some(Damage { part, cause, may_be_transient, needed_entry }) = facts.damage.cloned() else {
        return Verdict::pass();
    };
    if let Some(misplacement) = facts.misplacement.clone() {
        return misplacement.into();
    }
    let is_alone = facts.view.members.len() <= 1 && facts.peers.is_empty();
    // etcd and earlier Decklog releases report member ID 0 and no last log entry, so they are assumed to be recent
    // enough to provide a snapshot.
    let has_entry = |view: &ClusterView| view.member_id == 0 || view.last_entry.1 >= needed_entry;
    let has_source = facts.confirmed_view.is_some()
        || facts.peers.iter().filter_map(|peer| peer.report.running_view()).any(has_entry);
    let is_early = facts.round.uptime < facts.flags.grace_period;
    match (part, facts.confirmed_view) {
        // A transient fault of shared storage may have stopped all members, so the data is reread if no leader appears.
        // Waiting first keeps a permanent fault from causing a tight restart loop.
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
        // A single member has no peer to repair from. Let it try to open its data, which fails with an error that
        // explains the damage and the remedies.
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

/// Requests the removal of this member, whose WAL is damaged, so that it can rejoin with a new ID. No data is touched
/// before the removal commits, because that commit proves that a majority has all acknowledged writes.
fn request_own_removal(facts: &MemberFacts<'_>, cause: String, confirmed: &ClusterView) -> Verdict {
    let id = facts.view.member_id;
    let is_listed_here = confirmed.member(id).is_some_and(|listed| listed.has_any_url(&facts.flags.urls));
    let is_active_elsewhere =
        facts.peers.iter().any(|peer| peer.view.member_id == id && peer.report.is_active());
    let request = NextStep::RequestChange(Box::new(confirmed.clone()), JoinRequest::Remove(id));
    if facts.volatile.has_duplicate {
        Wait::DuplicateProcess.into()
    } else if !is_listed_here || is_active_elsewhere {
        Wait::DamagedCopy(cause).into()
    } else if facts.persisted.member.requested_removal {
        request.into()
    } else {
        let warning = format!("{cause}; this member will rejoin with a new ID");
        throttle_repair(facts, cause, request.after([Change::RequestedRemoval, Change::Warning(warning)]))
    }
}

/// Records the time of a repair and returns `start`, the step that begins it. Returns a wait instead if the disk has
/// needed too many repairs in the last day.
fn throttle_repair(facts: &MemberFacts<'_>, cause: String, start: Verdict) -> Verdict {
    let clock = facts.round.clock;
    let recent: Vec<_> = facts
        .persisted
        .repair_times
        .iter()
        .copied()
        .filter(|time| time.abs_diff(clock) < DAY_MILLIS)
        .collect();
    if let (Some(excess), Some(last)) = (recent.len().checked_sub(UNDELAYED_REPAIRS), recent.last()) {
        let minutes = DELAY_MINUTES[excess.min(DELAY_MINUTES.len() - 1)];
        if last.abs_diff(clock) < minutes * MINUTE_MILLIS {
            return Wait::FailingDisk { cause, repairs: recent.len(), minutes }.into();
        }
    }
    start.with([Change::Repairs([recent, vec![clock]].concat())])
}
