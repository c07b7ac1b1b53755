//! etcd's peer protocol, for mixed clusters, which have both etcd and Decklog members. Decklog members still use their
//! own protocol with each other.
//!
//! While the cluster is mixed, a link first checks whether its peer runs etcd or Decklog. For etcd, the link runs a
//! `Session` until the connection fails. As in etcd, each side receives on two streams that it has dialled. If a peer
//! has not dialled its stream, messages are sent to it as individual POST requests.
//!
//! While authentication is enabled, etcd and Decklog members must not serve together. A Decklog member then only
//! follows an etcd leader: it does not vote, lead or forward requests. It cannot disconnect completely, because only
//! the raft log can tell it that authentication is disabled again. Raft treats the suppressed messages as lost, which
//! is safe.

mod bodies;
mod calls;
mod client;
mod downgrades;
mod frames;
mod messages;
mod routes;
mod session;
mod snapshots;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use parking_lot::Mutex;
use tonic::Status;

use super::Peers;
use super::queue::PushResult;
use crate::base::ids::MemberId;
use crate::base::version::{etcd_cannot_mix, etcd_cluster_version};
use crate::cluster::leader::LastConfirmation;
use crate::pipeline::consensus::{Handle, MessageType, adapt_for_etcd};
use crate::storage::EtcdVersions;
use crate::storage::datadir::DataDir;
use crate::wire::peer as pb;

use bodies::RequestBudget;
pub(crate) use calls::fetch_members;
use client::ReportedVersions;
pub(super) use client::version_at;
pub(super) use frames::fuzz;
pub(crate) use routes::{DECKLOG_HEADER, is_etcd_route};
use session::Session;

const AUTHENTICATION_IS_ON: &str = "etcd cannot mix with Decklog: authentication is on; disable it on the leader, \
                                    or convert all members to the same binary";
/// The message types that are accepted from etcd while authentication restricts this member to following.
const TO_FOLLOWER: [u32; 2] = [MessageType::MsgAppend as u32, MessageType::MsgHeartbeat as u32];
/// The message types that are sent to etcd while authentication restricts this member to following.
const FROM_FOLLOWER: [u32; 2] =
    [MessageType::MsgAppendResponse as u32, MessageType::MsgHeartbeatResponse as u32];

/// State for communicating with the members that run etcd.
pub(super) struct EtcdMembers {
    /// The session with each connected etcd member. Links add and remove sessions while other threads look them up.
    sessions: Mutex<BTreeMap<MemberId, Arc<Session>>>,
    allows_untested: AtomicBool,
    /// Whether this member was added to a running cluster, as opposed to being an initial member.
    has_joined: bool,
    /// Path of the file that holds a snapshot from etcd until it is converted.
    snapshot_file: PathBuf,
    versions: EtcdVersions,
    request_budget: RequestBudget,
    confirmation: LastConfirmation,
    /// When the rejection of an etcd member was last logged. Behind a mutex, because any thread may serve that member's
    /// requests.
    last_refusal: Mutex<Option<Instant>>,
}

impl EtcdMembers {
    pub fn new(data_dir: &DataDir) -> Self {
        Self {
            sessions: Mutex::default(),
            allows_untested: AtomicBool::new(false),
            has_joined: data_dir.initial().is_none(),
            snapshot_file: data_dir.store().with_file_name("received.db"),
            versions: EtcdVersions::next_to(&data_dir.store()),
            request_budget: RequestBudget::new(),
            confirmation: LastConfirmation::default(),
            last_refusal: Mutex::default(),
        }
    }
}

impl Peers {
    /// Allows mixing with etcd versions outside the supported range (`--mix-with-untested-etcd`).
    pub(crate) fn allow_untested_etcd(&self) {
        self.0.etcd.allows_untested.store(true, Ordering::Relaxed);
    }

    /// Returns whether a member is connected and runs etcd.
    pub(crate) fn runs_etcd(&self, member: MemberId) -> bool {
        self.session(member).is_some()
    }

    /// Checks that all members except standbys (permanent learners) are connected, and that none runs etcd.
    ///
    /// # Errors
    /// `FailedPrecondition`, with the member that fails the check and the remedy.
    pub(crate) fn check_all_run_decklog(&self, consensus: &Handle) -> Result<(), Status> {
        for member in self.0.tables.members.list().iter().filter(|member| member.id != self.0.member.0) {
            let (id, name) = (MemberId(member.id), &member.name);
            let why = match consensus.progress().connections.since(id) {
                None if member.is_standby() => continue,
                None => "is not connected: start it, or remove it",
                Some(_) if self.runs_etcd(id) => "runs etcd: convert it first",
                Some(_) => continue,
            };
            return Err(Status::failed_precondition(format!("decklog: member {:x} ({name}) {why}", id.0)));
        }
        Ok(())
    }

    /// Returns whether any peer may run etcd. A joining member assumes so until the leader's data tells it whether the
    /// cluster has etcd members.
    pub(super) fn may_have_etcd_peers(&self) -> bool {
        let members = self.0.tables.members.now();
        members.mixed().is_some() || self.0.etcd.has_joined && members.voters().is_empty()
    }

    /// If `to` runs etcd, takes the messages and queues them for it. The result is an error if any were dropped. If
    /// `to` does not run etcd, returns `None` and leaves `messages` unchanged.
    pub(super) fn send_to_etcd(
        &self,
        to: MemberId,
        messages: &mut Vec<pb::RaftMessage>,
    ) -> Option<PushResult> {
        let (session, mut messages) = (self.session(to)?, std::mem::take(messages));
        messages.retain_mut(adapt_for_etcd);
        let count = messages.len();
        if self.only_follows_etcd() {
            messages.retain(|message| FROM_FOLLOWER.contains(&message.kind));
        }
        let is_complete = messages.len() == count;
        Some(session.push(messages).and(is_complete.then_some(()).ok_or_else(Vec::new)))
    }

    /// Returns whether authentication is enabled, in which case this member must not vote, lead or forward requests
    /// among etcd members.
    fn only_follows_etcd(&self) -> bool {
        self.0.tables.auth.is_enabled()
    }

    /// Returns the session with an etcd member, for forwarding a request or sending a snapshot. Fails while
    /// authentication restricts this member to following.
    fn unrestricted_session(&self, member: MemberId) -> Result<Arc<Session>, Status> {
        if self.only_follows_etcd() {
            return Err(Status::unavailable(AUTHENTICATION_IS_ON));
        }
        self.session(member).ok_or_else(|| Status::unavailable("the member is not connected"))
    }

    fn session(&self, member: MemberId) -> Option<Arc<Session>> {
        self.0.etcd.sessions.lock().get(&member).cloned()
    }

    /// Checks that this member may work with an etcd member that reports `versions`. If not, the two exchange no
    /// messages, which is safe for raft.
    ///
    /// # Errors
    /// A message with the cause and the remedy.
    fn check_mixing(&self, versions: &ReportedVersions) -> Result<(), String> {
        let cause = if !self.may_have_etcd_peers() {
            "the migration to Decklog is finalized; convert that member with decklog import".to_owned()
        } else if let Some(why) = self.version_refusal(versions) {
            format!(
                "{why}; convert all members to the same binary, or use --mix-with-untested-etcd at your own risk"
            )
        } else {
            return Ok(());
        };
        Err(format!("it runs etcd {}, and cannot mix with Decklog: {cause}", versions.server))
    }

    fn version_refusal(&self, ReportedVersions { server, cluster }: &ReportedVersions) -> Option<String> {
        // This member or its etcd peer may still be replaying entries from before an upgrade, so the higher of the two
        // cluster versions is the current one.
        let members = self.0.tables.members.now();
        let known = members.mixed().into_iter().chain(cluster.as_deref());
        let cluster = known.filter_map(etcd_cluster_version).max();
        etcd_cannot_mix(server, cluster.as_deref())
            .filter(|_| !self.0.etcd.allows_untested.load(Ordering::Relaxed))
    }
}
