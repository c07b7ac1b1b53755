//! Encodes a JSON request as protobuf while parsing it. No JSON tree is built, because it could take sixty times as
//! much memory as the text. As in etcd, unknown fields and unknown enum value names are ignored, because the client may
//! be newer than the server.

use std::fmt;

use base64::Engine;
use base64::alphabet::STANDARD;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use prost::encoding::{WireType, encode_key, encode_varint};
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};
use serde::Deserializer;
use serde::de::{DeserializeSeed, Error, IgnoredAny, MapAccess, SeqAccess, Unexpected, Visitor};

const BASE64: GeneralPurpose = GeneralPurpose::new(
    &STANDARD,
    GeneralPurposeConfig::new()
        .with_decode_allow_trailing_bits(true)
        .with_decode_padding_mode(DecodePaddingMode::Indifferent),
);

/// Converts a JSON object to an encoded protobuf message of type `kind`.
///
/// # Errors
/// If the text is not a valid message of that type. The error starts with the path of the invalid field.
pub fn encode(kind: &MessageDescriptor, text: &[u8]) -> serde_json::Result<Vec<u8>> {
    let mut json = serde_json::Deserializer::from_slice(text);
    let message = json.deserialize_map(Object(kind))?;
    json.end().map(|()| message)
}

struct Object<'a>(&'a MessageDescriptor);

impl<'de> Visitor<'de> for Object<'_> {
    type Value = Vec<u8>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut object: A) -> Result<Vec<u8>, A::Error> {
        let (mut out, mut seen_fields, mut seen_oneofs) = (Vec::new(), Vec::new(), Vec::new());
        while let Some(name) = object.next_key::<String>()? {
            let field = self.0.get_field_by_name(&name).or_else(|| self.0.get_field_by_json_name(&name));
            let Some(field) = field else {
                object.next_value::<IgnoredAny>()?;
                continue;
            };
            if seen_fields.contains(&field.number()) {
                return Err(Error::custom(format!("duplicate field {name:?}")));
            }
            seen_fields.push(field.number());
            let before = out.len();
            let value = object.next_value_seed(FieldValue { field: &field, is_item: false, out: &mut out });
            value.map_err(|error| Error::custom(format!("{name}: {error}")))?;
            if let Some(oneof) = field.containing_oneof().filter(|_| out.len() > before) {
                if seen_oneofs.contains(&oneof) {
                    return Err(Error::custom(format!("{name}: {} is already set", oneof.name())));
                }
                seen_oneofs.push(oneof);
            }
        }
        Ok(out)
    }
}

/// A serde visitor that encodes the JSON value of a field, or one item of a repeated field, and appends it to `out`.
struct FieldValue<'a> {
    field: &'a FieldDescriptor,
    is_item: bool,
    out: &'a mut Vec<u8>,
}

impl FieldValue<'_> {
    /// Returns the protobuf type of the expected value, or `None` if a list is expected.
    fn kind(&self) -> Option<Kind> {
        (self.is_item || !self.field.is_list()).then(|| self.field.kind())
    }

    fn put_number(self, number: u64) {
        encode_key(self.field.number(), WireType::Varint, self.out);
        encode_varint(number, self.out);
    }

    fn put_bytes(self, bytes: &[u8]) {
        encode_key(self.field.number(), WireType::LengthDelimited, self.out);
        encode_varint(bytes.len() as u64, self.out);
        self.out.extend_from_slice(bytes);
    }

    /// Encodes an integer or enum field after checking its range. `given` describes the JSON value for error messages,
    /// and `number` is `None` if that value is not an integer.
    fn put_integer<E: Error>(self, number: Option<i128>, given: Unexpected<'_>) -> Result<(), E> {
        let range = match self.kind() {
            Some(Kind::Int64) => i64::MIN.into()..=i64::MAX.into(),
            Some(Kind::Uint64) => 0..=u64::MAX.into(),
            Some(Kind::Enum(_)) => i32::MIN.into()..=i32::MAX.into(),
            _ => return Err(E::invalid_type(given, &self)),
        };
        let number = number.filter(|number| range.contains(number));
        let number = number.ok_or_else(|| E::invalid_value(given, &self))?;
        self.put_number(number as u64);
        Ok(())
    }
}

impl<'de> DeserializeSeed<'de> for FieldValue<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, json: D) -> Result<(), D::Error> {
        json.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for FieldValue<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.kind() {
            None => f.write_str("a list"),
            Some(Kind::Message(_)) => f.write_str("an object"),
            Some(Kind::Bytes) => f.write_str("a base64 string"),
            Some(kind) => write!(f, "a value of type {kind:?}"),
        }
    }

    /// Treats `null` as a missing field, but rejects it as a list item.
    fn visit_unit<E: Error>(self) -> Result<(), E> {
        if self.is_item { Err(E::invalid_type(Unexpected::Unit, &self)) } else { Ok(()) }
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<(), E> {
        let Some(Kind::Bool) = self.kind() else {
            return Err(E::invalid_type(Unexpected::Bool(value), &self));
        };
        self.put_number(value.into());
        Ok(())
    }

    fn visit_i64<E: Error>(self, number: i64) -> Result<(), E> {
        self.put_integer(Some(number.into()), Unexpected::Signed(number))
    }

    fn visit_u64<E: Error>(self, number: u64) -> Result<(), E> {
        self.put_integer(Some(number.into()), Unexpected::Unsigned(number))
    }

    fn visit_f64<E: Error>(self, number: f64) -> Result<(), E> {
        self.put_integer((number.fract() == 0.0).then_some(number as i128), Unexpected::Float(number))
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<(), E> {
        match self.kind() {
            Some(Kind::String) => self.put_bytes(text.as_bytes()),
            Some(Kind::Bytes) => self.put_bytes(&decode_base64(text)?),
            Some(Kind::Enum(values)) => {
                if let Some(value) = values.get_value_by_name(text) {
                    self.put_number(value.number() as u64);
                }
            }
            _ => return self.put_integer(text.parse().ok(), Unexpected::Str(text)),
        }
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<(), A::Error> {
        if self.kind().is_some() {
            return Err(Error::invalid_type(Unexpected::Seq, &self));
        }
        let Self { field, out, .. } = self;
        while list.next_element_seed(FieldValue { field, is_item: true, out })?.is_some() {}
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, object: A) -> Result<(), A::Error> {
        let Some(Kind::Message(kind)) = self.kind() else {
            return Err(Error::invalid_type(Unexpected::Map, &self));
        };
        self.put_bytes(&Object(&kind).visit_map(object)?);
        Ok(())
    }
}

/// Decodes base64. Also accepts the URL-safe alphabet, and the line breaks that the `base64` command inserts.
fn decode_base64<E: Error>(text: &str) -> Result<Vec<u8>, E> {
    let standard = text.bytes().filter_map(|byte| match byte {
        b'\r' | b'\n' => None,
        b'-' => Some(b'+'),
        b'_' => Some(b'/'),
        byte => Some(byte),
    });
    let decoded = BASE64.decode(text).or_else(|_| BASE64.decode(standard.collect::<Vec<_>>()));
    decoded.map_err(|error| E::custom(format!("invalid base64: {error}")))
}

#[cfg(test)]
mod tests {
    use prost::Message;
    use prost_reflect::DynamicMessage;
    use serde_json::{Value, json};

    use super::super::METHODS;
    use super::*;

    /// Builds a JSON object that sets every field of a message, except that it sets only the first field of each
    /// `oneof`.
    fn sample(kind: &MessageDescriptor) -> Value {
        let is_first = |field: &FieldDescriptor| {
            field.containing_oneof().is_none_or(|oneof| oneof.fields().next().as_ref() == Some(field))
        };
        let value = |field: FieldDescriptor| {
            let value = match field.kind() {
                Kind::Message(kind) => sample(&kind),
                Kind::Enum(values) => json!(values.values().last().expect("it has a value").name()),
                Kind::Bool => json!(true),
                Kind::String | Kind::Bytes => json!("-_8"),
                Kind::Int64 => json!(i64::MIN),
                _ => json!(u64::MAX.to_string()),
            };
            (field.json_name().to_owned(), if field.is_list() { json!([value, value]) } else { value })
        };
        kind.fields().filter(is_first).map(value).collect()
    }

    /// Because every field is set, this test also fails if a request gains a field of a type that `encode` does not
    /// support.
    #[test]
    fn every_request_is_encoded_as_by_prost_reflect() {
        for kind in METHODS.values().map(|method| method.input()) {
            let object = sample(&kind);
            let encoded = encode(&kind, object.to_string().as_bytes()).expect("the request is valid");
            let found = DynamicMessage::decode(kind.clone(), &encoded[..]).expect("it is protobuf");
            let expected = DynamicMessage::deserialize(kind, &object).expect("the request is valid");
            assert_eq!(found.encode_to_vec(), expected.encode_to_vec(), "{object}");
        }
    }
}
