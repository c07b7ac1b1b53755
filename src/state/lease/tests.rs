//! Tests of the lease table.

use super::*;

fn key(text: &'static str) -> Bytes {
    Bytes::from_static(text.as_bytes())
}

#[test]
fn a_key_is_deleted_with_its_latest_lease() {
    let leases = Leases::default();
    leases.grant(LeaseId(1), 10).expect("granted");
    leases.grant(LeaseId(2), 10).expect("granted");
    assert_eq!(leases.grant(LeaseId(2), 10), Err(Rejection::LeaseExists));
    leases.attach(&key("b"), LeaseId(1));
    leases.attach(&key("a"), LeaseId(1));
    leases.attach(&key("c"), LeaseId(1));
    leases.attach(&key("c"), LeaseId(2));
    leases.attach(&key("b"), LeaseId(0));
    assert_eq!(leases.revoke(LeaseId(1)), Ok(vec![key("a")]));
    assert_eq!(leases.revoke(LeaseId(1)), Err(Rejection::LeaseNotFound));
    assert_eq!(leases.revoke(LeaseId(2)), Ok(vec![key("c")]));
    assert_eq!(leases.counts(), (0, 0));
}

#[test]
fn deadlines_start_at_first_use_and_at_each_renewal() {
    let (leases, start) = (Leases::default(), Instant::now());
    leases.grant(LeaseId(7), 10).expect("granted");
    let at = |seconds| start + Duration::from_secs(seconds);
    assert!(leases.due(at(0), 10).is_empty());
    assert_eq!(leases.renew(LeaseId(7), at(9)), Some(RenewedLease { ttl: 10, is_checkpointed: false }));
    assert!(leases.due(at(18), 10).is_empty());
    assert_eq!(leases.time_to_live(LeaseId(7), false, at(18)).map(|t| t.remaining), Some(1));
    assert_eq!(leases.due(at(19), 10), [LeaseId(7)]);
    assert_eq!(leases.renew(LeaseId(7), at(19)), None);
}

/// A new leader must not start from a checkpoint that the previous leader has cleared.
#[test]
fn a_new_leader_waits_for_cleared_checkpoints() {
    let (leases, now) = (Leases::default(), Instant::now());
    leases.grant(LeaseId(7), 1000).expect("granted");
    leases.checkpoint(LeaseId(7), 10);
    let lead = |applied| leases.lead(Term(3), Term(applied), now, Duration::from_secs(1));
    assert!(!lead(2));
    leases.checkpoint(LeaseId(7), 0);
    assert!(lead(3));
    assert!(leases.due(now + Duration::from_secs(900), 1).is_empty());
    assert!(!leases.lead(Term(2), Term(2), now, Duration::from_secs(1)), "an older term");
}

/// Listing leases on a follower starts deadlines there, which renewals on the leader do not extend. The follower
/// must discard them when it becomes the leader.
#[test]
fn a_new_leader_restarts_all_deadlines() {
    let (leases, now) = (Leases::default(), Instant::now());
    leases.grant(LeaseId(7), 10).expect("granted");
    assert_eq!(leases.list(now), [LeaseId(7)]);
    let later = now + Duration::from_secs(60);
    assert!(leases.lead(Term(3), Term(3), later, Duration::ZERO));
    assert!(leases.due(later, 1).is_empty());
    assert_eq!(leases.due(later + Duration::from_secs(10), 1), [LeaseId(7)]);
}

#[test]
fn a_restart_continues_from_the_last_checkpoint() {
    let (leases, now) = (Leases::default(), Instant::now());
    leases.grant(LeaseId(7), 1000).expect("granted");
    assert!(leases.due(now, 1).is_empty());
    let later = now + Duration::from_millis(400_500);
    let interval = Duration::from_secs(300);
    assert_eq!(leases.to_checkpoint(later, interval), [LeaseId(7)]);
    let left = leases.propose_checkpoint(&[LeaseId(7)], later, <[_]>::to_vec);
    assert_eq!(left, [(LeaseId(7), 600)]);
    leases.checkpoint(LeaseId(7), 600);
    let store = crate::storage::MemoryStore::new();
    let tables = leases.take_rows();
    store.write(&crate::storage::StoreBatch { tables, ..Default::default() }).expect("written");
    let recovered = Leases::recover(&store, Default::default()).expect("recovered");
    assert_eq!(
        recovered.time_to_live(LeaseId(7), false, now).map(|t| (t.remaining, t.granted)),
        Some((600, 1000))
    );
    assert!(recovered.renew(LeaseId(7), now).is_some_and(|renewed| renewed.is_checkpointed));
}

/// If a rejected checkpoint stayed pending, every later renewal would write to the raft log to clear it.
#[test]
fn a_refused_checkpoint_needs_no_clearing() {
    let (leases, now) = (Leases::default(), Instant::now());
    leases.grant(LeaseId(7), 1000).expect("granted");
    assert!(leases.due(now, 1).is_empty());
    let later = now + Duration::from_secs(400);
    let is_checkpointed = || leases.renew(LeaseId(7), later).expect("the lease exists").is_checkpointed;
    leases.propose_checkpoint(&[LeaseId(7)], later, |_| ());
    assert!(is_checkpointed());
    leases.checkpoint_refused(&[LeaseId(7)]);
    assert!(!is_checkpointed());
}
