//! Removes `:authority` from HTTP/2 header blocks (HPACK, RFC 7541). All other fields keep the client's encoding, and
//! are neither decoded nor stored.
//!
//! The removed fields are in the client's dynamic table but not in the server's, so indexes into that table are
//! adjusted.

use std::collections::VecDeque;

use http::uri::Authority;

/// The HPACK index of `:authority`, which is the first entry of the static table.
const AUTHORITY_INDEX: usize = 1;
/// The HPACK index of the newest entry in the dynamic table, which follows the last static entry.
const FIRST_DYNAMIC_INDEX: usize = 62;
const NAME: &[u8] = b":authority";
const NAME_IN_HUFFMAN_CODE: &[u8] = b"\xb8\x3b\x53\x39\xec\x32\x7d\x7f";
/// The maximum number of `:authority` entries in the client's dynamic table. The table has at most 4096 bytes, and each
/// entry counts as 32 bytes plus its text.
const MAX_REMOVED: usize = 4096 / (32 + NAME.len());

/// The high bits of a field's first byte, which identify its HPACK representation.
const INDEXED: u8 = 0x80;
const INCREMENTAL_INDEXING: u8 = 0x40;
const TABLE_SIZE_UPDATE: u8 = 0x20;
const NEVER_INDEXED: u8 = 0x10;

/// Removes `:authority` from one connection's header blocks, and tracks the client's HPACK dynamic table across them.
#[derive(Default)]
pub struct AuthorityRemover {
    /// How many fields the client has added to its dynamic table.
    added: usize,
    /// The positions, in the client's insertion order, of the `:authority` entries that are in its HPACK dynamic table
    /// but were withheld from the server. Sorted in ascending order.
    removed: VecDeque<usize>,
}

/// A string literal in a header block, still in its HPACK encoding.
#[derive(Clone, Copy, Default)]
pub struct HpackString<'a> {
    is_huffman_code: bool,
    bytes: &'a [u8],
}

impl AuthorityRemover {
    /// Returns the connection's next header block without `:authority`, and the removed value. The new block is never
    /// longer than `block`. Returns `None` if the block is malformed, in which case h2 could not decode it either.
    pub fn remove<'a>(&mut self, block: &'a [u8]) -> Option<(Vec<u8>, Option<HpackString<'a>>)> {
        let (mut output, mut authority) = (Vec::with_capacity(block.len()), None);
        let mut rest = block;
        while let Some(first) = rest.first() {
            let (kind, prefix_bits) = match first {
                INDEXED.. => (INDEXED, 7),
                INCREMENTAL_INDEXING.. => (INCREMENTAL_INDEXING, 6),
                TABLE_SIZE_UPDATE.. => (TABLE_SIZE_UPDATE, 5),
                _ => (first & NEVER_INDEXED, 4),
            };
            let mut index = read_integer(&mut rest, prefix_bits)?;
            if kind != TABLE_SIZE_UPDATE {
                index = self.index_at_server(index)?;
            }
            let strings = rest;
            let is_literal = !matches!(kind, INDEXED | TABLE_SIZE_UPDATE);
            let name =
                if is_literal && index == 0 { HpackString::read(&mut rest)? } else { HpackString::default() };
            let value = if is_literal { HpackString::read(&mut rest)? } else { HpackString::default() };
            let is_authority =
                kind != TABLE_SIZE_UPDATE && index == AUTHORITY_INDEX || name.is_name_of_authority();
            if kind == INCREMENTAL_INDEXING {
                self.add(is_authority);
            }
            if is_authority {
                authority = Some(value);
                continue;
            }
            write_integer(&mut output, kind, prefix_bits, index);
            output.extend_from_slice(&strings[..strings.len() - rest.len()]);
        }
        Some((output, authority))
    }

    fn add(&mut self, is_removed: bool) {
        if is_removed {
            if self.removed.len() == MAX_REMOVED {
                self.removed.pop_front();
            }
            self.removed.push_back(self.added);
        }
        self.added += 1;
    }

    /// Translates an index in the client's HPACK table to the index in the server's table. A removed field maps to
    /// `AUTHORITY_INDEX`. Entries that the client has evicted do not affect the result, because the oldest entries are
    /// evicted first and are never referenced again.
    fn index_at_server(&self, index: usize) -> Option<usize> {
        let Some(newer) = index.checked_sub(FIRST_DYNAMIC_INDEX) else {
            return Some(index);
        };
        let field = self.added.checked_sub(newer + 1)?;
        Some(match self.removed.binary_search(&field) {
            Ok(_) => AUTHORITY_INDEX,
            Err(older) => index - (self.removed.len() - older),
        })
    }
}

impl<'a> HpackString<'a> {
    fn read(rest: &mut &'a [u8]) -> Option<Self> {
        let is_huffman_code = rest.first()? & 0x80 != 0;
        let length = read_integer(rest, 7)?;
        let (bytes, tail) = rest.split_at_checked(length)?;
        *rest = tail;
        Some(Self { is_huffman_code, bytes })
    }

    fn is_name_of_authority(self) -> bool {
        self.bytes == if self.is_huffman_code { NAME_IN_HUFFMAN_CODE } else { NAME }
    }

    /// Checks whether h2 would accept this string as an `:authority`.
    pub fn is_valid_authority(self) -> bool {
        if self.is_huffman_code {
            decode(self.bytes).is_some_and(|text| Authority::try_from(text).is_ok())
        } else {
            Authority::try_from(self.bytes).is_ok()
        }
    }
}

/// HPACK's Huffman codes of up to 13 bits, which cover all characters of a valid authority. Each row has the code
/// length, the first code of that length, and the characters in code order.
const CODES: [(u32, usize, &[u8]); 8] = [
    (5, 0x0, b"012aceiost"),
    (6, 0x14, b" %-./3456789=A_bdfghlmnpru"),
    (7, 0x5c, b":BCDEFGHIJKLMNOPQRSTUVWYjkqvwxyz"),
    (8, 0xf8, b"&*,;XZ"),
    (10, 0x3f8, b"!\"()?"),
    (11, 0x7fa, b"'+|"),
    (12, 0xffa, b"#>"),
    (13, 0x1ff8, b"\0$@[]~"),
];

/// Decodes an HPACK Huffman string. Returns `None` if it has a code longer than 13 bits, because such characters are
/// not valid in an authority.
fn decode(bytes: &[u8]) -> Option<Vec<u8>> {
    let (mut text, mut length, mut code) = (Vec::with_capacity(2 * bytes.len()), 0, 0);
    for bit in bytes.iter().flat_map(|byte| (0..8).rev().map(move |position| byte >> position & 1)) {
        (length, code) = (length + 1, code << 1 | usize::from(bit));
        let of_length = CODES.iter().find(|(of, ..)| *of == length);
        if let Some(character) = of_length.and_then(|(_, first, all)| all.get(code.checked_sub(*first)?)) {
            text.push(*character);
            (length, code) = (0, 0);
        } else if length > 13 {
            return None;
        }
    }
    Some(text)
}

/// Reads an HPACK integer that starts in the low `prefix_bits` of a byte. Accepts at most five bytes, as h2 does.
fn read_integer(rest: &mut &[u8], prefix_bits: u32) -> Option<usize> {
    let (first, mut tail) = rest.split_first()?;
    let prefix_max = (1 << prefix_bits) - 1;
    let mut number = usize::from(*first) & prefix_max;
    if number == prefix_max {
        let last = tail.iter().take(4).position(|byte| byte & 0x80 == 0)?;
        let (bytes, after) = tail.split_at(last + 1);
        for (position, byte) in bytes.iter().enumerate() {
            number += usize::from(byte & 0x7f) << (7 * position);
        }
        tail = after;
    }
    *rest = tail;
    Some(number)
}

fn write_integer(into: &mut Vec<u8>, kind: u8, prefix_bits: u32, number: usize) {
    let prefix_max = (1 << prefix_bits) - 1;
    into.push(kind | number.min(prefix_max) as u8);
    let Some(mut rest) = number.checked_sub(prefix_max) else {
        return;
    };
    while rest >= 0x80 {
        into.push(rest as u8 | 0x80);
        rest >>= 7;
    }
    into.push(rest as u8);
}
