//! Explains why a cluster has no leader, and names the member that could continue alone. Pure. Never forces a quorum:
//! silent members may still serve clients.

use super::report::{ClusterView, Holding, ListedMember, PeerAnswer, digest};

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum MajorityVerdict {
    /// A majority has confirmed a leader to the member with this view.
    Led(Box<ClusterView>),
    /// Enough voters answer with their data.
    Present,
    /// The text names the missing members, and the remedy.
    Missing(String),
}

/// The value of `--continue-alone` for a member. Each new entry in its log changes the code, so it works only once.
pub(crate) fn recovery_code(name: &str, cluster: u64, member: u64, (term, index): (u64, u64)) -> String {
    format!("{name}:{:08x}", digest(&format!("{cluster:x}/{member:x}/{term}/{index}")) >> 32)
}

/// Judges a cluster by the answers of its members. A member that runs includes its own.
pub(crate) fn without_leader(cluster: u64, answers: &[PeerAnswer]) -> MajorityVerdict {
    let views =
        answers.iter().filter_map(|answer| Some((&answer.report.as_ref().ok()?.name, answer.view()?)));
    let views: Vec<_> = views.filter(|(_, view)| view.cluster == cluster).collect();
    let candidates = views.iter().filter(|(_, view)| !view.is_confirmed() && view.member(view.own).is_some());
    // All members name the same survivor.
    let newest = candidates.max_by_key(|(name, view)| (view.last_entry, std::cmp::Reverse(*name)));
    let led = views.iter().find(|(_, view)| view.is_confirmed());
    // A member that was forced by mistake must not end a majority that still has each other.
    if newest.is_some_and(|(_, view)| is_in_majority(view, answers)) {
        return MajorityVerdict::Present;
    }
    if let Some((_, view)) = led {
        return MajorityVerdict::Led(Box::new((*view).clone()));
    }
    let Some((name, view)) = newest else {
        return MajorityVerdict::Missing("no member that answers has the data of the cluster".to_owned());
    };
    // A survivor that continued would be a second cluster.
    let shares_url =
        |other: &ClusterView| other.members.iter().any(|it| view.voters().any(|own| own.has_any(&it.urls)));
    let mut others = answers.iter().filter_map(PeerAnswer::view).filter(|other| other.cluster != cluster);
    if let Some(other) = others.find(|other| shares_url(other)) {
        return MajorityVerdict::Missing(format!(
            "{name} has data of cluster {cluster:x}, but its members now belong to cluster {:x}. If that data is \
             obsolete, start {name} with an empty data directory. Otherwise stop the members of the other cluster",
            other.cluster
        ));
    }
    let missing = view.voters().filter(|voter| !answers.iter().any(|answer| answer.is_from(cluster, voter)));
    let missing: Vec<String> = missing.map(|voter| absence(voter, answers)).collect();
    MajorityVerdict::Missing(format!(
        "the cluster has no majority: {}. Bring these members back with their data. If they are lost for good, make \
         sure that they do not run, and start {name} with --continue-alone={}; writes that only they had are then lost",
        missing.join(", "),
        recovery_code(name, cluster, view.own, view.last_entry)
    ))
}

/// Whether a majority of the voters in a view answers, and has not dropped its member.
fn is_in_majority(view: &ClusterView, answers: &[PeerAnswer]) -> bool {
    let accepts = |answer: &&PeerAnswer| answer.view().is_some_and(|other| !other.has_dropped(view.own));
    let is_present =
        |voter: &&ListedMember| answers.iter().filter(accepts).any(|it| it.is_from(view.cluster, voter));
    view.voters().filter(is_present).count() > view.voters().count() / 2
}

fn absence(voter: &ListedMember, answers: &[PeerAnswer]) -> String {
    let why = match answers.iter().find(|answer| answer.is_at(voter)).and_then(PeerAnswer::holds) {
        None => "does not answer",
        Some(Holding::Nothing { .. }) => "has lost its data",
        Some(Holding::Unopened) => "has not opened or received its data yet",
        Some(Holding::Removed) => "was removed",
        Some(Holding::Member(_)) => "is now another member",
    };
    format!("{} {why}", voter.label())
}
