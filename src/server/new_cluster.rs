//! Guards the bootstrap of a new, empty cluster. A wrong path or a missing volume looks like a first startup, and the
//! empty cluster would pass every health check. Startup is therefore refused if the settings say that data exists, and
//! logs a warning if there is other data nearby.

use std::path::{PathBuf, absolute};
use std::time::Duration;

use tokio::sync::oneshot;

use super::{Error, bootstrap};
use crate::backup::Archive;
use crate::cluster::start::Wait;
use crate::config::{BackupConfig, BackupLocation, Config};
use crate::net::Tls;
use crate::storage::datadir::{self, DataDirPaths, MemberIdentity};

/// How long startup waits for the search for nearby data. A slower search logs its result later.
const SEARCH_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a first startup waits for the backup to be listed.
const BACKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// Refuses to bootstrap an empty cluster with `--take-over`, beside a backup that has data, or one level above a member.
/// With `--initial-cluster-state=auto`, the startup decision waits in these cases instead.
///
/// An initial member that starts late finds the backup that its peers have begun. It may start if they run its cluster,
/// because it then receives their data.
///
/// # Errors
/// `Stage` for the refusal. `DataDir` if the directory itself shows what is wrong.
pub(super) async fn check_no_data_expected(config: &Config, tls: &Tls) -> Result<(), Error> {
    if let Some(refusal) = nested_member_refusal(config) {
        return Err(Error::StartupRefused(refusal));
    }
    let refusal = match &config.backup {
        _ if config.take_over => Wait::NothingToTakeOver,
        Some(backup) if has_data(backup).await => Wait::BackupHasData(backup.location.to_string()),
        _ => return Ok(()),
    };
    datadir::check_first_start(config)?;
    if bootstrap::peers_run_cluster(config, tls).await {
        return Ok(());
    }
    Err(Error::StartupRefused(format!("{} holds no member, and {refusal}", data_dir(config).display())))
}

/// Returns why no empty cluster may start, if a subdirectory of the data directory holds a member. That is the result of
/// a volume that is mounted one level too high, or of a shortened `--data-dir`. `--take-over` has its own refusal.
pub(super) fn nested_member_refusal(config: &Config) -> Option<String> {
    let data_dir = data_dir(config);
    let nested = DataDirPaths::of(&data_dir, None).nested_member().filter(|_| !config.take_over)?;
    Some(format!(
        "the subdirectory {} holds a member; set --data-dir to it, or move it out of {} to bootstrap an empty cluster",
        nested.display(),
        data_dir.display()
    ))
}

/// Logs that a new cluster is being bootstrapped, and searches for existing data that the operator may have meant to
/// use. Call this after creating the data directory.
pub(super) async fn log_bootstrap(config: &Config, identity: MemberIdentity) {
    let data_dir = data_dir(config);
    tracing::info!(data_dir = %data_dir.display(), "beginning a new, empty cluster");
    let paths = DataDirPaths::of(&data_dir, config.wal_dir.as_deref());
    let backup_dir = config.backup.as_ref().and_then(|backup| match &backup.location {
        BackupLocation::Directory(dir) => Some(dir.clone()),
        BackupLocation::S3 { .. } => None,
    });
    let search = move || warn_about_files(&paths, &identity, backup_dir);
    if let Err(error) = in_background(SEARCH_TIMEOUT, search).await {
        tracing::debug!(error, "startup continues without the search for nearby data");
    }
}

fn data_dir(config: &Config) -> PathBuf {
    absolute(&config.data_dir).unwrap_or_else(|_no_working_directory| config.data_dir.clone())
}

/// Returns whether the backup is known to have data. An outage of the target must not keep a server from starting, so a
/// backup that cannot be listed only causes a warning.
async fn has_data(backup: &BackupConfig) -> bool {
    let BackupConfig { location, variables, .. } = backup.clone();
    let list = move || {
        let timelines = Archive::open(&location, None, &variables).and_then(|archive| archive.timelines());
        timelines.map(|timelines| !timelines.is_empty()).map_err(|error| error.to_string())
    };
    in_background(BACKUP_TIMEOUT, list).await.and_then(|listed| listed).unwrap_or_else(|error| {
        tracing::warn!(error, "cannot check whether the backup has data that this empty member lacks");
        false
    })
}

/// Runs `work` on a detached thread, and waits at most `timeout` for its result. The server never joins that thread, so
/// a hanging file system cannot delay its exit.
async fn in_background<T: Send + 'static>(
    timeout: Duration,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, String> {
    let (sender, result) = oneshot::channel();
    let thread = std::thread::Builder::new().name("nearby".to_owned());
    thread.spawn(move || drop(sender.send(work()))).map_err(|error| error.to_string())?;
    let received = tokio::time::timeout(timeout, result).await.map_err(|elapsed| elapsed.to_string())?;
    received.map_err(|error| error.to_string())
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
