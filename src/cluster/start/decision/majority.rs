//! Explains why a cluster has no leader, and names the member that could continue alone. Never forces a quorum: silent
//! members may still serve clients.

use std::cmp::Reverse;

use crate::cluster::start::history::{Relation, relation};
use crate::cluster::start::inputs::BackupEnd;
use crate::cluster::start::report::{ClusterView, Holding, ListedMember, MemberReport, Standing, digest};
use crate::cluster::start::waits::{Wait, remedy_for_loss};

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
    /// The member with the newest log, and a standby only if no voter has that log. All members name the same one.
    pub survivor: Option<(&'a MemberReport, &'a ClusterView)>,
    /// A member that is opening its data, or that has yielded. It may yet vote, so no code is offered meanwhile.
    pub undecided: Option<&'a MemberReport>,
}

/// The value of `--continue-alone` for a member. Each new entry in its log changes the code, so it works only once.
pub(super) fn recovery_code(name: &str, view: &ClusterView) -> String {
    let ClusterView { cluster, own, last_entry: (term, index), code_salt, .. } = view;
    let salt = if *code_salt == 0 { String::new() } else { format!("/{code_salt:x}") };
    format!("{name}:{:08x}", digest(&format!("{cluster:x}/{own:x}/{term}/{index}{salt}")) >> 32)
}

/// Judges the history of `known` by the reports of all processes, including the one that asks.
pub(super) fn majority<'a>(known: &'a ClusterView, reports: &[&'a MemberReport]) -> Majority<'a> {
    let is_ours = |view: &ClusterView| relation(known, view) == Relation::Same;
    let ours: Vec<_> =
        reports.iter().filter_map(|it| Some((*it, it.data().filter(|view| is_ours(view))?))).collect();
    if let Some((_, view)) = ours.iter().find(|(_, view)| view.is_confirmed()) {
        return Majority::Led(view);
    }
    let survivor = ours.iter().copied().filter(|(_, view)| view.has_data()).max_by_key(|(report, view)| {
        let place = (report.standing != Standing::Misplaced, !report.has_standby_flag);
        (view.last_entry, report.may_force, place, Reverse(&report.name))
    });
    let newest = survivor.map_or(known, |(_, view)| view);
    let is_present = |voter: &ListedMember| {
        ours.iter().any(|(report, view)| {
            report.is_of(voter) && report.is_active() && !report.is_opening() && !view.has_dropped(newest.own)
        })
    };
    let missing: Vec<_> = newest.voters().filter(|voter| !is_present(voter)).collect();
    if 2 * missing.len() < newest.voters().count() {
        return Majority::Present;
    }
    let mut missing: Vec<_> = missing.into_iter().map(|voter| absence(voter, &ours, reports)).collect();
    missing.sort_unstable();
    let is_undecided = |it: &MemberReport| it.is_opening() || matches!(it.standing, Standing::Yielded(_));
    let undecided = reports.iter().copied().find(|it| is_undecided(it) && it.data().is_none_or(is_ours));
    Majority::Missing(Loss { missing, survivor, undecided })
}

impl Loss<'_> {
    pub fn advice(&self, backup: BackupEnd) -> Wait {
        let missing = self.missing.join(", ");
        match (self.undecided.map(|it| (it.name.clone(), &it.standing)), self.survivor) {
            (Some((name, Standing::Yielded(_))), _) => Wait::MateYielded { missing, name },
            (Some((name, _)), _) => Wait::MateOpens { missing, name },
            (None, None) => Wait::NoSurvivor(missing),
            (None, Some((report, view))) => {
                let code = recovery_code(&report.name, view);
                Wait::NoMajority {
                    missing,
                    remedy: remedy_for_loss(report, &code, view.revision, backup.revision),
                }
            }
        }
    }
}

fn absence(
    voter: &ListedMember,
    ours: &[(&MemberReport, &ClusterView)],
    reports: &[&MemberReport],
) -> String {
    let holder = ours.iter().find(|(_, view)| view.own == voter.id).map(|(it, _)| (&it.standing, &it.urls));
    let at_url = reports.iter().find(|it| voter.has_any(&it.urls)).map(|it| (&it.holds, it.data()));
    let why = match (holder, at_url) {
        (Some((Standing::Misplaced, at)), _) => {
            &format!("has its data at {}, which is not its registered URL", at.join(" "))
        }
        (Some((Standing::Yielded(_), _)), _) => "has stopped because of a split brain",
        (Some((Standing::WithoutData, _)), _) => "cannot read its data, or has not received it yet",
        (Some(_), _) | (None, Some((Holding::Unopened, None))) => "has not opened or received its data yet",
        (None, None) => "does not respond",
        (None, Some((Holding::Nothing { .. }, _))) => "has lost its data",
        (None, Some((Holding::Removed, _))) => "was removed",
        (None, Some(_)) => "is now a different member",
    };
    format!("{} {why}", voter.label())
}
