//! Connects the continuous backup to the apply thread.

use std::path::absolute;

use super::ApplyStage;
use crate::archive::{Archive, Moment, records};
use crate::base::ids::ClusterId;
use crate::base::memory;
use crate::cluster::uploader::{Uploader, UploaderParts};
use crate::config::{BackupConfig, BackupLocation, Config};
use crate::pipeline::apply::Applier;
use crate::server::Error;

const MAX_MEMORY_BYTES: usize = 64 << 20;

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
    pub fn with_backup(mut self, backup: Option<CheckedBackup>, cluster: ClusterId) -> Result<Self, Error> {
        let Some(CheckedBackup { archive, config }) = backup else { return Ok(self) };
        let key = archive.key_id().unwrap_or("none");
        tracing::info!(to = %config.location, keep = ?config.keep, key, "starting the continuous backup");
        let (consensus, reader, metrics) =
            (self.consensus.clone(), self.applier.reader(), self.metrics.clone());
        let parts = UploaderParts { archive, keep: config.keep, cluster, consensus, reader, metrics };
        let memory = memory::part(32, MAX_MEMORY_BYTES);
        self.applier.keep_effects();
        self.backup = Some(Uploader::start(parts, moment(&self.applier), memory)?);
        Ok(self)
    }
}

/// The state of the applier now.
pub(super) fn moment(applier: &Applier) -> Moment {
    Moment::new(applier.position(), applier.revision(), records::now())
}
