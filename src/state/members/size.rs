//! The rules for resizing a cluster whose member names end in ordinals, such as `db-0` and `db-1`. With a size of N,
//! the members 0 to N-1 are *wanted*, and the leader removes the others. This module does no I/O: the caller reports
//! which members are healthy.

use std::collections::BTreeMap;

use crate::base::ids::MemberId;
use crate::state::command::MemberChange;
use crate::wire::etcdserverpb::Member;
use crate::wire::log::member_change::Kind as Change;

use super::NO_MEMBER;

/// A change of the cluster size is encoded as an update of the unused member ID 0, whose name is this prefix followed
/// by the size. Stored WALs contain this encoding, so it must not change.
const SIZE_PREFIX: &str = "size=";

/// The leader's next step in shrinking the cluster to its wanted size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SizeStep {
    Remove(MemberId),
    /// Only the leader remains to be removed. It transfers leadership to this member, which then removes it.
    TransferLeadership(MemberId),
}

/// Why a cluster size cannot be used with the current member names.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum SizeRefusal {
    #[error(
        "the name of member {0} does not end in a number: use member add and member remove for this cluster"
    )]
    NoNumber(String),
    #[error("the names of members {0} and {1} end in the same number: restart one with another --name")]
    SameNumber(String, String),
    /// Member names must end in the numbers 0 to size - 1, but one of these numbers has no member. This may be
    /// temporary, because that member may still be joining.
    #[error(
        "no member has the number {missing}, so member {unwanted} is still needed. Numbers start at 0: start that \
         member, or use member remove"
    )]
    Missing { missing: u64, unwanted: String },
}

/// Parses the number at the end of a member name, such as 2 in `db-2`.
pub(crate) fn ordinal(name: &str) -> Option<u64> {
    let before = name.trim_end_matches(|letter: char| letter.is_ascii_digit());
    name[before.len()..].parse().ok()
}

/// Checks whether a member with this name belongs in a cluster of `size` members. Always true if no size is set, or if
/// the name does not end in a number.
pub(crate) fn is_wanted(name: &str, size: Option<u32>) -> bool {
    ordinal(name).zip(size).is_none_or(|(number, size)| number < u64::from(size))
}

/// Checks whether a member belongs in a cluster of `size` members. A standby (a permanent learner) always does,
/// whatever its name.
pub(crate) fn is_member_wanted(member: &Member, size: Option<u32>) -> bool {
    member.is_standby() || is_wanted(&member.name, size)
}

/// Checks whether `url` is the peer URL of a wanted member. That is only known if host names start with the member
/// name, as in a StatefulSet: with `db-0` at `http://db-0.svc:2380`, member 3 is expected at `http://db-3.svc:2380`.
pub(crate) fn is_expected_url(url: &str, members: &[Member], size: Option<u32>) -> bool {
    /// Splits a URL into its scheme, the first label of its host, and the rest.
    fn split(url: &str) -> Option<(&str, &str, &str)> {
        let (scheme, address) = url.split_once("://")?;
        let (label, rest) = address.split_at(address.find(['.', ':'])?);
        Some((scheme, label, rest))
    }
    let Some((scheme, name, rest)) = split(url) else { return false };
    let Some((number, _)) = ordinal(name).zip(size).filter(|_| is_wanted(name, size)) else { return false };
    members.iter().filter(|member| !member.is_standby()).any(|member| {
        let prefix = member.name.trim_end_matches(|letter: char| letter.is_ascii_digit());
        let is_pattern = |url: &String| split(url) == Some((scheme, member.name.as_str(), rest));
        name == format!("{prefix}{number}") && member.peer_ur_ls.iter().any(is_pattern)
    })
}

/// Builds the membership change that stores a cluster size, or clears it for `None`.
pub(crate) fn resize_change(size: Option<u32>) -> MemberChange {
    let name = format!("{SIZE_PREFIX}{}", size.unwrap_or(0));
    let update = Member { id: NO_MEMBER, name, ..Member::default() };
    MemberChange { kind: Some(Change::Update(update)), ..MemberChange::default() }
}

/// Extracts the size from a change built by `resize_change`, where 0 clears the size. Returns `None` for any other
/// change.
pub(crate) fn size_in_change(change: &Change) -> Option<u32> {
    let Change::Update(Member { id: NO_MEMBER, name, .. }) = change else { return None };
    name.strip_prefix(SIZE_PREFIX)?.parse().ok()
}

/// Checks that a new size is consistent with the member names. Otherwise, names that count from 1, or that end in part
/// of an IP address, could make the leader remove voters that are still needed.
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

/// Returns the leader's next step in removing unwanted members, or `None` if there is no safe step.
///
/// Learners are removed first, then unhealthy voters, then the highest ordinals, and the leader last. A voter is only
/// removed if a quorum of the remaining voters is healthy. Here, healthy means connected and keeping up with the raft
/// log.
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
    // Require a healthy voter that will remain. Without one, nobody could take over leadership and finish the resize.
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

    /// Creates voters with the given names, and IDs that count up from 100.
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
    fn only_the_hosts_of_wanted_members_are_expected() {
        let at = |url: &str| [Member { peer_ur_ls: vec![url.to_owned()], ..voters(&["db-0"]).remove(0) }];
        let members = at("http://db-0.svc:2380");
        assert!(is_expected_url("http://db-2.svc:2380", &members, Some(3)));
        assert!(is_expected_url("http://db-2:2380", &at("http://db-0:2380"), Some(3)));
        assert!(!is_expected_url("http://db-2.svc:2380", &members, None));
        assert!(!is_expected_url("http://db-2.svc:2380", &at("http://10.0.0.1:2380"), Some(3)));
        for address in
            ["db-3.svc:2380", "db-02.svc:2380", "x-2.svc:2380", "db-2.svc.x:2380", "db-2.svc:1", ""]
        {
            assert!(!is_expected_url(&format!("http://{address}"), &members, Some(3)), "{address}");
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

    /// Shrinks five voters, for every combination of size, leader and members that are down.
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
