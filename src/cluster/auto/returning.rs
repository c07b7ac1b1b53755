//! Decides whether a member that has its data may start. Pure. Members that return together could be a majority of a
//! cluster that has been given up meanwhile, and would then serve its old data while the new cluster runs.

use super::report::{ClusterView, PeerAnswer};

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum ReturnVerdict {
    Start,
    /// The cluster has gone on without this member.
    Removed,
    /// The text names the other cluster, and the remedies.
    Wait(String),
}

/// Judges the start of the member `own` by the answers from the peer URLs of the other members that it knows. Silence
/// never delays a start, because a whole cluster must be able to start at once.
pub(crate) fn judge_return(cluster: u64, own: u64, answers: &[PeerAnswer]) -> ReturnVerdict {
    // A cluster that was founded or restored again may have the same id.
    let is_ours =
        |view: &&ClusterView| view.cluster == cluster && (view.has_dropped(own) || !view.has_forgotten(own));
    let ours = || answers.iter().filter_map(PeerAnswer::view).filter(is_ours);
    // A member that was forced by mistake must not end a majority that still has each other.
    if ours().any(|view| !view.has_dropped(own)) {
        return ReturnVerdict::Start;
    }
    if ours().next().is_some() {
        return ReturnVerdict::Removed;
    }
    // A name may still resolve to an address that a member of some other cluster has now.
    let owns_place =
        |answer: &&PeerAnswer| answer.report.as_ref().is_ok_and(|report| report.urls.contains(&answer.place));
    let serves = |answer: &&PeerAnswer| answer.view().is_some_and(ClusterView::is_confirmed);
    match answers.iter().filter(owns_place).find(serves) {
        None => ReturnVerdict::Start,
        Some(other) => ReturnVerdict::Wait(format!(
            "this member has data of cluster {cluster:x}, but the member at {} serves another cluster. If the data here \
             is obsolete, start this member with an empty data directory. Otherwise stop the members of the other \
             cluster, and empty their directories",
            other.place
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::super::report::{Holding, Leadership, MemberReport};
    use super::*;

    const URL: &str = "http://a:2380";
    const CLUSTER: u64 = 7;
    const OWN: u64 = 2;

    fn answer(url: &str, cluster: u64, removed: &[u64], leader: Leadership) -> PeerAnswer {
        let view = ClusterView {
            cluster,
            own: 1,
            members: Vec::new(),
            removed: removed.to_vec(),
            begun: Vec::new(),
            leader,
            size: None,
            takes_learner: true,
            last_entry: (1, 1),
            founded: None,
        };
        let holds = Holding::Member(view);
        let report = MemberReport { name: "a".to_owned(), urls: vec![url.to_owned()], service: None, holds };
        PeerAnswer { place: URL.to_owned(), is_of_service: false, report: Ok(report) }
    }

    #[test]
    fn a_removal_counts_unless_a_running_member_disagrees() {
        let forced = answer(URL, CLUSTER, &[OWN], Leadership::Confirmed(1));
        assert_eq!(judge_return(CLUSTER, OWN, std::slice::from_ref(&forced)), ReturnVerdict::Removed);
        let accepting = answer(URL, CLUSTER, &[], Leadership::Absent);
        assert_eq!(judge_return(CLUSTER, OWN, &[forced, accepting]), ReturnVerdict::Start);
    }

    #[test]
    fn only_a_current_view_can_forget_a_member() {
        let verdict = |removed, leader| judge_return(CLUSTER, OWN, &[answer(URL, CLUSTER, removed, leader)]);
        assert_eq!(verdict(&[5], Leadership::Confirmed(1)), ReturnVerdict::Removed);
        assert_eq!(verdict(&[5], Leadership::Absent), ReturnVerdict::Start);
        assert_eq!(verdict(&[5], Leadership::Unknown), ReturnVerdict::Start);
        // The data here may be the only real one, so it is not set aside.
        assert!(matches!(verdict(&[], Leadership::Confirmed(1)), ReturnVerdict::Wait(_)));
    }

    #[test]
    fn only_a_serving_cluster_in_our_place_blocks() {
        let other = answer(URL, 8, &[OWN], Leadership::Confirmed(1));
        assert!(matches!(judge_return(CLUSTER, OWN, std::slice::from_ref(&other)), ReturnVerdict::Wait(_)));
        let silent = PeerAnswer { report: Err("timed out".to_owned()), ..other.clone() };
        for answers in [
            vec![silent],
            vec![answer(URL, 8, &[], Leadership::Absent)],
            vec![answer("http://stranger:2380", 8, &[], Leadership::Confirmed(1))],
            vec![other, answer(URL, CLUSTER, &[], Leadership::Absent)],
        ] {
            assert_eq!(judge_return(CLUSTER, OWN, &answers), ReturnVerdict::Start, "{answers:?}");
        }
    }
}
