//! The etcdutl commands that work on a stopped member's data directory: `defrag` and `migrate`.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use clap::Args;

use super::{Error, api_version, wait_until_free, warn};
use crate::pipeline::consensus::needed_snapshot;
use crate::state::mvcc::{self, Compaction, Recovery};
use crate::storage::datadir::{self, DataDirPaths};
use crate::storage::disk::RealDisk;
use crate::storage::salvage::list_names;
use crate::storage::wal::{Owner, Wal, WalOptions};
use crate::storage::{self, DiskStore, DiskStoreOptions, Store, StoreBatch};

/// How many bytes a defragmentation copies between two fsyncs.
const SLICE_BYTES: u64 = 4 << 20;

#[derive(Args)]
pub(super) struct MigrateOptions {
    /// Data directory (required).
    #[arg(long)]
    data_dir: Option<PathBuf>,
    /// etcd version, such as 3.7 (required).
    #[arg(long)]
    target_version: Option<String>,
    /// Applies only to etcd's bbolt directories. It cannot make a Decklog directory readable by etcd.
    #[arg(long)]
    force: bool,
}

/// Defragments a stopped member's store, as the Defragment RPC does on a running member. It can safely be interrupted
/// at any time.
pub(super) fn defragment(
    root: Option<PathBuf>,
    wal_dir: Option<&Path>,
    timeout: Duration,
) -> Result<(), Error> {
    let root = root.ok_or(Error::Required("\"data-dir\""))?;
    defragment_store(&root, wal_dir, timeout).map_err(|cause| Error::Defragment(root, Box::new(cause)))
}

fn defragment_store(root: &Path, wal_dir: Option<&Path>, timeout: Duration) -> Result<(), Error> {
    check(root)?;
    let paths = DataDirPaths::of(root, wal_dir);
    // Require the store's `CURRENT` file first, because opening a lost store would create an empty one in its place.
    let current = paths.store().join("CURRENT");
    let owner = current.metadata().map_err(|source| Error::Io(current, source))?.uid();
    if owner != rustix::process::geteuid().as_raw() {
        return Err(Error::OtherOwner(owner));
    }
    let _lock = wait_until_free(timeout, || match datadir::lock(&paths) {
        Err(datadir::Error::Locked { .. }) => Err(Error::InUse(root.to_owned())),
        locked => Ok(locked?),
    })?;
    if !list_names(&paths.wal_dir).iter().any(|name| name.ends_with(".wal")) {
        if wal_dir.is_some() {
            return Err(Error::NoWal(paths.wal_dir));
        }
        // Only warn about a missing WAL, because scripts written for etcd or earlier releases do not pass `--wal-dir`.
        warn(
            "nothing was defragmented, so deleted values remain on disk: the WAL is required to verify the \
             store, but is not in this directory; add the member's --wal-dir",
        );
        return Ok(());
    }
    let mut index = Recovery::default();
    let store: Arc<dyn Store> = Arc::new(open_complete_store(&paths, &mut index)?);
    let swept = sweep(index, &store);
    // Defragment even if finishing an earlier compaction failed on a full disk, because that may free the space that
    // the next attempt needs.
    if matches!(swept, Ok(()) | Err(mvcc::Error::Storage(storage::Error::Full { .. }))) {
        while store.defragment(SLICE_BYTES)? {}
        store.flush()?;
    }
    Ok(swept?)
}

/// Removes the values that a partial or interrupted compaction has left in the store.
fn sweep(index: Recovery, store: &Arc<dyn Store>) -> Result<(), mvcc::Error> {
    let recovered = index.finish(store.clone())?;
    if recovered.compaction_is_open {
        let mut compaction = Compaction::begin(&recovered.keyspace.reader());
        while compaction.step(usize::MAX)? {}
        store.write(&StoreBatch {
            applied: store.applied(),
            changes: Vec::new(),
            tables: compaction.finished()?,
        })?;
    }
    Ok(())
}

/// Opens the store, and fails unless it has applied all entries before the start of the WAL, as is checked at startup.
///
/// After corruption or a read error, a store may open at an older state. All newer values would then look unused, and a
/// defragmentation would erase them.
fn open_complete_store(paths: &DataDirPaths, index: &mut Recovery) -> Result<DiskStore, Error> {
    let identity = datadir::identity(&paths.root)?;
    let owner = Owner { member: identity.member, cluster: identity.cluster };
    let (_, wal) =
        Wal::open_unchanged(Arc::new(RealDisk::existing(&paths.wal_dir)), owner, WalOptions::default())?;
    let store = DiskStore::open_unchanged(
        &paths.store(),
        &DiskStoreOptions::default(),
        wal.begins_after,
        &mut |change| index.add(change),
    )?;
    if needed_snapshot(&wal).is_some_and(|needed| store.applied().index < needed.at_least) {
        return Err(Error::StoreBehind);
    }
    Ok(store)
}

/// Runs `etcdutl migrate`, which changes nothing, because a Decklog directory has only one storage version in etcd's
/// sense. Returns a message if the target is that version, and fails for any other.
pub(super) fn migrate(options: MigrateOptions) -> Result<String, Error> {
    let (root, target) = match (options.data_dir, options.target_version) {
        (Some(root), Some(target)) => (root, target),
        (Some(_), None) => return Err(Error::Required("\"target-version\"")),
        (None, Some(_)) => return Err(Error::Required("\"data-dir\"")),
        (None, None) => return Err(Error::Required("\"data-dir\", \"target-version\"")),
    };
    let Some((major, minor)) = target.split_once('.').filter(|(_, minor)| !minor.contains('.')) else {
        return Err(Error::VersionForm(target));
    };
    if (major.parse::<u64>()?, minor.parse::<u64>()?) < (3, 5) {
        return Err(Error::OldVersion(target));
    }
    check(&root)?;
    if target != api_version() {
        return Err(Error::NoOtherVersion(root));
    }
    Ok(format!("storage version up-to-date: {target}"))
}

pub(crate) fn is_decklog_dir(root: &Path) -> bool {
    DataDirPaths::of(root, None).identity().exists()
}

/// Fails unless `root` is a Decklog data directory that this release can read.
fn check(root: &Path) -> Result<(), Error> {
    if is_decklog_dir(root) {
        datadir::identity(root)?;
        return Ok(());
    }
    let database = root.join("member/snap/db");
    match database.try_exists() {
        Ok(true) => Err(Error::Bbolt(root.to_owned())),
        Ok(false) => Err(Error::Missing("stat", database)),
        Err(source) => Err(Error::Io(database, source)),
    }
}
