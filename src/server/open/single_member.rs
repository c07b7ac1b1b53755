//! `--force-new-cluster`: turns this member into a cluster of one that keeps its data. Without a log, the data is what
//! the store holds.

use super::{OpenedLog, OpenedStore};
use crate::base::ids::{LogIndex, LogPosition, MemberId};
use crate::pipeline::consensus;
use crate::server::Error;
use crate::server::bootstrap::new_incarnation;
use crate::state::members::Membership;
use crate::storage::datadir::{self, DataDir};
use crate::storage::wal::HardState;
use crate::storage::{DiskStore, DiskStoreOptions, Store};

/// Checks that the store holds data before a new log replaces a lost one. Otherwise the result would be an empty
/// cluster.
///
/// # Errors
/// `DataDir` when the store is empty; `Store`.
pub fn check_without_log(data_dir: &DataDir) -> Result<(), Error> {
    let place = data_dir.store();
    let has_state = place.exists()
        && DiskStore::open(&place, &DiskStoreOptions::for_this_machine())?.applied().index > LogIndex(0);
    let path = data_dir.log().display().to_string();
    if has_state { Ok(()) } else { Err(datadir::Error::LogGone { path }.into()) }
}

impl OpenedLog {
    /// Drops all other members from the cluster. This is durable in the log when the function returns.
    ///
    /// # Errors
    /// `DataDir`, `Log`, `Consensus`.
    pub(super) fn force_new_cluster(&mut self, opened: &OpenedStore) -> Result<(), Error> {
        tracing::warn!(
            "removing all other members, because --force-new-cluster is set; remove the flag before the next start"
        );
        let (own, applied, members) = self.prepare_to_be_alone(opened)?;
        Ok(consensus::force_new_cluster(&mut self.wal, &mut self.content, applied, members, own)?)
    }

    /// The same for `--continue-alone`.
    pub(super) fn continue_alone(&mut self, opened: &OpenedStore) -> Result<(), Error> {
        tracing::warn!("removing all other members, because --continue-alone has the code of this member");
        let (own, applied, members) = self.prepare_to_be_alone(opened)?;
        Ok(consensus::continue_alone(&mut self.wal, &mut self.content, applied, members, own)?)
    }

    fn prepare_to_be_alone(
        &mut self,
        opened: &OpenedStore,
    ) -> Result<(MemberId, LogPosition, Membership), Error> {
        let own = self.data_dir.member();
        // From now on, the data of the other members may differ. So no later start may ask them for a snapshot.
        let remembered = self.data_dir.remembered().into_iter().filter(|member| member.id == own);
        self.data_dir.known().set_members(remembered.collect())?;
        let applied = opened.store.applied();
        if self.content.hard_state == HardState::default() && applied.index > LogIndex(0) {
            self.begin_log_after_store(opened)?;
        }
        Ok((own, applied, Membership::clone(&opened.state.tables.members.now())))
    }

    /// The member's votes were lost with the log. A new incarnation number tells the others not to rely on them.
    fn begin_log_after_store(&mut self, opened: &OpenedStore) -> Result<(), Error> {
        let applied = opened.store.applied();
        self.data_dir.set_incarnation(new_incarnation())?;
        consensus::restart_after(&mut self.wal, &mut self.content, applied, || ()).map_err(Error::of_log)?;
        tracing::warn!(
            index = applied.index.0,
            revision = opened.state.keyspace.revision().0,
            "the raft log was gone, so a new one was created; acknowledged writes after this revision are lost"
        );
        Ok(())
    }
}
