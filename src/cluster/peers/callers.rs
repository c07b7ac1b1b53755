//! Filters *callers*, the peers that connect to this member, under `--initial-cluster-state=auto`. In that mode,
//! `cluster::start` decides which cluster this member belongs to. It keeps running while the member serves, and
//! evaluates callers and connection refusals. The links only collect the callers' URLs for it, and reject a peer
//! outside the member list until `cluster::start` has found that it shares this member's history.

use std::collections::BTreeSet;

use super::Peers;
use crate::base::ids::MemberId;

#[derive(Default)]
pub(super) struct CallerFilter {
    trusted: BTreeSet<u64>,
    refused: BTreeSet<String>,
}

impl Peers {
    /// Makes raft accept messages only from known members and from the peers whose IDs are in `trusted`.
    pub(crate) fn trust_only(&self, trusted: BTreeSet<u64>) {
        self.0.callers.lock().get_or_insert_default().trusted = trusted;
    }

    /// Returns and clears the peer URLs of the peers whose connections this member has refused.
    pub(crate) fn take_callers(&self) -> BTreeSet<String> {
        self.0.callers.lock().as_mut().map(|callers| std::mem::take(&mut callers.refused)).unwrap_or_default()
    }

    /// Returns whether peer errors such as "removed" are ignored. Under `--initial-cluster-state=auto`,
    /// `cluster::start` detects these conditions from the state that peers report. That does not apply in a mixed
    /// etcd/Decklog cluster: etcd serves no such report, so only its errors reveal a removal.
    pub(super) fn leaves_refusals_to_decision(&self) -> bool {
        self.0.callers.lock().is_some() && self.0.tables.members.now().mixed().is_none()
    }

    /// Returns whether to reject `caller` because it is neither a member nor a peer that `cluster::start` has found to
    /// share this member's history. A member without data rejects nobody, because it has nothing to lose and does not
    /// know the leader yet.
    pub(super) fn distrusts(&self, caller: MemberId) -> bool {
        let members = self.0.tables.members.now();
        members.contains(self.0.member)
            && !members.contains(caller)
            && self.0.callers.lock().as_ref().is_some_and(|callers| !callers.trusted.contains(&caller.0))
    }

    pub(super) fn record_refused_caller(&self, urls: Vec<String>) {
        if let Some(CallerFilter { refused, .. }) = &mut *self.0.callers.lock() {
            add_caller_urls(refused, urls);
        }
    }
}

/// Adds the peer URLs of connecting processes to `collected`, up to a fixed limit. The limit is needed because anyone
/// can connect, and is harmless because a dropped caller connects again.
pub(crate) fn add_caller_urls(collected: &mut BTreeSet<String>, urls: impl IntoIterator<Item = String>) {
    const MAX_CALLERS: usize = 16;
    let free_slots = MAX_CALLERS.saturating_sub(collected.len());
    collected.extend(urls.into_iter().take(free_slots));
}
