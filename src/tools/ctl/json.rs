//! The `json` output format. It follows Go's encoding of etcd's structs, not protobuf's JSON mapping: numbers are not
//! quoted, and enums are numbers.

use std::sync::LazyLock;

use base64::prelude::{BASE64_STANDARD, Engine};
use prost::DecodeError;
use prost_reflect::{DescriptorPool, DynamicMessage, Value};
use serde::{Serialize, Serializer};

use super::failure::{CtlResult, ExitWith, FAILED};
use crate::net::client::NamedMessage;
use crate::wire::DESCRIPTORS;

static POOL: LazyLock<DescriptorPool> =
    LazyLock::new(|| DescriptorPool::decode(DESCRIPTORS).expect("the build has made the descriptors"));

/// A JSON value whose objects preserve the order of their fields.
pub(super) enum GoJson {
    Plain(serde_json::Value),
    List(Vec<GoJson>),
    Object(Vec<(String, GoJson)>),
    Invalid(DecodeError),
}

pub(super) fn plain(value: impl Into<serde_json::Value>) -> GoJson {
    GoJson::Plain(value.into())
}

pub(super) fn bytes(bytes: &[u8]) -> GoJson {
    plain(BASE64_STANDARD.encode(bytes))
}

/// Returns a JSON list, or `null` if there are no items, as Go prints a nil slice.
pub(super) fn list_or_null(items: impl Iterator<Item = GoJson>) -> GoJson {
    let items: Vec<_> = items.collect();
    if items.is_empty() { GoJson::Plain(serde_json::Value::Null) } else { GoJson::List(items) }
}

pub(super) fn object<const N: usize>(fields: [(&str, GoJson); N]) -> GoJson {
    GoJson::Object(Vec::new()).with(fields)
}

/// Converts a protobuf message to JSON, omitting the fields that have their default value.
pub(super) fn message<M: NamedMessage>(message: &M) -> GoJson {
    encoded(M::NAME, &message.encode_to_vec())
}

pub(super) fn encoded(name: &str, bytes: &[u8]) -> GoJson {
    let descriptor = POOL.all_messages().find(|found| {
        matches!(found.package_name(), "etcdserverpb" | "mvccpb") && found.name().eq_ignore_ascii_case(name)
    });
    let decoded = DynamicMessage::decode(descriptor.expect("proto/ has each message that is printed"), bytes);
    decoded.map_or_else(GoJson::Invalid, |decoded| from_message(&decoded))
}

fn from_message(message: &DynamicMessage) -> GoJson {
    let fields = message.fields().map(|(field, value)| match field.containing_oneof() {
        // The only `oneof` in any response is the result of a transaction's operation, which Go names `Response`.
        Some(_) => ("Response".to_owned(), object([(field.name(), from_value(value))])),
        None => (field.name().to_owned(), from_value(value)),
    });
    GoJson::Object(fields.collect())
}

fn from_value(value: &Value) -> GoJson {
    match value {
        Value::Bool(value) => plain(*value),
        Value::I32(number) | Value::EnumNumber(number) => plain(*number),
        Value::I64(number) => plain(*number),
        Value::U32(number) => plain(*number),
        Value::U64(number) => plain(*number),
        Value::String(text) => plain(text.as_str()),
        Value::Bytes(value) => bytes(value),
        Value::Message(message) => from_message(message),
        Value::List(items) => GoJson::List(items.iter().map(from_value).collect()),
        Value::F32(_) | Value::F64(_) | Value::Map(_) => unreachable!("etcd's API has no such field"),
    }
}

impl GoJson {
    /// Appends fields to an object.
    pub(super) fn with<'a>(mut self, more: impl IntoIterator<Item = (&'a str, Self)>) -> Self {
        if let Self::Object(fields) = &mut self {
            fields.extend(more.into_iter().map(|(name, value)| (name.to_owned(), value)));
        }
        self
    }

    /// Converts all member and cluster IDs to hexadecimal strings.
    pub(super) fn with_hex_ids(self) -> Self {
        let field = |(name, value): (String, Self)| match (name.as_str(), value) {
            ("ID" | "cluster_id" | "member_id", Self::Plain(id)) => {
                (name, plain(format!("{:x}", id.as_u64().unwrap_or_default())))
            }
            (_, value) => (name, value.with_hex_ids()),
        };
        match self {
            Self::List(items) => Self::List(items.into_iter().map(Self::with_hex_ids).collect()),
            Self::Object(fields) => Self::Object(fields.into_iter().map(field).collect()),
            other => other,
        }
    }

    pub(super) fn into_line(self) -> CtlResult<String> {
        let mut line = serde_json::to_string(&self).exit_with(FAILED)?;
        // Go escapes these characters for HTML. In JSON they can occur only inside strings, so replacing them is safe.
        for letter in ['<', '>', '&', '\u{2028}', '\u{2029}'] {
            if line.contains(letter) {
                line = line.replace(letter, &format!("\\u{:04x}", u32::from(letter)));
            }
        }
        Ok(line + "\n")
    }
}

impl Serialize for GoJson {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Plain(value) => value.serialize(serializer),
            Self::List(items) => items.serialize(serializer),
            Self::Object(fields) => serializer.collect_map(fields.iter().map(|(name, value)| (name, value))),
            Self::Invalid(error) => Err(serde::ser::Error::custom(error)),
        }
    }
}
