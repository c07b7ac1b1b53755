//! The flag with which the commands that read Kubernetes objects decrypt them.

use std::path::PathBuf;

use clap::Args;

use crate::kubernetes::{ConfigError, EncryptionKeys};

#[derive(Args)]
pub(crate) struct EncryptionArguments {
    /// Decrypt Kubernetes objects with the keys in this file of the API server.
    #[arg(long, value_name = "FILE")]
    encryption_provider_config: Option<PathBuf>,
}

impl EncryptionArguments {
    pub(crate) fn is_given(&self) -> bool {
        self.encryption_provider_config.is_some()
    }

    pub(crate) fn read(&self) -> Result<EncryptionKeys, ConfigError> {
        self.encryption_provider_config.as_deref().map_or(Ok(EncryptionKeys::default()), EncryptionKeys::read)
    }
}
