//! Whether a member with another history is a rival or a stranger, and which side has the better right. Both sides
//! compute the same order.
//!
//! An operator's choice ends what it has replaced: `--continue-alone`, or the restore of a whole cluster. A drill
//! replaces nothing. Otherwise a side that serves keeps its place. If both serve, the larger one does, and then the
//! older one.

use std::cmp::Reverse;

use super::Decider;
use crate::cluster::start::history::{Kinship, Lineage, kinship};
use crate::cluster::start::inputs::OwnMember;
use crate::cluster::start::report::{ClusterView, ListedMember, MemberReport, PeerAnswer};

/// The right of another history to the place of this member's.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Claim {
    /// It wins, also before it has a leader.
    Certain,
    /// It wins if both sides serve.
    Stronger,
    /// It wins only if it serves, and this side does not.
    Weaker,
    /// It never wins.
    Void,
}

impl Decider {
    /// `None` for the same history, for a stranger, and for a member that will not serve.
    pub(super) fn claim(&self, own: &OwnMember, answer: &PeerAnswer) -> Option<Claim> {
        let (report, view) = answer.data().filter(|(it, _)| it.is_active() && it.process != self.process)?;
        let own = &own.view;
        // A name may still resolve to an address that a copy of this cluster has now.
        let is_near = || {
            report.urls.iter().chain(report.moved_to.iter().flatten()).any(|url| *url == answer.place)
                || answer.is_of_service
                || own.members.iter().chain(&self.flags.founders).any(|member| view.lists(member))
        };
        Some(match kinship(own, view) {
            // The others have a leader after this member has removed them. So it was forced without a record.
            Kinship::Same if view.is_confirmed() && self.memory.removed.contains(&view.own) => {
                Claim::Stronger
            }
            // This is a clone of a single member, and the original has come to know of it.
            Kinship::Same if view.own == own.own && self.is_clone_of(own, report) => Claim::Certain,
            Kinship::Same => return None,
            _ if view.drills() > own.drills() => return None,
            Kinship::Foreign => {
                let claim = self.claim_of_other_cluster(own, report, view)?;
                if view.drills() < own.drills() { Claim::Stronger } else { claim }
            }
            _ if !is_near() => return None,
            _ if view.drills() < own.drills() => Claim::Stronger,
            // `--force-new-cluster` has not asked whether this is a copy.
            Kinship::Successor(force) if force.has_moved && !is_chosen(view) => Claim::Void,
            Kinship::Successor(_) | Kinship::Sibling { is_later: true } if is_chosen(view) => Claim::Certain,
            Kinship::Predecessor | Kinship::Sibling { is_later: false } if is_chosen(own) => Claim::Void,
            Kinship::Successor(_) | Kinship::Sibling { is_later: true } => Claim::Weaker,
            Kinship::Predecessor | Kinship::Sibling { is_later: false } => Claim::Stronger,
            Kinship::Original if own.is_confirmed() => Claim::Stronger,
            Kinship::Original => Claim::Certain,
            Kinship::OldCopy => Claim::Void,
        })
    }

    fn claim_of_other_cluster(
        &self,
        own: &ClusterView,
        report: &MemberReport,
        other: &ClusterView,
    ) -> Option<Claim> {
        // A token's flag may have changed since the founding, on either side.
        let is_own_token = |token: &String| *token == self.flags.token || own.token() == Some(token);
        let has_same_token = other.token().into_iter().chain(&report.token).any(is_own_token);
        let is_near = self.is_in_our_place(own, report, other);
        let is_in_our_place = is_near && (has_same_token || other.token().is_none());
        // One member's host may have been reused, so a single seat counts only for a restore of this very cluster.
        let holds_seat =
            continues_backup(other, own) && restored_seats(other, own).any(|seat| seat.id == other.own);
        if has_replaced(other, own) && (is_in_our_place || holds_seat) {
            return Some(Claim::Stronger);
        }
        // A restore that only reads its source may be a drill. No operator has said that it ends the source.
        let may_be_drill =
            |new, old| has_replaced(new, old) && !continues_backup(new, old) && has_data_of(new, old);
        if may_be_drill(other, own) {
            return Some(Claim::Void);
        }
        // The source yields by the first rule if it finds this cluster in its place.
        if may_be_drill(own, other) && !(is_near && (has_same_token || own.token().is_none())) {
            return Some(Claim::Stronger);
        }
        is_in_our_place.then(|| match (has_replaced(own, other), rank(other) > rank(own)) {
            (true, _) => Claim::Void,
            (false, true) => Claim::Stronger,
            (false, false) if self.has_missed_us(own, other) => Claim::Void,
            (false, false) => Claim::Weaker,
        })
    }

    /// Whether the founders of this cluster have begun again by themselves, because its later members were silent.
    fn has_missed_us(&self, own: &ClusterView, other: &ClusterView) -> bool {
        let known = own.lineage.as_ref().map(|lineage| &lineage.founders).filter(|it| !it.is_empty());
        other.lineage.iter().filter(|lineage| lineage.token.is_some()).any(|Lineage { founders, .. }| {
            are_alike(founders, &self.flags.founders)
                || known.map_or_else(
                    || founders.iter().all(|it| own.lists(it)),
                    |known| are_alike(founders, known),
                )
        })
    }

    /// Whether another cluster is where this one is, or where its flags expect it. One common member proves nothing,
    /// because a host may have moved from one cluster to the other.
    fn is_in_our_place(&self, own: &ClusterView, report: &MemberReport, other: &ClusterView) -> bool {
        let flags = &self.flags;
        let (this, that) = ((own, &flags.own()), (other, &report.as_member(other.own)));
        let names =
            |founders: &[ListedMember], process| founders.iter().any(|founder| founder.is_like(process));
        covers(this, &flags.founders, that)
            || covers(that, &report.founders, this)
            || are_alike(&flags.founders, &report.founders)
            || (names(&flags.founders, that.1) && names(&report.founders, this.1))
            || (report.service.is_some() && report.service == flags.service)
    }
}

/// Whether an operator has chosen this generation, knowing what it loses.
pub(super) fn is_chosen(view: &ClusterView) -> bool {
    view.forces().last().is_some_and(|force| force.shown_at.is_some())
}

/// Whether one side lists at least half of the other's voters. Each is a view, and the process that holds it. A member
/// that has never met or removed another also counts its founders. For any other, these may be hosts that it has given up.
fn covers(
    (view, process): (&ClusterView, &ListedMember),
    founders: &[ListedMember],
    (other, holder): (&ClusterView, &ListedMember),
) -> bool {
    let expected = match (view.begun.is_empty(), view.has_data() && view.removed.is_empty()) {
        (true, _) => view.expected(&process.name, founders),
        (false, true) => founders,
        (false, false) => &[],
    };
    let voters = other.voters().map(|voter| if voter.id == other.own { holder } else { voter });
    let listed =
        voters.filter(|voter| view.members.iter().chain(expected).any(|member| member.is_like(voter)));
    2 * listed.count() >= other.voters().count().max(1)
}

fn are_alike(one: &[ListedMember], other: &[ListedMember]) -> bool {
    !one.is_empty()
        && one.len() == other.len()
        && one.iter().all(|own| other.iter().any(|it| it.is_like(own)))
}

/// A restore on a single host may be the mistaken repair of one member.
fn has_replaced(new: &ClusterView, old: &ClusterView) -> bool {
    let may_have =
        |new: &ClusterView, old| new.voters().count() > 1 && restored_seats(new, old).next().is_some();
    may_have(new, old) && (!may_have(old, new) || began(new) > began(old))
}

fn continues_backup(new: &ClusterView, old: &ClusterView) -> bool {
    new.lineage.as_ref().is_some_and(|lineage| lineage.replaces.contains(&old.cluster))
}

/// Without `auto`, ids follow from the flags. So unrelated clusters may share one.
fn has_data_of(new: &ClusterView, old: &ClusterView) -> bool {
    new.lineage.as_ref().is_some_and(|Lineage { source, .. }| {
        let known = source.iter().filter(|id| old.member(**id).is_some() || old.removed.contains(id));
        source.contains(&old.cluster) || known.count() > source.len() / 2
    })
}

/// The founders of a restored cluster that have the name and the URL of a member of the other one.
fn restored_seats<'a>(new: &'a ClusterView, old: &'a ClusterView) -> impl Iterator<Item = &'a ListedMember> {
    let founders =
        new.lineage.iter().filter(|lineage| lineage.is_restored).flat_map(|lineage| &lineage.founders);
    founders.filter(|founder| old.lists(founder))
}

fn began(view: &ClusterView) -> u64 {
    view.lineage.as_ref().map_or(0, |lineage| lineage.began)
}

/// A wrong volume, or a founder that has missed its cluster, is alone or is the younger one.
fn rank(view: &ClusterView) -> impl Ord {
    (view.voters().count(), Reverse(began(view)), view.cluster, view.incarnation)
}
