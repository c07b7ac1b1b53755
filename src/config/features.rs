//! Reads the settings of features unrelated to membership: backup, telemetry, the console and limits.

use std::sync::Arc;
use std::time::Duration;

use super::values::Values;
use super::{BackupConfig, Error, NamedFile, RestoreConfig, TelemetryConfig};
use crate::base::prefix_quota::PrefixQuotas;

/// The settings of optional features. Add new settings here: library users construct `Config` field by field, so it
/// cannot get another field. For the same reason, this struct is stored in `MemberConfig`.
#[derive(Clone, Debug)]
pub(crate) struct FeatureConfig {
    pub backup: Option<BackupConfig>,
    pub restore: RestoreConfig,
    pub telemetry: TelemetryConfig,
    /// The memory limit in bytes. `None` means the container's limit or the machine's memory.
    pub memory_limit: Option<u64>,
    pub serves_ui: bool,
    /// If set, the metrics report storage usage and load for each child of this key prefix (`--metrics-prefix`).
    pub metrics_prefix: Option<String>,
    pub clears_nospace_alarm: bool,
    pub prefix_quotas: Option<Arc<PrefixQuotas>>,
    /// How much history `--compact-when-full` retains.
    pub retention_when_full: Option<Duration>,
    pub root_password_file: Option<NamedFile>,
    /// Set only when `decklog open` runs the server on a temporary copy of a snapshot or restore point. No flag sets
    /// this field.
    pub copy: Option<CopyAccess>,
}

/// Whether clients may change keys and leases in the temporary copy of a snapshot or restore point that `decklog open`
/// serves.
#[derive(Clone, Copy, Debug)]
pub(crate) enum CopyAccess {
    ReadOnly,
    Writable,
}

pub(super) fn build(values: &Values) -> Result<FeatureConfig, Error> {
    Ok(FeatureConfig {
        backup: super::backup::build(values)?,
        restore: super::restore::build(values)?,
        telemetry: super::telemetry::build(values)?,
        memory_limit: memory_limit(values)?,
        serves_ui: serves_ui(values)?,
        metrics_prefix: Some(values.text("metrics-prefix").to_owned()).filter(|prefix| !prefix.is_empty()),
        clears_nospace_alarm: values.bool("clear-nospace-alarm"),
        prefix_quotas: super::quotas::prefix_quotas(values)?,
        retention_when_full: super::quotas::retention_when_full(values)?,
        root_password_file: super::auth::root_password_file(values),
        copy: None,
    })
}

fn serves_ui(values: &Values) -> Result<bool, Error> {
    const FLAG: &str = "enable-grpc-gateway";
    if values.bool("enable-ui") && !values.bool(FLAG) {
        return Err(
            values.invalid(FLAG, "the console requires the JSON gateway; enable it, or use decklog ui")
        );
    }
    Ok(values.bool("enable-ui"))
}

fn memory_limit(values: &Values) -> Result<Option<u64>, Error> {
    const FLAG: &str = "memory-limit";
    const MIN_BYTES: u64 = 64 << 20;
    match super::size::parse(values.text(FLAG)) {
        Some(0) => Ok(None),
        Some(bytes @ MIN_BYTES..) => Ok(Some(bytes)),
        Some(_) => {
            Err(values.invalid(FLAG, "it must be at least 64MiB; a number without a unit means bytes"))
        }
        None if values.text(FLAG).trim().is_empty() => Ok(None),
        None => Err(values.invalid(FLAG, "it must be an amount of memory, such as 512MiB or 2GB")),
    }
}
