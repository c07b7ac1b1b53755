//! Escapes user and role names that are not valid UTF-8. etcd accepts such names, but Decklog's protobuf strings cannot
//! hold them. Each invalid byte is therefore mapped to a Unicode private-use character, and mapped back when the name
//! is passed to etcd.

use bytes::Bytes;

use super::fields::rewrite;

/// An invalid byte is escaped as the character with this code point plus the byte's value.
const FIRST_CHARACTER: u32 = 0x10_FE00;

/// A function that translates a user or role name: either `escape` or `unescape`.
pub(crate) type NameTranslation = fn(Bytes) -> Bytes;

/// Converts a name from etcd to valid UTF-8, by replacing each invalid byte with a private-use character.
pub(crate) fn escape(name: Bytes) -> Bytes {
    let character = |byte: &u8| char::from_u32(FIRST_CHARACTER + u32::from(*byte));
    let mut text = String::with_capacity(name.len());
    for chunk in name.utf8_chunks() {
        text.push_str(chunk.valid());
        text.extend(chunk.invalid().iter().filter_map(character));
    }
    text.into()
}

/// Restores the invalid UTF-8 bytes that `escape` replaced in a name. A name that `escape` cannot have produced is
/// returned unchanged.
pub(crate) fn unescape(name: Bytes) -> Bytes {
    let mut bytes = Vec::with_capacity(name.len());
    for character in String::from_utf8_lossy(&name).chars() {
        match u8::try_from(u32::from(character).wrapping_sub(FIRST_CHARACTER)) {
            Ok(byte) => bytes.push(byte),
            Err(_other) => bytes.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes()),
        }
    }
    let bytes = Bytes::from(bytes);
    if escape(bytes.clone()) == name { bytes } else { name }
}

/// Applies `translate` to the fields of an encoded message whose numbers are in `fields`.
///
/// # Errors
/// Why the message is invalid.
pub(crate) fn translate_fields(
    message: Bytes,
    fields: &[u32],
    translate: NameTranslation,
) -> Result<Bytes, String> {
    rewrite(message, &mut |number, text| Ok(if fields.contains(&number) { translate(text) } else { text }))
}

/// Applies `translate` to the user names, role names and passwords in an encoded `InternalRaftRequest`.
///
/// # Errors
/// Why the message is invalid.
pub(super) fn translate_entry(entry: Bytes, translate: NameTranslation) -> Result<Bytes, String> {
    rewrite(entry, &mut |number, request| {
        let string_fields: &[u32] = match number {
            // The user name in `RequestHeader`.
            100 => &[2],
            // `AuthUserAdd` and `AuthUserChangePassword`: the name, password and password hash.
            1100 => &[1, 2, 4],
            1103 => &[1, 2, 3],
            // `AuthUserGrantRole` and `AuthUserRevokeRole`: the user and the role.
            1104 | 1105 => &[1, 2],
            // `AuthUserDelete`, and the requests that change a role: the name.
            1101 | 1200 | 1201 | 1203 | 1204 => &[1],
            _ => return Ok(request),
        };
        translate_fields(request, string_fields, translate)
    })
}
