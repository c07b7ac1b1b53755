//! Tests `--strict-reconfig-check` on all clusters of up to seven voters and two learners, with every number of
//! unstarted and unreachable voters. Each test computes the quorum of the changed cluster independently, and compares
//! the results.

use Connection::{Down, Local, Recent, Stable};

use super::*;

const MAX_VOTERS: u64 = 7;

fn member(id: u64, name: &str, is_learner: bool) -> Member {
    Member { id, name: name.to_owned(), is_learner, ..Member::default() }
}

fn change(kind: Change) -> MemberChange {
    MemberChange { kind: Some(kind), ..MemberChange::default() }
}

/// A cluster whose leader is member 1. The voters with the highest IDs have not started, and those just below them are
/// down.
#[derive(Clone, Copy, Debug)]
struct Cluster {
    voters: u64,
    unstarted: u64,
    down: u64,
    learners: u64,
}

impl Cluster {
    fn for_each(mut visit: impl FnMut(Self)) {
        for voters in 1..=MAX_VOTERS {
            for unstarted in 0..voters {
                for down in 0..voters - unstarted {
                    (0..=2).for_each(|learners| visit(Self { voters, unstarted, down, learners }));
                }
            }
        }
    }

    fn members(self) -> Vec<Member> {
        let voter = |id| member(id, if id > self.voters - self.unstarted { "" } else { "named" }, false);
        let learners = (100..100 + self.learners).map(|id| member(id, "learner", true));
        (1..=self.voters).map(voter).chain(learners).collect()
    }

    fn up(self) -> u64 {
        self.voters - self.unstarted - self.down
    }

    fn connection(self, id: MemberId) -> Connection {
        match id.0 {
            1 => Local,
            100.. => Stable,
            id if id <= self.up() => Stable,
            _ => Down,
        }
    }

    fn check(self, kind: Change) -> Result<(), ClientError> {
        check(&change(kind), &self.members(), |id| self.connection(id))
    }
}

/// Returns whether `count` members are a majority of `total`.
fn is_majority(count: u64, total: u64) -> bool {
    2 * count > total
}

#[test]
fn adding_a_voter_needs_a_quorum_afterwards() {
    let mut allowed_with_a_member_down = false;
    Cluster::for_each(|cluster| {
        let Cluster { voters, unstarted, down, .. } = cluster;
        let is_alone = voters == 1;
        let expected = if !is_alone && !is_majority(voters - unstarted, voters + 1) {
            Err(ClientError::MemberNotEnoughStarted)
        } else if !is_alone && !is_majority(cluster.up(), voters + 1) {
            Err(ClientError::Unhealthy)
        } else {
            Ok(())
        };
        assert_eq!(cluster.check(Change::Add(member(50, "", false))), expected, "{cluster:?}");
        allowed_with_a_member_down |= down > 0 && expected.is_ok();
    });
    assert!(allowed_with_a_member_down, "etcd once refused this, although there was a quorum");
}

#[test]
fn adding_a_learner_needs_a_quorum_with_another_voter() {
    Cluster::for_each(|cluster| {
        let is_allowed = cluster.voters == 1 || is_majority(cluster.up(), cluster.voters + 1);
        let expected = if is_allowed { Ok(()) } else { Err(ClientError::Unhealthy) };
        assert_eq!(cluster.check(Change::Add(member(50, "", true))), expected, "{cluster:?}");
    });
}

#[test]
fn promoting_a_learner_needs_a_started_quorum() {
    Cluster::for_each(|cluster| {
        let Cluster { voters, unstarted, .. } = cluster;
        let is_allowed = is_majority(voters - unstarted + 1, voters + 1);
        let expected = if is_allowed { Ok(()) } else { Err(ClientError::MemberNotEnoughStarted) };
        assert_eq!(cluster.check(Change::Promote(100)), expected, "{cluster:?}");
    });
}

#[test]
fn removing_a_voter_needs_a_quorum_afterwards() {
    Cluster::for_each(|cluster| {
        for id in 1..=cluster.voters {
            let (remaining, without) = (cluster.voters - 1, |count: u64, includes_removed: bool| {
                count - u64::from(includes_removed)
            });
            let started = cluster.voters - cluster.unstarted;
            let is_up = cluster.connection(MemberId(id)) != Down;
            let expected = if !is_majority(without(started, id <= started), remaining) {
                Err(ClientError::MemberNotEnoughStarted)
            } else if is_up && !is_majority(without(cluster.up(), true), remaining) {
                Err(ClientError::Unhealthy)
            } else {
                Ok(())
            };
            assert_eq!(cluster.check(Change::Remove(id)), expected, "{id} of {cluster:?}");
        }
    });
}

#[test]
fn changes_that_cost_no_quorum_are_never_refused() {
    Cluster::for_each(|cluster| {
        for id in 100..100 + cluster.learners {
            assert_eq!(cluster.check(Change::Remove(id)), Ok(()), "{cluster:?}");
        }
        assert_eq!(cluster.check(Change::Update(member(1, "", false))), Ok(()), "{cluster:?}");
    });
}

#[test]
fn the_last_voter_cannot_be_removed() {
    let alone = Cluster { voters: 1, unstarted: 0, down: 0, learners: 1 };
    assert_eq!(alone.check(Change::Remove(1)), Err(ClientError::MemberNotEnoughStarted));
}

/// A recent connection may break again at any time. Its member does not count towards quorum, but removing that member
/// is checked as if it were connected.
#[test]
fn a_recent_connection_does_not_count_for_quorum() {
    let members: Vec<_> = (1..=3).map(|id| member(id, "named", false)).collect();
    let connection = |id: MemberId| [Local, Recent, Down][usize::try_from(id.0).expect("small") - 1];
    let check = |kind| check(&change(kind), &members, connection);
    assert_eq!(check(Change::Add(member(4, "", false))), Err(ClientError::Unhealthy));
    assert_eq!(check(Change::Remove(2)), Err(ClientError::Unhealthy));
    assert_eq!(check(Change::Remove(3)), Ok(()));
}
