//! Links to *unknown peers*, which have connected to this member but are not in its member list. Such a link lasts as
//! long as the peer's inbound streams. Any process that knows the cluster ID can connect, so no state about an unknown
//! peer outlives its streams, and its refusals are ignored.

use std::sync::atomic::Ordering;

use super::Peers;
use super::link::Link;
use crate::base::ids::MemberId;
use crate::pipeline::consensus::Handle;

/// Maximum number of links to peers that have connected but are not in the member list.
const MAX_UNKNOWN_PEERS: usize = 16;

/// Keeps the link to a peer outside the member list open for one inbound stream. Dropping the last guard removes the
/// link, unless the peer has become a member by then.
pub(super) struct LinkGuard {
    peers: Peers,
    consensus: Handle,
    peer: MemberId,
    stream: u64,
}

impl Peers {
    /// Opens a link back to a peer that has connected, so that raft can respond to it. The peer may be a new member
    /// whose addition this member has not applied yet, and may even be the leader by now. Returns `None` if the peer is
    /// a known member, or if no link is possible.
    pub(super) fn link_back(&self, consensus: &Handle, from: MemberId, urls: &[String]) -> Option<LinkGuard> {
        if from == MemberId(0) || from == self.0.member {
            return None;
        }
        let stream = self.0.next_stream_id.fetch_add(1, Ordering::Relaxed);
        let mut links = self.0.links.lock();
        let unknown_peers = links.values().filter(|link| link.is_unknown()).count();
        match links.get_mut(&from) {
            Some(link) if !link.is_unknown() => return None,
            Some(link) if link.urls() == urls => link.add_stream(stream),
            None if unknown_peers >= MAX_UNKNOWN_PEERS => return None,
            Some(_) | None => {
                let link = Link::start(self, consensus, (from, Some(stream)), urls)?;
                tracing::info!(member = %format!("{:x}", from.0), "a peer connected that is not a known member yet");
                links.insert(from, link);
            }
        }
        drop(links);
        Some(LinkGuard { peers: self.clone(), consensus: consensus.clone(), peer: from, stream })
    }
}

impl Drop for LinkGuard {
    fn drop(&mut self) {
        let mut links = self.peers.0.links.lock();
        if !links.get_mut(&self.peer).is_some_and(|link| link.remove_stream(self.stream)) {
            return;
        }
        drop(links.remove(&self.peer));
        drop(links);
        self.consensus.unreachable(self.peer);
        // An unknown peer can choose any ID, so its metrics are dropped with the link to keep their number bounded.
        self.peers.forget(self.peer);
    }
}
