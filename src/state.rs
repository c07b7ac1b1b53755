//! The replicated state, which is the same on every member: the key space and the small tables.
//!
//! # Add a replicated table
//!
//! Follow `src/state/alarm.rs`. The compiler finds most places that need a change.
//!
//! 1. `proto/log.proto`: a message, and a field with the next number in `Command`.
//! 2. `src/storage.rs`: a variant of `Table`. It gets the next number in `src/storage/store/tables.rs` and the last place
//!    in `TABLES` of `src/state/snapshot/format.rs`. `src/tools/inspect.rs` prints it. To be backed up, it joins `TABLES`
//!    of `src/backup/records.rs`.
//! 3. `src/state/NAME.rs`: the table with `recover`, `rows` and `replace`. Add the module to this file.
//! 4. This file: a field of `Tables`. `needed_release` returns the release that the data requires.
//! 5. `src/state/command.rs`: name, `allowed_when_full`, `Outcome`. `src/pipeline/apply.rs`: the command.
//! 6. `src/tests/model`: the command in `programs.rs` and `naive.rs`, a comparison in `state_machine.rs`.
//!
//! Check: `cargo test --lib -- model::state_machine model::transfer`.

pub mod alarm;
pub mod auth;
pub mod command;
pub mod etcd_files;
pub mod lease;
pub mod members;
pub mod mvcc;
pub mod snapshot;

use std::sync::Arc;

use crate::base::ids::LogIndex;
use crate::base::version::{RELEASE_OF_MIXING, RELEASE_OF_SIZE, RELEASE_OF_USERS};
use crate::state::alarm::Alarms;
use crate::state::auth::Auth;
use crate::state::lease::Leases;
use crate::state::members::{Members, Membership};
use crate::state::mvcc::{Error, Keyspace, LeasedKeys, RecoveredIndex, RecoveredKeyspace};
use crate::storage::{self, Store, TableWrite};

/// The small tables. Only `apply` changes them. Cheap to clone; all clones share one state.
#[derive(Clone)]
pub struct Tables {
    pub leases: Leases,
    pub alarms: Alarms,
    pub members: Members,
    pub auth: Auth,
}

/// The data that is equal on all members after the same entry.
pub struct ReplicatedState {
    pub keyspace: Keyspace,
    pub tables: Tables,
}

impl Tables {
    /// The tables of a new cluster with these members.
    pub fn new(members: Membership) -> Self {
        Self {
            leases: Leases::default(),
            alarms: Alarms::default(),
            members: Members::new(members),
            auth: Auth::default(),
        }
    }

    /// All rows except those of the members, which a snapshot has separately.
    pub fn rows(&self) -> Vec<TableWrite> {
        [self.leases.rows(), self.alarms.rows(), self.auth.rows()].concat()
    }

    /// The rows that have changed since the last call. Rows of alarms are not included: `Alarms` returns them with each
    /// change.
    pub fn take_rows(&self) -> Vec<TableWrite> {
        let mut rows = self.leases.take_rows();
        rows.append(&mut self.members.take_rows());
        rows.append(&mut self.auth.take_rows());
        rows
    }

    /// The earliest release that supports everything in the tables.
    pub fn needed_release(&self) -> u32 {
        let members = self.members.now();
        if members.wanted_size().is_some() {
            return RELEASE_OF_SIZE;
        }
        if members.mixed().is_some() {
            return RELEASE_OF_MIXING;
        }
        if self.auth.now().is_used() || members.downgrade().is_some() { RELEASE_OF_USERS } else { 0 }
    }

    /// Begins the sums that members compare. The tables were loaded as of this entry.
    pub(crate) fn start_checksums(&self, index: LogIndex) {
        self.leases.start_checksums(index);
        self.auth.start_checksums(index);
    }

    /// Replaces all tables by those of a received snapshot, which the store already has.
    pub fn replace(&self, other: &Self) {
        self.leases.replace(&other.leases);
        self.alarms.replace(&other.alarms);
        self.members.replace(Membership::clone(&other.members.now()));
        self.auth.replace(&other.auth);
    }
}

impl ReplicatedState {
    /// Loads the state from a store. Also returns whether there is an unfinished compaction.
    ///
    /// # Errors
    /// Disk errors and damaged data.
    pub fn recover(store: Arc<dyn Store>) -> Result<(Self, bool), Error> {
        let recovered = Keyspace::recover(store.clone())?;
        Ok(Self::with_tables(recovered, &*store)?)
    }

    /// Same as `recover`, for a key space that is already recovered.
    ///
    /// # Errors
    /// Disk errors and damaged data.
    pub fn with_tables(
        recovered: RecoveredKeyspace,
        store: &dyn Store,
    ) -> Result<(Self, bool), storage::Error> {
        let RecoveredKeyspace { keyspace, attachments, compaction_is_open } = recovered;
        let leased_keys = LeasedKeys::from_attachments(&attachments);
        Self::from_index(RecoveredIndex { keyspace, leased_keys, compaction_is_open }, store)
    }

    /// See `with_tables`.
    pub(crate) fn from_index(
        index: RecoveredIndex,
        store: &dyn Store,
    ) -> Result<(Self, bool), storage::Error> {
        let RecoveredIndex { keyspace, leased_keys, compaction_is_open } = index;
        let tables = Tables {
            leases: Leases::with_keys(store, leased_keys)?,
            alarms: Alarms::recover(store)?,
            members: Members::new(Membership::of_store(store)?),
            auth: Auth::recover(store)?,
        };
        Ok((Self { keyspace, tables }, compaction_is_open))
    }
}
