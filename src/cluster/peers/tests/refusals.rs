//! Tests when a refusal from another member, such as "removed", stops this member.

use super::super::removal::REMOVAL_CONFIRM_TIMEOUT;
use super::*;

const THIRD: MemberId = MemberId(3);

#[tokio::test]
async fn only_members_can_report_removal_or_lost_data() {
    let rig = Rig::new();
    let _guard = rig.link_back(UNKNOWN).expect("there is room");
    let verdicts = |from| {
        let peers = &rig.service.peers;
        for text in [REMOVED, LOST_DATA] {
            peers.handle_refusal(from, &Status::permission_denied(text), &Connections::default());
        }
        (*peers.removed().borrow(), *peers.lost_data().borrow())
    };
    assert_eq!(verdicts(UNKNOWN), (false, false));
    assert_eq!(verdicts(OTHER), (true, true));
}

#[tokio::test(start_paused = true)]
async fn a_majority_overrules_a_report_of_removal() {
    let (rig, connections) = (Rig::new(), Connections::default());
    let peers = &rig.service.peers;
    peers.0.tables.members.replace(membership(&[LOCAL, OTHER, THIRD]));
    let believes = |from| peers.confirm_removal(from, &connections);
    assert!(!believes(OTHER), "the third member may still connect");
    tokio::time::advance(REMOVAL_CONFIRM_TIMEOUT).await;
    assert!(believes(OTHER), "no member has contradicted");
    let connected = connections.begin(THIRD);
    assert!(!believes(OTHER), "two of three accept this member");
    drop(connected);
    assert!(!believes(OTHER), "the third member only restarts");
    assert!(believes(THIRD), "no majority is left");
    peers.withdraw_removal(OTHER);
    assert!(!believes(THIRD), "the other member accepts this one again");
}
