//! Tests which append responses a follower omits.

use super::*;

/// Delivers an append without entries, and returns the indexes that the node acknowledges.
fn accepted(node: &mut Node, (index, log_term): (u64, u64), commit: u64) -> Vec<u64> {
    node.receive(Message { index, log_term, commit, ..append(Vec::new()) }).expect("accepted");
    run(node).iter().filter(|response| !response.reject).map(|response| response.index).collect()
}

#[test]
fn a_new_commit_index_alone_gets_no_response() {
    let mut node = node_of(&MemoryDisk::default(), Membership::new(voters(3)), WalOptions::default());
    node.receive(append(vec![entry(2, 1), entry(3, 1)])).expect("accepted");
    assert_eq!(run(&mut node).len(), 1);
    assert_eq!(accepted(&mut node, (3, 2), 2), [0; 0]);
    assert_eq!(node.committed().index, LogIndex(2));
    // The leader repeats the append, as if it had lost the first response.
    assert_eq!(accepted(&mut node, (3, 2), 2), [3]);
}

#[test]
fn a_new_leader_gets_a_response() {
    let mut node = node_of(&MemoryDisk::default(), Membership::new(voters(3)), WalOptions::default());
    node.receive(append(vec![entry(2, 1)])).expect("accepted");
    run(&mut node);
    let probe = Message { from: 3, term: 3, index: 2, log_term: 2, commit: 2, ..append(Vec::new()) };
    node.receive(probe).expect("accepted");
    assert_eq!(
        run(&mut node).iter().map(|response| (response.to, response.index)).collect::<Vec<_>>(),
        [(3, 2)]
    );
}
