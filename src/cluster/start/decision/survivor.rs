//! A member without a leader, and the two flags that let it continue alone. They may stay set, and all members may have
//! them. So a code acts only on the state that its operator was shown, and a code that was refused never acts later.

use super::facts::MemberFacts;
use super::majority::{Majority, majority, recovery_code};
use super::verdict::{Change, Verdict};
use super::{LISTENING_TIME, NextStep, split};
use crate::cluster::start::history::{Force, raised_above};
use crate::cluster::start::inputs::{BackupEnd, DataState};
use crate::cluster::start::notes::{Offer, QuietBackup};
use crate::cluster::start::report::{ClusterView, MemberReport, Standing};
use crate::cluster::start::waits::Wait;
use crate::config::{DRILL, MOVED};

/// Even an idle cluster extends its backup each minute. In milliseconds.
const QUIET_BACKUP_TIME: u64 = 70_000;

/// `--force-new-cluster` for a member that has lost its raft log. Any other member with data has more than this one.
pub(super) fn force_without_log(facts: &MemberFacts<'_>) -> Verdict {
    if facts.state != DataState::WithoutLog {
        return Verdict::pass();
    }
    let has_more = |it: &MemberReport| {
        it.standing != Standing::WithoutData || (it.may_force && it.name < facts.flags.name)
    };
    if facts.notes.own.was_refused
        || facts.notes.own.yielded_to.is_some()
        || facts.mates.iter().any(|(report, _)| has_more(report))
        || facts.rivals.iter().any(|(report, _)| report.is_active())
    {
        return NextStep::Refuse(Wait::ForceRefused).after([Change::RefuseForce]);
    }
    let opening = facts.reports().into_iter().find(|it| it.is_opening() && it.data().is_none());
    match (opening, facts.round.backup_end) {
        (Some(opening), _) => Wait::ForceDeferred(opening.name.clone()).into(),
        _ if facts.view.members.len() > 1 && facts.round.uptime < LISTENING_TIME => NextStep::Repeat.into(),
        (_, None) => NextStep::ReadBackupEnd(facts.view.cluster).into(),
        (_, Some(backup)) => NextStep::Force(new_force(facts, backup)).into(),
    }
}

pub(super) fn drop_outdated_code(facts: &MemberFacts<'_>) -> Verdict {
    // The log of an old copy can grow to a state whose code was tried too early. That state needs another code.
    if facts.notes.own.spent_code.as_ref().is_some_and(|spent| fits(facts, spent)) {
        return NextStep::Repeat.after([next_offer(facts)]);
    }
    let why = || {
        Change::DropCode("its code is for another member, another address, or an earlier state".to_owned())
    };
    match facts.code {
        Some(code) if fits(facts, code) => Verdict::pass(),
        Some(_) => NextStep::Repeat.after([why()]),
        None => Verdict::pass().with([why()]),
    }
}

pub(super) fn explain_or_force(facts: &MemberFacts<'_>) -> Verdict {
    let (own, reports) = (facts.view, facts.reports());
    if own.is_confirmed() || !(facts.is_running() || facts.misplacement.is_some() || facts.code.is_some()) {
        return Verdict::pass();
    }
    // Only a running member explains why it has no leader. One that is starting continues, because its vote may be needed.
    let refuse = |wait, why| Verdict {
        changes: withdrawal(facts, why),
        step: facts.is_running().then_some(NextStep::Wait(wait)),
    };
    let back = "a majority of the members is available again";
    let loss = match (majority(own, &reports), split::left_out(facts)) {
        (Majority::Led(led), _) if facts.led.is_some() => return refuse(out_of_sync(facts, led), back),
        (_, Some(wait)) => return refuse(wait, "another cluster with a leader has replaced this one"),
        (Majority::Missing(loss), None) => loss,
        _ => return refuse(Wait::Electing, back),
    };
    let Some(backup) = facts.round.backup_end else { return NextStep::ReadBackupEnd(own.cluster).into() };
    let advice = NextStep::Wait(match facts.misplacement.clone() {
        Some(misplacement) => Wait::Both(Box::new(misplacement), Box::new(loss.advice(backup))),
        None => loss.advice(backup),
    });
    match (loss.survivor, facts.code) {
        (Some((it, _)), code) if it.process == facts.report.process && loss.undecided.is_none() => {
            let offer = facts.notes.own.offer_at(own.last_entry);
            let shown = Offer { since: offer.since.or(Some(facts.round.clock)), ..offer };
            let quiet = quiet_backup(facts, backup);
            let recent = quiet.filter(|it| backup.read_at - it.since < QUIET_BACKUP_TIME);
            let is_cut_off = facts.is_running() && recent.is_some_and(|it| it.has_other_writer);
            let verdict = match code {
                Some(code) => continue_alone(facts, code, backup, recent),
                None if is_cut_off => Wait::BackupGrows.into(),
                None => advice.after([Change::Offer(shown)]),
            };
            verdict.with(quiet.map(Change::QuietBackup))
        }
        (Some((it, newest)), _) if newest.last_entry > own.last_entry => {
            advice.after(withdrawal(facts, &format!("{} has newer data", it.name)))
        }
        _ => advice.into(),
    }
}

/// A member that is only cut off from the others looks like a survivor. But the others then keep writing the shared
/// backup, so a code acts only after the backup has been quiet. A drill ends nothing, and need not wait.
/// `seen` is the last change of the backup, if that was recent.
fn continue_alone(facts: &MemberFacts<'_>, code: &str, end: BackupEnd, seen: Option<QuietBackup>) -> Verdict {
    let is_drill = code.ends_with(DRILL);
    match seen.filter(|_| !is_drill).map(|it| it.has_other_writer) {
        Some(true) => NextStep::Repeat.after(withdrawal(facts, "other members still write the backup")),
        Some(false) => Wait::WatchingBackup.into(),
        // Members that were started together with this one are not listening yet.
        _ if facts.round.uptime < LISTENING_TIME => NextStep::Repeat.into(),
        _ => NextStep::Force(Force { shown_at: Some(0), is_drill, ..new_force(facts, end) }).into(),
    }
}

/// `None` if this process has never read a backup. A reading that fails later counts as one without a change.
fn quiet_backup(facts: &MemberFacts<'_>, end: BackupEnd) -> Option<QuietBackup> {
    let (earlier, process) = (facts.notes.own.quiet_backup, facts.report.process);
    let has_read = earlier.process == process;
    let segments = if has_read { end.segments.max(earlier.segments) } else { end.segments };
    let since = if earlier.segments == segments { earlier.since.min(end.read_at) } else { end.read_at };
    // A member that does not run cannot have added the segments itself.
    let is_by_other = earlier.has_other_writer || (earlier.segments < segments && !facts.is_running());
    let has_other_writer = has_read && is_by_other;
    (segments > 0).then_some(QuietBackup { segments, since, process, has_other_writer })
}

/// `begin_force` adds the rest, when the data is open.
fn new_force(facts: &MemberFacts<'_>, backup: BackupEnd) -> Force {
    let views = facts.reports().into_iter().filter_map(MemberReport::data);
    let known = views.filter(|it| it.cluster == facts.view.cluster).map(ClusterView::highest_revision);
    Force {
        id: facts.round.random,
        revision: raised_above(known.fold(backup.revision, i64::max), facts.round.clock),
        has_moved: facts.misplacement.is_some(),
        urls: facts.flags.urls.clone(),
        ..Force::default()
    }
}

/// Whether a code is for the present state of this member. At another address, it must say why the member is there.
fn fits(facts: &MemberFacts<'_>, code: &str) -> bool {
    let ending = code.strip_prefix(&recovery_code(&facts.flags.name, facts.view));
    ending == Some(DRILL) || ending == Some(if facts.misplacement.is_some() { MOVED } else { "" })
}

/// Makes the present code useless, if an operator may have seen it.
fn withdrawal(facts: &MemberFacts<'_>, why: &str) -> Vec<Change> {
    let is_known = facts.code.is_some() || facts.notes.own.offer_at(facts.view.last_entry).since.is_some();
    if is_known { vec![next_offer(facts), Change::DropCode(why.to_owned())] } else { Vec::new() }
}

fn next_offer(facts: &MemberFacts<'_>) -> Change {
    let offer = facts.notes.own.offer_at(facts.view.last_entry);
    Change::Offer(Offer { since: None, withdrawals: offer.withdrawals + 1, ..offer })
}

fn out_of_sync(facts: &MemberFacts<'_>, led: &ClusterView) -> Wait {
    let (id, urls) = (facts.view.own, facts.flags.urls.join(","));
    let listed = led.member(id).filter(|_| facts.view.has_data());
    listed.map_or(Wait::FirstSnapshot, |it| Wait::OutOfSync { listed: it.urls.join(","), id, urls })
}
