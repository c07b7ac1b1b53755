//! Removes the members that are beyond the desired cluster size (`decklog resize`), one at a time. `members::size`
//! decides which member is next. No other code removes a member without a request.

use std::time::Duration;

use tonic::Status;

use super::{Connection, Leader};
use crate::base::ids::{LogIndex, MemberId};
use crate::base::ticks;
use crate::state::command::MemberChange;
use crate::state::members::size::{self, SizeStep};
use crate::wire::log::member_change::Kind as Change;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const WAITING: &str = "too few of the remaining voters have been connected and in sync for several seconds";

impl Leader {
    /// Checks every second for members beyond the desired cluster size, and removes them. Runs on every member until
    /// the future is dropped, but acts only on the leader.
    pub(crate) async fn enforce_desired_size(self) {
        let mut ticks = ticks::every(CHECK_INTERVAL);
        let (mut last_logged, mut committed) = (String::new(), None);
        loop {
            ticks.tick().await;
            let status = self.consensus.status();
            // A follower counts as in sync if it has reached the commit index of the previous periodic check, so a new
            // leader can act only from its second check on.
            let prev_commit =
                std::mem::replace(&mut committed, status.is_leader.then_some(status.committed.index));
            let Some(prev_commit) = prev_commit.filter(|_| status.is_leader) else { continue };
            match self.remove_excess_members(prev_commit).await {
                Ok(()) => last_logged.clear(),
                Err(why) if why.message() != last_logged => {
                    why.message().clone_into(&mut last_logged);
                    tracing::info!(
                        reason = last_logged,
                        "members beyond the desired cluster size have not been removed yet"
                    );
                }
                Err(_already_logged) => {}
            }
        }
    }

    /// Removes as many excess members as is currently possible, so that a shrinking cluster has two voters only
    /// briefly. A remaining voter counts as in sync if it has the entry at `min_index`.
    async fn remove_excess_members(&self, min_index: LogIndex) -> Result<(), Status> {
        while self.has_excess_members() {
            // A new leader may not have applied the latest desired cluster size yet, so pass a read barrier first.
            self.catch_up().await?;
            let members = self.members.now();
            let size = members.wanted_size();
            match size::next_step(&members.list(), size, self.own, |id| self.is_in_sync(id, min_index)) {
                Some(SizeStep::Remove(id)) => {
                    let removal =
                        MemberChange { kind: Some(Change::Remove(id.0)), ..MemberChange::default() };
                    self.change_members(removal).await?;
                    let (member, name) =
                        (format!("{:x}", id.0), members.get(id).map(|removed| removed.name.as_str()));
                    tracing::info!(member, name, size, "removed a member beyond the desired cluster size");
                }
                Some(SizeStep::TransferLeadership(to)) => {
                    let to_id = format!("{:x}", to.0);
                    tracing::info!(
                        to = to_id,
                        size,
                        "the leader is beyond the desired cluster size: transferring leadership"
                    );
                    self.consensus.transfer_leadership(Some(to));
                    break;
                }
                None if self.has_excess_members() => return Err(Status::unavailable(WAITING)),
                None => {}
            }
        }
        Ok(())
    }

    fn has_excess_members(&self) -> bool {
        let members = self.members.now();
        let size = members.wanted_size();
        size.is_some() && members.list().iter().any(|member| !size::is_member_wanted(member, size))
    }

    /// Returns whether a member has a stable connection and has replicated the entry at `min_index`. The connection
    /// alone is not enough, because a member with a stalled disk may stay connected.
    fn is_in_sync(&self, member: MemberId, min_index: LogIndex) -> bool {
        let allowed_lag = self.consensus.status().committed.index.0.saturating_sub(min_index.0);
        let lags = self.consensus.progress().lags();
        self.connection(member) == Connection::Stable
            && lags.iter().any(|(id, lag)| *id == member && *lag <= allowed_lag)
    }

    /// Rejects the promotion of a learner that is beyond the desired cluster size. Such a member may be stopped at any
    /// time, which could lose quorum if it were a voter.
    pub(super) fn check_within_size(&self, id: MemberId) -> Result<(), Status> {
        let members = self.members.now();
        match members.get(id).filter(|member| !size::is_wanted(&member.name, members.wanted_size())) {
            Some(member) => Err(Status::failed_precondition(format!(
                "decklog: member {} is beyond the desired cluster size: increase it with decklog resize",
                member.name
            ))),
            None => Ok(()),
        }
    }
}
