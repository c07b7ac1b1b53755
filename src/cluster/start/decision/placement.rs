//! Whether a directory belongs on this host. A clone, a swapped volume and a changed address look alike: the cluster
//! knows the member in the directory under other URLs than the flags have.

use super::facts::{Facts, MemberFacts};
use super::verdict::Verdict;
use super::{LISTENING_TIME, NextStep};
use crate::cluster::start::inputs::{DataState, OwnMember, StartFlags};
use crate::cluster::start::report::{ClusterView, ListedMember, MemberReport, PeerAnswer};
use crate::cluster::start::waits::Wait;

/// The stored name and URLs of a member that is about to start elsewhere. As with etcd, that does not matter for a
/// single member whose flags name no other.
pub(super) fn moved_from<'a>(flags: &StartFlags, own: &'a OwnMember) -> Option<&'a ListedMember> {
    let is_single = own.view.members.len() == 1 && flags.founders.len() == 1 && flags.is_founder();
    let stored = own.view.member(own.view.own).filter(|stored| !stored.has_any(&flags.urls));
    stored.filter(|_| !is_single && own.state != DataState::Running)
}

pub(super) fn misplacement(
    facts: &Facts<'_>,
    own: &OwnMember,
    mates: &[(&MemberReport, &ClusterView)],
    led: Option<&ClusterView>,
) -> Option<Wait> {
    let (flags, id) = (facts.flags, own.view.own);
    let stored = moved_from(flags, own)?;
    // `member update` may have run while this member was down.
    let lists_here = |view: &ClusterView| view.member(id).is_some_and(|it| it.has_any(&flags.urls));
    let is_updated = led.map_or_else(|| mates.iter().any(|(_, view)| lists_here(view)), lists_here);
    let leads_here = |answer: &PeerAnswer| {
        stored.urls.contains(&answer.place)
            && answer.report.as_ref().is_ok_and(|it| it.process == facts.report.process)
    };
    if is_updated || (stored.name == flags.name && facts.answers.iter().any(leads_here)) {
        return None;
    }
    let (old_urls, urls) = (stored.urls.join(","), flags.urls.join(","));
    let found = format!("{:?} at {old_urls}, but the flags specify {:?} at {urls}", stored.name, flags.name);
    Some(if mates.iter().any(|(report, view)| view.own == id && report.is_active()) {
        Wait::ClonedVolume(found)
    } else if stored.name == flags.name {
        Wait::ChangedAddress { found, id, urls }
    } else {
        Wait::WrongVolume { found, id, urls }
    })
}

pub(super) fn wait_if_misplaced(facts: &MemberFacts<'_>) -> Verdict {
    // A single member under another name and URL may be a wrong volume, on a host whose cluster is about to call.
    let stored = facts.view.member(facts.view.own).filter(|it| !it.has_any(&facts.flags.urls));
    let is_renamed = stored.is_some_and(|it| it.name != facts.flags.name && !it.name.is_empty());
    match facts.misplacement.clone() {
        Some(wait) => wait.into(),
        None if is_renamed && !facts.is_running() && facts.round.uptime < LISTENING_TIME => {
            NextStep::Repeat.into()
        }
        None => Verdict::pass(),
    }
}
