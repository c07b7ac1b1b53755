//! The errors of `/v2/keys`, with etcd's error codes, messages and HTTP statuses.

use http::{Response, StatusCode};
use serde::Serialize;
use tonic::{Code, Status};

use super::{V2Body, json, line};
use crate::base::prefix_quota;
use crate::client_error::{ClientError, read_error_status};
use crate::state::mvcc;

/// The kind of a v2 error. The discriminant is etcd's `errorCode`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum V2Fault {
    KeyNotFound = 100,
    CompareFailed = 101,
    NotFile = 102,
    NotDirectory = 104,
    KeyExists = 105,
    RootReadOnly = 107,
    DirectoryNotEmpty = 108,
    Unauthorized = 110,
    PrevValueRequired = 201,
    TtlNotNumber = 202,
    IndexNotNumber = 203,
    InvalidField = 209,
    InvalidForm = 210,
    RefreshValue = 211,
    RefreshTtlRequired = 212,
    Internal = 300,
    IndexCleared = 401,
}

#[derive(Debug)]
pub(super) struct V2Error {
    fault: V2Fault,
    cause: String,
    /// The revision at which the error was detected, or 0 if the error does not depend on the data.
    index: i64,
}

impl V2Fault {
    pub fn of(self, cause: impl ToString) -> V2Error {
        self.at(0, cause)
    }

    pub fn at(self, index: i64, cause: impl ToString) -> V2Error {
        V2Error { fault: self, cause: cause.to_string(), index }
    }

    fn status_and_message(self) -> (StatusCode, &'static str) {
        match self {
            Self::KeyNotFound => (StatusCode::NOT_FOUND, "Key not found"),
            Self::CompareFailed => (StatusCode::PRECONDITION_FAILED, "Compare failed"),
            Self::NotFile => (StatusCode::FORBIDDEN, "Not a file"),
            Self::NotDirectory => (StatusCode::BAD_REQUEST, "Not a directory"),
            Self::KeyExists => (StatusCode::PRECONDITION_FAILED, "Key already exists"),
            Self::RootReadOnly => (StatusCode::BAD_REQUEST, "Root is read only"),
            Self::DirectoryNotEmpty => (StatusCode::FORBIDDEN, "Directory not empty"),
            Self::Unauthorized => (StatusCode::UNAUTHORIZED, "The request requires user authentication"),
            Self::PrevValueRequired => (StatusCode::BAD_REQUEST, "PrevValue is Required in POST form"),
            Self::TtlNotNumber => (StatusCode::BAD_REQUEST, "The given TTL in POST form is not a number"),
            Self::IndexNotNumber => (StatusCode::BAD_REQUEST, "The given index in POST form is not a number"),
            Self::InvalidField => (StatusCode::BAD_REQUEST, "Invalid field"),
            Self::InvalidForm => (StatusCode::BAD_REQUEST, "Invalid POST form"),
            Self::RefreshValue => (StatusCode::BAD_REQUEST, "Value provided on refresh"),
            Self::RefreshTtlRequired => (StatusCode::BAD_REQUEST, "A TTL must be provided on refresh"),
            Self::Internal => (StatusCode::INTERNAL_SERVER_ERROR, "Raft Internal Error"),
            Self::IndexCleared => {
                (StatusCode::BAD_REQUEST, "The event in requested index is outdated and cleared")
            }
        }
    }
}

impl V2Error {
    /// Returns whether this v2 error was converted from the given v3 error.
    pub fn is(&self, error: ClientError) -> bool {
        self.cause == error.text()
    }

    pub fn is_prefix_refusal(&self) -> bool {
        self.cause.contains(prefix_quota::REFUSAL)
    }

    pub fn response(self) -> Response<V2Body> {
        #[derive(Serialize)]
        #[serde(rename_all = "camelCase")]
        struct Text {
            error_code: u16,
            message: &'static str,
            #[serde(skip_serializing_if = "String::is_empty")]
            cause: String,
            index: i64,
        }
        let Self { fault, cause, index } = self;
        let (status, message) = fault.status_and_message();
        let mut response =
            json(status, V2Body::Whole(line(&Text { error_code: fault as u16, message, cause, index })));
        response.headers_mut().insert("x-etcd-index", index.into());
        response
    }
}

/// etcd's v2 message for every authentication or permission failure.
pub(super) const INSUFFICIENT_CREDENTIALS: &str = "Insufficient credentials";

/// Returns whether a v3 service rejected the caller's credentials or permissions.
pub(super) fn is_auth_error(status: &Status) -> bool {
    let auth_errors = [
        ClientError::UserEmpty,
        ClientError::UserNotFound,
        ClientError::AuthFailed,
        ClientError::PermissionDenied,
    ];
    auth_errors.iter().any(|error| error.text() == status.message())
}

impl From<Status> for V2Error {
    fn from(status: Status) -> Self {
        match status.code() {
            _ if is_auth_error(&status) => V2Fault::Unauthorized.of(INSUFFICIENT_CREDENTIALS),
            // Do not report an invalid argument as `Internal`, because clients retry after that error.
            Code::InvalidArgument => V2Fault::InvalidField.of(status.message()),
            _ => V2Fault::Internal.of(status.message()),
        }
    }
}

impl From<ClientError> for V2Error {
    fn from(error: ClientError) -> Self {
        Status::from(error).into()
    }
}

impl From<mvcc::Error> for V2Error {
    fn from(error: mvcc::Error) -> Self {
        read_error_status(error).into()
    }
}
