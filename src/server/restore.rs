//! Creates a data directory from a snapshot file. Every member of the new cluster is restored from the same file.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use super::Error;
use super::bootstrap::new_incarnation;
use super::open::{OpenedStore, importer_at, membership_of};
use crate::backup::{self, Archive, Replay, TimelineEnd};
use crate::base::ids::{FullRevision, LogIndex, LogPosition, Revision};
use crate::cluster::backup_writer::BackupNoteFile;
use crate::config::Config;
use crate::pipeline::consensus::{self, BEGINNING};
use crate::state::members::Membership;
use crate::state::mvcc::{bump_mark, meta_rows};
use crate::state::snapshot::{IncomingSnapshot, ReceivedSnapshot};
use crate::storage::datadir::{self, MemberIdentity, Places, RestoreMark, ServiceUser};
use crate::storage::disk::RealDisk;
use crate::storage::wal::{Owner, Wal, WalOptions};

/// The log entry of a restored snapshot. It comes after the first entry of a new cluster. Otherwise a member that later
/// loses its store would start with an empty state.
pub(super) const RESTORED: LogPosition =
    LogPosition { index: LogIndex(BEGINNING.index.0 + 1), term: BEGINNING.term };

/// Creates the data directory of a configuration. `fill` writes the state into a store. A mark is written first and the
/// member's identity last, so no server accepts an incomplete directory. Root gives the files to the directory's owner.
///
/// # Errors
/// Errors of `fill`; errors of the disk. The store and the log are removed then.
pub fn restore<E: From<Error>>(
    config: &Config,
    fill: impl FnOnce(IncomingSnapshot, LogPosition, &Membership) -> Result<ReceivedSnapshot, E>,
) -> Result<(), E> {
    restore_replacing(config, &[], fill)
}

/// The same for a cluster that takes the place of these timelines of a backup.
pub(crate) fn restore_replacing<E: From<Error>>(
    config: &Config,
    replaces: &[TimelineEnd],
    fill: impl FnOnce(IncomingSnapshot, LogPosition, &Membership) -> Result<ReceivedSnapshot, E>,
) -> Result<(), E> {
    let places = Places::of(&config.data_dir, config.wal_dir.as_deref());
    let user = ServiceUser::of(&places.root);
    let new_folders = [&places.log, &places.home].map(|folder| missing_above(folder)).concat();
    let is_log_new = !places.log.exists();
    let mark = RestoreMark::set(&places).map_err(Error::DataDir)?;
    if let Err(error) = make(config, &places, fill) {
        discard(&places, &mark, is_log_new, &new_folders);
        return Err(error);
    }
    if !replaces.is_empty()
        && let Err(error) = BackupNoteFile::note_restore(&places.home, replaces)
    {
        tracing::warn!(%error, "cannot record the origin of the data; the next restore will require choosing a restore point");
    }
    mark.remove().map_err(Error::DataDir)?;
    let mut own_folders = [&*places.home, &*places.log].into_iter().chain(new_folders);
    // The data is complete, and a server of root can use it. Another one refuses it, and names the remedy.
    if let Some(user) = user
        && let Err(error) = own_folders.try_for_each(|folder| user.give(folder))
    {
        tracing::warn!(%error, user = user.uid, "cannot change ownership of the restored files to match their directory");
    }
    Ok(())
}

/// Creates a temporary data directory, which the caller removes, also after an error. Its store stays open for
/// `start_with`, because reading all keys again would add a fifth to the time of the restore.
pub(crate) fn restore_temporary<E: From<Error>>(
    config: &Config,
    fill: impl FnOnce(IncomingSnapshot, LogPosition, &Membership) -> Result<ReceivedSnapshot, E>,
) -> Result<OpenedStore, E> {
    let places = Places::of(&config.data_dir, None);
    let mark = RestoreMark::set(&places).map_err(Error::DataDir)?;
    let store = make(config, &places, fill)?;
    mark.remove().map_err(Error::DataDir)?;
    Ok(store)
}

/// Fills a store with a state in a backup, at a raised revision. All earlier revisions count as compacted, so clients
/// must list again. `show` gets the number of keys so far.
pub(crate) fn fill_from_backup(
    (archive, replay, raised): (&Archive, &Replay, i64),
    mut store: IncomingSnapshot,
    position: LogPosition,
    members: &Membership,
    show: &dyn Fn(u64),
) -> Result<ReceivedSnapshot, backup::Error> {
    let (raised, mut done) = (Revision(raised), 0_u64);
    let rows = replay.rows().chain(meta_rows(raised, Some(raised), Some(raised))).chain(members.rows());
    store.begin_local(position, (raised, raised), rows.collect())?;
    archive.pairs(replay, &|_| true, &mut |change| {
        done += 1;
        if done.is_multiple_of(1024) {
            show(done);
        }
        Ok(store.add(change)?)
    })?;
    store.add(bump_mark(FullRevision::start_of(raised)))?;
    Ok(store.finish_local()?)
}

/// The folders above this one that do not exist yet, from the deepest.
fn missing_above(folder: &Path) -> Vec<&Path> {
    let is_missing = |path: &&Path| !path.as_os_str().is_empty() && path.symlink_metadata().is_err();
    folder.ancestors().skip(1).take_while(is_missing).collect()
}

/// Removes what a failed restore has created. The mark is in `home`, and goes after the data.
fn discard(places: &Places, mark: &RestoreMark, is_log_new: bool, new_folders: &[&Path]) {
    let mut removals = vec![fs::remove_dir_all(places.store()), RestoreMark::remove_log(places)];
    removals.extend(is_log_new.then(|| fs::remove_dir(&places.log)));
    if mark.owns_folder() {
        removals.push(fs::remove_dir_all(&places.home));
        removals.extend(new_folders.iter().map(fs::remove_dir));
    }
    for error in removals.into_iter().filter_map(Result::err) {
        tracing::debug!(%error, "cannot remove an incomplete directory");
    }
}

fn make<E: From<Error>>(
    config: &Config,
    places: &Places,
    fill: impl FnOnce(IncomingSnapshot, LogPosition, &Membership) -> Result<ReceivedSnapshot, E>,
) -> Result<OpenedStore, E> {
    let (member, cluster) = (config.member.id, config.member.cluster_id);
    let members = config.member.initial.clone();
    places.keep_etcd_out().map_err(Error::DataDir)?;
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
    super::startup::note_restore(config)?;
    datadir::complete_for(&places.home, &first, release).map_err(Error::DataDir)?;
    let ReceivedSnapshot { state, store_swap } = received;
    Ok(OpenedStore {
        store: store_swap.staged_store.store.clone(),
        state,
        compaction_is_open: store_swap.compaction_is_open,
    })
}
