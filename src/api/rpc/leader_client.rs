//! Sends requests to the leader, which may be this member or another one.

use std::error::Error as _;
use std::time::{Duration, Instant};

use tonic::Status;

use crate::base::ids::{LeaseId, MemberId};
use crate::client_error::{ClientError, has_etcd_text};
use crate::cluster::leader::{Leader, is_not_leader};
use crate::cluster::peers::{Peers, says_removed};
use crate::state::command::MemberChange;
use crate::state::members::{Membership, size};
use crate::wire::etcdserverpb as pb;
use crate::wire::log::member_change::Kind as Change;

/// Pause before the next attempt to reach a leader.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// How long a follower waits to apply a membership change that the leader has confirmed, and how often it checks.
const LOCAL_APPLY_TIMEOUT: Duration = Duration::from_secs(1);
const LOCAL_APPLY_INTERVAL: Duration = Duration::from_millis(2);

/// Sends lease and membership requests to the current leader. Cheap to clone.
#[derive(Clone)]
pub struct LeaderClient {
    /// Serves the requests when this member is the leader.
    pub own: Leader,
    pub peers: Peers,
}

/// Whether the leader is this member or a peer.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LeaderLocation {
    Local,
    Remote(MemberId),
}

impl LeaderClient {
    fn leader(&self) -> Option<LeaderLocation> {
        match self.own.consensus.last_known_leader() {
            MemberId(0) => None,
            leader if leader == self.own.own => Some(LeaderLocation::Local),
            leader => Some(LeaderLocation::Remote(leader)),
        }
    }

    /// Returns the leader, waiting until `deadline` if none is known.
    async fn find_leader(&self, deadline: Instant) -> Result<LeaderLocation, Status> {
        loop {
            if let Some(leader) = self.leader() {
                return Ok(leader);
            }
            if Instant::now() >= deadline {
                return Err(ClientError::NoLeader.into());
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Waits until a leader other than `previous` is known.
    async fn wait_for_successor(&self, previous: LeaderLocation) {
        while self.leader().is_none_or(|leader| leader == previous) {
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    fn deadline(&self) -> Instant {
        Instant::now() + self.own.consensus.request_timeout()
    }

    /// Sends an idempotent call to the leader. Retries until the request timeout if the leader stops, is unreachable,
    /// or is replaced.
    async fn call_with_retries<T, F>(&self, call: impl Fn(LeaderLocation) -> F) -> Result<T, Status>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let deadline = self.deadline();
        loop {
            let leader = self.find_leader(deadline).await?;
            let status = tokio::select! {
                biased;
                result = call(leader) => match result {
                    Ok(result) => return Ok(result),
                    Err(status) => status,
                },
                // Retry as soon as there is a new leader. A frozen leader never responds, and short leases would expire
                // before its connection fails.
                () = self.wait_for_successor(leader) => continue,
            };
            if !may_retry(&status, leader) || Instant::now() >= deadline {
                return Err(client_status(status, leader));
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Renews a batch of leases, at most `MAX_RENEWALS`, in one request to the leader. Returns their TTLs in seconds,
    /// with 0 for an unknown lease.
    pub(crate) async fn renew_all(&self, ids: &[LeaseId]) -> Result<Vec<i64>, Status> {
        self.call_with_retries(|leader| async move {
            match leader {
                LeaderLocation::Local => self.own.renew_leases(ids).await,
                // The future of a remote call is large, and every keep-alive stream would allocate and copy it.
                LeaderLocation::Remote(leader) => Box::pin(self.peers.renew_leases(leader, ids)).await,
            }
        })
        .await
    }

    /// Queries the leader for the remaining TTL of a lease and, if `keys` is set, for its attached keys.
    ///
    /// # Errors
    /// The status for the client.
    pub async fn time_left(&self, id: LeaseId, keys: bool) -> Result<pb::LeaseTimeToLiveResponse, Status> {
        self.call_with_retries(|leader| async move {
            match leader {
                LeaderLocation::Local => self.own.time_to_live(id, keys).await,
                LeaderLocation::Remote(leader) => self.peers.time_to_live(leader, id, keys).await,
            }
        })
        .await
    }

    /// Changes the membership through the leader, and returns the new member list.
    ///
    /// # Errors
    /// The status for the client. After a connection error, the change may have been applied anyway.
    pub async fn change(&self, change: MemberChange) -> Result<Vec<pb::Member>, Status> {
        if self.leader().is_none() {
            // There is no leader. If this member's own view of the cluster already shows that the membership change
            // fails the quorum check, reject it now, so that the client does not wait for the timeout.
            self.own.check_quorum(&change)?;
        }
        let is_promotion = matches!(change.kind, Some(Change::Promote(_)));
        let deadline = self.deadline();
        loop {
            let leader = self.find_leader(deadline).await?;
            let changed = match leader {
                LeaderLocation::Local => self.own.change_members(change.clone()).await,
                LeaderLocation::Remote(leader) if !is_promotion && self.peers.runs_etcd(leader) => {
                    self.own.propose_change(change.clone()).await
                }
                LeaderLocation::Remote(leader) => self.peers.change_members(leader, &change).await,
            };
            match changed {
                Err(status) if is_not_leader(&status) && Instant::now() < deadline => {
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
                Err(status) => return Err(client_status(status, leader)),
                Ok(members) => {
                    self.wait_until_applied(&change).await;
                    return Ok(members);
                }
            }
        }
    }

    /// Waits until this member's own list shows a committed change, because clients read that list without a barrier.
    /// The wait is bounded and cannot fail: the change may have cost the quorum, and a member may never learn of its
    /// own removal from the raft log.
    async fn wait_until_applied(&self, change: &MemberChange) {
        let Some(change) = change.kind.as_ref().filter(|kind| **kind != Change::Remove(self.own.own.0))
        else {
            return;
        };
        let deadline = Instant::now() + LOCAL_APPLY_TIMEOUT;
        while !is_applied(change, &self.own.members.now()) && Instant::now() < deadline {
            tokio::time::sleep(LOCAL_APPLY_INTERVAL).await;
        }
    }

    /// Promotes a learner to a voter through the leader.
    ///
    /// # Errors
    /// The reason why the promotion was refused, or the connection error.
    pub async fn promote(&self, member: MemberId) -> Result<(), String> {
        let change = MemberChange { kind: Some(Change::Promote(member.0)), ..MemberChange::default() };
        self.change(change).await.map(drop).map_err(|status| status.message().to_owned())
    }
}

/// Returns whether `members` reflects `change`.
fn is_applied(change: &Change, members: &Membership) -> bool {
    if let Some(size) = size::size_in_change(change) {
        return members.wanted_size().unwrap_or(0) == size;
    }
    let listed = |id: u64| members.get(MemberId(id));
    match change {
        Change::Add(added) => listed(added.id).is_some(),
        Change::Update(updated) => {
            listed(updated.id).is_some_and(|member| member.peer_ur_ls == updated.peer_ur_ls)
        }
        Change::Remove(id) => members.is_removed(MemberId(*id)),
        Change::Promote(id) => listed(*id).is_some_and(|member| !member.is_learner),
        Change::Mixed(version) => members.mixed().unwrap_or_default() == version,
    }
}

/// Returns whether `status` means that a remote leader has stopped, or that the connection to it has failed.
fn is_leader_lost(status: &Status, leader: LeaderLocation) -> bool {
    // Only transport errors have a `source`, and they can have any status code.
    let is_unreachable =
        status.source().is_some() || status.code() == tonic::Code::Unavailable && !has_etcd_text(status);
    leader != LeaderLocation::Local && (is_unreachable || status.message() == ClientError::Stopped.text())
}

/// Returns whether a call failed because the leader has changed, stopped or become unreachable. Only idempotent calls
/// may be retried on this basis.
fn may_retry(status: &Status, leader: LeaderLocation) -> bool {
    is_not_leader(status)
        || status.message() == ClientError::LeaderChanged.text()
        || is_leader_lost(status, leader)
}

/// Translates errors of the peer protocol into errors that etcd clients recognize.
fn client_status(status: Status, leader: LeaderLocation) -> Status {
    if says_removed(&status) {
        return ClientError::Stopped.into();
    }
    if is_leader_lost(&status, leader) { ClientError::Timeout.into() } else { status }
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    const REMOTE: LeaderLocation = LeaderLocation::Remote(MemberId(2));

    /// Error messages of the peer protocol, such as the one for a removed member, must not reach clients.
    #[test]
    fn clients_get_only_etcds_errors() {
        let removed = Status::permission_denied("the member has been permanently removed from the cluster");
        assert_eq!(client_status(removed, REMOTE).message(), ClientError::Stopped.text());
        let etcd_error = client_status(ClientError::LeaseNotFound.into(), REMOTE);
        assert_eq!(
            (etcd_error.code(), etcd_error.message()),
            (Code::NotFound, ClientError::LeaseNotFound.text())
        );
    }

    #[test]
    fn calls_to_a_lost_leader_are_retried() {
        let cut = Status::from_error(std::io::Error::other("transport error").into());
        for lost in [Status::unavailable("tcp connect error"), cut, ClientError::Stopped.into()] {
            assert!(may_retry(&lost, REMOTE), "{lost}");
            let status = client_status(lost, REMOTE);
            assert_eq!((status.code(), status.message()), (Code::Unavailable, ClientError::Timeout.text()));
        }
        assert!(!may_retry(&ClientError::Stopped.into(), LeaderLocation::Local));
    }
}
