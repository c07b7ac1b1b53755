//! Logs that a new, empty cluster is being bootstrapped, and warns if there is existing data nearby. A wrong path or a
//! missing volume looks like a first startup, and the empty cluster passes every health check.

use std::path::{PathBuf, absolute};
use std::time::Duration;

use tokio::sync::oneshot;

use crate::backup::Archive;
use crate::config::{BackupConfig, BackupLocation, Config};
use crate::storage::datadir::{self, DataDirPaths, MemberIdentity};

/// How long startup waits for the searches for existing data. A slower search logs its result later.
const MAX_WAIT: Duration = Duration::from_millis(500);

/// Logs that a new cluster is being bootstrapped, and searches for existing data that the operator may have meant to
/// use. Call this after creating the data directory, and before this member writes to its backup.
pub(super) async fn log_bootstrap(config: &Config, identity: MemberIdentity) {
    let data_dir = absolute(&config.data_dir).unwrap_or_else(|_no_working_directory| config.data_dir.clone());
    tracing::info!(data_dir = %data_dir.display(), "beginning a new, empty cluster");
    let paths = DataDirPaths::of(&data_dir, config.wal_dir.as_deref());
    let backup = config.member.features.backup.clone();
    let backup_dir = backup.as_ref().and_then(|backup| match &backup.location {
        BackupLocation::Directory(dir) => Some(dir.clone()),
        BackupLocation::S3 { .. } => None,
    });
    let searches = [
        in_background(move || warn_about_files(&paths, &identity, backup_dir)),
        in_background(move || backup.iter().for_each(warn_about_backup)),
    ];
    if tokio::time::timeout(MAX_WAIT, futures_util::future::join_all(searches)).await.is_err() {
        tracing::debug!("still searching for nearby data; startup continues");
    }
}

/// Runs `search` on a detached thread, which the server never joins. The receiver completes when the search has
/// finished or could not start.
fn in_background(search: impl FnOnce() + Send + 'static) -> oneshot::Receiver<()> {
    let (running, finished) = oneshot::channel();
    let spawned = std::thread::Builder::new().name("nearby".to_owned()).spawn(move || {
        search();
        drop(running);
    });
    if let Err(error) = spawned {
        tracing::debug!(%error, "cannot search for nearby data");
    }
    finished
}

fn warn_about_files(paths: &DataDirPaths, identity: &MemberIdentity, backup_dir: Option<PathBuf>) {
    let found = datadir::find_nearby(paths, identity, backup_dir.as_deref());
    if !found.is_empty() {
        tracing::warn!(
            data_dir = %paths.root.display(),
            found = found.iter().map(ToString::to_string).collect::<Vec<_>>().join("; "),
            hint = "if that data belongs to this cluster, stop the server before clients write. Then correct \
                    --data-dir or the volume, or restore the data",
            "bootstrapping a new, empty cluster, although there is data nearby"
        );
    }
}

/// Warns if the configured backup already has data. An inaccessible backup target causes no warning here, because the
/// backup writer reports it.
fn warn_about_backup(BackupConfig { location, variables, .. }: &BackupConfig) {
    match Archive::open(location, None, variables).and_then(|archive| archive.timelines()) {
        Ok(timelines) if timelines.is_empty() => {}
        Ok(timelines) => tracing::warn!(
            backup = %location,
            timelines = timelines.len(),
            hint = "unless another member of this new cluster has just started that backup, stop the \
                 server before clients write. Then correct --data-dir or the volume, or run decklog \
                 restore",
            "bootstrapping a new, empty cluster, although its backup already has data"
        ),
        Err(error) => tracing::debug!(%error, "cannot check the backup for existing data"),
    }
}
