//! Receives and encodes range responses, which may have hundreds of megabytes, without making a second copy of their
//! pairs.

use std::iter;

use bytes::Bytes;
use futures_util::stream::{self, StreamExt};
use prost::encoding::{self, DecodeContext};
use prost::{DecodeError, Message};

use super::failure::CtlResult;
use crate::net::client::{EtcdClient, UnaryCall};
use crate::wire::EncodedKeyValue;
use crate::wire::etcdserverpb::{RangeRequest, RangeResponse};

/// The field number of `kvs` in a range response.
const KVS: u32 = 2;
/// The size at which `encoded_parts` ends a part.
const PART_BYTES: usize = 16 << 10;

/// Reads a range with the `Range` RPC.
pub(super) async fn read(client: &EtcdClient, request: RangeRequest) -> CtlResult<RangeResponse> {
    let (path, is_repeatable) = (<RangeRequest as UnaryCall>::PATH, RangeRequest::IS_REPEATABLE);
    let mut response = RangeResponse::default();
    merge(&mut response, client.unary(path, request.encode_to_vec().into(), is_repeatable).await?)?;
    Ok(response)
}

/// Reads a range with the `RangeStream` RPC, and joins its chunks.
pub(super) async fn read_streamed(client: &EtcdClient, request: RangeRequest) -> CtlResult<RangeResponse> {
    let mut chunks = client.open(request, || stream::empty().boxed()).await?;
    let mut response = RangeResponse::default();
    while let Some(chunk) = client.run_with_timeout(chunks.next()).await? {
        merge(&mut response, chunk.range_response)?;
    }
    Ok(response)
}

/// Returns the encoding of `response` in short parts, each of which ends at the end of a field.
pub(super) fn encoded_parts(response: &RangeResponse) -> impl Iterator<Item = Vec<u8>> {
    let RangeResponse { header, ref kvs, more, count } = *response;
    let mut pairs = kvs.iter().peekable();
    let middle = iter::from_fn(move || {
        pairs.peek()?;
        let mut part = Vec::with_capacity(2 * PART_BYTES);
        while let Some(pair) = pairs.next_if(|_| part.len() < PART_BYTES) {
            encoding::message::encode(KVS, pair, &mut part);
        }
        Some(part)
    });
    let first = RangeResponse { header, ..RangeResponse::default() };
    let last = RangeResponse { more, count, ..RangeResponse::default() };
    iter::once(first.encode_to_vec()).chain(middle).chain([last.encode_to_vec()])
}

/// Merges an encoded range response into `response`. Its pairs become slices of `encoded`, whereas prost's own decoder
/// would copy each of them field by field.
fn merge(response: &mut RangeResponse, mut encoded: Bytes) -> Result<(), DecodeError> {
    while !encoded.is_empty() {
        let ((number, wire_type), context) = (encoding::decode_key(&mut encoded)?, DecodeContext::default());
        if number == KVS {
            let mut pair = Bytes::new();
            encoding::bytes::merge(wire_type, &mut pair, &mut encoded, context)?;
            response.kvs.push(EncodedKeyValue::from_encoded(pair));
        } else {
            response.merge_field(number, wire_type, &mut encoded, context)?;
        }
    }
    Ok(())
}
