//! Reads the flags of the continuous backup, and the `AWS_*` environment variables for S3. This module reads no files.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use super::values::Values;
use super::{Error, form};

/// The minimum `--backup-keep`. Each retention period needs a full backup, so with a shorter period the backup writer
/// would write nothing but full backups.
const MIN_RETENTION: Duration = Duration::from_secs(1);
const LOOKS_REMOTE: &str = "it looks like a remote location: use its mount path or s3://BUCKET/PREFIX. For \
     a local directory with this name, prefix it with ./";

/// Where and how this member backs up its cluster's changes.
#[derive(Clone, Debug)]
pub(crate) struct BackupConfig {
    pub location: BackupLocation,
    /// Describes unexpanded shell syntax, such as quotes, in the path of the backup directory. The path is used
    /// literally, so it probably misses the intended volume.
    pub shell_syntax: Option<&'static str>,
    /// How long each restore point is retained.
    pub retention: Duration,
    pub key_file: Option<PathBuf>,
    pub variables: AwsVariables,
}

/// Where a backup is stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum BackupLocation {
    Directory(PathBuf),
    /// A prefix in an S3 bucket. The prefix has no leading or trailing slash, and may be empty.
    S3 {
        bucket: String,
        prefix: String,
    },
}

/// The non-empty `AWS_*` environment variables. Some are secrets, so `Debug` prints only their names.
#[derive(Clone, Default)]
pub(crate) struct AwsVariables(pub BTreeMap<String, String>);

impl AwsVariables {
    pub fn from_env(env: &[(OsString, OsString)]) -> Self {
        // Values are trimmed, because a secret that was created from a file often ends with a line break.
        let texts = env.iter().filter_map(|(name, value)| Some((name.to_str()?, value.to_string_lossy())));
        let aws = texts.filter(|(name, value)| name.starts_with("AWS_") && !value.trim().is_empty());
        Self(aws.map(|(name, value)| (name.to_owned(), value.trim().to_owned())).collect())
    }
}

impl fmt::Debug for AwsVariables {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.0.keys()).finish()
    }
}

impl FromStr for BackupLocation {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        const FORMS: &str = "it must be a directory path or s3://BUCKET/PREFIX";
        let Some((scheme, rest)) = text.trim().split_once("://") else {
            // A mistyped S3 URL such as `s3:/bucket` must not become a local directory.
            let is_mistyped = text.trim().to_ascii_lowercase().starts_with("s3:");
            return if is_mistyped || text.is_empty() {
                Err(FORMS)
            } else {
                Ok(Self::Directory(text.into()))
            };
        };
        match scheme.to_ascii_lowercase().as_str() {
            "file" if rest.starts_with('/') => Ok(Self::Directory(rest.into())),
            "s3" => {
                let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
                let is_allowed = |letter: char| letter.is_ascii_alphanumeric() || "-._".contains(letter);
                if bucket.is_empty() || !bucket.chars().all(is_allowed) {
                    return Err("use s3://BUCKET/PREFIX, and set the endpoint in AWS_ENDPOINT_URL");
                }
                let parts: Vec<&str> = prefix.split('/').filter(|part| !part.is_empty()).collect();
                Ok(Self::S3 { bucket: bucket.to_owned(), prefix: parts.join("/") })
            }
            _ => Err(FORMS),
        }
    }
}

impl fmt::Display for BackupLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Directory(path) => path.display().fmt(f),
            Self::S3 { bucket, prefix } if prefix.is_empty() => write!(f, "s3://{bucket}"),
            Self::S3 { bucket, prefix } => write!(f, "s3://{bucket}/{prefix}"),
        }
    }
}

/// Reads the backup flags, or returns `None` without `--backup-to`. The caller fills in the `AWS_*` variables.
pub(super) fn build(values: &Values) -> Result<Option<BackupConfig>, Error> {
    let (to, keep, key_file) = ("backup-to", "backup-keep", "backup-key-file");
    if !values.is_given(to) {
        let is_used = |flag| flag == key_file && values.is_changed("restore-from");
        return match [keep, key_file].into_iter().find(|flag| values.is_changed(flag) && !is_used(*flag)) {
            Some(flag) => {
                Err(values.invalid(flag, format!("it requires {}", values.setting(flag).sibling(to))))
            }
            None => Ok(None),
        };
    }
    let (location, shell_syntax) =
        parse_backup_target(values.text(to)).map_err(|what| values.invalid(to, what))?;
    Ok(Some(BackupConfig {
        location,
        shell_syntax,
        retention: parse_retention(values.text(keep)).map_err(|what| values.invalid(keep, what))?,
        key_file: values.is_given(key_file).then(|| values.text(key_file).into()),
        variables: AwsVariables::default(),
    }))
}

/// Parses the location to which a backup is written. Also describes any unexpanded shell syntax in its path.
pub(crate) fn parse_backup_target(
    text: &str,
) -> Result<(BackupLocation, Option<&'static str>), &'static str> {
    let location = text.parse()?;
    // A remote location such as `user@host:/path` or `arn:aws:s3:::bucket` would otherwise be taken for a relative
    // path, and the backup would end up next to the data.
    if let BackupLocation::Directory(path) = &location
        && path.iter().next().is_some_and(|first| first.as_encoded_bytes().contains(&b':'))
    {
        return Err(LOOKS_REMOTE);
    }
    let is_literal = ["./", "file://"].iter().any(|start| text.starts_with(start));
    let is_checked = matches!(location, BackupLocation::Directory(_)) && !is_literal;
    Ok((location, form::shell_syntax(text).filter(|_| is_checked)))
}

pub(crate) fn parse_retention(text: &str) -> Result<Duration, &'static str> {
    let time = humantime::parse_duration(text.trim()).ok().filter(|time| *time >= MIN_RETENTION);
    let time = time.ok_or("it must be a duration such as 36h or 7d, and at least 1s")?;
    // Other backup programs read `3m` as months. Taking it for minutes would delete nearly all restore points.
    let number = text.trim().strip_suffix('m').and_then(|number| number.trim().parse::<f64>().ok());
    if number.is_some_and(|number| number < 60.0) {
        return Err("m may mean minutes or months; use min or months");
    }
    Ok(time)
}
