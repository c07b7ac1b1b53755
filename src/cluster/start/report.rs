//! The answer of a member to the question what it holds. It travels as JSON. Later releases may add optional fields.

use std::collections::BTreeSet;

use aws_lc_rs::digest::{self, SHA256};
use serde::{Deserialize, Serialize};

use super::history::{ForcedRecovery, Lineage};
use super::persisted::ConflictingCluster;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct MemberReport {
    pub name: String,
    /// Its peer URLs. A name may resolve to the address of another member, so the asked URL proves nothing.
    pub urls: Vec<String>,
    /// Its `--initial-cluster-service`.
    pub service: Option<String>,
    #[serde(rename = "holds")]
    pub contents: DirContents,
    /// Random for each start, so that a member recognises its own answer. Earlier releases send no field from here on.
    #[serde(default)]
    #[serde(rename = "process")]
    pub run_id: u64,
    /// 0.4.0 subtracts this from `Force::shown_at`. The largest value keeps it from giving up writes by their time.
    #[serde(default)]
    pub clock: u64,
    /// Its `--initial-cluster-token`, which may have changed since the founding.
    pub token: Option<String>,
    /// The member in its directory, while `holds` is `Unopened`.
    #[serde(rename = "stored")]
    pub stored_view: Option<ClusterView>,
    #[serde(default)]
    #[serde(rename = "standing")]
    pub unopened_reason: UnopenedReason,
    /// Its `--initial-cluster`, if it holds a member and has `auto`. 0.4.0 reads it under the name `founders`, and would
    /// yield to an unrelated cluster with an equal list.
    #[serde(default, rename = "initial_cluster", alias = "founders")]
    pub initial_members: Vec<ListedMember>,
    /// The URLs in its flags, if it runs and its cluster lists it under others.
    pub moved_to: Option<Vec<String>>,
    /// It has a flag that lets it continue alone, and has not decided yet.
    #[serde(default)]
    pub may_force: bool,
    /// As `Standing::Misplaced`, but also while it has yielded.
    #[serde(default)]
    pub is_misplaced: bool,
    /// It has `--standby`, which it must drop to continue alone.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_standby_flag: bool,
}

/// Why a member that is `Unopened` takes no part in elections.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(expecting = "enum Standing")]
pub(crate) enum UnopenedReason {
    /// It will, in a moment.
    #[default]
    Starting,
    /// It has yet to receive a snapshot, or cannot read its data.
    WithoutData,
    /// Its directory is that of a member with other URLs.
    Misplaced,
    #[serde(rename = "Yielded")]
    Fenced(ConflictingCluster),
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(expecting = "enum Holding")]
pub(crate) enum DirContents {
    #[serde(rename = "Nothing")]
    Empty {
        /// A random number, stored before it is told. It becomes the id of the member.
        id: u64,
        /// The peer URLs in its `--initial-cluster`, if it is a founder itself.
        #[serde(rename = "founders")]
        initial_urls: Vec<String>,
        /// The only cluster that it may found next.
        plan: Option<BootstrapPlan>,
    },
    /// It is a member, but has not opened or received its data yet.
    #[default]
    Unopened,
    /// The data of a member that was removed.
    Removed,
    #[serde(rename = "Member")]
    Running(Box<ClusterView>),
}

/// A cluster as one member knows it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ClusterView {
    pub cluster: u64,
    /// The id of the member that answers. 0 for etcd and for earlier releases.
    #[serde(rename = "own")]
    pub member_id: u64,
    pub members: Vec<ListedMember>,
    pub removed: Vec<u64>,
    /// The members that it has met. No message of another member has ever counted here.
    #[serde(rename = "begun")]
    pub started_peers: Vec<u64>,
    pub leader: Leadership,
    #[serde(rename = "size")]
    pub target_size: Option<u32>,
    #[serde(rename = "takes_learner")]
    pub accepts_learner: bool,
    /// The term and the index of the last entry in its log. Zeros until it has read its data.
    pub last_entry: (u64, u64),
    /// Set if this member has founded the cluster with `auto`.
    #[serde(rename = "founded")]
    pub bootstrap_plan: Option<BootstrapPlan>,
    pub lineage: Option<Lineage>,
    /// 0 if it is unknown, and in a mixed cluster, where it may change.
    pub incarnation: u64,
    /// The ids in `begun`, each with its incarnation.
    #[serde(rename = "met")]
    pub peer_incarnations: Vec<(u64, u64)>,
    /// The members whose votes it has seen since its start, each with the last such term.
    pub votes: Vec<(u64, u64)>,
    /// Its whole log was read, and has no other voter. So the view is current without a leader.
    #[serde(rename = "is_alone")]
    pub is_sole_voter: bool,
    pub revision: i64,
    pub keys: Option<u64>,
    /// When it last saw a write, and when its log was last touched before this start. Only operators read these times.
    pub written_at: Option<u64>,
    pub written_before: Option<u64>,
    /// See `MemberRecord::resumed`.
    #[serde(rename = "resumed")]
    pub resume_codes: BTreeSet<u64>,
    /// The size of its data.
    #[serde(rename = "bytes")]
    pub data_bytes: u64,
    /// Changes its code for `--continue-alone`, unless it is 0.
    pub code_salt: u64,
}

/// Ordered by how far a view can be trusted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Leadership {
    #[default]
    Absent,
    /// etcd and earlier releases do not tell.
    Unknown,
    /// A majority has confirmed this leader since the question, so the view is current.
    Confirmed(u64),
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ListedMember {
    pub id: u64,
    /// In a view, it is empty until the member has started.
    pub name: String,
    pub urls: Vec<String>,
    pub is_learner: bool,
    /// Omitted when false, so that the notes of a cluster without a standby stay as they are.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_standby: bool,
}

/// Everything that decides the first state of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(expecting = "struct FoundingPlan")]
pub(crate) struct BootstrapPlan {
    /// Ordered by name.
    #[serde(rename = "founders")]
    pub initial_members: Vec<ListedMember>,
    pub token: String,
    /// The point in the backup that the cluster is restored from.
    #[serde(rename = "point")]
    pub restore_point: Option<String>,
}

/// The result of one question.
#[derive(Clone, Debug)]
pub(crate) struct PeerResponse {
    /// The peer URL that was asked, or an address of the service.
    pub url: String,
    pub via_service: bool,
    pub report: Result<MemberReport, String>,
}

impl MemberReport {
    /// The report of a running member with this view. `self` is the last one of the decision, which has its notes.
    pub fn running(mut self, mut view: ClusterView) -> Self {
        let stored = self.stored_view.take().unwrap_or_default();
        if let Some(entry) = view.member(view.member_id).filter(|_| view.has_data()) {
            self.moved_to = Some(std::mem::replace(&mut self.urls, entry.urls.clone()))
                .filter(|it| !entry.has_any_url(it));
            let unnamed = view.members.iter_mut().filter(|it| it.id == view.member_id && it.name.is_empty());
            unnamed.for_each(|entry| entry.name.clone_from(&self.name));
            view.code_salt = if view.last_entry == stored.last_entry { stored.code_salt } else { 0 };
            (view.lineage, view.bootstrap_plan, view.resume_codes) =
                (stored.lineage, stored.bootstrap_plan, stored.resume_codes);
            view.written_before = stored.written_before;
            match self.unopened_reason {
                UnopenedReason::Fenced(_) => self.stored_view = Some(view),
                _ => {
                    (self.contents, self.unopened_reason) =
                        (DirContents::Running(Box::new(view)), UnopenedReason::default())
                }
            }
        } else if view.removed.contains(&view.member_id) {
            self.contents = DirContents::Removed;
        } else {
            (self.stored_view, self.unopened_reason) = (Some(stored), UnopenedReason::WithoutData);
        }
        self
    }

    /// The peer URLs in its flags.
    pub fn advertised_urls(&self) -> &[String] {
        self.moved_to.as_ref().unwrap_or(&self.urls)
    }

    /// Whether it holds the data of this member. etcd and earlier releases do not tell their id, so their URL counts.
    pub fn holds_member(&self, member: &ListedMember) -> bool {
        self.data_view().is_some_and(|view| {
            view.member_id == member.id || (view.member_id == 0 && member.has_any_url(&self.urls))
        })
    }

    /// The view of a member that runs.
    pub fn running_view(&self) -> Option<&ClusterView> {
        match &self.contents {
            DirContents::Running(running_view) => Some(running_view),
            _ => None,
        }
    }

    /// The view of the member in its directory, whether that runs or not.
    pub fn data_view(&self) -> Option<&ClusterView> {
        self.running_view().or(self.stored_view.as_ref())
    }

    /// Whether it serves its data, or is about to.
    pub fn is_active(&self) -> bool {
        self.unopened_reason == UnopenedReason::Starting && self.data_view().is_some()
    }

    /// Whether it has data, and cannot tell yet how new that is.
    pub fn is_opening(&self) -> bool {
        self.contents == DirContents::Unopened
            && self.unopened_reason != UnopenedReason::WithoutData
            && self.stored_view.as_ref().is_none_or(|view| view.last_entry == (0, 0))
    }
}

impl BootstrapPlan {
    /// Covers the random ids of all founders, so two clusters never have one id.
    pub fn cluster_id(&self) -> u64 {
        let ids: Vec<String> = self.initial_members.iter().map(|member| format!("{:x}", member.id)).collect();
        digest(&format!(
            "{}/{}/{}",
            ids.join(","),
            self.restore_point.as_deref().unwrap_or_default(),
            self.token
        ))
    }
}

impl ClusterView {
    pub fn member(&self, id: u64) -> Option<&ListedMember> {
        self.members.iter().find(|member| member.id == id)
    }

    pub fn voters(&self) -> impl Iterator<Item = &ListedMember> {
        self.members.iter().filter(|member| !member.is_learner)
    }

    pub fn lists(&self, wanted: &ListedMember) -> bool {
        self.members.iter().any(|member| member.is_same_host(wanted))
    }

    /// The founders in the flags of the member with this name, unless most are members anyway. It expects to be in their
    /// cluster. A few that are left in a list may be hosts that another cluster has by now.
    pub fn expected_members<'a>(&self, name: &str, initial: &'a [ListedMember]) -> &'a [ListedMember] {
        let known = initial.iter().filter(|member| self.lists(member) || member.name == name);
        if known.count() > initial.len() / 2 { &[] } else { initial }
    }

    /// Whether it has no other member, and has never met one. The small files tell that, although they lack removals.
    pub fn seems_always_alone(&self) -> bool {
        self.members.len() == 1 && self.started_peers.is_empty()
    }

    pub fn has_data(&self) -> bool {
        self.last_entry != (0, 0) && self.member(self.member_id).is_some()
    }

    pub fn recoveries(&self) -> &[ForcedRecovery] {
        self.lineage.as_ref().map_or(&[], |lineage| &lineage.recoveries)
    }

    /// Counts the forces that an operator marked as a drill. A drill has a higher count than its source.
    pub fn drill_count(&self) -> usize {
        self.recoveries().iter().filter(|recovery| recovery.is_drill).count()
    }

    /// One number for the cluster and its generation.
    pub fn history_id(&self) -> u64 {
        self.cluster ^ self.recoveries().last().map_or(0, |recovery| recovery.id)
    }

    /// The token of the founders, if this member knows it.
    pub fn token(&self) -> Option<&String> {
        let of_lineage = self.lineage.as_ref().and_then(|lineage| lineage.token.as_ref());
        of_lineage.or(self.bootstrap_plan.as_ref().map(|plan| &plan.token))
    }

    /// A view from the small files has no revision, but it has the first one of its generation.
    pub fn highest_revision(&self) -> i64 {
        self.recoveries().iter().map(|recovery| recovery.revision).fold(self.revision, i64::max)
    }

    pub fn is_confirmed(&self) -> bool {
        matches!(self.leader, Leadership::Confirmed(_))
    }

    /// Whether this view has no trace of a member that was added before the question. A current view of the same
    /// history would list it, or have removed it.
    pub fn has_no_record_of(&self, id: u64) -> bool {
        (self.is_confirmed() || self.is_sole_voter)
            && self.member(id).is_none()
            && !self.removed.contains(&id)
    }

    /// Whether the cluster has continued without this member.
    pub fn has_dropped(&self, id: u64) -> bool {
        self.removed.contains(&id) || self.has_no_record_of(id)
    }
}

impl ListedMember {
    /// The scheme does not count, because it differs while a cluster turns TLS on.
    pub fn has_any_url(&self, urls: &[String]) -> bool {
        fn address(url: &str) -> &str {
            url.strip_prefix("http://").or(url.strip_prefix("https://")).unwrap_or(url)
        }
        self.urls.iter().any(|own| urls.iter().any(|url| address(url) == address(own)))
    }

    /// Whether both have one name and a common URL. A member that has not started yet fits any name.
    pub fn is_same_host(&self, other: &Self) -> bool {
        (self.name == other.name || self.name.is_empty() || other.name.is_empty())
            && self.has_any_url(&other.urls)
    }

    /// The name, or else the URLs.
    pub fn label(&self) -> String {
        if self.name.is_empty() { self.urls.join(" ") } else { self.name.clone() }
    }
}

impl PeerResponse {
    pub fn contents(&self) -> Option<&DirContents> {
        self.report.as_ref().ok().map(|report| &report.contents)
    }

    pub fn running_view(&self) -> Option<&ClusterView> {
        self.report.as_ref().ok()?.running_view()
    }

    /// See `MemberReport::data`.
    pub fn report_and_view(&self) -> Option<(&MemberReport, &ClusterView)> {
        let report = self.report.as_ref().ok()?;
        Some((report, report.data_view()?))
    }
}

pub(super) fn digest(text: &str) -> u64 {
    let hash = digest::digest(&SHA256, text.as_bytes());
    u64::from_be_bytes(hash.as_ref()[..8].try_into().expect("a digest has 32 bytes"))
}
