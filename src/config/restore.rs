//! Reads the flags that select the data from which the initial members bootstrap a cluster. This module reads no files.

use std::path::PathBuf;

use super::values::Values;
use super::{AwsVariables, BackupLocation, Error, auto};

const FROM_BACKUP: &str = "restore-from-backup";
const ACCEPT: &str = "accept-restore";
const EXPECT: &str = "expect-data";
const FROM: &str = "restore-from";
const POINT: &str = "restore-point";
const TO: &str = "backup-to";

#[derive(Clone, Debug)]
pub(crate) struct RestoreConfig {
    /// Whether to restore the latest restore point in `--backup-to` (`--restore-from-backup`). If it is uncertain which
    /// restore point is the right one, none is restored automatically.
    pub restores_latest: bool,
    /// Whether the initial members refuse to bootstrap an empty cluster (`--expect-data`).
    pub expects_data: bool,
    /// The confirmation code given with `--accept-restore`, which selects the restore point for empty initial members.
    pub code: Option<String>,
    pub source: Option<RestoreSource>,
}

/// The source given with `--restore-from`: another cluster's backup, which is never written to, or a snapshot file.
#[derive(Clone, Debug)]
pub(crate) struct RestoreSource {
    pub location: BackupLocation,
    pub point: Option<String>,
    pub key_file: Option<PathBuf>,
    pub variables: AwsVariables,
}

/// Reads the restore flags. The caller fills in the `AWS_*` variables.
pub(super) fn build(values: &Values) -> Result<RestoreConfig, Error> {
    let given = |flag| Some(values.text(flag).trim().to_ascii_lowercase()).filter(|text| !text.is_empty());
    for (flag, needed) in [(FROM_BACKUP, TO), (ACCEPT, TO), (EXPECT, EXPECT), (FROM, FROM), (POINT, FROM)] {
        let name = |other| values.setting(flag).sibling(other);
        if values.is_changed(flag) && !auto::is_enabled(values) {
            return Err(values.invalid(flag, format!("it requires {}=auto", name("initial-cluster-state"))));
        }
        if values.is_changed(flag) && !values.is_given(needed) {
            return Err(values.invalid(flag, format!("it requires {}", name(needed))));
        }
    }
    let (code, point) = (given(ACCEPT), given(POINT));
    if code.as_deref().is_some_and(|code| !is_code(code)) {
        let remedy =
            "copy it from the log or from decklog restore --dry-run; it looks like 1-9-7-2000000000:0123abcd";
        return Err(values.invalid(ACCEPT, remedy));
    }
    if point.as_deref().is_some_and(|point| !is_point(point)) {
        return Err(
            values.invalid(POINT, "copy it from decklog restore --dry-run; it looks like 1-9-7-2000000000")
        );
    }
    let source = values.is_changed(FROM).then(|| source(values, point)).transpose()?;
    Ok(RestoreConfig {
        restores_latest: values.bool(FROM_BACKUP),
        expects_data: values.bool(EXPECT),
        code,
        source,
    })
}

fn source(values: &Values, point: Option<String>) -> Result<RestoreSource, Error> {
    let location: BackupLocation = values.text(FROM).parse().map_err(|what| values.invalid(FROM, what))?;
    if values.text(TO).parse().as_ref() == Ok(&location) {
        let [to, from_backup] = [TO, FROM_BACKUP].map(|other| values.setting(FROM).sibling(other));
        let remedy = format!(
            "a drill requires a different {to}, or none; to restore this cluster's backup, use {from_backup}"
        );
        return Err(values.invalid(FROM, remedy));
    }
    let key_file = values.is_given("backup-key-file").then(|| values.text("backup-key-file").into());
    Ok(RestoreSource { location, point, key_file, variables: AwsVariables::default() })
}

fn is_code(text: &str) -> bool {
    text.split_once(':').is_some_and(|(subject, digits)| {
        (subject == "source" || is_point(subject))
            && digits.len() == 8
            && digits.bytes().all(|digit| digit.is_ascii_hexdigit())
    })
}

fn is_point(text: &str) -> bool {
    let numbers: Result<Vec<i64>, _> = text.split('-').map(str::parse).collect();
    matches!(numbers.as_deref(), Ok([_, _, revision, start_revision]) if revision < start_revision)
}
