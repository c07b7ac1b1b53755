//! Restores the cluster version of a mixed etcd/Decklog cluster after a cancelled downgrade.
//!
//! etcd members accept a downgrade. From 3.6 on, an etcd leader then lowers the cluster version, although all members
//! keep their binary. After the downgrade is cancelled, etcd raises the cluster version only to the lowest version that
//! any member reports, and Decklog members report the cluster version itself. Decklog therefore has to raise it, even
//! as a follower.

use std::time::Duration;

use super::super::Peers;
use super::client::ReportedVersions;
use crate::base::ids::MemberId;
use crate::base::recent_warnings::RecentWarnings;
use crate::base::version::{etcd_cluster_version, minor_and_patch};
use crate::pipeline::consensus::{ConsensusError, Handle};
use crate::state::command::Kind;
use crate::storage;
use crate::wire::membershippb::ClusterVersionSetRequest;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

impl Peers {
    /// Returns an etcd member's versions with the cluster version as it was before a downgrade. A downgrade is assumed
    /// if the server is one minor version ahead of the cluster, and this member has worked with that minor version
    /// before, which it remembers across restarts. A newly upgraded etcd is also ahead of its cluster, but has a
    /// version that this member has not seen.
    pub(super) fn before_downgrade(
        &self,
        versions: ReportedVersions,
    ) -> Result<ReportedVersions, storage::Error> {
        let minor = |version: &str| minor_and_patch(version).map(|(minor, _)| minor);
        let server = minor(&versions.server);
        let is_ahead =
            versions.cluster.as_deref().and_then(minor).map(|cluster| cluster.saturating_add(1)) == server;
        if is_ahead && self.0.etcd.versions.list()?.iter().any(|(seen, _)| Some(u64::from(*seen)) == server) {
            return Ok(ReportedVersions { cluster: etcd_cluster_version(&versions.server), ..versions });
        }
        Ok(versions)
    }

    /// Checks every second whether the cluster version must be restored, for as long as the session with `member`
    /// lasts. Only the session with the lowest member ID acts.
    pub(super) async fn restore_cluster_version(&self, consensus: &Handle, member: MemberId) -> ! {
        let warnings = RecentWarnings::new();
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let is_first = self.0.etcd.sessions.lock().keys().next() == Some(&member);
            if is_first
                && self.version_to_restore(consensus).is_some()
                && let Err(error) = self.propose_restored_version(consensus).await
                && warnings.admit(())
            {
                tracing::warn!(%error, "cannot restore the cluster version");
            }
        }
    }

    async fn propose_restored_version(&self, consensus: &Handle) -> Result<(), ConsensusError> {
        // Catch up first, because this member may still be replaying entries from before a downgrade or an upgrade.
        consensus.read_barrier().await?;
        if let Some(ver) = self.version_to_restore(consensus) {
            tracing::info!(version = ver, "restoring the cluster version after a cancelled downgrade");
            consensus.propose(Kind::ClusterVersion(ClusterVersionSetRequest { ver }).into()).await?;
        }
        Ok(())
    }

    /// Returns the version to which the cluster version should be raised, if any. As in etcd, all members must be
    /// connected. A disconnected member may already be downgraded, and would crash on a higher cluster version.
    fn version_to_restore(&self, consensus: &Handle) -> Option<String> {
        let members = self.0.tables.members.now();
        let current = members.mixed().and_then(etcd_cluster_version)?;
        if members.downgrade().is_some() || self.only_follows_etcd() {
            return None;
        }
        let mut versions = Vec::new();
        for id in members.list().iter().map(|member| MemberId(member.id)).filter(|id| *id != self.0.member) {
            consensus.progress().connections.since(id)?;
            if let Some(session) = self.session(id) {
                let ReportedVersions { server, cluster } = &session.versions;
                versions.extend([etcd_cluster_version(server)?, etcd_cluster_version(cluster.as_ref()?)?]);
            }
        }
        versions.into_iter().min().filter(|lowest| *lowest > current)
    }
}
