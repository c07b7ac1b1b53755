//! Connects the continuous backup to the apply thread.

use std::path::absolute;
use std::sync::Arc;

use super::ApplyStage;
use crate::backup::Archive;
use crate::base::memory;
use crate::cluster::backup_writer::{
    BackupNoteFile, BackupWriter, BackupWriterParts, RecorderStart, ServerHost,
};
use crate::config::{BackupConfig, BackupLocation, Config};
use crate::server::Error;
use crate::storage::datadir::{DataDir, Places};

/// At 30 MB of writes a second, the buffer then bridges a target that stalls for some seconds.
const MAX_MEMORY_BYTES: usize = 256 << 20;

/// A backup whose settings are valid.
pub struct CheckedBackup {
    archive: Archive,
    config: BackupConfig,
}

impl CheckedBackup {
    /// `None` without a backup. A target that cannot be reached is no error, because the server must start without it.
    ///
    /// # Errors
    /// The key file or the settings of S3 are wrong.
    pub fn of(server: &Config) -> Result<Option<Self>, Error> {
        let Some(config) = &server.member.backup else { return Ok(None) };
        if let BackupLocation::Folder(folder) = &config.location
            && let (Ok(folder), Ok(data_dir)) = (absolute(folder), absolute(&server.data_dir))
            && folder.starts_with(data_dir)
        {
            tracing::warn!("the backup is within the data directory, and will be lost with it");
        }
        let opened = Archive::open(&config.location, config.key_file.as_deref(), &config.variables);
        let archive =
            opened.map_err(|error| Error::Stage { stage: "the backup", reason: error.to_string() })?;
        Ok(Some(Self { archive, config: config.clone() }))
    }
}

impl ApplyStage {
    /// Starts the backup, if there is one.
    ///
    /// # Errors
    /// `Thread`.
    pub fn with_backup(mut self, backup: Option<CheckedBackup>, data_dir: &DataDir) -> Result<Self, Error> {
        let Some(CheckedBackup { archive, config }) = backup else { return Ok(self) };
        let key = archive.key_id().unwrap_or("none");
        tracing::info!(to = %config.location, keep = ?config.keep, key, "starting the continuous backup");
        let host = ServerHost {
            consensus: self.consensus.clone(),
            member: data_dir.member(),
            incarnation: data_dir.incarnation(),
            known: data_dir.known().clone(),
            note: BackupNoteFile::new(&Places::of(data_dir.root(), None).home, &config.location.to_string()),
        };
        let (position, revision) = (self.applier.position(), self.applier.revision());
        self.applier.keep_effects();
        self.observer.backup = Some(BackupWriter::start(BackupWriterParts {
            archive,
            keep: config.keep,
            cluster: data_dir.cluster(),
            host: Arc::new(host),
            reader: self.applier.reader(),
            metrics: self.metrics.clone(),
            start: RecorderStart { position, revision, replayed_through: self.replayed_through },
            memory: memory::part(32, MAX_MEMORY_BYTES),
        })?);
        Ok(self)
    }
}
