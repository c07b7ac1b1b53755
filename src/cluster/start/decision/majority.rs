//! Explains why a cluster has no leader, and names the member that could continue alone. Never forces a quorum: silent
//! members may still serve clients.

use std::cmp::Reverse;

use super::NextStep;
use crate::cluster::start::history::{Kinship, kinship};
use crate::cluster::start::inputs::StartRound;
use crate::cluster::start::report::{ClusterView, Holding, ListedMember, MemberReport, Standing, digest};
use crate::config::{DRILL, MOVED};

pub(super) enum Majority<'a> {
    /// A majority has confirmed a leader to the member with this view.
    Led(&'a ClusterView),
    /// Enough voters answer with their data.
    Present,
    Missing(Loss<'a>),
}

pub(super) struct Loss<'a> {
    /// Each missing voter, with the reason.
    missing: Vec<String>,
    /// The member with the newest log. All members name the same one.
    pub survivor: Option<(&'a MemberReport, &'a ClusterView)>,
    /// A member that may have a newer one.
    pub opening: Option<&'a MemberReport>,
}

/// The value of `--continue-alone` for a member. Each new entry in its log changes the code, so it works only once.
pub(super) fn recovery_code(name: &str, view: &ClusterView) -> String {
    let ClusterView { cluster, own, last_entry: (term, index), code_salt, .. } = view;
    let salt = if *code_salt == 0 { String::new() } else { format!("/{code_salt:x}") };
    format!("{name}:{:08x}", digest(&format!("{cluster:x}/{own:x}/{term}/{index}{salt}")) >> 32)
}

/// Judges the history of `known` by the reports of all processes, including the one that asks.
pub(super) fn majority<'a>(known: &'a ClusterView, reports: &'a [MemberReport]) -> Majority<'a> {
    let is_ours = |view: &ClusterView| kinship(known, view) == Kinship::Same;
    let ours: Vec<_> =
        reports.iter().filter_map(|it| Some((it, it.data().filter(|view| is_ours(view))?))).collect();
    if let Some((_, view)) = ours.iter().find(|(_, view)| view.is_confirmed()) {
        return Majority::Led(view);
    }
    let survivor = ours.iter().copied().filter(|(_, view)| view.has_data()).max_by_key(|(report, view)| {
        (view.last_entry, report.may_force, report.standing != Standing::Misplaced, Reverse(&report.name))
    });
    let newest = survivor.map_or(known, |(_, view)| view);
    let is_present = |voter: &ListedMember| {
        ours.iter().any(|(report, view)| {
            let is_it = view.own == voter.id || (view.own == 0 && voter.has_any(&report.urls));
            is_it && report.is_active() && !report.is_opening() && !view.has_dropped(newest.own)
        })
    };
    let missing: Vec<_> = newest.voters().filter(|voter| !is_present(voter)).collect();
    if 2 * missing.len() < newest.voters().count() {
        return Majority::Present;
    }
    let mut missing: Vec<_> = missing.into_iter().map(|voter| absence(voter, &ours, reports)).collect();
    missing.sort_unstable();
    let opening = reports.iter().find(|report| report.is_opening() && report.data().is_none_or(is_ours));
    Majority::Missing(Loss { missing, survivor, opening })
}

impl Loss<'_> {
    /// The missing members and the remedy, or else the step that reads the backup for it.
    pub fn advice(&self, round: &StartRound<'_>) -> Result<String, NextStep> {
        let found = format!("the cluster has no majority: {}", self.missing.join(", "));
        let (MemberReport { name, is_misplaced, .. }, view) = match (self.opening, self.survivor) {
            (Some(MemberReport { name, .. }), _) => {
                return Ok(format!(
                    "{found}. Wait until {name} has opened its data. If it cannot, stop {name}"
                ));
            }
            (None, None) => {
                return Ok(format!(
                    "{found}. No member that answers has the data of the cluster. Bring one back. If all are lost for \
                     good, empty this member's data directory"
                ));
            }
            (None, Some(survivor)) => survivor,
        };
        let backup = match round.backup_end.ok_or(NextStep::ReadBackupEnd(view.cluster))? {
            end if end > view.revision => format!(
                "The backup is newer than {name}: it has revision {end}, and {name} has applied {}. So if they are \
                 lost for good, it is best to empty all members and to restore the backup. Otherwise",
                view.revision
            ),
            _ => "If they are lost for good,".to_owned(),
        };
        let (code, ending) = (recovery_code(name, view), if *is_misplaced { MOVED } else { "" });
        let advice = format!(
            "{found}. Bring these members back with their data. {backup} make sure that they do not run, and start \
             {name} with --continue-alone={code}{ending}; writes that only they had are then lost"
        );
        Ok(if *is_misplaced {
            format!(
                "{advice}, and they stop serving when they meet {name}. If {name} has only a copy, for a drill, use \
                 --continue-alone={code}{DRILL}; that never stops them"
            )
        } else {
            advice
        })
    }
}

fn absence(voter: &ListedMember, ours: &[(&MemberReport, &ClusterView)], reports: &[MemberReport]) -> String {
    let holder = ours.iter().map(|(report, view)| (*report, view.own)).find(|(_, id)| *id == voter.id);
    let at_url = reports.iter().find(|report| voter.has_any(&report.urls));
    let why =
        match (holder.map(|(report, _)| (report, &report.standing)), at_url.map(|it| (&it.holds, it.data())))
        {
            (Some((report, Standing::Misplaced)), _) => {
                return format!(
                    "{} has its data at {}, which is not its URL",
                    voter.label(),
                    report.urls.join(" ")
                );
            }
            (Some((_, Standing::Yielded(_))), _) => "has given way to another cluster",
            (Some((_, Standing::WithoutData)), _) => "cannot read its data, or has not received it yet",
            (Some(_), _) | (None, Some((Holding::Unopened, None))) => {
                "has not opened or received its data yet"
            }
            (None, None) => "does not answer",
            (None, Some((Holding::Nothing { .. }, _))) => "has lost its data",
            (None, Some((Holding::Removed, _))) => "was removed",
            (None, Some(_)) => "is now another member",
        };
    format!("{} {why}", voter.label())
}
