//! Classifies how a call ended into the audit log's four results: `ok`, `denied`, `failed` and `unknown`.

use http::StatusCode;
use serde::Serialize;
use tonic::{Code, Status};

use crate::client_error::ClientError;
use crate::telemetry::subject::shortened;

/// The authentication errors that must be recognized by their message, because they share their gRPC code with other
/// errors.
const AUTH_ERRORS: [ClientError; 3] =
    [ClientError::UserEmpty, ClientError::AuthFailed, ClientError::AuthOldRevision];

/// How a call ended: the `result` and `error` fields of its audit log line.
#[derive(Clone, Copy, Serialize)]
pub(crate) struct CallEnding<'a> {
    pub(super) result: AuditResult,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<&'a str>,
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum AuditResult {
    Ok,
    /// The caller lacks a valid login or a permission.
    Denied,
    /// The call had no effect.
    Failed,
    /// The call may have taken effect, or may still do so.
    Unknown,
}

impl<'a> CallEnding<'a> {
    pub const OK: Self = Self { result: AuditResult::Ok, error: None };
    /// The client disconnected, or its deadline passed.
    pub const CANCELLED: Self = Self { result: AuditResult::Unknown, error: Some("context canceled") };

    pub fn of_error(status: &'a Status) -> Self {
        let is = |error: &ClientError| error.text() == status.message();
        let result = match status.code() {
            Code::PermissionDenied | Code::Unauthenticated => AuditResult::Denied,
            _ if AUTH_ERRORS.iter().any(is) => AuditResult::Denied,
            _ if is(&ClientError::NoLeader) || is(&ClientError::Unhealthy) => AuditResult::Failed,
            Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled => AuditResult::Unknown,
            _ => AuditResult::Failed,
        };
        Self { result, error: Some(shortened(status.message())) }
    }

    /// Classifies an HTTP response. Only the status code is logged, because the v2 API's error messages can quote
    /// values.
    pub fn of_http(status: StatusCode) -> Self {
        let result = match status {
            _ if status.is_success() => return Self::OK,
            StatusCode::UNAUTHORIZED => AuditResult::Denied,
            _ if status.is_server_error() => AuditResult::Unknown,
            _ => AuditResult::Failed,
        };
        Self { result, error: status.canonical_reason() }
    }

    /// Returns the result for a call that was denied before its request was examined.
    pub fn denied(why: &'a str) -> Self {
        Self { result: AuditResult::Denied, error: Some(shortened(why)) }
    }
}

#[cfg(test)]
mod golden_tests;
