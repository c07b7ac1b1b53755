//! Decides whether a process may add itself to the cluster, as `--initial-cluster-state=auto` and `--rejoin` do.
//!
//! A member receives all data, so a cluster with authentication must not admit whoever asks. A peer certificate that no
//! client can have is sufficient proof. Without one, a process is admitted only at peer URLs that an administrator has
//! chosen, because the leader sends the data to those URLs.

use std::collections::BTreeSet;

use tokio::task::spawn_blocking;
use tonic::Status;

use crate::cluster::leader::Leader;
use crate::config::Config;
use crate::net::Tls;
use crate::state::auth::Auth;
use crate::state::members::size;

/// The start of the error message for a process that must wait for `member add`.
pub(super) const NOT_ADMITTED: &str = "the cluster uses authentication, so root must add this member";

/// The rules for processes that ask to be added as a learner.
#[derive(Clone)]
pub struct JoinPolicy {
    auth: Auth,
    /// `--initial-root-password-file` is set. The first leader accepts joins before it has enabled authentication.
    expects_auth: bool,
    is_peer_port_open: bool,
    peer_tls: Tls,
    client_tls: Tls,
    /// The peer URLs in this member's `--initial-cluster`.
    initial_urls: BTreeSet<String>,
}

impl JoinPolicy {
    pub(crate) fn new(config: &Config, auth: Auth, peer_tls: Tls, client_tls: Tls) -> Self {
        let member = &config.member;
        // A member that restarts without `auto` keeps `--initial-cluster` only in `ignored_list`.
        let ignored = member.ignored_list.iter().flat_map(|list| list.urls.iter().cloned());
        let initial = member.initial.iter().flat_map(|initial| initial.peer_urls.iter().cloned());
        Self {
            auth,
            expects_auth: config.root_password_file.is_some(),
            is_peer_port_open: config.has_open_peer_port(),
            peer_tls,
            client_tls,
            initial_urls: initial.chain(ignored).collect(),
        }
    }

    /// Checks that a caller without a member ID may be added at `urls`.
    ///
    /// # Errors
    /// `PermissionDenied` with the command that admits the caller, or `NotLeader`.
    pub(super) async fn check(&self, urls: &[String], leader: &Leader) -> Result<(), Status> {
        if self.trusts_callers().await {
            return Ok(());
        }
        // A new leader may not have applied `auth enable`, or the removal with which a rejoin started.
        leader.catch_up().await?;
        if !self.expects_auth && !self.auth.is_enabled() {
            return Ok(());
        }
        let members = leader.members.now();
        let is_admitted = |url: &String| {
            self.initial_urls.contains(url)
                || members.is_rejoining(url)
                || size::is_expected_url(url, &members.list(), members.wanted_size())
        };
        if urls.iter().all(is_admitted) {
            return Ok(());
        }
        Err(Status::permission_denied(format!(
            "{NOT_ADMITTED}: run etcdctl member add NAME --learner --peer-urls={}",
            urls.join(",")
        )))
    }

    /// Returns whether the peer port requires a certificate that clients do not have. The CA files are read each time,
    /// because they can change while the member runs.
    async fn trusts_callers(&self) -> bool {
        let (peers, clients) = (self.peer_tls.clone(), self.client_tls.clone());
        !self.is_peer_port_open
            && spawn_blocking(move || !peers.may_accept_clients_of(&clients)).await.unwrap_or(false)
    }
}

#[cfg(test)]
impl JoinPolicy {
    /// Returns the policy of a cluster without authentication.
    pub(super) fn without_auth(tls: Tls) -> Self {
        Self {
            auth: Auth::default(),
            expects_auth: false,
            is_peer_port_open: false,
            peer_tls: tls.clone(),
            client_tls: tls,
            initial_urls: BTreeSet::new(),
        }
    }
}
