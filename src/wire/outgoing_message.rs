//! Encodes Range and Txn responses that are sent in chunks. The output is byte-for-byte the same as prost's.
//!
//! For each range whose key-value pairs have not been read yet, the encoder leaves a *gap* of their encoded size. A
//! single stream of encoded pairs then fills all gaps in order, while the message is being sent.

use std::collections::VecDeque;

use bytes::Bytes;
use prost::Message;
use prost::encoding::{self, encoded_len_varint, key_len};
use tonic::Status;

use super::etcdserverpb::response_op::Response;
use super::etcdserverpb::{RangeResponse, ResponseOp, TxnResponse};
use super::pair_fields::{put_field_prefix, put_pair_prefix};
use super::{EncodedKeyValue, put_prefix};
use crate::base::budget::Permit;

/// The approximate size of the chunks in which a response is sent.
const CHUNK_BYTES: usize = 64 << 10;
/// An encoded key-value pair of at least this size is sent as its own chunk, without being copied.
const LARGE_BYTES: usize = 16 << 10;
/// A message above this size counts as long. Encoding or freeing it in one step would block the thread's other
/// connections.
pub const LONG_BYTES: usize = 256 << 10;

/// Protobuf field numbers: `TxnResponse.responses`, and `response_range` and `response_txn` in `ResponseOp`.
const RESPONSES: u32 = 3;
const RESPONSE_RANGE: u32 = 1;
const RESPONSE_TXN: u32 = 4;

/// Reads the next key-value pairs of a response from the store, and returns them as encoded `kvs` fields. An error
/// aborts the response.
pub type PairReader = Box<dyn FnMut() -> Result<Vec<Bytes>, Status> + Send>;

/// The error for a message that exceeds gRPC's 4 GiB limit. The text matches tonic's.
#[derive(Debug, thiserror::Error)]
#[error("Cannot return body with more than 4GB of data but got {0} bytes")]
pub struct MessageTooLong(usize);

impl From<MessageTooLong> for Status {
    fn from(error: MessageTooLong) -> Self {
        Self::resource_exhausted(error.to_string())
    }
}

/// An encoded response that is sent in chunks. It may have gaps for key-value pairs that are read while it is being
/// sent.
#[derive(Default)]
pub struct OutgoingMessage {
    parts: VecDeque<Part>,
    /// Encoded key-value pairs that will fill the next gaps that the message has left for them. One buffer may span
    /// several gaps.
    pairs: VecDeque<Bytes>,
    /// Reads further key-value pairs once `pairs` is empty.
    reader: Option<PairReader>,
    /// The number of bytes still to be sent.
    remaining: usize,
    /// The reservation in the server's memory budget for the message's key-value pairs.
    permit: Option<Permit>,
}

enum Part {
    Encoded(Bytes),
    /// A placeholder for this many bytes of key-value pairs that have not been read yet. Never zero.
    Gap(usize),
}

impl OutgoingMessage {
    /// Encodes a range response, leaving a gap of `gap` bytes for key-value pairs that are read later.
    ///
    /// # Errors
    /// The message is too long for gRPC.
    pub fn range(response: RangeResponse, gap: usize) -> Result<Self, MessageTooLong> {
        let mut content = Content::default();
        content.put_range(response, gap);
        content.framed()
    }

    /// Encodes a transaction response. For each range in it, including nested ones, `gaps` has the number of bytes to
    /// leave for key-value pairs that are read later. `gaps` is empty if the response is complete.
    ///
    /// # Errors
    /// The message is too long for gRPC.
    pub fn txn(response: TxnResponse, gaps: &[usize]) -> Result<Self, MessageTooLong> {
        checked_len(response.encoded_len())?;
        let mut content = Content::default();
        content.put_txn(response, &mut gaps.iter().copied());
        content.framed()
    }

    /// Checks whether so much remains to be sent that encoding or freeing it in one step would block the thread's other
    /// connections.
    pub fn is_long(&self) -> bool {
        self.remaining > LONG_BYTES
    }

    pub(crate) fn unsent_bytes(&self) -> usize {
        self.remaining
    }

    /// Holds a memory permit until the message is dropped.
    pub(crate) fn hold_permit(&mut self, permit: Permit) {
        self.permit = Some(permit);
    }

    /// Supplies encoded key-value pairs for the gaps that the message has left for them, in order.
    pub fn add_pairs(&mut self, pairs: impl IntoIterator<Item = Bytes>) {
        self.pairs.extend(pairs);
    }

    /// Returns the next chunk to send. Returns `None` at the end of the message, or if more key-value pairs must be
    /// read first.
    pub fn next_chunk(&mut self) -> Option<Bytes> {
        let (chunk, ends_part) = match self.parts.front_mut()? {
            Part::Encoded(chunk) => (std::mem::take(chunk), true),
            Part::Gap(gap) => {
                let mut chunk = self.pairs.pop_front()?;
                if chunk.len() > *gap {
                    self.pairs.push_front(chunk.split_off(*gap));
                }
                *gap -= chunk.len();
                (chunk, *gap == 0)
            }
        };
        if ends_part {
            self.parts.pop_front();
        }
        self.remaining -= chunk.len();
        Some(chunk)
    }

    /// Takes the reader for the remaining key-value pairs, after `next_chunk` has returned `None`. If the whole message
    /// has been sent, drops the reader and returns `None`.
    pub fn take_reader(&mut self) -> Option<PairReader> {
        self.reader.take().filter(|_| self.remaining > 0)
    }

    /// Supplies the key-value pairs that `reader` has just read, and stores the reader for the next read.
    pub fn resume(&mut self, pairs: Vec<Bytes>, reader: PairReader) {
        assert!(!pairs.is_empty(), "the reader has pairs for all gaps");
        self.add_pairs(pairs);
        self.reader = Some(reader);
    }
}

/// Converts a message length to the 32-bit value in the gRPC prefix.
///
/// # Errors
/// The message is too long for gRPC.
pub fn checked_len(bytes: usize) -> Result<u32, MessageTooLong> {
    u32::try_from(bytes).map_err(|_too_long| MessageTooLong(bytes))
}

/// Accumulates the encoded fields of an `OutgoingMessage`.
#[derive(Default)]
struct Content {
    parts: VecDeque<Part>,
    /// The chunk being built from short fields. It follows everything in `parts`.
    chunk: Vec<u8>,
    /// The total size of `parts`, excluding `chunk`.
    bytes: usize,
}

impl Content {
    fn put(&mut self, encoded: &[u8]) {
        self.chunk.extend_from_slice(encoded);
    }

    /// Appends encoded bytes, copying them only if they are shorter than `LARGE_BYTES`.
    fn put_bytes(&mut self, bytes: Bytes) {
        if bytes.len() < LARGE_BYTES {
            self.put(&bytes);
        } else {
            self.end_chunk();
            self.bytes += bytes.len();
            self.parts.push_back(Part::Encoded(bytes));
        }
    }

    fn end_chunk(&mut self) {
        if !self.chunk.is_empty() {
            self.bytes += self.chunk.len();
            self.chunk.shrink_to_fit();
            self.parts.push_back(Part::Encoded(std::mem::take(&mut self.chunk).into()));
        }
    }

    fn put_txn(&mut self, mut response: TxnResponse, gaps: &mut dyn Iterator<Item = usize>) {
        let operations = std::mem::take(&mut response.responses);
        self.put(&response.encode_to_vec());
        for operation in operations {
            match operation.response {
                Some(Response::ResponseRange(range)) => {
                    let gap = gaps.next().unwrap_or(0);
                    self.begin_operation(RESPONSE_RANGE, range.encoded_len() + gap);
                    self.put_range(range, gap);
                }
                Some(Response::ResponseTxn(txn)) => {
                    let mut nested = Self::default();
                    nested.put_txn(txn, gaps);
                    self.begin_operation(RESPONSE_TXN, nested.bytes + nested.chunk.len());
                    self.append(nested);
                }
                response => encoding::message::encode(RESPONSES, &ResponseOp { response }, &mut self.chunk),
            }
        }
    }

    /// Writes the field prefixes for one `ResponseOp` of a transaction, whose field `number` will contain `bytes`
    /// bytes.
    fn begin_operation(&mut self, number: u32, bytes: usize) {
        let bytes_with_key = key_len(number) + encoded_len_varint(bytes as u64) + bytes;
        put_field_prefix(RESPONSES, bytes_with_key, &mut self.chunk);
        put_field_prefix(number, bytes, &mut self.chunk);
    }

    fn append(&mut self, other: Self) {
        if !other.parts.is_empty() {
            self.end_chunk();
            self.bytes += other.bytes;
            self.parts.extend(other.parts);
        }
        self.put(&other.chunk);
    }

    fn put_range(&mut self, mut range: RangeResponse, gap: usize) {
        let pairs = std::mem::take(&mut range.kvs);
        // prost encodes the key-value pairs after the header and before the other fields.
        let header = RangeResponse { header: range.header.take(), ..RangeResponse::default() };
        self.put(&header.encode_to_vec());
        self.put_pairs(pairs);
        if gap > 0 {
            self.end_chunk();
            self.bytes += gap;
            self.parts.push_back(Part::Gap(gap));
        }
        self.put(&range.encode_to_vec());
    }

    fn put_pairs(&mut self, pairs: Vec<EncodedKeyValue>) {
        for EncodedKeyValue(pair) in pairs {
            put_pair_prefix(pair.len(), &mut self.chunk);
            self.put_bytes(pair);
            if self.chunk.len() >= CHUNK_BYTES {
                self.end_chunk();
            }
        }
    }

    /// Prepends the gRPC prefix, and returns the finished message.
    fn framed(mut self) -> Result<OutgoingMessage, MessageTooLong> {
        self.end_chunk();
        let mut prefix = Vec::new();
        put_prefix(checked_len(self.bytes)?, &mut prefix);
        let remaining = prefix.len() + self.bytes;
        self.parts.push_front(Part::Encoded(prefix.into()));
        Ok(OutgoingMessage { parts: self.parts, remaining, ..OutgoingMessage::default() })
    }
}

#[cfg(test)]
mod tests {
    use bytes::BufMut;
    use proptest::prelude::*;

    use super::super::etcdserverpb::{PutResponse, ResponseHeader};
    use super::super::{PairFields, field_len};
    use super::*;

    fn header() -> impl Strategy<Value = ResponseHeader> {
        (any::<u64>(), any::<u64>(), 0..i64::MAX, 0u64..3).prop_map(
            |(cluster_id, member_id, revision, raft_term)| ResponseHeader {
                cluster_id,
                member_id,
                revision,
                raft_term,
            },
        )
    }

    fn pair() -> impl Strategy<Value = EncodedKeyValue> {
        let length =
            prop_oneof![0usize..300, LARGE_BYTES - 2..LARGE_BYTES + 2, CHUNK_BYTES - 40..CHUNK_BYTES + 40];
        (length, any::<u8>())
            .prop_map(|(length, byte)| EncodedKeyValue::from_encoded(vec![byte; length].into()))
    }

    fn range() -> impl Strategy<Value = RangeResponse> {
        let header = proptest::option::of(header());
        let kvs = proptest::collection::vec(pair(), 0..12);
        (header, kvs, any::<bool>(), any::<i64>()).prop_map(|(header, kvs, more, count)| RangeResponse {
            header,
            kvs,
            more,
            count,
        })
    }

    fn operation() -> impl Strategy<Value = ResponseOp> {
        let put = || {
            let prev_kv = EncodedKeyValue::from_encoded(vec![7; 70_000].into());
            Response::ResponsePut(PutResponse { header: None, prev_kv: Some(prev_kv) })
        };
        let response = prop_oneof![
            range().prop_map(|range| Some(Response::ResponseRange(range))),
            range().prop_map(|range| Some(Response::ResponseTxn(TxnResponse {
                responses: vec![ResponseOp { response: Some(Response::ResponseRange(range)) }],
                ..TxnResponse::default()
            }))),
            Just(()).prop_map(move |()| Some(put())),
            Just(()).prop_map(|()| None),
        ];
        response.prop_map(|response| ResponseOp { response })
    }

    /// Encodes a message with prost, and adds the gRPC prefix.
    fn framed(message: &impl Message) -> Vec<u8> {
        let encoded = message.encode_to_vec();
        let mut framed = vec![0];
        framed.put_u32(u32::try_from(encoded.len()).expect("the message is small"));
        [framed, encoded].concat()
    }

    /// Returns all chunks of a message, reading further key-value pairs as needed.
    fn sent(mut message: OutgoingMessage) -> Vec<Bytes> {
        let mut chunks = Vec::new();
        loop {
            chunks.extend(std::iter::from_fn(|| message.next_chunk()));
            let Some(mut reader) = message.take_reader() else { break };
            message.resume(reader().expect("no read error"), reader);
        }
        assert!(message.parts.is_empty() && message.pairs.is_empty() && message.remaining == 0);
        chunks
    }

    fn fields(pairs: &[EncodedKeyValue]) -> Vec<Bytes> {
        let mut fields = PairFields::new(pairs.iter().map(|pair| pair.as_bytes().len()));
        for (number, pair) in pairs.iter().enumerate() {
            fields.gap(number).copy_from_slice(pair.as_bytes());
        }
        fields.into_buffers().collect()
    }

    /// Moves a range's key-value pairs to `unread`, and returns their encoded size.
    fn take_pairs(range: &mut RangeResponse, unread: &mut Vec<EncodedKeyValue>) -> usize {
        let gap = range.kvs.iter().map(|pair| field_len(pair.as_bytes().len())).sum();
        unread.append(&mut range.kvs);
        gap
    }

    /// Returns the bytes of a message whose key-value pairs are read from `unread`, `batch_size` at a time.
    fn sent_lazily(
        mut message: OutgoingMessage,
        mut unread: Vec<EncodedKeyValue>,
        batch_size: usize,
    ) -> Vec<u8> {
        let read = move || Ok(fields(unread.drain(..batch_size.min(unread.len())).as_slice()));
        message.reader = Some(Box::new(read));
        sent(message).concat()
    }

    proptest! {
        #![proptest_config(crate::tests::seeds::properties(256))]

        #[test]
        fn chunked_range_equals_the_encoded_message(
            range in range(),
            header in header(),
            batch_size in 1usize..5,
        ) {
            let mut range = RangeResponse { header: Some(header), ..range };
            let expected = framed(&range);
            let message = OutgoingMessage::range(range.clone(), 0).expect("short enough");
            prop_assert!(sent(message).concat() == expected);
            let mut unread = Vec::new();
            let gap = take_pairs(&mut range, &mut unread);
            let message = OutgoingMessage::range(range, gap).expect("short enough");
            prop_assert!(sent_lazily(message, unread, batch_size) == expected);
        }

        #[test]
        fn chunked_transaction_equals_the_encoded_message(
            responses in proptest::collection::vec(operation(), 0..8),
            succeeded in any::<bool>(),
            header in header(),
            batch_size in 1usize..20,
        ) {
            let mut txn = TxnResponse { header: Some(header), succeeded, responses };
            let expected = framed(&txn);
            let message = OutgoingMessage::txn(txn.clone(), &[]).expect("short enough");
            prop_assert!(sent(message).concat() == expected);
            let (mut gaps, mut unread) = (Vec::new(), Vec::new());
            for operation in &mut txn.responses {
                let response = match &mut operation.response {
                    Some(Response::ResponseTxn(nested)) => &mut nested.responses[0].response,
                    response => response,
                };
                if let Some(Response::ResponseRange(range)) = response {
                    gaps.push(take_pairs(range, &mut unread));
                }
            }
            let message = OutgoingMessage::txn(txn, &gaps).expect("short enough");
            prop_assert!(sent_lazily(message, unread, batch_size) == expected);
        }
    }

    #[test]
    fn a_message_above_the_grpc_limit_is_refused() {
        let message = |gap| OutgoingMessage::range(RangeResponse::default(), gap);
        assert!(message(u32::MAX as usize).is_ok());
        let refused = message(u32::MAX as usize + 1).err().expect("it is too long");
        assert_eq!(Status::from(refused).code(), tonic::Code::ResourceExhausted);
    }
}
