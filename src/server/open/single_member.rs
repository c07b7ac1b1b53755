//! Forced recovery: turns this member into a single-member cluster that keeps its data. If the WAL is lost, the data is
//! whatever the store holds.

use super::{OpenedLog, OpenedStore};
use crate::base::ids::{FullRevision, LogIndex, LogPosition, MemberId, Revision, Term};
use crate::config::Config;
use crate::pipeline::apply::{Applier, Unobserved};
use crate::pipeline::consensus;
use crate::server::Error;
use crate::server::bootstrap::{new_incarnation, to_initial_member};
use crate::server::convert::etcd_settings;
use crate::state::command::MemberChange;
use crate::state::members::{Membership, SIZE_KEY};
use crate::state::mvcc::{bump_marker, meta_rows};
use crate::storage::datadir::{self, DataDir};
use crate::storage::wal::HardState;
use crate::storage::{DiskStore, DiskStoreOptions, Store, StoreBatch, Table, TableWrite};
use crate::wire::etcdserverpb::Member;
use crate::wire::log::member_change::Kind as Change;

/// Checks that the store holds data before a new WAL replaces a lost one. With an empty store, the recovery would
/// produce an empty cluster.
///
/// # Errors
/// `DataDir` when the store is empty; `Store`.
pub fn check_store_has_data(data_dir: &DataDir) -> Result<(), Error> {
    let store_path = data_dir.store();
    let open =
        || DiskStore::open_unchanged(&store_path, &DiskStoreOptions::for_this_machine(), None, &mut |_| {});
    let has_state = store_path.exists() && open()?.applied().index > LogIndex(0);
    let path = data_dir.log().display().to_string();
    if has_state { Ok(()) } else { Err(datadir::Error::LogGone { path }.into()) }
}

impl OpenedLog {
    /// Implements `--force-new-cluster`: removes all other members from the cluster. The change is durable in the WAL
    /// when this function returns.
    ///
    /// # Errors
    /// `DataDir`, `Log`, `Consensus`.
    pub fn force_new_cluster(&mut self, opened: &OpenedStore) -> Result<(), Error> {
        tracing::warn!(
            "removing all other members, because --force-new-cluster is set; remove the flag before the next start"
        );
        let (local_id, applied, members) = self.prepare_single_member(opened)?;
        Ok(consensus::force_new_cluster(&mut self.wal, &mut self.content, applied, members, local_id)?)
    }

    /// Implements `--continue-alone` under `--initial-cluster-state=auto`: removes all other members, sets this
    /// member's peer URLs to `urls`, and bumps the revision to `start_revision`. All earlier revisions count as
    /// compacted, so clients must list their keys again.
    ///
    /// The result is written directly to the store, and the WAL restarts after it. Members that join later thus receive
    /// it in a snapshot, which every release can read. The function is safe to repeat after a crash.
    pub fn continue_alone(
        &mut self,
        config: &Config,
        opened: OpenedStore,
        (start_revision, urls): (Revision, Vec<String>),
    ) -> Result<(), Error> {
        tracing::warn!(revision = start_revision.0, "removing all other members and bumping the revision");
        let (local, applied, members) = self.prepare_single_member(&opened)?;
        consensus::continue_alone(&mut self.wal, &mut self.content, applied, members, local)?;
        let failed = |reason| Error::Stage { stage: "continuing as a single-member cluster", reason };
        let (store, members) = (opened.store, opened.state.tables.members.clone());
        let mut applier =
            Applier::new(opened.state, applied).with_etcd(etcd_settings(config, &self.data_dir.store()));
        for entry in &self.content.entries {
            let position = LogPosition { index: LogIndex(entry.index), term: Term(entry.term) };
            let outcome = applier.apply_without_caller(position, &entry.data, &mut Unobserved);
            outcome.map_err(|error| failed(error.to_string()))?;
        }
        self.data_dir.format().raise(applier.needed_release())?;
        store.write(&applier.publish().store_batch)?;

        let mut members = Membership::clone(&members.now());
        let kind = Some(Change::Update(Member { id: local.0, peer_ur_ls: urls, ..Member::default() }));
        members
            .apply(&MemberChange { kind, max_learners: None, rejoins: false })
            .map_err(|why| failed(why.to_string()))?;
        let applied = applier.position();
        if applier.revision() < start_revision {
            let mut tables = [meta_rows(start_revision, Some(start_revision), None), members.rows()].concat();
            // Clear the desired cluster size if this member was a standby (a permanent learner), the only kind of
            // member with a name but no client URL. That size refers to the names of the lost voters. It could get this
            // member removed, and keep new members at its site from joining.
            if members.get(local).is_some_and(|local| !local.name.is_empty() && local.client_ur_ls.is_empty())
            {
                tables.retain(|row| row.table != Table::Member || row.key != SIZE_KEY);
                tables.push(TableWrite { table: Table::Member, key: SIZE_KEY.into(), value: None });
            }
            store.write(&StoreBatch {
                applied,
                changes: vec![bump_marker(FullRevision::start_of(start_revision))],
                tables,
            })?;
        }
        store.flush()?;
        consensus::begin_after(&mut self.wal, &mut self.content, applied).map_err(Error::from_wal)?;
        Ok(self.data_dir.known().set_members(members.list().iter().map(to_initial_member).collect())?)
    }

    fn prepare_single_member(
        &mut self,
        opened: &OpenedStore,
    ) -> Result<(MemberId, LogPosition, Membership), Error> {
        let local_id = self.data_dir.member();
        // Forget the other members. Their data may diverge from here on, so no later startup may fetch a snapshot from
        // them.
        let remembered = self.data_dir.remembered().into_iter().filter(|member| member.id == local_id);
        self.data_dir.known().set_members(remembered.collect())?;
        // Reset the vote file (a second record of this member's last raft vote), so that startup accepts a WAL that
        // lacks the recorded vote. That vote only mattered for an election in the old cluster.
        let votes = self.data_dir.vote_file();
        if votes.read().is_some() {
            votes.write(0)?;
        }
        let applied = opened.store.applied();
        if self.content.hard_state == HardState::default() && applied.index > LogIndex(0) {
            self.start_wal_after_store(opened)?;
        }
        Ok((local_id, applied, Membership::clone(&opened.state.tables.members.now())))
    }

    /// Starts a new WAL after the store's last applied entry. The member's votes were lost with the old WAL, so the
    /// data directory gets a new incarnation (random ID), which shows peers that they cannot rely on those votes.
    fn start_wal_after_store(&mut self, opened: &OpenedStore) -> Result<(), Error> {
        let applied = opened.store.applied();
        self.data_dir.set_incarnation(new_incarnation())?;
        consensus::restart_after(&mut self.wal, &mut self.content, applied, || ())
            .map_err(Error::from_wal)?;
        tracing::warn!(
            index = applied.index.0,
            revision = opened.state.keyspace.revision().0,
            "the WAL was missing, so a new one was created; acknowledged writes after this revision are lost"
        );
        Ok(())
    }
}
