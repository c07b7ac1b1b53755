//! The rules for the wanted size of a cluster whose names end in numbers, such as `db-0` and `db-1`. With a size of N,
//! the members 0 to N-1 are wanted. Pure: the caller tells which members are sound.

use std::collections::BTreeMap;

use crate::base::ids::MemberId;
use crate::state::command::MemberChange;
use crate::wire::etcdserverpb::Member;
use crate::wire::log::member_change::Kind as Change;

use super::NO_MEMBER;

/// A change of the size is an update of no member, whose name is this text and the size. It has no kind of its own,
/// because the library's list of kinds is closed.
const SIZE_PREFIX: &str = "size=";

/// The leader's next step towards the wanted size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SizeStep {
    Remove(MemberId),
    /// Only the leader is left to be removed. This successor does it.
    TransferLeadership(MemberId),
}

/// Why a size does not fit the names of the members.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum SizeRefusal {
    #[error(
        "the name of member {0} does not end in a number: use member add and member remove for this cluster"
    )]
    NoNumber(String),
    #[error("the names of members {0} and {1} end in the same number: restart one with another --name")]
    SameNumber(String, String),
    /// This may pass, because the member may be joining.
    #[error(
        "no member has the number {missing}, so member {unwanted} is still needed. Numbers start at 0: start that \
         member, or use member remove"
    )]
    Missing { missing: u64, unwanted: String },
}

/// The number at the end of a name.
pub(crate) fn ordinal(name: &str) -> Option<u64> {
    let before = name.trim_end_matches(|letter: char| letter.is_ascii_digit());
    name[before.len()..].parse().ok()
}

/// Without a size, or without a number, every name is wanted.
pub(crate) fn is_wanted(name: &str, size: Option<u32>) -> bool {
    ordinal(name).zip(size).is_none_or(|(number, size)| number < u64::from(size))
}

/// The size does not apply to a standby, whatever its name is.
pub(crate) fn is_member_wanted(member: &Member, size: Option<u32>) -> bool {
    member.is_standby() || is_wanted(&member.name, size)
}

/// The membership change that stores a size. `None` clears it.
pub(crate) fn resize_change(size: Option<u32>) -> MemberChange {
    let name = format!("{SIZE_PREFIX}{}", size.unwrap_or(0));
    let update = Member { id: NO_MEMBER, name, ..Member::default() };
    MemberChange { kind: Some(Change::Update(update)), ..MemberChange::default() }
}

/// The size in a change from `change_to`, or 0 if it clears the size. `None` for any other change.
pub(crate) fn size_in_change(change: &Change) -> Option<u32> {
    let Change::Update(Member { id: NO_MEMBER, name, .. }) = change else { return None };
    name.strip_prefix(SIZE_PREFIX)?.parse().ok()
}

/// Checks a new size. Names that count from 1, or that end in a part of an address, must not cost a cluster its voters.
pub(crate) fn check(members: &[Member], size: u32) -> Result<(), SizeRefusal> {
    let mut names = BTreeMap::new();
    for member in members.iter().filter(|member| !member.name.is_empty() && !member.is_standby()) {
        let name = member.name.clone();
        match ordinal(&name) {
            None if member.is_learner => {}
            None => return Err(SizeRefusal::NoNumber(name)),
            Some(number) => {
                if let Some(other) = names.insert(number, name.clone()) {
                    return Err(SizeRefusal::SameNumber(other, name));
                }
            }
        }
    }
    let Some(unwanted) =
        members.iter().find(|candidate| !candidate.is_learner && !is_wanted(&candidate.name, Some(size)))
    else {
        return Ok(());
    };
    match (0..u64::from(size)).find(|number| !names.contains_key(number)) {
        Some(missing) => Err(SizeRefusal::Missing { missing, unwanted: unwanted.name.clone() }),
        None => Ok(()),
    }
}

/// Learners go first, then voters that are not sound, then the highest numbers, and the leader last. A voter goes only
/// if a quorum of the remaining ones is sound. A member is sound if it is connected and keeps up with the log.
pub(crate) fn next_step(
    members: &[Member],
    size: Option<u32>,
    leader: MemberId,
    is_healthy: impl Fn(MemberId) -> bool,
) -> Option<SizeStep> {
    let is_healthy = |member: &Member| member.id == leader.0 || is_healthy(MemberId(member.id));
    let order = |candidate: &&Member| {
        (candidate.is_learner, candidate.id != leader.0, !is_healthy(candidate), ordinal(&candidate.name))
    };
    let next = members.iter().filter(|member| !is_member_wanted(member, size)).max_by_key(order)?;
    if next.is_learner {
        return Some(SizeStep::Remove(MemberId(next.id)));
    }
    let remaining = || members.iter().filter(|member| !member.is_learner && member.id != next.id);
    let healthy = || remaining().filter(|member| is_healthy(member));
    // Without a wanted voter that works, the last steps could not follow.
    let successor = healthy().find(|member| is_wanted(&member.name, size))?;
    if healthy().count() <= remaining().count() / 2 {
        return None;
    }
    Some(match next.id == leader.0 {
        true => SizeStep::TransferLeadership(MemberId(successor.id)),
        false => SizeStep::Remove(MemberId(next.id)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::members::{Members, Membership};
    use crate::storage::{MemoryStore, Store, StoreBatch};

    /// Voters with these names. Their ids count from 100.
    fn voters(names: &[&str]) -> Vec<Member> {
        let member = |(id, name): (u64, &&str)| Member { id, name: (*name).to_owned(), ..Member::default() };
        (100..).zip(names).map(member).collect()
    }

    #[test]
    fn only_high_numbers_are_unwanted() {
        for name in ["db-2", "db3-0", "db", "", "é02", "db-99999999999999999999999"] {
            assert!(is_wanted(name, Some(3)), "{name}");
        }
        for name in ["db-3", "db0-10", "3", "é03"] {
            assert!(!is_wanted(name, Some(3)) && is_wanted(name, None), "{name}");
        }
    }

    #[test]
    fn sizes_must_fit_the_names() {
        assert_eq!(check(&voters(&["a0", "a1", "a2"]), 1), Ok(()));
        assert_eq!(check(&voters(&["a0", "", "a2"]), u32::MAX), Ok(()));
        let missing = SizeRefusal::Missing { missing: 0, unwanted: "a3".to_owned() };
        assert_eq!(check(&voters(&["a1", "a2", "a3"]), 3), Err(missing));
        assert_eq!(check(&voters(&["a0", "b"]), 3), Err(SizeRefusal::NoNumber("b".to_owned())));
        let same = SizeRefusal::SameNumber("a0".to_owned(), "b0".to_owned());
        assert_eq!(check(&voters(&["a0", "b0"]), 3), Err(same));
    }

    /// Five voters, with each size, each leader, and each set of members that are down.
    #[test]
    fn no_step_loses_quorum() {
        let cases = (1..=5).flat_map(|size| (100..105).map(move |leader| (size, MemberId(leader))));
        for ((size, mut leader), down) in cases.flat_map(|case| (0..32_u32).map(move |down| (case, down))) {
            let is_up = |id: MemberId| down & (1 << (id.0 - 100)) == 0;
            let has_quorum = |all: &[Member]| {
                all.iter().filter(|candidate| is_up(MemberId(candidate.id))).count() > all.len() / 2
            };
            let mut members = voters(&["a0", "a1", "a2", "a3", "a4"]);
            if !is_up(leader) || !has_quorum(&members) {
                continue;
            }
            let can_finish = has_quorum(&members[..size as usize]);
            while let Some(step) = next_step(&members, Some(size), leader, is_up) {
                match step {
                    SizeStep::Remove(id) => {
                        assert!(id != leader && id.0 - 100 >= u64::from(size));
                        members.retain(|member| member.id != id.0);
                    }
                    SizeStep::TransferLeadership(to) => {
                        assert!(is_up(to) && members.len() == size as usize + 1);
                        leader = to;
                    }
                }
                assert!(has_quorum(&members), "size {size}, down {down:05b}");
            }
            assert_eq!(members.len() == size as usize, can_finish, "size {size}, down {down:05b}");
        }
    }

    #[test]
    fn the_size_is_stored_until_the_cluster_becomes_mixed() {
        let initial = Membership::new(voters(&["a0"]));
        let (store, members) = (MemoryStore::new(), Members::new(initial.clone()));
        let stored = |tables| {
            store.write(&StoreBatch { tables, ..StoreBatch::default() }).expect("written");
            Membership::of_store(&store).expect("read")
        };
        stored(initial.rows());
        let mix = MemberChange { kind: Some(Change::Mixed("3.6.0".to_owned())), ..MemberChange::default() };
        let steps = [
            (resize_change(Some(3)), Some(3)),
            (resize_change(None), None),
            (resize_change(Some(1)), Some(1)),
        ];
        for (change, size) in steps.into_iter().chain([(mix, None)]) {
            members.apply(&change).expect("allowed");
            assert_eq!(members.now().wanted_size(), size);
            assert_eq!(stored(members.take_rows()), *members.now());
        }
        assert!(members.apply(&resize_change(Some(3))).is_err());
    }
}
