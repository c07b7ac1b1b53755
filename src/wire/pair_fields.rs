//! Encodes the key-value pairs of a range response as its `kvs` field. The field prefixes are written first, leaving a
//! *gap* for each pair, and the gaps are then filled in any order. Each pair is thus copied only once: from the store
//! into the buffer that is sent.

use bytes::{BufMut, Bytes};
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint, key_len};

use super::EncodedKeyValue;
use super::mapping::Mapping;

/// The field number of `kvs` in a range response.
const KVS: u32 = 2;
/// The maximum size of a buffer, unless a single key-value pair is larger. Each buffer is freed as soon as it has been
/// sent.
const BUFFER_BYTES: usize = 64 << 10;
/// If the key-value pairs exceed this size in total, they are stored in memory mappings of `MAPPED_BUFFER_BYTES`
/// instead of heap buffers.
const MAPPING_THRESHOLD_BYTES: usize = 16 << 20;
const MAPPED_BUFFER_BYTES: usize = 1 << 20;

/// The encoded `kvs` fields of a range response, in buffers of limited size.
#[derive(Default)]
pub struct PairFields {
    buffers: Vec<Buffer>,
    gaps: Vec<Gap>,
}

/// The location in the buffers that is reserved for one key-value pair.
#[derive(Clone, Copy)]
struct Gap {
    buffer: u32,
    start: u32,
    length: u32,
}

enum Buffer {
    Allocated(Vec<u8>),
    Mapped(Mapping),
}

impl PairFields {
    /// Allocates `kvs` fields with a gap for each key-value pair of the given encoded lengths. The caller must fill
    /// each gap completely.
    pub fn new(lengths: impl Iterator<Item = usize> + Clone) -> Self {
        let mut fields = Self::default();
        let total: usize = lengths.clone().map(field_len).sum();
        let max_bytes = if total > MAPPING_THRESHOLD_BYTES { MAPPED_BUFFER_BYTES } else { BUFFER_BYTES };
        let mut rest = lengths;
        loop {
            let (mut pairs, mut bytes) = (0, 0);
            for field in rest.clone().map(field_len) {
                if pairs > 0 && bytes + field > max_bytes {
                    break;
                }
                (pairs, bytes) = (pairs + 1, bytes + field);
            }
            if pairs == 0 {
                return fields;
            }
            let mapping = if total > MAPPING_THRESHOLD_BYTES { Mapping::new(bytes) } else { None };
            let buffer = mapping.map_or_else(|| Buffer::Allocated(vec![0; bytes]), Buffer::Mapped);
            fields.add(buffer, 0, rest.by_ref().take(pairs));
        }
    }

    /// Allocates a single buffer that holds `before`, then `kvs` fields with a gap for each key-value pair of the given
    /// lengths, and then `after`. `bytes` is the sum of `field_len` for all pairs.
    pub fn within(before: &[u8], lengths: impl Iterator<Item = usize>, bytes: usize, after: &[u8]) -> Self {
        let mut buffer = vec![0; before.len() + bytes + after.len()];
        buffer[..before.len()].copy_from_slice(before);
        buffer[before.len() + bytes..].copy_from_slice(after);
        let mut fields = Self::default();
        fields.add(Buffer::Allocated(buffer), before.len(), lengths);
        fields
    }

    fn add(&mut self, mut buffer: Buffer, mut position: usize, lengths: impl Iterator<Item = usize>) {
        let number = self.buffers.len() as u32;
        let bytes = buffer.as_mut();
        self.gaps.reserve(lengths.size_hint().0);
        for length in lengths {
            position = write_pair_prefix(bytes, position, length);
            self.gaps.push(Gap { buffer: number, start: position as u32, length: length as u32 });
            position += length;
        }
        self.buffers.push(buffer);
    }

    /// Returns the space reserved for the key-value pair at index `pair` in the response, for the caller to fill.
    pub fn gap(&mut self, pair: usize) -> &mut [u8] {
        let Gap { buffer, start, length } = self.gaps[pair];
        &mut self.buffers[buffer as usize].as_mut()[start as usize..][..length as usize]
    }

    /// Returns the buffers with the encoded `kvs` fields, in order.
    pub fn into_buffers(self) -> impl Iterator<Item = Bytes> {
        self.buffers.into_iter().map(Bytes::from)
    }

    /// Returns the key-value pairs without their field prefixes, as slices of the shared buffers.
    pub fn into_pairs(self) -> Vec<EncodedKeyValue> {
        let buffers: Vec<Bytes> = self.buffers.into_iter().map(Bytes::from).collect();
        let pair = |Gap { buffer, start, length }: Gap| {
            let range = start as usize..start as usize + length as usize;
            EncodedKeyValue::from_encoded(buffers[buffer as usize].slice(range))
        };
        self.gaps.into_iter().map(pair).collect()
    }
}

impl Buffer {
    fn as_mut(&mut self) -> &mut [u8] {
        match self {
            Self::Allocated(bytes) => bytes,
            Self::Mapped(mapping) => mapping.as_mut(),
        }
    }
}

impl From<Buffer> for Bytes {
    fn from(buffer: Buffer) -> Self {
        match buffer {
            Buffer::Allocated(bytes) => bytes.into(),
            Buffer::Mapped(mapping) => Self::from_owner(mapping),
        }
    }
}

/// Writes the field number and length of one `kvs` field at `position`, and returns the position after them. This is
/// much faster than prost's generic functions.
fn write_pair_prefix(bytes: &mut [u8], mut position: usize, pair_bytes: usize) -> usize {
    const KEY: u8 = (KVS << 3) as u8 | WireType::LengthDelimited as u8;
    bytes[position] = KEY;
    position += 1;
    let mut left = pair_bytes;
    while left > 0x7f {
        bytes[position] = left as u8 | 0x80;
        position += 1;
        left >>= 7;
    }
    bytes[position] = left as u8;
    position + 1
}

/// Writes the field number and the length of an embedded message.
pub(super) fn put_field_prefix(field: u32, bytes: usize, out: &mut impl BufMut) {
    encode_key(field, WireType::LengthDelimited, out);
    encode_varint(bytes as u64, out);
}

/// Writes the field number and length that precede a key-value pair in a range response.
pub(super) fn put_pair_prefix(pair_bytes: usize, out: &mut impl BufMut) {
    put_field_prefix(KVS, pair_bytes, out);
}

/// Returns the encoded size of a key-value pair in a range response, including its field number and length.
#[inline]
pub fn field_len(pair_bytes: usize) -> usize {
    key_len(KVS) + encoded_len_varint(pair_bytes as u64) + pair_bytes
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use prost::Message;

    use super::super::etcdserverpb::RangeResponse;
    use super::*;

    fn filled(mut fields: PairFields, pairs: &[EncodedKeyValue]) -> PairFields {
        for (number, pair) in pairs.iter().enumerate().rev() {
            fields.gap(number).copy_from_slice(pair.as_bytes());
        }
        fields
    }

    fn pairs(lengths: &[usize]) -> Vec<EncodedKeyValue> {
        let pairs = (1u8..).zip(lengths).map(|(byte, length)| vec![byte; *length]);
        pairs.map(|pair| EncodedKeyValue::from_encoded(pair.into())).collect()
    }

    fn encoded(kvs: Vec<EncodedKeyValue>) -> Vec<u8> {
        RangeResponse { kvs, ..RangeResponse::default() }.encode_to_vec()
    }

    proptest! {
        #![proptest_config(crate::tests::seeds::properties(256))]

        #[test]
        fn the_fields_equal_those_of_prost(
            lengths in proptest::collection::vec(
                prop_oneof![0usize..300, 16_000usize..17_000, BUFFER_BYTES - 9..BUFFER_BYTES + 9],
                0..20,
            ),
        ) {
            let pairs = pairs(&lengths);
            let encoded = encoded(pairs.clone());
            let fields = filled(PairFields::new(lengths.iter().copied()), &pairs);
            let buffers: Vec<Bytes> = fields.into_buffers().collect();
            prop_assert!(buffers.concat() == encoded);
            let largest = lengths.iter().map(|length| field_len(*length)).max().unwrap_or(0);
            prop_assert!(buffers.iter().all(|buffer| buffer.len() <= BUFFER_BYTES.max(largest)));
            let fields = PairFields::within(b"begin", lengths.iter().copied(), encoded.len(), b"end");
            let fields = filled(fields, &pairs);
            let buffers: Vec<Bytes> = fields.into_buffers().collect();
            prop_assert!(buffers.concat() == [b"begin", &encoded[..], b"end"].concat());
            let fields = filled(PairFields::new(lengths.iter().copied()), &pairs);
            prop_assert!(fields.into_pairs() == pairs);
        }
    }

    #[test]
    fn large_responses_use_memory_mappings() {
        let lengths = vec![1 << 18; 80];
        let pairs = pairs(&lengths);
        let fields = filled(PairFields::new(lengths.iter().copied()), &pairs);
        assert!(fields.buffers.iter().all(|buffer| matches!(buffer, Buffer::Mapped(_))));
        assert!(fields.into_buffers().collect::<Vec<_>>().concat() == encoded(pairs));
    }
}
