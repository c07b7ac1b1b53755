//! With `--initial-cluster-state=auto`, the decision of the start also judges callers and refusals. The links only
//! collect the URLs for it, and keep unknown peers out until it has found them to have this member's history.

use std::collections::BTreeSet;

use super::Peers;
use crate::base::ids::MemberId;

#[derive(Default)]
pub(super) struct CallerFilter {
    trusted: BTreeSet<u64>,
    refused: BTreeSet<String>,
}

impl Peers {
    /// From now on, raft hears only known members and these.
    pub(crate) fn trust_only(&self, trusted: BTreeSet<u64>) {
        self.0.callers.lock().get_or_insert_default().trusted = trusted;
    }

    /// The URLs of the callers that were refused since the last call.
    pub(crate) fn take_callers(&self) -> BTreeSet<String> {
        self.0.callers.lock().as_mut().map(|callers| std::mem::take(&mut callers.refused)).unwrap_or_default()
    }

    /// etcd gives no report, so only its refusals tell of a removal.
    pub(super) fn leaves_refusals_to_decision(&self) -> bool {
        self.0.callers.lock().is_some() && self.0.tables.members.now().mixed().is_none()
    }

    /// A member without data has nothing to lose, and knows no leader yet.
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

/// Adds the URLs of callers while there is room. Anyone may call, and one that is dropped calls again.
pub(crate) fn add_caller_urls(collected: &mut BTreeSet<String>, urls: impl IntoIterator<Item = String>) {
    const MAX_CALLERS: usize = 16;
    let free_slots = MAX_CALLERS.saturating_sub(collected.len());
    collected.extend(urls.into_iter().take(free_slots));
}
