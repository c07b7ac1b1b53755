//! Names of users and roles that are not UTF-8. etcd accepts them, but Decklog's messages cannot hold them. So each
//! invalid byte becomes a character for private use, and becomes that byte again on the way to etcd.

use bytes::Bytes;

use super::fields::rewrite;

/// The character for a byte is this number plus the byte.
const FIRST_CHARACTER: u32 = 0x10_FE00;

/// Translates a name, from etcd or for etcd.
pub(crate) type NameTranslation = fn(Bytes) -> Bytes;

/// Decklog's name for a name of etcd.
pub(crate) fn escape(name: Bytes) -> Bytes {
    let character = |byte: &u8| char::from_u32(FIRST_CHARACTER + u32::from(*byte));
    let mut text = String::with_capacity(name.len());
    for chunk in name.utf8_chunks() {
        text.push_str(chunk.valid());
        text.extend(chunk.invalid().iter().filter_map(character));
    }
    text.into()
}

/// Reverses `escape`. Any other name stays as it is.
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

/// Translates these fields of a message.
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

/// Translates the texts in an `InternalRaftRequest`.
///
/// # Errors
/// Why the message is invalid.
pub(super) fn translate_entry(entry: Bytes, translate: NameTranslation) -> Result<Bytes, String> {
    rewrite(entry, &mut |number, request| {
        let string_fields: &[u32] = match number {
            // The header.
            100 => &[2],
            // Additions of users, and changes of passwords.
            1100 => &[1, 2, 4],
            1103 => &[1, 2, 3],
            // Grants and revocations of roles.
            1104 | 1105 => &[1, 2],
            // Deletions of users, and changes of roles.
            1101 | 1200 | 1201 | 1203 | 1204 => &[1],
            _ => return Ok(request),
        };
        translate_fields(request, string_fields, translate)
    })
}
