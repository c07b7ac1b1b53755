//! Without `auto`: whether to believe a member that refuses this one as removed. A member that was started with
//! `--force-new-cluster` by mistake says that to all others. It must not end a healthy majority.

use std::time::Duration;

use tokio::time::Instant;

use super::Peers;
use crate::base::ids::MemberId;
use crate::pipeline::consensus::Connections;

/// How long the other voters have to confirm a removal, or to connect.
pub(super) const REMOVAL_CONFIRM_TIMEOUT: Duration = Duration::from_secs(5);

/// The state of one member's report.
#[derive(Clone, Copy)]
pub(super) enum RemovalReport {
    PendingSince(Instant),
    /// A majority has accepted this member nevertheless. That still counts when one of them restarts.
    Overruled,
}

impl Peers {
    /// Notes the report of a member, which repeats it at each attempt to connect. Returns whether this member must
    /// stop: the reports leave no majority, or no majority has accepted this member in time.
    pub(super) fn confirm_removal(&self, from: MemberId, connections: &Connections) -> bool {
        let voters: Vec<_> = self.0.tables.members.now().voters().into_iter().map(MemberId).collect();
        let is_majority = |count: usize| count > voters.len() / 2;
        let mut reports = self.0.removal_reports.lock();
        let report = *reports.entry(from).or_insert(RemovalReport::PendingSince(Instant::now()));
        let unreported: Vec<_> =
            voters.iter().copied().filter(|voter| !reports.contains_key(voter)).collect();
        if !is_majority(unreported.len()) {
            return true;
        }
        if !matches!(report, RemovalReport::PendingSince(since) if since.elapsed() >= REMOVAL_CONFIRM_TIMEOUT)
        {
            return false;
        }
        let accepts = |voter: &MemberId| *voter == self.0.member || connections.since(*voter).is_some();
        if !is_majority(unreported.into_iter().filter(accepts).count()) {
            return true;
        }
        reports.insert(from, RemovalReport::Overruled);
        tracing::error!(
            peer = %format!("{:x}", from.0),
            "a member has removed this one, but the majority has not. If it was started with --force-new-cluster, \
             its clients now use different data: save a snapshot of each side, and choose one; see \
             docs/split-brain.md"
        );
        false
    }

    /// Stops this member, because the decision of the start has found that it must not serve.
    pub(crate) fn signal_removal(&self) {
        self.0.removed.send_replace(true);
    }

    /// Drops the report of a member that accepts this one again, or is gone.
    pub(super) fn withdraw_removal(&self, from: MemberId) {
        self.0.removal_reports.lock().remove(&from);
    }
}
