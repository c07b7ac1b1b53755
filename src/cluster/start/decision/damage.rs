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
use super::{JoinRequest, NextStep, split};
use crate::cluster::start::notes::{Damage, DamagedPart};
use crate::cluster::start::report::ClusterView;
use crate::cluster::start::waits::Wait;

const MINUTE: u64 = 60_000;
const DAY: u64 = 24 * 60 * MINUTE;
/// Each repair loads another member with a snapshot. So only this many in a day begin at once.
const PROMPT_REPAIRS: usize = 3;
/// The minutes before each further one.
const PAUSES: [u64; 5] = [10, 40, 160, 640, 1440];

pub(super) fn heal(facts: &MemberFacts<'_>) -> Verdict {
    let Some(Damage { part, cause, may_have_passed, needed_entry }) = facts.damage.cloned() else {
        return Verdict::pass();
    };
    if let Some(misplacement) = facts.misplacement.clone() {
        return misplacement.into();
    }
    let is_alone = facts.view.members.len() <= 1 && facts.mates.is_empty();
    // Earlier releases do not tell where their log ends.
    let has_entry = |view: &ClusterView| view.own == 0 || view.last_entry.1 >= needed_entry;
    let has_source = facts.led.is_some() || facts.mates.iter().filter_map(|(it, _)| it.view()).any(has_entry);
    let is_early = facts.round.uptime < facts.flags.patience;
    match (part, facts.led) {
        // A fault of shared storage may have stopped all members. The wait keeps a lasting one from causing a loop.
        (_, None) if may_have_passed && is_early => Wait::PassingFault(cause).into(),
        (_, None) if may_have_passed => NextStep::Repeat.after([Change::ForgetDamage]),
        (DamagedPart::Notes, Some(_)) => {
            let remark = format!("{cause}, but the others have confirmed this member");
            NextStep::Repeat.after([Change::ForgetDamage, Change::Remark(remark)])
        }
        (DamagedPart::Notes, None) if is_alone => NextStep::Refuse(Wait::LostNotes(cause)).into(),
        (DamagedPart::Notes, None) => Wait::LostNotes(cause).into(),
        // Opening the directory names the cause, and the remedies of a single member.
        (DamagedPart::Log, _) if is_alone && facts.round.damage.is_some() => NextStep::Serve.into(),
        (DamagedPart::Log, Some(led)) => resign(facts, cause, led),
        (DamagedPart::Log, None) => split::left_out(facts).unwrap_or(Wait::DamagedLog(cause)).into(),
        (DamagedPart::Store, led) if has_source => {
            repair(facts, cause.clone(), NextStep::RepairStore { cause, room: led.map(needed_bytes) }.into())
        }
        (DamagedPart::Store, _) => split::left_out(facts).unwrap_or(Wait::DamagedStore(cause)).into(),
    }
}

/// The removal comes before any change of the data. Its commit proves that a majority has all acknowledged writes.
fn resign(facts: &MemberFacts<'_>, cause: String, led: &ClusterView) -> Verdict {
    let id = facts.view.own;
    let is_listed_here = led.member(id).is_some_and(|listed| listed.has_any(&facts.flags.urls));
    let request = NextStep::Request(Box::new(led.clone()), JoinRequest::Remove(id));
    if facts.memory.has_twin {
        Wait::Twin.into()
    } else if !is_listed_here || facts.mates.iter().any(|(report, view)| view.own == id && report.is_active())
    {
        Wait::DamagedCopy(cause).into()
    } else if facts.notes.own.has_resigned {
        request.into()
    } else {
        let remark = format!("{cause}; this member will rejoin with a new ID");
        repair(facts, cause, request.after([Change::Resign, Change::Remark(remark)]))
    }
}

/// Counts a repair and begins it, or pauses if the disk keeps failing.
fn repair(facts: &MemberFacts<'_>, cause: String, beginning: Verdict) -> Verdict {
    let clock = facts.round.clock;
    let recent: Vec<_> = facts.notes.repairs.iter().copied().filter(|it| it.abs_diff(clock) < DAY).collect();
    if let (Some(late), Some(last)) = (recent.len().checked_sub(PROMPT_REPAIRS), recent.last()) {
        let minutes = PAUSES[late.min(PAUSES.len() - 1)];
        if last.abs_diff(clock) < minutes * MINUTE {
            return Wait::FailingDisk { cause, repairs: recent.len(), minutes }.into();
        }
    }
    beginning.with([Change::Repairs([recent, vec![clock]].concat())])
}
