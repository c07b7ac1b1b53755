//! Implements `--strict-reconfig-check`, which rejects membership changes that could lose quorum. The rules and their
//! order are etcd's. The check does no I/O: the caller passes the state of the connections, before it proposes a
//! change.

use crate::base::ids::MemberId;
use crate::client_error::ClientError;
use crate::state::command::MemberChange;
use crate::wire::etcdserverpb::Member;
use crate::wire::log::member_change::Kind as Change;

/// The state of the leader's connection to a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Connection {
    /// The member is the leader itself.
    Local,
    /// The connection has lasted long enough to be relied on.
    Stable,
    /// The connection is too new to be relied on.
    Recent,
    Down,
}

impl Connection {
    fn counts_for_quorum(self) -> bool {
        matches!(self, Self::Local | Self::Stable)
    }
}

/// Checks that the started and connected members still form a quorum after a change.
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
            // Adding the second voter is exempt from the quorum check, or a single-member cluster could never grow.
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
            // The learner to be promoted is in sync, so it counts as started.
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
            // Removing a member that is down is always allowed here, because it does not contribute to the current
            // quorum.
            let is_down = connection(MemberId(*id)) == Connection::Down;
            if !is_down && connected < 1 + quorum(voter_count.saturating_sub(1)) {
                return Err(ClientError::Unhealthy);
            }
        }
        Some(Change::Update(_) | Change::Mixed(_)) | None => {}
    }
    Ok(())
}

/// Returns whether a member has ever started. A member publishes its name when it starts.
fn is_started(member: &Member) -> bool {
    !member.name.is_empty()
}

fn quorum(voters: usize) -> usize {
    voters / 2 + 1
}

#[cfg(test)]
mod tests;
