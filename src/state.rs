//! The replicated state, which is the same on every member: the key space, and small tables for leases, alarms, members
//! and users.
//!
//! # Add a replicated table
//!
//! Use `src/state/alarm.rs` as a model. The compiler finds most of the code that must change.
//!
//! 1. `proto/log.proto`: add a message, and a field with the next number in `Command`.
//! 2. `src/storage.rs`: add a variant of `Table`. Give it the next number in `src/storage/store/tables.rs`, append it
//!    to `TABLES` in `src/state/snapshot/format.rs`, and print it in `src/tools/inspect.rs`. To back it up, add it to
//!    `TABLES` in `src/backup/records.rs`.
//! 3. `src/state/NAME.rs`: implement the table with `recover`, `rows` and `replace`. Declare the module in this file.
//! 4. This file: add a field to `Tables`, and make `needed_release` return the release that the data requires.
//! 5. `src/state/command.rs`: extend `name`, `allowed_when_full` and `Outcome`. Execute the command in
//!    `src/pipeline/apply.rs`.
//! 6. `src/tests/model`: add the command to `operations.rs` and `naive.rs`, and a comparison to `state_machine.rs`.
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
use crate::state::mvcc::{Error, Keyspace, LeasedKeys, RecoveredKeyspace};
use crate::storage::{self, Store, TableWrite};

/// All replicated state except the key space. Only `apply` changes it. Cheap to clone; all clones share one state.
#[derive(Clone)]
pub struct Tables {
    pub leases: Leases,
    pub alarms: Alarms,
    pub members: Members,
    pub auth: Auth,
}

/// The data that is identical on all members that have applied the same entry.
pub struct ReplicatedState {
    pub keyspace: Keyspace,
    pub tables: Tables,
}

impl Tables {
    /// Creates the tables of a new cluster with the given members.
    pub fn new(members: Membership) -> Self {
        Self {
            leases: Leases::default(),
            alarms: Alarms::default(),
            members: Members::new(members),
            auth: Auth::default(),
        }
    }

    /// Loads the tables from `store`, and checks that the lease of each key in `leased_keys` exists.
    pub(crate) fn recover(store: &dyn Store, leased_keys: LeasedKeys) -> Result<Self, storage::Error> {
        Ok(Self {
            leases: Leases::recover(store, leased_keys)?,
            alarms: Alarms::recover(store)?,
            members: Members::new(Membership::of_store(store)?),
            auth: Auth::recover(store)?,
        })
    }

    /// Returns the rows of all tables except the member table, which a snapshot stores separately.
    pub fn rows(&self) -> Vec<TableWrite> {
        [self.leases.rows(), self.alarms.rows(), self.auth.rows()].concat()
    }

    /// Returns the table rows that have changed since the last call. Alarm rows are not included, because each method
    /// that changes an alarm returns its rows directly.
    pub fn take_rows(&self) -> Vec<TableWrite> {
        let mut rows = self.leases.take_rows();
        rows.append(&mut self.members.take_rows());
        rows.append(&mut self.auth.take_rows());
        rows
    }

    /// Returns the earliest Decklog release that supports everything in the tables.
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

    /// Initializes the checksums of leases and users that members compare with each other. `index` is the last entry
    /// that the loaded tables include.
    pub(crate) fn start_checksums(&self, index: LogIndex) {
        self.leases.start_checksums(index);
        self.auth.start_checksums(index);
    }

    /// Replaces all tables with those of a received snapshot. Produces no changed rows, because the snapshot's store
    /// already has them.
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
    /// A disk error, or corrupt data.
    pub fn recover(store: Arc<dyn Store>) -> Result<(Self, bool), Error> {
        let recovered = Keyspace::recover(store.clone())?;
        Ok(Self::from_index(recovered, &*store)?)
    }

    /// Loads the tables from `store`, and combines them with a recovered key index. Also returns whether there is an
    /// unfinished compaction.
    pub(crate) fn from_index(
        index: RecoveredKeyspace,
        store: &dyn Store,
    ) -> Result<(Self, bool), storage::Error> {
        let RecoveredKeyspace { keyspace, leased_keys, compaction_is_open } = index;
        let tables = Tables::recover(store, leased_keys)?;
        Ok((Self { keyspace, tables }, compaction_is_open))
    }
}
