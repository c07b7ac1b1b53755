//! `--strict-reconfig-check`: refuses membership changes that could cost the quorum, by etcd's rules in etcd's order.
//! Pure: the caller passes the state of the connections. Only the leader calls it, before it proposes a change.

use crate::base::ids::MemberId;
use crate::client_error::ClientError;
use crate::state::command::MemberChange;
use crate::wire::etcdserverpb::Member;
use crate::wire::log::member_change::Kind as Change;

/// The leader's connection to a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Connection {
    /// The leader itself.
    Local,
    /// It has lasted long enough to be relied on.
    Stable,
    /// It is still too young to be relied on.
    Recent,
    Down,
}

impl Connection {
    fn counts_for_quorum(self) -> bool {
        matches!(self, Self::Local | Self::Stable)
    }
}

/// Checks that the started and connected members still are a quorum after a change.
///
/// # Errors
/// `MemberNotEnoughStarted`, `Unhealthy`.
pub fn check(
    change: &MemberChange,
    members: &[Member],
    connection: impl Fn(MemberId) -> Connection,
) -> Result<(), ClientError> {
    let voters = || members.iter().filter(|member| !member.is_learner);
    let voter_count = voters().count();
    let started = voters().filter(|member| is_started(member)).count();
    let connected = voters().filter(|member| connection(MemberId(member.id)).counts_for_quorum()).count();
    match &change.kind {
        Some(Change::Add(added)) => {
            // Otherwise a cluster of one member could never grow.
            let is_second_voter = voter_count == 1 && started == 1;
            if !added.is_learner && !is_second_voter && started < quorum(voter_count + 1) {
                return Err(ClientError::MemberNotEnoughStarted);
            }
            // The new member counts as unreachable.
            if voter_count > 1 && connected < quorum(voter_count + 1) {
                return Err(ClientError::Unhealthy);
            }
        }
        Some(Change::Promote(_)) => {
            // The learner is in sync, so it has started.
            if started + 1 < quorum(voter_count + 1) {
                return Err(ClientError::MemberNotEnoughStarted);
            }
        }
        Some(Change::Remove(id)) => {
            if members.iter().any(|member| member.id == *id && member.is_learner) {
                return Ok(());
            }
            let remaining = || voters().filter(|member| member.id != *id);
            if remaining().filter(|member| is_started(member)).count() < quorum(remaining().count()) {
                return Err(ClientError::MemberNotEnoughStarted);
            }
            // A member that is down does not belong to the present quorum.
            let is_down = connection(MemberId(*id)) == Connection::Down;
            if !is_down && connected < 1 + quorum(voter_count.saturating_sub(1)) {
                return Err(ClientError::Unhealthy);
            }
        }
        Some(Change::Update(_) | Change::Mixed(_)) | None => {}
    }
    Ok(())
}

/// A member announces its name when it has started.
fn is_started(member: &Member) -> bool {
    !member.name.is_empty()
}

fn quorum(voters: usize) -> usize {
    voters / 2 + 1
}

#[cfg(test)]
mod tests;
