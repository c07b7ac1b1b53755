//! Explains why a cluster has no leader, and picks the *survivor*: the member that an operator could recover with
//! `--continue-alone`. Recovery is never automatic, because unresponsive members may still be serving clients.

use std::cmp::Reverse;

use crate::cluster::start::history::{Relation, logs_are_comparable, relation};
use crate::cluster::start::inputs::BackupEnd;
use crate::cluster::start::report::{
    ClusterView, DirContents, ListedMember, MemberReport, ReportedMember, UnopenedReason, digest,
};
use crate::cluster::start::waits::{Wait, remedy_for_loss};

pub(super) enum Majority<'a> {
    /// A majority has confirmed a leader. Holds the view of the member that reported the confirmation.
    HasLeader(&'a ClusterView),
    /// A majority of the voters responds and has its data, but no leader is confirmed yet.
    Present,
    Missing(QuorumLoss<'a>),
}

pub(super) struct QuorumLoss<'a> {
    /// For each missing voter, its name and why it is unavailable, as in "m1 does not respond".
    missing: Vec<String>,
    /// The member with the newest log, which can be recovered with `--continue-alone`. A standby (a permanent learner)
    /// is chosen only if no voter has an equally new log. Every member that sees the same reports picks the same
    /// survivor.
    pub survivor: Option<ReportedMember<'a>>,
    /// A member that is still opening its data, or has stopped serving because of a split brain. It may still vote, so
    /// no forced recovery with `--continue-alone` is offered while there is one.
    pub undecided: Option<&'a MemberReport>,
}

/// Returns the code that an operator must pass to `--continue-alone` to recover a member as a single-member cluster.
/// Each new entry in the member's log changes the code, so a code works only once.
pub(super) fn recovery_code(name: &str, view: &ClusterView) -> String {
    let ClusterView { cluster, member_id, last_entry: (term, index), code_salt, .. } = view;
    let salt = if *code_salt == 0 { String::new() } else { format!("/{code_salt:x}") };
    format!("{name}:{:08x}", digest(&format!("{cluster:x}/{member_id:x}/{term}/{index}{salt}")) >> 32)
}

/// Checks whether the cluster in `known` has a quorum. `reports` must include this process's own report.
pub(super) fn majority<'a>(known: &'a ClusterView, reports: &[&'a MemberReport]) -> Majority<'a> {
    let members =
        reports.iter().filter_map(|&report| Some(ReportedMember { report, view: report.data_view()? }));
    let peers: Vec<_> = members.clone().filter(|peer| relation(known, peer.view) == Relation::Same).collect();
    if let Some(peer) = peers.iter().find(|peer| peer.view.is_confirmed()) {
        return Majority::HasLeader(peer.view);
    }
    let is_comparable = |view: &ClusterView| logs_are_comparable(known, view);
    let candidates = members.filter(|member| member.view.has_data() && is_comparable(member.view));
    let survivor = candidates.max_by_key(|&ReportedMember { report, view }| {
        let suitability = (report.unopened_reason != UnopenedReason::Misplaced, !report.has_standby_flag);
        (view.last_entry, report.may_force, suitability, Reverse(&report.name))
    });
    let newest = survivor.map_or(known, |survivor| survivor.view);
    let is_present = |voter: &ListedMember| {
        peers.iter().any(|ReportedMember { report, view }| {
            report.holds_member(voter)
                && report.is_active()
                && !report.is_opening()
                && !view.has_dropped(newest.member_id)
        })
    };
    let missing: Vec<_> = newest.voters().filter(|voter| !is_present(voter)).collect();
    if 2 * missing.len() < newest.voters().count() {
        return Majority::Present;
    }
    let describe = |voter: &ListedMember| {
        // The survivor may have a comparable log without being a peer, if a data directory was replaced. The operator
        // is told to keep the listed members down, so the list names this member instead.
        if voter.id == newest.member_id && relation(known, newest) != Relation::Same {
            return "this member cannot form a quorum with the one that has the newest data".to_owned();
        }
        describe_missing(voter, &peers, reports)
    };
    let mut missing: Vec<_> = missing.into_iter().map(describe).collect();
    missing.sort_unstable();
    let is_undecided = |report: &MemberReport| {
        report.is_opening() || matches!(report.unopened_reason, UnopenedReason::Fenced(_))
    };
    let undecided = reports
        .iter()
        .copied()
        .find(|report| is_undecided(report) && report.data_view().is_none_or(is_comparable));
    Majority::Missing(QuorumLoss { missing, survivor, undecided })
}

impl QuorumLoss<'_> {
    pub fn advice(&self, backup: BackupEnd) -> Wait {
        let missing = self.missing.join(", ");
        match (self.undecided.map(|report| (report.name.clone(), &report.unopened_reason)), self.survivor) {
            (Some((name, UnopenedReason::Fenced(_))), _) => Wait::PeerFenced { missing, name },
            (Some((name, _)), _) => Wait::PeerOpening { missing, name },
            (None, None) => Wait::NoSurvivor(missing),
            (None, Some(ReportedMember { report, view })) => {
                let code = recovery_code(&report.name, view);
                Wait::NoMajority {
                    missing,
                    remedy: remedy_for_loss(report, &code, view.revision, backup.revision),
                }
            }
        }
    }
}

fn describe_missing(voter: &ListedMember, peers: &[ReportedMember<'_>], reports: &[&MemberReport]) -> String {
    let holder = peers
        .iter()
        .find(|peer| peer.view.member_id == voter.id)
        .map(|peer| (&peer.report.unopened_reason, &peer.report.urls));
    let at_url = reports
        .iter()
        .find(|report| voter.has_any_url(&report.urls))
        .map(|report| (&report.contents, report.data_view()));
    let why = match (holder, at_url) {
        (Some((UnopenedReason::Misplaced, at)), _) => {
            &format!("has its data at {}, which is not its registered URL", at.join(" "))
        }
        (Some((UnopenedReason::Fenced(_), _)), _) => "has stopped because of a split brain",
        (Some((UnopenedReason::WithoutData, _)), _) => "cannot read its data, or has not received it yet",
        (Some(_), _) | (None, Some((DirContents::Unopened, None))) => {
            "has not opened or received its data yet"
        }
        (None, None) => "does not respond",
        (None, Some((DirContents::Empty { .. }, _))) => "has lost its data",
        (None, Some((DirContents::Removed, _))) => "was removed",
        (None, Some(_)) => "is now a different member",
    };
    format!("{} {why}", voter.label())
}
