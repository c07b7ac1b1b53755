//! Creates a data directory from a snapshot file. Every member of the new cluster is restored from the same file.

use std::fs;
use std::sync::Arc;

use super::Error;
use super::bootstrap::new_incarnation;
use super::open::{importer_at, membership_of};
use crate::base::ids::{LogIndex, LogPosition};
use crate::config::Config;
use crate::pipeline::consensus::{self, BEGINNING};
use crate::state::members::Membership;
use crate::state::snapshot::{IncomingSnapshot, ReceivedSnapshot};
use crate::storage::datadir::{self, MemberIdentity, Places};
use crate::storage::disk::RealDisk;
use crate::storage::wal::{Owner, Wal, WalOptions};

/// The log entry of a restored snapshot. It comes after the first entry of a new cluster. Otherwise a member that later
/// loses its store would start with an empty state.
pub(super) const RESTORED: LogPosition =
    LogPosition { index: LogIndex(BEGINNING.index.0 + 1), term: BEGINNING.term };

/// Creates the data directory of a configuration. `fill` writes the state into a store. The member's identity is
/// written last, so no server accepts an incomplete directory.
///
/// # Errors
/// Errors of `fill`; errors of the disk. The store and the log are removed then.
pub fn restore<E: From<Error>>(
    config: &Config,
    fill: impl FnOnce(IncomingSnapshot, LogPosition, &Membership) -> Result<ReceivedSnapshot, E>,
) -> Result<(), E> {
    let places = Places::of(&config.data_dir, config.wal_dir.as_deref());
    let is_new = !places.home.exists();
    let made = make(config, &places, fill);
    if made.is_err() {
        for folder in [if is_new { places.home } else { places.store() }, places.log] {
            if let Err(error) = fs::remove_dir_all(folder) {
                tracing::debug!(%error, "cannot remove an incomplete directory");
            }
        }
    }
    made
}

fn make<E: From<Error>>(
    config: &Config,
    places: &Places,
    fill: impl FnOnce(IncomingSnapshot, LogPosition, &Membership) -> Result<ReceivedSnapshot, E>,
) -> Result<(), E> {
    let (member, cluster) = (config.member.id, config.member.cluster_id);
    let members = config.member.initial.clone();
    places.create().and_then(|()| places.keep_etcd_out()).map_err(Error::DataDir)?;
    let disk = Arc::new(RealDisk::new(&places.log).map_err(Error::Log)?);
    let opened = Wal::open(disk, Owner { member, cluster }, WalOptions::default());
    let (mut wal, mut content) = opened.map_err(Error::Log)?;
    let importer = importer_at(&places.store())?;
    let incoming = importer.begin().map_err(|error| Error::Restore(error.to_string()))?;
    let received = fill(incoming, RESTORED, &membership_of(&members))?;
    consensus::restart_after(&mut wal, &mut content, RESTORED, || received.keep_files())
        .map_err(Error::Log)?;
    wal.close().map_err(Error::Log)?;
    let release = received.state.tables.needed_release();
    received.store_swap.staged_store.activate().map_err(Error::Store)?;
    let first = MemberIdentity {
        member,
        cluster,
        members,
        joins: false,
        has_log: true,
        incarnation: new_incarnation(),
    };
    datadir::complete_for(&places.home, &first, release).map_err(Error::DataDir)?;
    Ok(())
}
