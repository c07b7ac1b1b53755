//! The protobuf messages of the kinds that Kubernetes stores, from the table that `schema.py` generates.
//!
//! In that table, a line `kind NAME` or `message NAME` follows all messages that it contains, so no message is recursive.
//! Each indented line after it is one of its fields: `NUMBER JSON_NAME SHAPE TYPE PRESENCE`, or `NUMBER retired`.

use std::collections::{HashMap, HashSet};
use std::sync::LazyLock;

/// The groups that are built into the API server, but are not in the table because it stores them as JSON.
const JSON_GROUPS: [&str; 2] = ["apiextensions.k8s.io", "apiregistration.k8s.io"];

static SCHEMA: LazyLock<Schema> = LazyLock::new(|| Schema::parse(include_str!("schema.txt")));

#[derive(Default)]
struct Schema {
    messages: Vec<Message>,
    /// The message of each kind, by a name such as `apps/v1.Deployment`.
    kinds: HashMap<&'static str, MessageId>,
    groups: HashSet<&'static str>,
}

#[derive(Clone, Copy)]
pub(super) struct MessageId(usize);

pub(super) struct Message {
    pub name: &'static str,
    pub fields: Vec<Field>,
    /// The numbers of removed fields that older API servers wrote even if they were empty.
    pub retired: Vec<u32>,
}

pub(super) struct Field {
    pub number: u32,
    pub name: &'static str,
    pub shape: Shape,
    pub content: Content,
    pub presence: Presence,
}

#[derive(Clone, Copy)]
pub(super) enum Shape {
    One,
    List,
    /// A map with string keys.
    Map,
    /// A message whose fields appear in the JSON of its parent.
    Inline,
}

#[derive(Clone, Copy)]
pub(super) enum Content {
    String,
    Bytes,
    Bool,
    Int,
    Time,
    MicroTime,
    Quantity,
    IntOrString,
    /// A message that wraps JSON text.
    Json,
    /// A message that wraps a list of strings.
    Strings,
    Message(MessageId),
}

/// When a field appears in JSON, according to its Go type and struct tag.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Presence {
    Stored,
    /// If it is stored, and is not zero, false or empty.
    UnlessZero,
    /// Always; as `null` if it is not stored.
    OrNull,
}

pub(super) fn kind(api_version: &str, kind: &str) -> Option<&'static Message> {
    SCHEMA.kinds.get(format!("{api_version}.{kind}").as_str()).map(|id| id.message())
}

/// Checks whether an `apiVersion` is in a group of the API server itself.
pub(super) fn is_built_in(api_version: &str) -> bool {
    SCHEMA.groups.contains(group_of(api_version))
}

fn group_of(api_version: &str) -> &str {
    api_version.split_once('/').map_or("", |(group, _)| group)
}

impl MessageId {
    pub fn message(self) -> &'static Message {
        &SCHEMA.messages[self.0]
    }
}

impl Schema {
    fn parse(table: &'static str) -> Self {
        let mut schema = Self { groups: JSON_GROUPS.into(), ..Self::default() };
        let mut ids = HashMap::new();
        for line in table.lines().filter(|line| !line.starts_with('#')) {
            let words: Vec<&str> = line.split_whitespace().collect();
            if let [class @ ("kind" | "message"), name] = words[..] {
                let id = MessageId(schema.messages.len());
                schema.messages.push(Message { name, fields: Vec::new(), retired: Vec::new() });
                ids.insert(name, id);
                if class == "kind" {
                    schema.kinds.insert(name, id);
                    schema.groups.insert(group_of(name));
                }
                continue;
            }
            let message = schema.messages.last_mut().expect("a field follows its message");
            let number = words[0].parse().expect("a field starts with its number");
            match words[1..] {
                [name, shape, content, presence] => {
                    message.fields.push(Field::parse(number, [name, shape, content, presence], &ids));
                }
                _ => message.retired.push(number),
            }
        }
        schema
    }
}

impl Field {
    fn parse(
        number: u32,
        [name, shape, content, presence]: [&'static str; 4],
        ids: &HashMap<&str, MessageId>,
    ) -> Self {
        let shape = match shape {
            "list" => Shape::List,
            "map" => Shape::Map,
            "inline" => Shape::Inline,
            _ => Shape::One,
        };
        let content = match content {
            "string" => Content::String,
            "bytes" => Content::Bytes,
            "bool" => Content::Bool,
            "int" => Content::Int,
            "time" => Content::Time,
            "microtime" => Content::MicroTime,
            "quantity" => Content::Quantity,
            "int-or-string" => Content::IntOrString,
            "json" => Content::Json,
            "strings" => Content::Strings,
            message => Content::Message(ids[message]),
        };
        let presence = match presence {
            "unless-zero" => Presence::UnlessZero,
            "or-null" => Presence::OrNull,
            _ => Presence::Stored,
        };
        Self { number, name, shape, content, presence }
    }
}
