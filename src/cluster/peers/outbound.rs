//! Sends the messages of the consensus loop. Collects them during one iteration, and then queues one batch per member.
//! Never blocks.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use super::Peers;
use super::lanes::Lanes;
use super::link::Link;
use crate::base::ids::MemberId;
use crate::pipeline::consensus::{Handle, Message, MessageType, Network, Transport, to_wire};
use crate::state::members::Membership;
use crate::wire::peer as pb;

/// How long a member keeps running after it has applied its own removal. Its peers may still need its last messages.
const REMOVAL_DELAY: Duration = Duration::from_secs(1);
/// Minimum time between two heartbeat responses from a standby (a permanent learner).
const STANDBY_RESPONSE_INTERVAL: Duration = Duration::from_secs(1);

pub struct Outbound {
    peers: Peers,
    consensus: Handle,
    /// The peers that a joining member connects to until consensus knows the membership.
    initial_peers: Membership,
    /// Cached send queues of the links to members, by member ID. Links to peers outside the member list come and go, so
    /// their queues are looked up each time.
    queues: HashMap<u64, Lanes>,
    members: Membership,
    may_have_etcd_peers: bool,
    pending: Vec<(u64, Vec<pb::RaftMessage>)>,
    last_standby_response: Option<Instant>,
}

impl Outbound {
    pub(super) fn new(peers: Peers, consensus: Handle, initial_peers: Membership) -> Self {
        Self {
            peers,
            consensus,
            initial_peers,
            queues: HashMap::new(),
            members: Membership::default(),
            may_have_etcd_peers: false,
            pending: Vec::new(),
            last_standby_response: None,
        }
    }

    /// Returns whether to drop `message` to limit the rate of heartbeat responses from a standby (a permanent learner).
    /// For each response, the leader resends up to 1 MB of entries to a member that accepts none, and every
    /// linearizable read causes a heartbeat. That would flood the link of a standby with a full disk, whose responses
    /// do not count towards quorum anyway.
    fn should_throttle(&mut self, message: &Message) -> bool {
        let is_response = message.get_msg_type() == MessageType::MsgHeartbeatResponse && !message.reject;
        if !is_response || !self.consensus.progress().is_standby() {
            return false;
        }
        if self.last_standby_response.is_some_and(|last| last.elapsed() < STANDBY_RESPONSE_INTERVAL) {
            return true;
        }
        self.last_standby_response = Some(Instant::now());
        false
    }
}

impl Network for Outbound {
    fn send(&mut self, message: Message) {
        if message.get_msg_type() == MessageType::MsgSnapshot {
            return self.peers.send_snapshot(&self.consensus, message);
        }
        if self.should_throttle(&message) {
            return;
        }
        let to = message.to;
        let message = to_wire(message);
        match self.pending.iter_mut().find(|(known, _)| *known == to) {
            Some((_, messages)) => messages.push(message),
            None => self.pending.push((to, vec![message])),
        }
    }

    fn send_buffered(&mut self) {
        for (to, mut messages) in self.pending.drain(..) {
            let has_heartbeat =
                messages.iter().any(|message| message.kind == MessageType::MsgHeartbeat as u32);
            let queue = self.queues.get(&to).cloned().or_else(|| self.peers.lanes(MemberId(to)));
            let is_known = queue.is_some() || self.members.contains(MemberId(to));
            let to_etcd =
                self.may_have_etcd_peers.then(|| self.peers.send_to_etcd(MemberId(to), &mut messages));
            let pushed = match (to_etcd.flatten(), queue) {
                (Some(pushed), _) => pushed,
                (None, Some(queue)) => queue.push(messages),
                (None, None) => Err(messages),
            };
            let Err(unsent) = pushed else { continue };
            self.consensus.not_sent(unsent);
            // Raft responds to any sender, whatever its ID. Count failures only for known peers, so that arbitrary IDs
            // create no metric series.
            if is_known {
                let metrics = &self.peers.0.metrics;
                metrics.peer_sent_failures.with_label_values(&[&format!("{to:x}")]).inc();
            }
            if has_heartbeat {
                self.consensus.progress().heartbeats_failed(1);
            }
            self.consensus.unreachable(MemberId(to));
        }
    }
}

impl Transport for Outbound {
    fn set_members(&mut self, members: &Membership) {
        self.members.clone_from(members);
        let local_id = self.peers.0.member;
        // A member that replays etcd's raft log from the beginning sees only some of the members at first, so it keeps
        // using the initial peers.
        let is_replaying =
            members.mixed().is_some() && !members.contains(local_id) && !members.is_removed(local_id);
        let is_joining = members.voters().is_empty() || is_replaying;
        self.may_have_etcd_peers = is_joining || members.mixed().is_some();
        let members = if is_joining { &self.initial_peers } else { members };
        if members.is_removed(local_id) {
            self.peers.0.has_applied_removal.send_replace(true);
            let removed = self.peers.0.removed.clone();
            self.peers.0.runtime.spawn(async move {
                tokio::time::sleep(REMOVAL_DELAY).await;
                removed.send_replace(true);
            });
        }
        self.peers.0.offered_snapshots.lock().retain(|member, _| members.contains(*member));
        let mut links = self.peers.0.links.lock();
        // Replace the link to a peer that has become a member since it connected, because errors such as "removed" are
        // honoured only on a link that was opened to a member.
        links.retain(|id, link| match members.get(*id) {
            Some(member) => !link.is_unknown() && member.peer_ur_ls == link.urls(),
            None => {
                let stays = link.is_unknown() && !members.is_removed(*id);
                if !stays {
                    let (peers, gone) = (self.peers.clone(), *id);
                    self.peers.0.runtime.spawn(async move { peers.forget(gone) });
                }
                stays
            }
        });
        if let Some(member) = members.get(local_id) {
            self.peers.0.local_urls.lock().clone_from(&member.peer_ur_ls);
        }
        for member in members.list() {
            let id = MemberId(member.id);
            if id != local_id && !links.contains_key(&id) && !self.peers.0.removed_in_log.contains(&id) {
                match Link::start(&self.peers, &self.consensus, (id, None), &member.peer_ur_ls) {
                    Some(link) => drop(links.insert(id, link)),
                    None => {
                        tracing::warn!(member = %format!("{:x}", id.0), "a member has no valid peer URL")
                    }
                }
            }
        }
        let to_members = || links.iter().filter(|(_, link)| !link.is_unknown());
        self.queues = to_members().map(|(id, link)| (id.0, link.lanes())).collect();
        let (local, metrics) = (format!("{:x}", local_id.0), &self.peers.0.metrics);
        metrics.known_peers.reset();
        for (id, _) in to_members() {
            metrics.known_peers.with_label_values(&[&local, &format!("{:x}", id.0)]).set(1);
        }
    }

    fn stopped_leading(&mut self) {
        self.peers.0.offered_snapshots.lock().clear();
        self.peers.0.lost_leadership.send_replace(());
    }
}
