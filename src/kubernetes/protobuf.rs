//! Turns the protobuf encoding of a built-in Kubernetes object into the JSON tree that Go would produce from it.
//!
//! The schema has no recursive message, which bounds the recursion here. Nothing is decompressed.

use base64::prelude::{BASE64_STANDARD, Engine};
use jiff::{SignedDuration, civil};
use prost::DecodeError;
use prost::encoding::{self, DecodeContext, WireType};
use serde_json::{Map, Value, json};

use super::schema::{self, Content, Field, Message, Presence, Shape};
use super::{Error, Flaws, MAX_COLLECTIONS, Object, count_collection, parse_json_within};

const CONTENT_TYPE: &[u8] = b"application/vnd.kubernetes.protobuf";

/// The value of one protobuf field, before the schema gives it a meaning.
#[derive(Clone, Copy)]
enum Raw<'a> {
    Number(u64),
    Bytes(&'a [u8]),
}

struct Decoder {
    collections_left: usize,
    is_in_status: bool,
    flaws: Flaws,
}

/// Decodes a `runtime.Unknown` message, the envelope that names an object's kind.
pub(super) fn decode(envelope: &[u8]) -> Result<Object, Error> {
    let [type_meta, body, encoding, content_type] = fixed_fields(envelope)?;
    let [api_version, kind] = fixed_fields(bytes_of(type_meta)?)?;
    let (api_version, kind) = (lossy(api_version)?, lossy(kind)?);
    for label in [encoding, content_type] {
        if ![&[], CONTENT_TYPE].contains(&bytes_of(label)?) {
            return Err(Error::UnknownEncoding(lossy(label)?));
        }
    }
    let body = bytes_of(Some(body.ok_or_else(|| damaged("it ends before the object"))?))?;
    let message = schema::kind(&api_version, &kind)
        .ok_or_else(|| Error::UnknownKind(format!("{api_version} {kind}")))?;
    let mut decoder =
        Decoder { collections_left: MAX_COLLECTIONS, is_in_status: false, flaws: Flaws::default() };
    let mut tree = Map::from_iter([("apiVersion".into(), api_version.into()), ("kind".into(), kind.into())]);
    decoder.add_fields(&mut tree, message, body, 0)?;
    if !tree.contains_key("metadata") {
        return Err(damaged("it has no metadata"));
    }
    Ok(Object { tree: tree.into(), flaws: decoder.flaws })
}

impl Decoder {
    /// Adds the fields of an encoded message to `map`. `depth` is 0 for the object itself.
    fn add_fields(
        &mut self,
        map: &mut Map<String, Value>,
        message: &'static Message,
        mut encoded: &[u8],
        depth: usize,
    ) -> Result<(), Error> {
        while !encoded.is_empty() {
            let (number, raw) = take_field(&mut encoded)?;
            let field = message.fields.iter().find(|field| field.number == number);
            if depth == 0 {
                self.is_in_status = field.is_some_and(|field| field.name == "status");
            }
            match field {
                Some(field) => self.add_field(map, field, raw, depth)?,
                None if message.retired.contains(&number)
                    && matches!(raw, Raw::Number(0) | Raw::Bytes([])) => {}
                None => {
                    self.record_flaw(Error::UnknownField { message: message.name, number });
                    count_collection(&mut self.collections_left)?;
                    push(map, &number.to_string(), unknown_value(raw));
                }
            }
        }
        for field in message.fields.iter().filter(|field| field.presence == Presence::OrNull) {
            map.entry(field.name).or_insert(Value::Null);
        }
        Ok(())
    }

    fn add_field(
        &mut self,
        map: &mut Map<String, Value>,
        field: &Field,
        raw: Raw<'_>,
        depth: usize,
    ) -> Result<(), Error> {
        if matches!(field.shape, Shape::List | Shape::Map) && !map.contains_key(field.name) {
            count_collection(&mut self.collections_left)?;
        }
        let replaced = match (field.shape, field.content) {
            (Shape::Inline, Content::Message(inner)) => {
                return self.add_fields(map, inner.message(), bytes_of(Some(raw))?, depth + 1);
            }
            (Shape::List, _) => {
                push(map, field.name, self.value(field, Some(raw), depth)?);
                None
            }
            (Shape::Map, _) => {
                let [key, value] = fixed_fields(bytes_of(Some(raw))?)?;
                let (key, value) = (self.text(field, key)?, self.value(field, value, depth)?);
                let entries = map.entry(field.name).or_insert_with(|| Map::new().into());
                entries.as_object_mut().and_then(|entries| entries.insert(key, value))
            }
            _ if field.presence == Presence::UnlessZero && matches!(raw, Raw::Number(0) | Raw::Bytes([])) => {
                None
            }
            _ => map.insert(field.name.to_owned(), self.value(field, Some(raw), depth)?),
        };
        // Kubernetes never repeats a field, and keeping only one of the values would hide the other.
        replaced.map_or(Ok(()), |_| Err(damaged(&format!("it repeats {}", field.name))))
    }

    fn value(&mut self, field: &Field, raw: Option<Raw<'_>>, depth: usize) -> Result<Value, Error> {
        Ok(match field.content {
            Content::String => self.text(field, raw)?.into(),
            Content::Bytes if raw.is_none() => Value::Null,
            Content::Bytes => BASE64_STANDARD.encode(bytes_of(raw)?).into(),
            Content::Bool => (number_of(raw)? != 0).into(),
            Content::Int => number_of(raw)?.into(),
            Content::Time => time(bytes_of(raw)?, 0)?,
            Content::MicroTime => time(bytes_of(raw)?, 6)?,
            Content::Quantity => match fixed_fields(bytes_of(raw)?)? {
                [None] => "0".into(),
                [text] => self.text(field, text)?.into(),
            },
            Content::IntOrString => match fixed_fields(bytes_of(raw)?)? {
                [Some(Raw::Number(1)), _, text] => self.text(field, text)?.into(),
                [_, number, _] => number_of(number)?.into(),
            },
            Content::Json => match fixed_fields(bytes_of(raw)?)? {
                [None | Some(Raw::Bytes([]))] => Value::Null,
                [text] => parse_json_within(bytes_of(text)?, &mut self.collections_left)?,
            },
            Content::Strings => {
                count_collection(&mut self.collections_left)?;
                let (mut encoded, mut items) = (bytes_of(raw)?, Vec::new());
                while !encoded.is_empty() {
                    items.push(self.text(field, Some(take_field(&mut encoded)?.1))?);
                }
                items.into()
            }
            Content::Message(inner) => {
                count_collection(&mut self.collections_left)?;
                let mut map = Map::new();
                self.add_fields(&mut map, inner.message(), bytes_of(raw)?, depth + 1)?;
                map.into()
            }
        })
    }

    /// Decodes a string. Protobuf clients can store invalid UTF-8, which Go's JSON encoder also replaces.
    fn text(&mut self, field: &Field, raw: Option<Raw<'_>>) -> Result<String, Error> {
        let bytes = bytes_of(raw)?;
        Ok(String::from_utf8(bytes.to_vec()).unwrap_or_else(|_invalid| {
            self.record_flaw(Error::InvalidText(field.name));
            String::from_utf8_lossy(bytes).into_owned()
        }))
    }

    fn record_flaw(&mut self, flaw: Error) {
        let first = if self.is_in_status { &mut self.flaws.in_status } else { &mut self.flaws.elsewhere };
        first.get_or_insert(flaw);
    }
}

/// Appends an item to the list with this name, which is created if necessary.
fn push(map: &mut Map<String, Value>, name: &str, item: Value) {
    match map.get_mut(name) {
        Some(Value::Array(items)) => items.push(item),
        _ => drop(map.insert(name.to_owned(), vec![item].into())),
    }
}

fn unknown_value(raw: Raw<'_>) -> Value {
    match raw {
        Raw::Number(number) => number.cast_signed().into(),
        Raw::Bytes(bytes) => match str::from_utf8(bytes) {
            Ok(text) if !text.contains(char::is_control) => text.into(),
            _ => json!({ "base64": BASE64_STANDARD.encode(bytes) }),
        },
    }
}

/// Formats a `Time` or `MicroTime` message with this many decimal places. An empty message is an unset time.
fn time(encoded: &[u8], decimals: usize) -> Result<Value, Error> {
    if encoded.is_empty() {
        return Ok(Value::Null);
    }
    let [seconds, nanoseconds] = fixed_fields(encoded)?;
    // jiff's `Timestamp` ends a day before 9999-12-31T23:59:59Z, which some programs use for "never".
    let mut time = civil::datetime(1970, 1, 1, 0, 0, 0, 0);
    for part in
        [SignedDuration::from_secs(number_of(seconds)?), SignedDuration::from_nanos(number_of(nanoseconds)?)]
    {
        time = time.checked_add(part).map_err(|error| damaged(&error.to_string()))?;
    }
    Ok(format!("{time:.decimals$}Z").into())
}

/// Removes the first field from an encoded message, and returns its number and value.
fn take_field<'a>(encoded: &mut &'a [u8]) -> Result<(u32, Raw<'a>), Error> {
    let (number, wire_type) = encoding::decode_key(encoded)?;
    if wire_type == WireType::Varint {
        return Ok((number, Raw::Number(encoding::decode_varint(encoded)?)));
    }
    let mut content = *encoded;
    encoding::skip_field(wire_type, number, encoded, DecodeContext::default())?;
    if wire_type == WireType::LengthDelimited {
        encoding::decode_varint(&mut content)?;
    }
    Ok((number, Raw::Bytes(&content[..content.len() - encoded.len()])))
}

/// Returns the fields 1 to `N` of a message whose definition never changes, such as a map entry.
fn fixed_fields<const N: usize>(mut encoded: &[u8]) -> Result<[Option<Raw<'_>>; N], Error> {
    let mut fields = [None; N];
    while !encoded.is_empty() {
        let (number, raw) = take_field(&mut encoded)?;
        match fields.get_mut(number as usize - 1) {
            Some(field @ None) => *field = Some(raw),
            _ => return Err(damaged(&format!("it has an unexpected field {number}"))),
        }
    }
    Ok(fields)
}

fn bytes_of(raw: Option<Raw<'_>>) -> Result<&[u8], Error> {
    match raw.unwrap_or(Raw::Bytes(&[])) {
        Raw::Bytes(bytes) => Ok(bytes),
        Raw::Number(_) => Err(damaged("it has a number in place of a string or message")),
    }
}

fn number_of(raw: Option<Raw<'_>>) -> Result<i64, Error> {
    match raw.unwrap_or(Raw::Number(0)) {
        Raw::Number(number) => Ok(number.cast_signed()),
        Raw::Bytes(_) => Err(damaged("it has a string or message in place of a number")),
    }
}

fn lossy(raw: Option<Raw<'_>>) -> Result<String, Error> {
    Ok(String::from_utf8_lossy(bytes_of(raw)?).into_owned())
}

fn damaged(reason: &str) -> Error {
    Error::Damaged(reason.to_owned())
}

impl From<DecodeError> for Error {
    fn from(error: DecodeError) -> Self {
        Self::Damaged(format!("truncated or invalid protobuf ({error})"))
    }
}
