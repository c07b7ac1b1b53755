//! A downgrade that a member of etcd has accepted. From 3.6 on, etcd's leader then lowers the cluster version, although
//! all members keep their program. After a cancel, it raises that version only to the lowest that a member reports, and
//! Decklog reports the cluster version. So Decklog raises the version itself, also as a follower.

use std::convert::Infallible;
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
    /// The versions of a member as they were before a downgrade. An upgraded etcd is ahead of its cluster, too. But
    /// this member has not worked with that minor version yet, which it remembers across restarts.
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

    /// Runs as long as the session with `member`. Only the first session acts.
    pub(super) async fn restore_cluster_version(&self, consensus: &Handle, member: MemberId) -> Infallible {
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
        // This member may be replaying the time before a downgrade or an upgrade.
        consensus.read_barrier().await?;
        if let Some(ver) = self.version_to_restore(consensus) {
            tracing::info!(version = ver, "restoring the cluster version after a cancelled downgrade");
            consensus.propose(Kind::ClusterVersion(ClusterVersionSetRequest { ver }).into()).await?;
        }
        Ok(())
    }

    /// As in etcd, all members must be connected. An absent one may be downgraded already, and would crash on a higher
    /// cluster version.
    fn version_to_restore(&self, consensus: &Handle) -> Option<String> {
        let members = self.0.tables.members.now();
        let current = members.mixed().and_then(etcd_cluster_version)?;
        if members.downgrade().is_some() || self.only_follows_etcd() || consensus.progress().is_standby() {
            return None;
        }
        let mut versions = Vec::new();
        let needed = members.list().into_iter().filter(|member| !member.is_standby());
        for id in needed.map(|member| MemberId(member.id)).filter(|id| *id != self.0.member) {
            consensus.progress().connections.since(id)?;
            if let Some(session) = self.session(id) {
                let ReportedVersions { server, cluster } = &session.versions;
                versions.extend([etcd_cluster_version(server)?, etcd_cluster_version(cluster.as_ref()?)?]);
            }
        }
        versions.into_iter().min().filter(|lowest| *lowest > current)
    }
}
