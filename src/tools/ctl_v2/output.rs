//! Formats responses and failures as the v2 etcdctl does. JSON output has its fields in the same order as Go's.

use std::process::ExitCode;

use bytes::Bytes;
use http::{Response, StatusCode};
use serde::{Deserialize, Serialize};

use super::arguments::V2Format;
use crate::tools::terminal;

const BAD_CONNECTION: u8 = 2;
const SERVER_ERROR: u8 = 4;
const BAD_ARGUMENTS: u8 = 128;

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct KeyResponse {
    action: String,
    pub node: PrintedNode,
    prev_node: Option<PrintedNode>,
    #[serde(skip)]
    index: u64,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct PrintedNode {
    pub key: String,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub dir: bool,
    value: String,
    nodes: Option<Vec<PrintedNode>>,
    created_index: u64,
    pub modified_index: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    expiration: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    ttl: Option<i64>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct KeyError {
    error_code: u16,
    message: String,
    #[serde(default)]
    cause: String,
    index: u64,
}

pub(super) enum V2Failure {
    /// A local error that occurred before any request was sent.
    Plain(String),
    /// A required argument is missing. Holds the argument's name.
    Missing(&'static str),
    Refused(KeyError),
    /// The response is not valid v2 API JSON. Holds its HTTP status.
    NotV2(StatusCode),
    /// No endpoint served the request. Holds the error of each endpoint that was tried.
    Unavailable(Vec<String>),
    Deadline,
    /// Fetching the member list to update the endpoints failed.
    Sync(Box<V2Failure>),
}

impl KeyResponse {
    pub fn parse(response: &Response<Bytes>) -> Result<Self, V2Failure> {
        let not_v2 = |_| V2Failure::NotV2(response.status());
        if !response.status().is_success() {
            return Err(serde_json::from_slice(response.body()).map_or_else(not_v2, V2Failure::Refused));
        }
        let index =
            response.headers().get("x-etcd-index").and_then(|index| index.to_str().ok()?.parse().ok());
        Ok(Self { index: index.unwrap_or(0), ..serde_json::from_slice(response.body()).map_err(not_v2)? })
    }

    pub fn title(&self) -> String {
        format!("[{}] {}\n", self.action, self.node.key)
    }

    pub fn text(&self, format: V2Format) -> String {
        let PrintedNode { key, value, created_index, modified_index, ttl, .. } = &self.node;
        let previous = self
            .prev_node
            .as_ref()
            .map(|node| format!("PrevNode.Value: {}\n", node.value))
            .unwrap_or_default();
        let is_deletion = self.action == "delete";
        match format {
            V2Format::Simple if is_deletion => previous,
            V2Format::Simple => format!("{value}\n"),
            V2Format::Extended => {
                let head =
                    format!("Key: {key}\nCreated-Index: {created_index}\nModified-Index: {modified_index}\n");
                let value = if is_deletion { String::new() } else { format!("\n{value}\n") };
                format!("{head}{previous}TTL: {}\nIndex: {}\n{value}", ttl.unwrap_or(0), self.index)
            }
            V2Format::Json => go_json(self) + "\n",
        }
    }

    /// Returns the output of `ls`: the keys in a directory, or the key itself if it is not a directory. `suffix` is
    /// appended to directory names.
    pub fn listing(&self, suffix: &str) -> String {
        fn add(directory: &PrintedNode, suffix: &str, lines: &mut String) {
            for node in directory.nodes.iter().flatten() {
                lines.extend([node.key.as_str(), if node.dir { suffix } else { "" }, "\n"]);
                add(node, suffix, lines);
            }
        }
        let mut lines = if self.node.dir { String::new() } else { format!("{}\n", self.node.key) };
        add(&self.node, suffix, &mut lines);
        lines
    }
}

impl V2Failure {
    pub fn plain(error: impl ToString) -> Self {
        Self::Plain(error.to_string())
    }

    pub fn report(&self) -> ExitCode {
        let (line, code) = match self {
            Self::Plain(text) => return terminal::print_error(text),
            Self::Missing(_) => (format!("Error:  {}", self.cause()), BAD_ARGUMENTS),
            Self::Sync(_) => (format!("Error:  {}", self.cause()), BAD_CONNECTION),
            _ => (format!("Error:  {}", self.cause()), SERVER_ERROR),
        };
        terminal::print_stderr(&line);
        code.into()
    }

    fn cause(&self) -> String {
        match self {
            Self::Plain(text) => text.clone(),
            Self::Missing(name) => format!("{name} required"),
            Self::Refused(KeyError { error_code, message, cause, index }) => {
                format!("{error_code}: {message} ({cause}) [{index}]")
            }
            Self::NotV2(status) => format!(
                "client: response is invalid json. The status is {status}; does the server have --enable-v2?"
            ),
            Self::Unavailable(errors) => {
                let errors =
                    errors.iter().enumerate().map(|(number, error)| format!("; error #{number}: {error}\n"));
                format!("client: etcd cluster is unavailable or misconfigured{}", errors.collect::<String>())
            }
            Self::Deadline => "context deadline exceeded".to_owned(),
            Self::Sync(failure) => failure.cause(),
        }
    }
}

/// Serializes a value as Go does, which also escapes the characters that are special in HTML.
fn go_json(value: &impl Serialize) -> String {
    let text = serde_json::to_string(value).expect("a struct is valid JSON");
    let escape = |text: String, letter: char| text.replace(letter, &format!("\\u{:04x}", u32::from(letter)));
    ['<', '>', '&', '\u{2028}', '\u{2029}'].into_iter().fold(text, escape)
}

#[cfg(test)]
mod golden_tests;
