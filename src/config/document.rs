//! Parses a YAML or JSON configuration file into keys with their line numbers. Unquoted values keep their original
//! spelling, because a value such as `no` may be a member's name and not a boolean.

use std::fmt;
use std::ops::Range;

use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_saphyr::{DuplicateKeyPolicy, MessageFormatter, Spanned, UserMessageFormatter};

const SYNTAX: &str =
    "write each setting as \"key: value\", align the keys, and quote values with punctuation";

pub struct DocumentEntry {
    pub key: String,
    pub line: u32,
    pub value: DocumentNode,
}

pub enum DocumentNode {
    Null,
    /// An unquoted number or boolean, as its byte range in the file's text.
    Plain(Range<usize>),
    Text(String),
    List(Vec<DocumentNode>),
    Block(Vec<DocumentEntry>),
}

/// An error in a configuration file, with its line number if known.
#[derive(Debug)]
pub struct DocumentError {
    pub line: Option<u32>,
    pub what: String,
}

impl DocumentError {
    pub fn at(line: u32, what: impl ToString) -> Self {
        Self { line: Some(line), what: what.to_string() }
    }
}

/// Parses a text that holds one YAML or JSON document, and returns its top-level entries.
///
/// # Errors
/// When the text cannot be parsed, or a key is set twice.
pub fn read(text: &str) -> Result<Vec<DocumentEntry>, DocumentError> {
    let options = serde_saphyr::options! {
        duplicate_keys: DuplicateKeyPolicy::PassThrough,
        // These parser limits are far above what any real configuration needs. Parsing is recursive, so the depth limit
        // prevents a stack overflow.
        budget: serde_saphyr::budget! { max_depth: 8, max_nodes: 10_000 },
    };
    let documents = serde_saphyr::from_multiple_with_options::<Spanned<DocumentNode>>(text, options);
    let mut documents = documents.map_err(|error| syntax_error(&error))?.into_iter();
    let Some(document) = documents.next() else {
        return Ok(Vec::new());
    };
    if let Some(second) = documents.next() {
        return Err(DocumentError::at(line(&second), "a second YAML document begins here: keep only one"));
    }
    let start = line(&document);
    let DocumentNode::Block(entries) = document.value else {
        return Err(DocumentError::at(start, format!("it must be a map of flag names to values: {SYNTAX}")));
    };
    check_keys(&entries)?;
    Ok(entries)
}

/// Converts the parser's error. Its message is cut at the first backtick, where it starts to quote the file, because
/// the quoted text may be a password.
fn syntax_error(error: &serde_saphyr::Error) -> DocumentError {
    let message = UserMessageFormatter.format_message(error);
    let cause = message.split('`').next().unwrap_or_default().trim_end_matches([' ', ':']);
    let line = error.location().and_then(|location| u32::try_from(location.line()).ok());
    DocumentError { line, what: format!("{cause}: {SYNTAX}") }
}

/// Rejects a malformed key, and a key that is set twice. etcd silently uses the last value.
fn check_keys(entries: &[DocumentEntry]) -> Result<(), DocumentError> {
    for (index, entry) in entries.iter().enumerate() {
        if entry.key.starts_with("//") {
            return Err(DocumentError::at(entry.line, "a comment begins with #"));
        }
        // In `key=a: b` or `key a: b`, YAML takes the start of the value for part of the key. That value may be a
        // password, so no message may quote this key.
        if entry.key.contains(['=', ':']) || entry.key.contains(char::is_whitespace) {
            return Err(DocumentError::at(entry.line, "a colon and a space must follow the key"));
        }
        if let Some(first) = entries[..index].iter().find(|first| first.key.eq_ignore_ascii_case(&entry.key))
        {
            let what = format!("{:?} is already set on line {}: keep one of them", entry.key, first.line);
            return Err(DocumentError::at(entry.line, what));
        }
        if let DocumentNode::Block(inner) = &entry.value {
            check_keys(inner)?;
        }
    }
    Ok(())
}

fn line<T>(spanned: &Spanned<T>) -> u32 {
    u32::try_from(spanned.referenced.line()).unwrap_or(u32::MAX)
}

impl DocumentNode {
    fn from_spanned(spanned: Spanned<Self>) -> Self {
        let span = spanned.defined.span();
        let start = span.byte_offset().and_then(|start| usize::try_from(start).ok());
        let length = span.byte_len().and_then(|length| usize::try_from(length).ok());
        match (spanned.value, start, length) {
            (Self::Plain(_), Some(start), Some(length)) => Self::Plain(start..start + length),
            (value, _, _) => value,
        }
    }
}

impl<'de> Deserialize<'de> for DocumentNode {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(NodeVisitor)
    }
}

struct NodeVisitor;

/// A placeholder for an unquoted number or boolean. `DocumentNode::from_spanned` fills in its byte range.
const PLAIN: DocumentNode = DocumentNode::Plain(0..0);

impl<'de> Visitor<'de> for NodeVisitor {
    type Value = DocumentNode;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value")
    }

    fn visit_unit<E>(self) -> Result<DocumentNode, E> {
        Ok(DocumentNode::Null)
    }

    fn visit_bool<E>(self, _: bool) -> Result<DocumentNode, E> {
        Ok(PLAIN)
    }

    fn visit_i64<E>(self, _: i64) -> Result<DocumentNode, E> {
        Ok(PLAIN)
    }

    fn visit_u64<E>(self, _: u64) -> Result<DocumentNode, E> {
        Ok(PLAIN)
    }

    fn visit_i128<E>(self, _: i128) -> Result<DocumentNode, E> {
        Ok(PLAIN)
    }

    fn visit_u128<E>(self, _: u128) -> Result<DocumentNode, E> {
        Ok(PLAIN)
    }

    fn visit_f64<E>(self, _: f64) -> Result<DocumentNode, E> {
        Ok(PLAIN)
    }

    fn visit_str<E>(self, text: &str) -> Result<DocumentNode, E> {
        Ok(DocumentNode::Text(text.to_owned()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<DocumentNode, A::Error> {
        let mut nodes = Vec::new();
        while let Some(node) = list.next_element::<Spanned<DocumentNode>>()? {
            nodes.push(DocumentNode::from_spanned(node));
        }
        Ok(DocumentNode::List(nodes))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<DocumentNode, A::Error> {
        let mut entries = Vec::new();
        while let Some((key, value)) = map.next_entry::<Spanned<String>, Spanned<DocumentNode>>()? {
            entries.push(DocumentEntry {
                line: line(&key),
                key: key.value,
                value: DocumentNode::from_spanned(value),
            });
        }
        Ok(DocumentNode::Block(entries))
    }
}
