//! Decodes a key-value pair without copying it or counting references. Startup and compactions decode every pair in
//! the store.

use prost::DecodeError;
use prost::encoding::{self, DecodeContext, WireType, int64};

/// The fields of an encoded `KeyValue`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct PairView<'a> {
    pub key: &'a [u8],
    pub create_revision: i64,
    pub mod_revision: i64,
    pub version: i64,
    pub value: &'a [u8],
    pub lease: i64,
}

impl<'a> PairView<'a> {
    /// # Errors
    /// If the bytes are not a valid `KeyValue`.
    pub fn decode(mut rest: &'a [u8]) -> Result<Self, DecodeError> {
        let mut pair = Self::default();
        while !rest.is_empty() {
            let ((field, wire_type), context) = (encoding::decode_key(&mut rest)?, DecodeContext::default());
            match field {
                1 => pair.key = take_bytes(field, wire_type, &mut rest)?,
                2 => int64::merge(wire_type, &mut pair.create_revision, &mut rest, context)?,
                3 => int64::merge(wire_type, &mut pair.mod_revision, &mut rest, context)?,
                4 => int64::merge(wire_type, &mut pair.version, &mut rest, context)?,
                5 => pair.value = take_bytes(field, wire_type, &mut rest)?,
                6 => int64::merge(wire_type, &mut pair.lease, &mut rest, context)?,
                _ => encoding::skip_field(wire_type, field, &mut rest, context)?,
            }
        }
        Ok(pair)
    }
}

/// Advances `rest` past a field of type `bytes`, and returns the field's content.
fn take_bytes<'a>(field: u32, wire_type: WireType, rest: &mut &'a [u8]) -> Result<&'a [u8], DecodeError> {
    encoding::check_wire_type(WireType::LengthDelimited, wire_type)?;
    let mut content = *rest;
    encoding::skip_field(wire_type, field, rest, DecodeContext::default())?;
    encoding::decode_varint(&mut content)?;
    Ok(&content[..content.len() - rest.len()])
}
