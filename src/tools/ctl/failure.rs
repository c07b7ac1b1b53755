//! Reports command failures. The `Error:` line and the exit code match etcdctl's. If the underlying cause is known, a
//! `Cause:` line precedes the `Error:` line.

use std::fmt::Display;
use std::process::ExitCode;

use tonic::{Code, Status};

use crate::client_error::ClientError;
use crate::net::client::{DEADLINE_EXCEEDED, Error};
use crate::tools::terminal;
use crate::wire::json;

pub(super) const FAILED: u8 = 1;
pub(super) const BAD_CONNECTION: u8 = 2;
pub(super) const INVALID_INPUT: u8 = 3;
pub(super) const BAD_FEATURE: u8 = 4;
pub(super) const INTERRUPTED: u8 = 5;
const BAD_ARGUMENTS: u8 = 128;

pub(super) type CtlResult<T = ()> = Result<T, Exit>;

/// An early exit from a command, with its exit code and error message.
pub(super) struct Exit {
    code: u8,
    /// The message for the `Error:` line. If it is empty, that line is omitted.
    text: String,
    cause: Option<String>,
}

/// Converts any displayable error into an `Exit` with the given exit code.
pub(super) trait ExitWith<T> {
    fn exit_with(self, code: u8) -> CtlResult<T>;
}

impl<T, E: Display> ExitWith<T> for Result<T, E> {
    fn exit_with(self, code: u8) -> CtlResult<T> {
        self.map_err(|error| Exit::new(code, error))
    }
}

impl Exit {
    pub(super) fn new(code: u8, text: impl Display) -> Self {
        Self { code, text: text.to_string(), cause: None }
    }

    pub(super) fn quiet(code: u8) -> Self {
        Self::new(code, "")
    }

    pub(super) fn usage(text: impl Display) -> Self {
        Self::new(BAD_ARGUMENTS, text)
    }

    /// Converts an error from building a client out of the connection flags, and chooses its exit code.
    pub(super) fn from_settings_error(error: Error) -> Self {
        match error {
            Error::Tls(_) | Error::Token | Error::TwoPasswords | Error::PasswordFile { .. } => {
                Self::usage(error)
            }
            Error::NoEndpoints | Error::Limits { .. } => Self::new(BAD_CONNECTION, error),
            error => error.into(),
        }
    }

    pub(super) fn with_code(self, code: u8) -> Self {
        Self { code, ..self }
    }

    pub(super) fn with_cause(self, cause: &str) -> Self {
        Self { cause: Some(cause.to_owned()), ..self }
    }

    pub(super) fn map_text(self, reword: impl FnOnce(String) -> String) -> Self {
        Self { text: reword(self.text), ..self }
    }

    /// Prints the `Cause:` line, if there is one, and returns the error message. Commands that continue after a failure
    /// use this to print the message in their own format.
    pub(super) fn into_text(self) -> String {
        if let Some(cause) = self.cause {
            terminal::print_stderr(&format!("Cause: {cause}"));
        }
        self.text
    }

    pub(super) fn report(self) -> ExitCode {
        let code = self.code;
        let text = self.into_text();
        if !text.is_empty() {
            terminal::print_stderr(&format!("Error: {text}"));
        }
        code.into()
    }
}

impl From<Error> for Exit {
    fn from(error: Error) -> Self {
        match error {
            Error::DeadlineExceeded(cause) => {
                Self { cause: Some(cause), ..Self::new(FAILED, DEADLINE_EXCEEDED) }
            }
            Error::Refused(status) => Self::new(FAILED, status_text(&status)),
            Error::Lost { .. } | Error::Broken(_) => {
                Self::new(FAILED, status_text(&Status::unavailable(error.to_string())))
            }
            error => Self::new(FAILED, error),
        }
    }
}

impl From<prost::DecodeError> for Exit {
    fn from(error: prost::DecodeError) -> Self {
        json::Error::from(error).into()
    }
}

impl From<json::Error> for Exit {
    fn from(error: json::Error) -> Self {
        Self::new(FAILED, format!("the server sent an invalid response: {error}"))
    }
}

/// Checks whether the server rejected the request with the error `expected`.
pub(super) fn is_refusal(error: &Error, expected: ClientError) -> bool {
    matches!(error, Error::Refused(status) if status.message() == expected.text())
}

/// Formats a status as etcd's Go client does: only the message for a known etcd error, and the `rpc error` form for all
/// others.
fn status_text(status: &Status) -> String {
    if ClientError::ALL.iter().any(|known| known.text() == status.message()) {
        return status.message().to_owned();
    }
    let code = match status.code() {
        Code::Cancelled => "Canceled".to_owned(),
        code => format!("{code:?}"),
    };
    format!("rpc error: code = {code} desc = {}", status.message())
}

/// Returns the arguments as an array if there are exactly `N`. Otherwise, returns a usage error with the message
/// `text`.
pub(super) fn exactly<const N: usize, T>(words: Vec<T>, text: &str) -> CtlResult<[T; N]> {
    words.try_into().map_err(|_words| Exit::usage(text))
}
