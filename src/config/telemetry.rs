//! Reads the flags for slow request warnings, log rotation, distributed tracing and the audit log. This module reads no
//! files.

use std::path::absolute;
use std::time::Duration;

use serde_json::{Map, Value};

use super::values::Values;
use super::{Error, endpoint_url};

const DEFAULT_SLOW_REQUEST: Duration = Duration::from_millis(300);
const DEFAULT_FILE_MEBIBYTES: u64 = 100;
const MAX_SAMPLING_RATE: u64 = 1_000_000;

const ROTATION: &str = "enable-log-rotation";
const ROTATION_JSON: &str = "log-rotation-config-json";
/// The JSON fields of lumberjack, the library that rotates etcd's log files.
const ROTATION_FIELDS: [&str; 5] = ["maxsize", "maxage", "maxbackups", "localtime", "compress"];
const TRACING: &str = "enable-distributed-tracing";
const ADDRESS: &str = "distributed-tracing-address";
const SERVICE_NAME: &str = "distributed-tracing-service-name";
const INSTANCE_ID: &str = "distributed-tracing-instance-id";
const SAMPLING_RATE: &str = "distributed-tracing-sampling-rate";
const AUDIT: &str = "audit-log";
const AUDIT_READS: &str = "audit-log-reads";

/// The settings for logging, tracing and auditing requests.
#[derive(Clone, Debug)]
pub(crate) struct TelemetryConfig {
    /// The threshold above which a unary request is logged as slow.
    pub slow_request: Duration,
    pub rotation: Option<RotationConfig>,
    pub tracing: Option<TracingConfig>,
    pub audit: Option<AuditConfig>,
}

#[derive(Clone, Copy, Debug)]
pub struct RotationConfig {
    pub max_bytes: u64,
    /// The maximum age of rotated files in days. 0 means no limit.
    pub max_days: u64,
    /// The maximum number of rotated files. 0 means no limit.
    pub max_files: u64,
    pub is_local_time: bool,
    pub compresses: bool,
}

#[derive(Clone, Debug)]
pub(crate) struct TracingConfig {
    pub collector: http::Uri,
    pub service_name: String,
    pub instance_id: Option<String>,
    /// The fraction of requests that is traced, from 0 to 1. It applies only to requests without a trace context.
    pub sampling_ratio: f64,
}

#[derive(Clone, Debug)]
pub(crate) struct AuditConfig {
    /// Where the audit log is written: `stdout`, `stderr` or a file path.
    pub output: String,
    pub includes_reads: bool,
}

pub(super) fn build(values: &Values) -> Result<TelemetryConfig, Error> {
    Ok(TelemetryConfig {
        slow_request: match values.duration("warning-unary-request-duration") {
            Duration::ZERO => DEFAULT_SLOW_REQUEST,
            duration => duration,
        },
        rotation: values.bool(ROTATION).then(|| rotation(values)).transpose()?,
        tracing: values.bool(TRACING).then(|| tracing(values)).transpose()?,
        audit: audit(values)?,
    })
}

/// Returns warnings about telemetry settings that have no effect. They are not rejected, because etcd accepts them.
pub(super) fn warnings(values: &Values) -> Vec<String> {
    let mut warnings = Vec::new();
    let tracing = [ADDRESS, SERVICE_NAME, INSTANCE_ID, SAMPLING_RATE].map(|flag| (flag, TRACING));
    for (flag, switch) in tracing.into_iter().chain([(ROTATION_JSON, ROTATION)]) {
        if values.is_changed(flag) && !values.bool(switch) {
            warnings.push(format!("{} has no effect: it requires --{switch}", values.setting(flag)));
        }
    }
    if values.bool(ROTATION) {
        if log_files(values).chain(file(values.text(AUDIT))).next().is_none() {
            warnings.push(format!(
                "{} has no effect: --log-outputs does not include a file",
                values.setting(ROTATION)
            ));
        }
        let fields = rotation_fields(values).unwrap_or_default();
        for name in fields.keys().filter(|name| !ROTATION_FIELDS.contains(&name.as_str())) {
            let (setting, known) = (values.setting(ROTATION_JSON), ROTATION_FIELDS.join(", "));
            warnings.push(format!("{name:?} in {setting} has no effect: the fields are {known}"));
        }
    }
    warnings
}

/// Returns the path of a log output, or `None` if the output is not a file.
fn file(output: &str) -> Option<&str> {
    let is_file = !matches!(output, "" | "-" | "default" | "stderr" | "stdout" | "systemd/journal");
    is_file.then(|| output.strip_prefix("file://").unwrap_or(output))
}

fn log_files(values: &Values) -> impl Iterator<Item = &str> {
    values.text("log-outputs").split(',').map(str::trim).filter_map(file)
}

/// Parses `--log-rotation-config-json`. As in Go, field names are case-insensitive, and `null` counts as unset.
fn rotation_fields(values: &Values) -> Result<Map<String, Value>, Error> {
    let fields: Map<String, Value> = serde_json::from_str(values.text(ROTATION_JSON)).map_err(|error| {
        values.invalid(ROTATION_JSON, format!("it must be JSON such as {{\"maxsize\": 100}} ({error})"))
    })?;
    let given = fields.into_iter().filter(|(_, value)| !value.is_null());
    Ok(given.map(|(name, value)| (name.to_ascii_lowercase(), value)).collect())
}

fn rotation(values: &Values) -> Result<RotationConfig, Error> {
    let fields = rotation_fields(values)?;
    let invalid =
        |name, form| values.invalid(ROTATION_JSON, format!("{name} must be {form}, without quotes"));
    let number = |name| {
        fields
            .get(name)
            .map_or(Some(0), Value::as_u64)
            .ok_or_else(|| invalid(name, "a non-negative whole number"))
    };
    let switch = |name| {
        fields.get(name).map_or(Some(false), Value::as_bool).ok_or_else(|| invalid(name, "true or false"))
    };
    let mebibytes = Some(number("maxsize")?).filter(|size| *size > 0).unwrap_or(DEFAULT_FILE_MEBIBYTES);
    Ok(RotationConfig {
        max_bytes: mebibytes.saturating_mul(1 << 20),
        max_days: number("maxage")?,
        max_files: number("maxbackups")?,
        is_local_time: switch("localtime")?,
        compresses: switch("compress")?,
    })
}

fn tracing(values: &Values) -> Result<TracingConfig, Error> {
    let rate = values.unsigned(SAMPLING_RATE);
    if rate > MAX_SAMPLING_RATE {
        return Err(
            values.invalid(SAMPLING_RATE, "it counts requests per million, so it must be at most 1000000")
        );
    }
    let collector = endpoint_url(values.text(ADDRESS), false).trim_end_matches('/').parse::<http::Uri>().ok();
    let is_valid =
        |uri: &http::Uri| uri.scheme_str() == Some("http") && uri.port().is_some() && uri.path() == "/";
    let collector = collector.filter(is_valid).ok_or_else(|| {
        values.invalid(
            ADDRESS,
            "it must be a host and a port, such as localhost:4317; traces are sent without TLS",
        )
    })?;
    Ok(TracingConfig {
        collector,
        service_name: values.text(SERVICE_NAME).to_owned(),
        instance_id: values.is_given(INSTANCE_ID).then(|| values.text(INSTANCE_ID).to_owned()),
        sampling_ratio: rate as f64 / MAX_SAMPLING_RATE as f64,
    })
}

fn audit(values: &Values) -> Result<Option<AuditConfig>, Error> {
    let includes_reads = values.bool(AUDIT_READS);
    let output = match (values.text(AUDIT), file(values.text(AUDIT))) {
        ("", _) if includes_reads => {
            let missing = values.setting(AUDIT_READS).sibling(AUDIT);
            return Err(values.invalid(AUDIT_READS, format!("it requires {missing}")));
        }
        ("", _) => return Ok(None),
        // In Kubernetes' audit log flag, `-` means standard output.
        ("stdout" | "-", _) | (_, Some("/dev/stdout")) => "stdout",
        ("stderr", _) | (_, Some("/dev/stderr")) => "stderr",
        ("true" | "false", _) | (_, None) => {
            return Err(values.invalid(AUDIT, "it must be a file path, stdout or stderr"));
        }
        (_, Some(path)) if log_files(values).any(|other| absolute(other).ok() == absolute(path).ok()) => {
            return Err(values.invalid(AUDIT, "--log-outputs already uses this file; choose a different one"));
        }
        (_, Some(path)) => path,
    };
    Ok(Some(AuditConfig { output: output.to_owned(), includes_reads }))
}
