//! Tests of the rules for changing the membership, and of its stored form.

use super::*;
use crate::storage::{MemoryStore, StoreBatch};

fn member(id: u64, url: &str, is_learner: bool) -> Member {
    Member { id, peer_ur_ls: vec![url.to_owned()], is_learner, ..Member::default() }
}

fn change(kind: Change) -> MemberChange {
    MemberChange { kind: Some(kind), max_learners: Some(1), rejoins: false }
}

#[test]
fn only_adding_to_an_empty_membership_enables_mixed_mode() {
    let add = change(Change::Add(member(2, "http://b:1", false)));
    let mut joining_etcd = Membership::default();
    assert_eq!((joining_etcd.apply(&add), joining_etcd.mixed()), (Ok(()), Some(FIRST_ETCD_VERSION)));
    let mut bootstrapped = Membership::new(vec![member(1, "http://a:1", false)]);
    assert_eq!((bootstrapped.apply(&add), bootstrapped.mixed()), (Ok(()), None));
}

#[test]
fn changes_follow_the_rules_of_etcd() {
    let mut members = Membership::new(vec![member(1, "http://a:1", false), member(2, "http://b:1", false)]);
    let mut apply = |kind| members.apply(&change(kind));
    assert_eq!(apply(Change::Add(member(1, "http://c:1", false))), Err(Rejection::MemberExists));
    assert_eq!(apply(Change::Add(member(3, "http://a:1", false))), Err(Rejection::PeerUrlsExist));
    assert_eq!(apply(Change::Add(member(3, "http://c:1", true))), Ok(()));
    assert_eq!(apply(Change::Add(member(4, "http://c:1", true))), Err(Rejection::PeerUrlsExist));
    assert_eq!(apply(Change::Add(member(4, "http://e:1", true))), Err(Rejection::TooManyLearners));
    assert_eq!(apply(Change::Promote(2)), Err(Rejection::MemberNotLearner));
    assert_eq!(apply(Change::Promote(9)), Err(Rejection::MemberNotFound));
    assert_eq!(apply(Change::Promote(3)), Ok(()));
    assert_eq!(apply(Change::Update(member(3, "http://b:1", false))), Err(Rejection::PeerUrlsExist));
    assert_eq!(apply(Change::Update(member(3, "http://d:1", false))), Ok(()));
    assert_eq!(apply(Change::Remove(2)), Ok(()));
    assert_eq!(apply(Change::Remove(2)), Err(Rejection::MemberNotFound));
    assert_eq!(apply(Change::Add(member(2, "http://b:1", false))), Err(Rejection::MemberNotFound));
    assert_eq!(members.voters(), [1, 3]);
    assert_eq!(members.learners(), [0_u64; 0]);
    assert!(members.is_removed(MemberId(2)));
    let mut apply = |kind| members.apply(&change(kind));
    assert_eq!(apply(Change::Add(member(5, "http://f:1", true))), Ok(()));
    assert_eq!(apply(Change::Remove(1)), Ok(()));
    assert_eq!(apply(Change::Remove(3)), Err(Rejection::LastVoter));
    assert_eq!(apply(Change::Remove(5)), Ok(()));
    assert_eq!(members.voters(), [3]);
}

/// Regression test: after a member with ID 0 was added, no member could start, because raft rejects such a voter.
#[test]
fn no_member_has_the_id_0() {
    let initial = Membership::new(vec![member(1, "http://a:1", false)]);
    for is_learner in [false, true] {
        let mut members = initial.clone();
        let added = members.apply(&change(Change::Add(member(0, "http://b:1", is_learner))));
        assert_eq!((added, members), (Err(Rejection::MemberNotFound), initial.clone()));
    }
    // A row for ID 0, as an earlier release could write it, must be ignored when loading.
    let store = MemoryStore::new();
    let tables = [initial.rows(), vec![row(MemberId(0), Some(&member(0, "http://b:1", false)))]].concat();
    store.write(&StoreBatch { tables, ..StoreBatch::default() }).expect("written");
    assert_eq!(Membership::of_store(&store).expect("read"), initial);
}

#[test]
fn the_membership_is_recovered_from_the_store() {
    let initial = Membership::new(vec![member(1, "http://a:1", false), member(2, "http://b:1", false)]);
    let (store, members) = (MemoryStore::new(), Members::new(initial.clone()));
    let write = |tables| store.write(&StoreBatch { tables, ..StoreBatch::default() }).expect("written");
    write(initial.rows());
    members.apply(&change(Change::Add(member(3, "http://c:1", true)))).expect("allowed");
    members.apply(&change(Change::Remove(2))).expect("allowed");
    members.set_downgrade(Some("3.6.0".to_owned()));
    write(members.take_rows());
    assert_eq!(Membership::of_store(&store).expect("read"), *members.now());
}

/// The stored form is part of the data format. Earlier releases ignore the value in a removed member's row.
#[test]
fn a_rejoin_is_stored_until_its_url_is_added_again() {
    let initial = Membership::new(vec![member(1, "http://a:1", false), member(2, "http://b:1", false)]);
    let (store, members) = (MemoryStore::new(), Members::new(initial.clone()));
    let write = |tables| store.write(&StoreBatch { tables, ..StoreBatch::default() }).expect("written");
    write(initial.rows());
    let apply = |change: MemberChange| {
        members.apply(&change).expect("allowed");
        write(members.take_rows());
        let stored = Membership::of_store(&store).expect("read");
        assert_eq!(stored, *members.now());
        let row = stored.rows().into_iter().find(|row| row.key == b"r\0\0\0\0\0\0\0\x02"[..]);
        (stored.is_rejoining("http://b:1"), row.and_then(|row| row.value).expect("the ID stays removed"))
    };
    let rejoin = MemberChange { rejoins: true, ..change(Change::Remove(2)) };
    assert_eq!(apply(rejoin), (true, Bytes::from_static(b"\x1a\x0ahttp://b:1")));
    assert!(apply(change(Change::Add(member(3, "http://c:1", false)))).0);
    assert_eq!(apply(change(Change::Add(member(4, "http://b:1", true)))), (false, Bytes::new()));
    assert_eq!(apply(change(Change::Remove(4))), (false, Bytes::new()));
}
