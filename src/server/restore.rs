//! Creates a data directory from a snapshot file. Every member of the new cluster is restored from the same file.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use super::Error;
use super::bootstrap::new_incarnation;
use super::open::{importer_at, membership_of};
use crate::config::Config;
use crate::consensus::{self, BEGINNING};
use crate::datadir::{self, MemberIdentity};
use crate::ids::{LogIndex, LogPosition};
use crate::members::Membership;
use crate::snapshot::{IncomingSnapshot, ReceivedSnapshot};
use crate::storage::disk::RealDisk;
use crate::storage::wal::{Owner, Wal, WalOptions};

/// The log entry of a restored snapshot. It comes after the first entry of a new cluster. Otherwise a member that later
/// loses its store would start with an empty state.
const RESTORED: LogPosition = LogPosition { index: LogIndex(BEGINNING.index.0 + 1), term: BEGINNING.term };

/// Creates the data directory of a configuration. `fill` writes the state into a store. The member's identity is
/// written last, so no server accepts an incomplete directory.
///
/// # Errors
/// Errors of `fill`; errors of the disk. The store and the log are removed then.
pub fn restore<E: From<Error>>(
    config: &Config,
    fill: impl FnOnce(IncomingSnapshot, LogPosition, &Membership) -> Result<ReceivedSnapshot, E>,
) -> Result<(), E> {
    let root = &config.data_dir;
    let log = config.wal_dir.clone().unwrap_or_else(|| root.join(datadir::LOG));
    let made = make(config, &log, fill);
    if made.is_err() {
        for folder in [&root.join(datadir::STORE), &log] {
            if let Err(error) = fs::remove_dir_all(folder) {
                tracing::debug!(%error, "cannot remove an incomplete directory");
            }
        }
    }
    made
}

fn make<E: From<Error>>(
    config: &Config,
    log: &Path,
    fill: impl FnOnce(IncomingSnapshot, LogPosition, &Membership) -> Result<ReceivedSnapshot, E>,
) -> Result<(), E> {
    let (member, cluster) = (config.member.id, config.member.cluster_id);
    let members = config.member.initial.clone();
    let disk = Arc::new(RealDisk::new(log).map_err(Error::Log)?);
    let opened = Wal::open(disk, Owner { member, cluster }, WalOptions::default());
    let (mut wal, mut content) = opened.map_err(Error::Log)?;
    let importer = importer_at(&config.data_dir.join(datadir::STORE))?;
    let incoming = importer.begin().map_err(|error| Error::Restore(error.to_string()))?;
    let received = fill(incoming, RESTORED, &membership_of(&members))?;
    consensus::restart_after(&mut wal, &mut content, RESTORED, || received.keep_files())
        .map_err(Error::Log)?;
    wal.close().map_err(Error::Log)?;
    let is_newest = received.state.tables.needed_release() > 0;
    received.store_swap.staged_store.activate().map_err(Error::Store)?;
    let first = MemberIdentity {
        member,
        cluster,
        members,
        joins: false,
        has_log: true,
        incarnation: new_incarnation(),
    };
    datadir::complete(&config.data_dir, &first, is_newest).map_err(Error::DataDir)?;
    Ok(())
}
