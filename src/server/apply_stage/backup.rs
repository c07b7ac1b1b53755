//! Connects the continuous backup to the apply thread.

use std::path::{Path, absolute};
use std::sync::Arc;

use super::ApplyStage;
use crate::backup::Archive;
use crate::base::memory;
use crate::cluster::backup_writer::{
    BackupStateFile, BackupWriter, BackupWriterParts, RecorderStart, ServerHost, UnsavedFile,
};
use crate::config::{BackupConfig, BackupLocation, Config};
use crate::server::Error;
use crate::storage::datadir::{self, DataDir, DataDirPaths, PathUse};

/// Upper limit for the backup writer's memory. At 30 MB of writes per second, it covers a backup destination that
/// stalls for several seconds.
const MAX_MEMORY_BYTES: usize = 256 << 20;

/// A continuous backup whose settings have been validated, ready to be started.
pub struct CheckedBackup {
    archive: Archive,
    config: BackupConfig,
    /// Hash of the cluster token and the initial peer URLs, which is recorded in each new backup timeline (the history
    /// of one cluster).
    initial_cluster_hash: u64,
    peer_urls: String,
}

impl CheckedBackup {
    /// Validates the backup settings, and returns `None` if no backup is configured. An unreachable target is not an
    /// error, because the server must be able to start without it.
    ///
    /// # Errors
    /// The key file or the settings of S3 are wrong, or a new backup's path includes shell syntax.
    pub fn of(server: &Config) -> Result<Option<Self>, Error> {
        let Some(config) = &server.backup else { return Ok(None) };
        check_shell_syntax(config, &server.data_dir)?;
        if let BackupLocation::Directory(directory) = &config.location
            && let (Ok(directory), Ok(data_dir)) = (absolute(directory), absolute(&server.data_dir))
            && directory.starts_with(data_dir)
        {
            tracing::warn!("the backup is inside the data directory and will be lost with it");
        }
        let opened = Archive::open(&config.location, config.key_file.as_deref(), &config.variables);
        let archive =
            opened.map_err(|error| Error::StartupRefused(format!("cannot use the backup: {error}")))?;
        // The peer URLs are used to detect a copied data directory. Normalize their scheme, so that enabling peer TLS
        // does not look like a copy.
        let mut urls: Vec<String> = server
            .member
            .advertise_peer_urls
            .iter()
            .map(|url| url.to_string().replacen("https:", "http:", 1))
            .collect();
        urls.sort_unstable();
        Ok(Some(Self {
            archive,
            config: config.clone(),
            initial_cluster_hash: server.member.cluster_id.0,
            peer_urls: urls.join(","),
        }))
    }
}

impl ApplyStage {
    /// Starts the backup writer, if a backup is configured.
    ///
    /// # Errors
    /// `Thread`.
    pub fn with_backup(mut self, backup: Option<CheckedBackup>, data_dir: &DataDir) -> Result<Self, Error> {
        let member_dir = DataDirPaths::of(data_dir.root(), None).member_dir;
        let unsaved = UnsavedFile::new(&member_dir, data_dir.incarnation().0);
        let Some(CheckedBackup { archive, config, initial_cluster_hash, peer_urls }) = backup else {
            unsaved.remove();
            return Ok(self);
        };
        let key = archive.key_id().unwrap_or("none");
        tracing::info!(to = %config.location, keep = ?config.retention, key, "starting the continuous backup");
        self.metrics.backup_path_has_shell_syntax.set(config.shell_syntax.is_some().into());
        let host = ServerHost {
            consensus: self.consensus.clone(),
            member: data_dir.member(),
            incarnation: data_dir.incarnation(),
            known: data_dir.known().clone(),
            state_file: BackupStateFile::new(&member_dir, &config.location.to_string(), &peer_urls),
        };
        let (position, revision) = (self.applier.position(), self.applier.revision());
        self.applier.start_recording_effects();
        let parts = BackupWriterParts {
            archive,
            retention: config.retention,
            cluster: data_dir.cluster(),
            lineage: host.state_file.lineage(initial_cluster_hash, data_dir.remembered().len()),
            host: Arc::new(host),
            reader: self.applier.reader(),
            metrics: self.metrics.clone(),
            start: RecorderStart { position, revision, replayed_through: self.replayed_through },
            memory: memory::part(32, MAX_MEMORY_BYTES),
        };
        self.observer.backup = Some(BackupWriter::start(parts, unsaved)?);
        Ok(self)
    }
}

/// Checks `--backup-to` for unexpanded shell syntax. A value such as `"/backup"` (with the quotes) or `$HOME/backup` is
/// a relative path, so in a container the backup would end up on the data volume. Startup fails only if neither the
/// member's data nor the backup directory exists yet, because an existing member or backup may already depend on that
/// path.
fn check_shell_syntax(config: &BackupConfig, data_dir: &Path) -> Result<(), Error> {
    let (BackupLocation::Directory(directory), Some(syntax)) = (&config.location, config.shell_syntax) else {
        return Ok(());
    };
    let path = datadir::full_path(directory);
    let escape = if directory.is_relative() { "./" } else { "file://" };
    let remedy = format!("correct the value, or prefix it with {escape} if this directory is intended");
    if PathUse::of(Path::new("."), data_dir) < PathUse::Leftovers
        && matches!(directory.try_exists(), Ok(false))
    {
        return Err(Error::StartupRefused(format!(
            "--backup-to includes {syntax}, so the backup would be written to {path}; {remedy}"
        )));
    }
    tracing::error!(
        path,
        hint = remedy,
        "--backup-to includes {syntax}, so the backup may not be on the intended volume"
    );
    Ok(())
}
