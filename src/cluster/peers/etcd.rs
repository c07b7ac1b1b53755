//! etcd's protocol between members, for a mixed cluster. Decklog's members keep their own protocol among themselves.
//!
//! While the cluster is mixed, a link first asks its member which program it runs. If that is etcd, the link runs a
//! `Session` until the member is lost. As in etcd, each side receives on two streams that it has dialled. Messages for
//! a member that has not dialled are posted one by one.

mod bodies;
mod calls;
mod client;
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

use super::Peers;
use crate::base::ids::MemberId;
use crate::base::version::etcd_cannot_mix;
use crate::storage::datadir::DataDir;
use crate::wire::peer as pb;

use bodies::RequestRoom;
pub(super) use calls::ask_members;
pub(super) use client::version_at;
pub(super) use frames::fuzz;
pub(crate) use routes::{DECKLOG_HEADER, is_etcd_route};
use session::Session;

/// The members that run etcd.
pub(super) struct EtcdMembers {
    /// A lock, because links add and remove sessions while other threads look one up.
    sessions: Mutex<BTreeMap<MemberId, Arc<Session>>>,
    allows_untested: AtomicBool,
    /// This member was added to a running cluster.
    has_joined: bool,
    /// Holds a snapshot from etcd until it is converted.
    snapshot_file: PathBuf,
    requests: RequestRoom,
    /// When a refused member was last logged. A lock, because any thread may serve its requests.
    last_refusal: Mutex<Option<Instant>>,
}

impl EtcdMembers {
    pub fn new(data_dir: &DataDir) -> Self {
        Self {
            sessions: Mutex::default(),
            allows_untested: AtomicBool::new(false),
            has_joined: data_dir.initial().is_none(),
            snapshot_file: data_dir.store().with_file_name("received.db"),
            requests: RequestRoom::new(),
            last_refusal: Mutex::default(),
        }
    }
}

impl Peers {
    /// `--mix-with-untested-etcd`.
    pub(crate) fn allow_untested_etcd(&self) {
        self.0.etcd.allows_untested.store(true, Ordering::Relaxed);
    }

    /// Whether a member is connected and runs etcd.
    pub(crate) fn runs_etcd(&self, member: MemberId) -> bool {
        self.session(member).is_some()
    }

    /// Whether members may run etcd. A member that joins learns that only from the leader's data.
    pub(super) fn may_meet_etcd(&self) -> bool {
        let members = self.0.tables.members.now();
        members.mixed().is_some() || self.0.etcd.has_joined && members.voters().is_empty()
    }

    /// Queues the messages if the member runs etcd, and tells whether all had room. Otherwise it leaves them.
    pub(super) fn send_to_etcd(&self, to: MemberId, messages: &mut Vec<pb::RaftMessage>) -> Option<bool> {
        Some(self.session(to)?.push(std::mem::take(messages)))
    }

    fn session(&self, member: MemberId) -> Option<Arc<Session>> {
        self.0.etcd.sessions.lock().get(&member).cloned()
    }

    /// Checks that this member may work with etcd of this version. Otherwise both are cut off from each other, which is
    /// safe for raft.
    ///
    /// # Errors
    /// Cause and remedy.
    fn check_mixing(&self, version: &str) -> Result<(), String> {
        let members = self.0.tables.members.now();
        let cause = if !self.may_meet_etcd() {
            "the move to Decklog is finished; convert that member with decklog import".to_owned()
        } else if self.0.tables.auth.is_enabled() {
            "authentication is on; disable it, or convert all members to the same program".to_owned()
        } else if let Some(why) = etcd_cannot_mix(version, members.mixed())
            && !self.0.etcd.allows_untested.load(Ordering::Relaxed)
        {
            format!("{why}; convert all members to the same program, or risk --mix-with-untested-etcd")
        } else {
            return Ok(());
        };
        Err(format!("it runs etcd {version}, and cannot mix with Decklog: {cause}"))
    }
}
