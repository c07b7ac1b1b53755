//! All that a run has learnt about a cluster. The checks read nothing else.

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
    /// The members that the servers list, by id.
    pub members: BTreeMap<u64, pb::Member>,
    /// With `--hash`: the hashes by the URL of each server that serves, or why there are none.
    pub hashes: Option<Result<BTreeMap<String, DataHash>, String>>,
    pub stale_read: Option<StaleRead>,
    /// The end of the certificate in `--cert`.
    pub client_certificate_expiry: Option<SystemTime>,
    pub now: SystemTime,
}

/// A linearizable read that gave a lower revision than another server had shown before it began.
pub(super) struct StaleRead {
    /// The URLs of that other server and of the one that has served the read, each with its revision.
    pub ahead: (String, i64),
    pub behind: (String, i64),
}

/// Whatever is at one URL. Several URLs may lead to the same member.
pub(super) struct Server {
    pub url: String,
    /// The user has named the URL.
    pub is_endpoint: bool,
    /// The member that answers there. If none does, the one that advertises the URL.
    pub member: Option<pb::Member>,
    pub first: Sample,
    pub last: Sample,
    /// Whether other hosts can read without a certificate and a login, if that is known.
    pub allows_anonymous: Option<bool>,
    /// The bytes of all keys. Only the fullest member of a nearly full cluster is asked.
    pub usage: Option<Share>,
    /// The commands that show the same for etcd.
    pub du_by_snapshot: [String; 2],
    /// With `--hash`. It can be compared with the hashes of the voters, if they have given any.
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

    /// A linearizable read proves a quorum, however few members the doctor has reached.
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

    /// The state of a voter that has answered a linearizable read.
    pub fn serving(&self) -> Option<&MemberState> {
        self.state().filter(|state| state.read.is_ok())
    }

    /// A standby does not list the members, so without a voter only its metrics identify it.
    pub fn is_standby(&self) -> bool {
        self.member.as_ref().is_some_and(pb::Member::is_standby) || self.standby_health().is_some()
    }

    pub fn standby_health(&self) -> Option<StandbyHealth> {
        StandbyHealth::from_metrics(self.metrics()?)
    }

    /// The requirement for a standby that its etcd cluster does not meet.
    pub fn unmet_requirement(&self) -> Option<&str> {
        self.last.not_ready.as_ref()?.reason_of("standby")
    }

    pub fn lacks_leader(&self) -> bool {
        match self.state() {
            Some(state) => state.read.is_err() && state.status.leader == 0,
            None => self.metric("etcd_server_has_leader") == Some(0.0),
        }
    }

    /// A member that still starts has metrics, too, but they are all zero.
    pub fn metrics(&self) -> Option<&Scrape> {
        self.last.metrics.as_ref().filter(|metrics| metrics.member_id().is_some())
    }

    pub fn metric(&self, name: &'static str) -> Option<f64> {
        self.metrics()?.sum(name)
    }

    /// The growth of a counter between the samples. A counter with labels is missing until it first counts.
    pub fn increase(&self, name: &'static str) -> Option<f64> {
        Some(self.metrics()?.sum(name).unwrap_or(0.0) - self.first.metrics.as_ref()?.sum(name).unwrap_or(0.0))
    }

    /// Its name and its version.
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

/// Whether a server with this URL listens for other hosts.
pub(super) fn is_exposed(url: &str) -> bool {
    UrlScope::of(url) != UrlScope::LocalHost
}

pub(super) fn unix_seconds(time: SystemTime) -> f64 {
    time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs_f64()
}
