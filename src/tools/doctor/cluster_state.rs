//! Everything that a doctor run has collected about a cluster. The checks use no other input.

use std::collections::{BTreeMap, BTreeSet};
use std::time::SystemTime;

use super::sample::{MemberState, Sample};
use crate::net::client::{DataHash, UrlScope};
use crate::tools::scrape::Scrape;
use crate::tools::standby::StandbyHealth;
use crate::wire::etcdserverpb as pb;
use crate::wire::usage::Share;

pub(super) struct ClusterState {
    pub servers: Vec<Server>,
    /// The members in the servers' member lists, by ID.
    pub members: BTreeMap<u64, pb::Member>,
    /// The data hash of each serving voter by URL, or the reason why hashing failed. `None` without `--hash`.
    pub hashes: Option<Result<BTreeMap<String, DataHash>, String>>,
    pub stale_read: Option<StaleRead>,
    /// When the client certificate in `--cert` expires.
    pub client_certificate_expiry: Option<SystemTime>,
    pub now: SystemTime,
}

/// A linearizable read that returned a lower revision than a server had returned before the read started.
pub(super) struct StaleRead {
    /// The URL of the server that returned the higher revision first, and that revision.
    pub ahead: (String, i64),
    /// The URL of the server that served the stale read, and the revision that it returned.
    pub behind: (String, i64),
}

/// The results of sampling one URL. Several URLs may lead to the same member.
pub(super) struct Server {
    pub url: String,
    /// Whether the user passed this URL as an endpoint.
    pub is_endpoint: bool,
    /// The member that responded at this URL or, if none did, the member that advertises the URL.
    pub member: Option<pb::Member>,
    pub first: Sample,
    pub last: Sample,
    /// Whether other hosts can read without a certificate or login. `None` if unknown.
    pub allows_anonymous: Option<bool>,
    /// The live and history bytes of all keys. Fetched only from the fullest member, and only if it is near its quota.
    pub usage: Option<Share>,
    /// Two shell commands that save a snapshot and run `decklog du` on it. They are suggested for etcd, which cannot
    /// report its usage.
    pub du_by_snapshot: [String; 2],
    /// The data hash of a standby (a permanent learner), fetched with `--hash`. If the voters returned hashes, it is
    /// for the same revision.
    pub standby_hash: Option<DataHash>,
}

impl ClusterState {
    pub fn voters(&self) -> impl Iterator<Item = &pb::Member> {
        self.members.values().filter(|member| !member.is_learner)
    }

    pub fn quorum(&self) -> usize {
        self.voters().count() / 2 + 1
    }

    pub fn server_of(&self, id: u64) -> Option<&Server> {
        self.servers.iter().find(|server| server.member.as_ref().is_some_and(|member| member.id == id))
    }

    pub fn serving(&self) -> impl Iterator<Item = &Server> {
        self.servers.iter().filter(|server| server.serving().is_some())
    }

    pub fn serving_voters(&self) -> usize {
        self.serving().map(|server| server.last.member_id()).collect::<BTreeSet<_>>().len()
    }

    /// Checks whether any voter served a linearizable read, which proves quorum even if the doctor reached only a few
    /// members.
    pub fn has_quorum(&self) -> bool {
        self.serving().next().is_some()
    }
}

impl Server {
    pub fn name(&self) -> String {
        self.member.as_ref().map_or_else(|| self.url.clone(), name_of)
    }

    pub fn state(&self) -> Option<&MemberState> {
        self.last.state.as_ref().ok()
    }

    /// Returns the state from the last sample, if this server is a voter and served a linearizable read.
    pub fn serving(&self) -> Option<&MemberState> {
        self.state().filter(|state| state.read.is_ok())
    }

    /// Checks whether this server is a standby (a permanent learner), according to the member list or its metrics. A
    /// standby does not return the member list, so only its metrics identify it if no voter responded.
    pub fn is_standby(&self) -> bool {
        self.member.as_ref().is_some_and(pb::Member::is_standby) || self.standby_health().is_some()
    }

    pub fn standby_health(&self) -> Option<StandbyHealth> {
        StandbyHealth::from_metrics(self.metrics()?)
    }

    pub fn lacks_leader(&self) -> bool {
        match self.state() {
            Some(state) => state.read.is_err() && state.status.leader == 0,
            None => self.metric("etcd_server_has_leader") == Some(0.0),
        }
    }

    /// Returns the metrics from the last sample, or `None` if the member is still starting, because all its values are
    /// then zero.
    pub fn metrics(&self) -> Option<&Scrape> {
        self.last.metrics.as_ref().filter(|metrics| metrics.member_id().is_some())
    }

    pub fn metric(&self, name: &'static str) -> Option<f64> {
        self.metrics()?.sum(name)
    }

    /// Returns how much a counter grew between the doctor's two samples of this server's metrics. A missing counter
    /// counts as zero, because one with labels appears only after its first increment.
    pub fn increase(&self, name: &'static str) -> Option<f64> {
        Some(self.metrics()?.sum(name).unwrap_or(0.0) - self.first.metrics.as_ref()?.sum(name).unwrap_or(0.0))
    }

    /// Returns "Decklog" or "etcd", and the version that the server runs.
    pub fn name_and_version(&self) -> Option<(&'static str, &str)> {
        let label = |name, label| self.metrics()?.label(name, label);
        let (decklog, etcd) = match self.state() {
            Some(state) => (state.decklog_version.as_deref(), state.status.version.as_str()),
            None => (None, label("etcd_server_version", "server_version")?),
        };
        let decklog = decklog.or_else(|| label("decklog_build_info", "version"));
        Some(decklog.map_or(("etcd", etcd), |version| ("Decklog", version)))
    }

    pub fn is_etcd(&self) -> bool {
        matches!(self.name_and_version(), Some(("etcd", _)))
    }
}

pub(super) fn name_of(member: &pb::Member) -> String {
    if member.name.is_empty() { format!("{:x}", member.id) } else { member.name.clone() }
}

/// Checks whether a server that advertises this URL accepts connections from other hosts.
pub(super) fn is_exposed(url: &str) -> bool {
    UrlScope::of(url) != UrlScope::LocalHost
}

pub(super) fn unix_seconds(time: SystemTime) -> f64 {
    time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs_f64()
}
