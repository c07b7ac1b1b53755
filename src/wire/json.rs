//! Writes encoded protobuf messages as JSON, in one pass and without decoding them into a tree. The JSON gateway and
//! `etcdctl` use it for responses.
//!
//! Fields keep their names from `proto/`, and their order from the encoding. Unknown fields, and scalars with their
//! default value, are omitted. The elements of a repeated field must be adjacent, as prost and Go encode them.

mod schema;
#[cfg(test)]
mod tests;

use std::io;

use base64::prelude::{BASE64_STANDARD, Engine};
use prost::encoding::{DecodeContext, WireType, check_wire_type, decode_key, decode_varint, skip_field};
use serde::Serialize;
use serde_json::ser::{Formatter, Serializer};

use schema::{Field, Kind, Shape};
pub(crate) use schema::{MessageType, POOL};

/// The maximum depth of nested messages, as in prost. Without a limit, a message could overflow the stack.
const MAX_DEPTH: u8 = 100;
/// The names of the fields that hold a member ID or a cluster ID in the responses of the `Cluster` service.
const ID_FIELDS: [&str; 3] = ["ID", "cluster_id", "member_id"];

/// The rules by which protobuf values become JSON.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Dialect {
    /// Protobuf's JSON mapping: 64-bit integers are quoted, and enums are names.
    Protobuf,
    /// Go's encoding of etcd's structs: integers and enums are numbers, and strings are escaped for HTML.
    Go,
    /// Go's encoding, with member and cluster IDs as hexadecimal strings.
    GoWithHexIds,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error(transparent)]
    Decode(#[from] prost::DecodeError),
    #[error("a string is not UTF-8: {0}")]
    NotUtf8(#[from] std::str::Utf8Error),
    #[error("a field is longer than its message")]
    Truncated,
    #[error("messages are nested too deeply")]
    TooDeep,
    #[error("the type of the field {0} is not supported in JSON")]
    Unsupported(&'static str),
}

/// An open JSON object, to which the fields of one message are added. The message may arrive in several parts.
pub(crate) struct ObjectWriter {
    kind: &'static MessageType,
    dialect: Dialect,
    depth: u8,
    /// The last field that was written. The bracket or brace around its values, if it has one, is still open.
    last_field: Option<&'static Field>,
}

/// The value of one encoded field: `bytes` if it is length-delimited, and otherwise `number`.
#[derive(Clone, Copy, Default)]
struct RawValue<'a> {
    number: u64,
    bytes: &'a [u8],
}

/// Formats JSON like Go, which also escapes the characters that are unsafe in HTML.
struct GoFormatter;

/// Appends a string, number, boolean or `null` to `out`.
pub(crate) fn write_plain(value: impl Serialize, dialect: Dialect, out: &mut Vec<u8>) {
    let written = match dialect {
        Dialect::Protobuf => value.serialize(&mut Serializer::new(out)),
        _ => value.serialize(&mut Serializer::with_formatter(out, GoFormatter)),
    };
    written.expect("a plain value can always be written to memory");
}

/// Appends bytes to `out` as a base64 string.
pub(crate) fn write_bytes(bytes: &[u8], out: &mut Vec<u8>) {
    let start = out.len();
    // The encoder overwrites all quotes except the first and the last.
    out.resize(start + bytes.len().div_ceil(3) * 4 + 2, b'"');
    BASE64_STANDARD.encode_slice(bytes, &mut out[start + 1..]).expect("the space fits the encoding");
}

impl ObjectWriter {
    /// Starts the object for a message of type `kind` in `out`.
    pub(crate) fn open(kind: &'static MessageType, dialect: Dialect, out: &mut Vec<u8>) -> Self {
        out.push(b'{');
        Self { kind, dialect, depth: 0, last_field: None }
    }

    /// Appends the message's next fields. `encoded` must end at the end of a field.
    ///
    /// # Errors
    /// If the bytes are not valid fields of the message. The JSON in `out` is then incomplete.
    pub(crate) fn write_fields(&mut self, mut encoded: &[u8], out: &mut Vec<u8>) -> Result<(), Error> {
        while let Some((field, value)) = next_field(self.kind, &mut encoded)? {
            if field.shape == Shape::Implicit && value.number == 0 && value.bytes.is_empty() {
                continue;
            }
            self.begin_field(field, out);
            self.write_value(field, value, out)?;
        }
        Ok(())
    }

    /// Starts the object for the field `number`, so that the caller can write a nested message in parts. That object
    /// must be closed before this one continues. Returns `None`, and writes nothing, if the field is not a message.
    pub(crate) fn open_field(&mut self, number: u32, out: &mut Vec<u8>) -> Option<Self> {
        let field = self.kind.field(number)?;
        let Kind::Message(kind) = field.kind else { return None };
        self.begin_field(field, out);
        Some(Self::open(kind.get(), self.dialect, out))
    }

    pub(crate) fn close(self, out: &mut Vec<u8>) {
        if let Some(last) = self.last_field {
            self.end_field(last, out);
        }
        out.push(b'}');
    }

    /// Writes the JSON that precedes a value: the end of the previous field, a comma and the field's name, as needed.
    fn begin_field(&mut self, field: &'static Field, out: &mut Vec<u8>) {
        if let Some(last) = self.last_field.replace(field) {
            if last.number == field.number && matches!(field.shape, Shape::List | Shape::Map) {
                return out.push(b',');
            }
            self.end_field(last, out);
            out.push(b',');
        }
        // The only `oneof` in any response is the result of a transaction's operation, which Go names `Response`.
        if field.shape == Shape::Oneof && self.dialect != Dialect::Protobuf {
            out.extend_from_slice(br#""Response":{"#);
        }
        out.extend_from_slice(field.opening.as_bytes());
    }

    fn end_field(&self, field: &Field, out: &mut Vec<u8>) {
        match field.shape {
            Shape::List => out.push(b']'),
            Shape::Map => out.push(b'}'),
            Shape::Oneof if self.dialect != Dialect::Protobuf => out.push(b'}'),
            _ => {}
        }
    }

    fn write_value(
        &self,
        field: &'static Field,
        value: RawValue<'_>,
        out: &mut Vec<u8>,
    ) -> Result<(), Error> {
        let (RawValue { number, bytes }, dialect) = (value, self.dialect);
        match &field.kind {
            Kind::Bool => write_plain(number != 0, dialect, out),
            Kind::Uint32 => write_plain(number as u32, dialect, out),
            Kind::Uint64 if dialect == Dialect::GoWithHexIds && ID_FIELDS.contains(&field.name) => {
                write_plain(format!("{number:x}"), dialect, out);
            }
            Kind::Uint64 => write_wide_integer(number, dialect, out),
            Kind::Int64 => write_wide_integer(number.cast_signed(), dialect, out),
            Kind::Double => write_double(f64::from_bits(number), dialect, out),
            Kind::Enum(values) => match values.iter().find(|(known, _)| *known == number as i32) {
                Some((_, name)) if dialect == Dialect::Protobuf => write_plain(name, dialect, out),
                _ => write_plain(number as i32, dialect, out),
            },
            Kind::String => write_plain(str::from_utf8(bytes)?, dialect, out),
            Kind::Bytes => write_bytes(bytes, out),
            Kind::Message(_) if self.depth == MAX_DEPTH => return Err(Error::TooDeep),
            Kind::Message(kind) => {
                let mut nested = Self { depth: self.depth + 1, ..Self::open(kind.get(), dialect, out) };
                nested.write_fields(bytes, out)?;
                nested.close(out);
            }
            Kind::MapEntry(kind) => self.write_map_entry(kind.get(), bytes, out)?,
            Kind::Unsupported => return Err(Error::Unsupported(field.name)),
        }
        Ok(())
    }

    /// Writes `"KEY":VALUE`. The encoding of a map entry omits a key or a value that is the default.
    fn write_map_entry(
        &self,
        kind: &'static MessageType,
        mut encoded: &[u8],
        out: &mut Vec<u8>,
    ) -> Result<(), Error> {
        let (mut key, mut value) = (0, RawValue::default());
        while let Some((field, found)) = next_field(kind, &mut encoded)? {
            if field.number == 1 { key = found.number } else { value = found }
        }
        write_wide_integer(key, Dialect::Protobuf, out);
        out.push(b':');
        self.write_value(kind.field(2).expect("a map entry has a value"), value, out)
    }
}

/// Advances `encoded` past the next field that `kind` knows, and returns that field with its value.
#[inline]
fn next_field<'a>(
    kind: &'static MessageType,
    encoded: &mut &'a [u8],
) -> Result<Option<(&'static Field, RawValue<'a>)>, Error> {
    while !encoded.is_empty() {
        let (number, wire_type) = decode_key(encoded)?;
        let Some(field) = kind.field(number) else {
            skip_field(wire_type, number, encoded, DecodeContext::default())?;
            continue;
        };
        check_wire_type(field.wire_type, wire_type)?;
        let mut value = RawValue::default();
        match wire_type {
            WireType::Varint => value.number = decode_varint(encoded)?,
            WireType::SixtyFourBit => {
                let (bytes, rest) = encoded.split_first_chunk().ok_or(Error::Truncated)?;
                (value.number, *encoded) = (u64::from_le_bytes(*bytes), rest);
            }
            _ => {
                let length = usize::try_from(decode_varint(encoded)?).unwrap_or(usize::MAX);
                value.bytes = encoded.split_off(..length).ok_or(Error::Truncated)?;
            }
        }
        return Ok(Some((field, value)));
    }
    Ok(None)
}

/// Writes a 64-bit integer, which protobuf's mapping quotes because JavaScript would round it.
fn write_wide_integer(number: impl Serialize, dialect: Dialect, out: &mut Vec<u8>) {
    if dialect != Dialect::Protobuf {
        return write_plain(number, dialect, out);
    }
    out.push(b'"');
    write_plain(number, dialect, out);
    out.push(b'"');
}

fn write_double(number: f64, dialect: Dialect, out: &mut Vec<u8>) {
    match number {
        f64::INFINITY => write_plain("Infinity", dialect, out),
        f64::NEG_INFINITY => write_plain("-Infinity", dialect, out),
        _ if number.is_nan() => write_plain("NaN", dialect, out),
        _ => write_plain(number, dialect, out),
    }
}

impl Formatter for GoFormatter {
    fn write_string_fragment<W: ?Sized + io::Write>(&mut self, out: &mut W, text: &str) -> io::Result<()> {
        let mut written = 0;
        for (index, letter) in text.char_indices() {
            if matches!(letter, '<' | '>' | '&' | '\u{2028}' | '\u{2029}') {
                write!(out, "{}\\u{:04x}", &text[written..index], u32::from(letter))?;
                written = index + letter.len_utf8();
            }
        }
        out.write_all(&text.as_bytes()[written..])
    }
}
