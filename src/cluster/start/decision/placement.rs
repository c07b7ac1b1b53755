//! Whether a directory belongs on this host. A clone, a swapped volume and a changed address look alike: the cluster
//! knows the member in the directory under other URLs than the flags have.

use super::member::OwnSide;
use super::rivals::EMPTY_IT;
use super::{Decider, LISTENING_TIME};
use crate::cluster::start::inputs::{DataState, OwnMember, StartRound};
use crate::cluster::start::report::{ClusterView, ListedMember, MemberReport, PeerAnswer};

impl Decider {
    /// Whether the stored URLs differ from those of the flags, and that matters. As with etcd, it does not for a single
    /// member whose flags name no other.
    pub(super) fn has_moved(&self, own: &ClusterView) -> bool {
        let is_single = own.members.len() == 1 && self.flags.founders.len() == 1 && self.flags.is_founder();
        !is_single && self.stored_elsewhere(own).is_some()
    }

    /// A single member under another name and URL may be a wrong volume, on a host whose cluster is about to call.
    pub(super) fn listens_first(&self, own: &OwnMember, round: &StartRound<'_>) -> bool {
        own.state != DataState::Running && round.uptime < LISTENING_TIME && self.is_of_other_host(&own.view)
    }

    /// Whether the process with the same member is at its stored URLs, while this one would serve elsewhere.
    pub(super) fn is_clone_of(&self, own: &ClusterView, other: &MemberReport) -> bool {
        !self.has_moved(own)
            && other.moved_to.is_none()
            && self.stored_elsewhere(own).is_some_and(|stored| stored.has_any(&other.urls))
    }

    pub(super) fn is_of_other_host(&self, own: &ClusterView) -> bool {
        self.stored_elsewhere(own)
            .is_some_and(|stored| stored.name != self.flags.name && !stored.name.is_empty())
    }

    /// Why the member in the directory must not start here, with the remedies.
    pub(super) fn misplacement(
        &self,
        own: &OwnMember,
        side: &OwnSide<'_>,
        answers: &[PeerAnswer],
    ) -> Option<String> {
        if own.state == DataState::Running || !self.has_moved(&own.view) {
            return None;
        }
        let (stored, id) = (self.stored_elsewhere(&own.view)?, own.view.own);
        // `member update` may have run while this member was down.
        let lists_here = |view: &ClusterView| view.member(id).is_some_and(|it| it.has_any(&self.flags.urls));
        let is_updated =
            side.led.map_or_else(|| side.mates.iter().any(|(_, view)| lists_here(view)), lists_here);
        let leads_here = |answer: &PeerAnswer| {
            stored.urls.contains(&answer.place)
                && answer.report.as_ref().is_ok_and(|it| it.process == self.process)
        };
        if is_updated || (stored.name == self.flags.name && answers.iter().any(leads_here)) {
            return None;
        }
        let (name, urls) = (&self.flags.name, self.flags.urls.join(","));
        let found = format!(
            "the data directory holds the member {:?} at {}, but the flags are those of {name:?} at {urls}",
            stored.name,
            stored.urls.join(",")
        );
        Some(if side.mates.iter().any(|(report, view)| view.own == id && report.is_active()) {
            format!(
                "{found}. That member runs, so this is a copy. Mount the volume of {name}. If there is none, {EMPTY_IT}"
            )
        } else if stored.name == self.flags.name {
            format!(
                "{found}. Start it at its old URL. If its address has changed, run etcdctl member update {id:x} \
                 --peer-urls={urls} for its cluster. If this is the wrong volume, mount the right one, or {EMPTY_IT}"
            )
        } else {
            format!(
                "{found}. Give each member its own volume. If this one is only a copy, {EMPTY_IT}. If that member has \
                 moved here, run etcdctl member update {id:x} --peer-urls={urls}"
            )
        })
    }

    fn stored_elsewhere<'a>(&self, own: &'a ClusterView) -> Option<&'a ListedMember> {
        own.member(own.own).filter(|stored| !stored.has_any(&self.flags.urls))
    }
}
