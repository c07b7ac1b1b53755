//! The answer of a member to the question what it holds. It travels as JSON. Later releases may add optional fields.

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::wire::etcdserverpb::Member;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct MemberReport {
    pub name: String,
    /// Its peer URLs. A name may resolve to the address of another member, so the asked URL proves nothing.
    pub urls: Vec<String>,
    /// Its `--initial-cluster-service`.
    pub service: Option<String>,
    pub holds: Holding,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Holding {
    Nothing {
        /// A random number, stored before it is told. It becomes the id of the member.
        id: u64,
        /// The peer URLs in its `--initial-cluster`, if it is a founder itself.
        founders: Vec<String>,
        /// The only cluster that it may found next.
        plan: Option<FoundingPlan>,
    },
    /// It is a member, but has not opened or received its data yet.
    Unopened,
    /// The data of a member that was removed.
    Removed,
    Member(ClusterView),
}

/// A cluster as a running member knows it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct ClusterView {
    pub cluster: u64,
    /// The id of the member that answers. 0 for etcd and for earlier releases.
    pub own: u64,
    pub members: Vec<ListedMember>,
    pub removed: Vec<u64>,
    /// The members that it has met. No message of another member has ever counted here.
    pub begun: Vec<u64>,
    pub leader: Leadership,
    pub size: Option<u32>,
    pub takes_learner: bool,
    /// The term and the index of the last entry in its log.
    pub last_entry: (u64, u64),
    /// Set if this member has founded the cluster with `auto`.
    pub founded: Option<FoundingPlan>,
}

/// Ordered by how far a view can be trusted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Leadership {
    Absent,
    /// etcd and earlier releases do not tell.
    Unknown,
    /// A majority has confirmed this leader since the question, so the view is current.
    Confirmed(u64),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ListedMember {
    pub id: u64,
    /// In a view, it is empty until the member has started.
    pub name: String,
    pub urls: Vec<String>,
    pub is_learner: bool,
}

/// Everything that decides the first state of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FoundingPlan {
    /// Ordered by name.
    pub founders: Vec<ListedMember>,
    pub token: String,
    /// The point in the backup that the cluster is restored from.
    pub point: Option<String>,
}

/// The result of one question.
#[derive(Clone, Debug)]
pub(crate) struct PeerAnswer {
    /// The peer URL that was asked, or an address of the service.
    pub place: String,
    pub is_of_service: bool,
    pub report: Result<MemberReport, String>,
}

impl FoundingPlan {
    /// Covers the random ids of all founders, so two clusters never have one id.
    pub fn cluster(&self) -> u64 {
        let ids: Vec<String> = self.founders.iter().map(|founder| format!("{:x}", founder.id)).collect();
        digest(&format!("{}/{}/{}", ids.join(","), self.point.as_deref().unwrap_or_default(), self.token))
    }
}

impl ClusterView {
    pub fn member(&self, id: u64) -> Option<&ListedMember> {
        self.members.iter().find(|member| member.id == id)
    }

    pub fn voters(&self) -> impl Iterator<Item = &ListedMember> {
        self.members.iter().filter(|member| !member.is_learner)
    }

    pub fn is_confirmed(&self) -> bool {
        matches!(self.leader, Leadership::Confirmed(_))
    }

    /// Whether this view has no trace of a member that was added before the question. A current view of the same
    /// history would list it, or have removed it.
    pub fn has_forgotten(&self, id: u64) -> bool {
        self.is_confirmed() && self.member(id).is_none() && !self.removed.contains(&id)
    }

    /// Whether the cluster has continued without this member. A survivor that continued alone has removed the members
    /// that it knew, and forgotten any that were added while it lagged. A cluster that has removed nobody is no such
    /// survivor: it was founded or restored again with the same id.
    pub fn has_dropped(&self, id: u64) -> bool {
        self.removed.contains(&id) || (self.has_forgotten(id) && !self.removed.is_empty())
    }
}

impl ListedMember {
    pub fn has_any(&self, urls: &[String]) -> bool {
        self.urls.iter().any(|url| urls.contains(url))
    }

    /// The name, or else the URLs.
    pub fn label(&self) -> String {
        if self.name.is_empty() { self.urls.join(" ") } else { self.name.clone() }
    }
}

impl From<Member> for ListedMember {
    fn from(Member { id, name, peer_ur_ls: mut urls, is_learner, .. }: Member) -> Self {
        urls.sort_unstable();
        Self { id, name, urls, is_learner }
    }
}

impl PeerAnswer {
    pub fn holds(&self) -> Option<&Holding> {
        self.report.as_ref().ok().map(|report| &report.holds)
    }

    pub fn view(&self) -> Option<&ClusterView> {
        match self.holds()? {
            Holding::Member(view) => Some(view),
            _ => None,
        }
    }

    /// Whether the process that has answered advertises a URL of this member.
    pub fn is_at(&self, member: &ListedMember) -> bool {
        self.report.as_ref().is_ok_and(|report| member.has_any(&report.urls))
    }

    /// Whether this member of the cluster has answered, with its data.
    pub fn is_from(&self, cluster: u64, member: &ListedMember) -> bool {
        let is_own = |view: &ClusterView| view.own == member.id || (view.own == 0 && self.is_at(member));
        self.view().is_some_and(|view| view.cluster == cluster && is_own(view))
    }
}

pub(super) fn digest(text: &str) -> u64 {
    u64::from_be_bytes(Sha256::digest(text)[..8].try_into().expect("a digest has 32 bytes"))
}
