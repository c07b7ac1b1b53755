//! Converts a long response message to JSON as its bytes arrive, so that the whole message is never in memory.
//!
//! Each run of short fields is converted as a message of its own, and the resulting texts are joined. A long field that
//! is itself a message is converted recursively. The elements of a repeated field must be adjacent, as they are in this
//! server's encoding.

use bytes::{Buf, BytesMut};
use prost::encoding::{WireType, decode_key, decode_varint};
use prost_reflect::{Kind, MessageDescriptor};
use tonic::Status;

use super::responses::{SHORT_BYTES, json};

/// Incrementally converts one long response message to JSON.
pub struct LongResponse {
    /// The stack of nested messages that are being converted, outermost first.
    open: Vec<OpenMessage>,
    text: Vec<u8>,
}

struct OpenMessage {
    descriptor: MessageDescriptor,
    /// The number of this message's bytes that are still to be converted, excluding those of a nested message in
    /// progress.
    remaining: usize,
    /// The number of the last converted field, and whether it is repeated. If it is, its JSON array has not been closed
    /// yet.
    last_field: Option<(u32, bool)>,
}

/// The header of an encoded protobuf field: its key, and its length if it has one. A varint value counts as part of the
/// header.
struct FieldHead {
    number: u32,
    head_bytes: usize,
    value_bytes: usize,
}

impl FieldHead {
    /// Parses a field header. Returns `None` if `bytes` ends within the header.
    fn of(bytes: &[u8]) -> Option<Self> {
        let mut rest = bytes;
        let (number, wire_type) = decode_key(&mut rest).ok()?;
        let value_bytes = match wire_type {
            WireType::LengthDelimited => usize::try_from(decode_varint(&mut rest).ok()?).ok()?,
            WireType::Varint => decode_varint(&mut rest).map(|_| 0).ok()?,
            WireType::ThirtyTwoBit => 4,
            WireType::SixtyFourBit => 8,
            WireType::StartGroup | WireType::EndGroup => return None,
        };
        Some(Self { number, head_bytes: bytes.len() - rest.len(), value_bytes })
    }

    fn bytes(&self) -> usize {
        self.head_bytes + self.value_bytes
    }
}

impl LongResponse {
    pub fn new(descriptor: MessageDescriptor, length: usize) -> Self {
        Self {
            open: vec![OpenMessage { descriptor, remaining: length, last_field: None }],
            text: b"{".to_vec(),
        }
    }

    /// Consumes bytes from the front of `buffer`, and returns the next chunk of JSON. The chunk is empty if more input
    /// is needed or the message is complete.
    ///
    /// # Errors
    /// If the bytes are not a valid message of the expected type.
    pub fn convert(&mut self, buffer: &mut BytesMut) -> Result<Vec<u8>, Status> {
        while self.text.len() < SHORT_BYTES && self.step(buffer)? {}
        Ok(std::mem::take(&mut self.text))
    }

    /// Converts one run of consecutive short protobuf fields to JSON, or opens or closes one nested message. Returns
    /// `false` if nothing could be converted.
    fn step(&mut self, buffer: &mut BytesMut) -> Result<bool, Status> {
        let Some(message) = self.open.last_mut() else { return Ok(false) };
        if message.remaining == 0 {
            self.text.extend_from_slice(if matches!(message.last_field, Some((_, true))) {
                b"]}"
            } else {
                b"}"
            });
            self.open.pop();
            return Ok(true);
        }
        let available = &buffer[..buffer.len().min(message.remaining)];
        let Some(head) = FieldHead::of(available) else { return Ok(false) };
        let field = message
            .descriptor
            .get_field(head.number)
            .ok_or_else(|| Status::internal("unknown field in a response"))?;
        if let Kind::Message(descriptor) = field.kind()
            && head.value_bytes > SHORT_BYTES
        {
            message.begin_field(head.number, field.name(), field.is_list(), &mut self.text);
            message.remaining = message.remaining.saturating_sub(head.bytes());
            buffer.advance(head.head_bytes);
            self.text.push(b'{');
            self.open.push(OpenMessage { descriptor, remaining: head.value_bytes, last_field: None });
            return Ok(true);
        }
        let length = length_of_run(available, &head);
        if length == 0 {
            return Ok(false);
        }
        message.remaining -= length;
        let text = json(message.descriptor.clone(), buffer.split_to(length).freeze())?;
        // Extract the values from `{"name":VALUE}` or `{"name":[VALUES]}`. An empty field yields `{}`, and is skipped.
        let brackets = usize::from(field.is_list());
        if let Some(values) = text.get(field.name().len() + 4 + brackets..text.len() - 1 - brackets) {
            message.begin_field(head.number, field.name(), field.is_list(), &mut self.text);
            self.text.extend_from_slice(values);
        }
        Ok(true)
    }
}

impl OpenMessage {
    /// Writes the JSON that precedes a value: the end of the previous array, a comma and the field name, as needed.
    fn begin_field(&mut self, number: u32, name: &str, is_list: bool, text: &mut Vec<u8>) {
        match self.last_field.replace((number, is_list)) {
            Some((last, true)) if last == number => return text.push(b','),
            Some((_, true)) => text.extend_from_slice(b"],"),
            Some((_, false)) => text.push(b','),
            None => {}
        }
        text.extend_from_slice(format!("\"{name}\":{}", if is_list { "[" } else { "" }).as_bytes());
    }
}

/// Returns the encoded length of the fields to convert in one step: the first field, plus the following complete
/// elements of the same repeated field that fit within the size limit `SHORT_BYTES`. Returns 0 if the first field is
/// incomplete.
fn length_of_run(bytes: &[u8], first: &FieldHead) -> usize {
    if first.bytes() > bytes.len() {
        return 0;
    }
    let mut length = first.bytes();
    while let Some(next) = FieldHead::of(&bytes[length..])
        && next.number == first.number
        && length + next.bytes() <= bytes.len().min(SHORT_BYTES)
    {
        length += next.bytes();
    }
    length
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use prost::Message;
    use prost_reflect::DescriptorPool;

    use super::*;
    use crate::wire::etcdserverpb::response_op::Response;
    use crate::wire::etcdserverpb::{RangeResponse, ResponseHeader, ResponseOp, TxnResponse};
    use crate::wire::{DESCRIPTORS, KeyValue};

    fn txn() -> impl Strategy<Value = TxnResponse> {
        let pair = prop_oneof![0usize..50, SHORT_BYTES / 2..SHORT_BYTES + 99].prop_map(|length| {
            (&KeyValue { value: vec![7; length].into(), version: 3, ..KeyValue::default() }).into()
        });
        let range = (proptest::collection::vec(pair, 0..5), any::<bool>()).prop_map(|(kvs, more)| {
            let range = RangeResponse { header: Some(ResponseHeader::default()), kvs, more, count: 9 };
            ResponseOp { response: Some(Response::ResponseRange(range)) }
        });
        (proptest::collection::vec(range, 0..4), any::<bool>())
            .prop_map(|(responses, succeeded)| TxnResponse { header: None, succeeded, responses })
    }

    proptest! {
        #![proptest_config(crate::tests::seeds::properties(64))]

        #[test]
        fn chunked_conversion_matches_whole_conversion(txn in txn(), chunk_len in prop_oneof![1usize..9, 1000usize..200_000]) {
            let pool = DescriptorPool::decode(DESCRIPTORS).expect("descriptors come from the build");
            let descriptor = pool.get_message_by_name("etcdserverpb.TxnResponse").expect("message type exists");
            let encoded = txn.encode_to_vec();
            let (mut converter, mut buffer, mut text) = (LongResponse::new(descriptor.clone(), encoded.len()), BytesMut::new(), Vec::new());
            for bytes in encoded.chunks(chunk_len).chain([&[][..]]) {
                buffer.extend_from_slice(bytes);
                while let Some(more) = Some(converter.convert(&mut buffer)?).filter(|more| !more.is_empty()) {
                    text.extend(more);
                }
            }
            prop_assert!(text == json(descriptor, encoded.into())?);
        }
    }
}
