//! The fields of an encoded protobuf message. etcd accepts messages that prost refuses, and these are taken apart here.

use bytes::{Buf, BufMut, Bytes};
use prost::encoding::{
    DecodeContext, WireType, decode_key, decode_varint, encode_key, encode_varint, skip_field,
};
use prost::{DecodeError, Message};

use crate::wire::etcdserverpb as pb;
use crate::wire::etcdserverpb::request_op::Request;

/// Twice the depth that etcd accepts with its default `--max-txn-ops`. Each level takes stack in `apply`.
const MAX_NESTED_TXNS: usize = 256;
/// The numbers of the fields in `TxnRequest`, and of the transaction in `RequestOp`.
const COMPARE: u32 = 1;
const SUCCESS: u32 = 2;
const FAILURE: u32 = 3;
const NESTED_TXN: u32 = 4;

/// Copies a message. `change` gets the number and the content of each text or inner message, and returns the new
/// content.
///
/// # Errors
/// Why the message is invalid, and the errors of `change`.
pub(super) fn rewrite(
    mut message: Bytes,
    transform: &mut dyn FnMut(u32, Bytes) -> Result<Bytes, String>,
) -> Result<Bytes, String> {
    let mut out = Vec::new();
    while message.has_remaining() {
        let field = message.clone();
        let (number, kind) = decode_key(&mut message).map_err(error_text)?;
        let mut content = message.clone();
        skip_field(kind, number, &mut message, DecodeContext::default()).map_err(error_text)?;
        if kind != WireType::LengthDelimited {
            out.put_slice(&field[..field.len() - message.len()]);
            continue;
        }
        decode_varint(&mut content).map_err(error_text)?;
        let content = transform(number, content.slice(..content.len() - message.len()))?;
        encode_key(number, kind, &mut out);
        encode_varint(content.len() as u64, &mut out);
        out.put(content);
    }
    Ok(out.into())
}

/// Decodes a transaction that is too deep for prost. `depth` is the number of transactions around it.
///
/// # Errors
/// Why the message is invalid.
pub(super) fn decode_deep_txn(message: Bytes, depth: usize) -> Result<pb::TxnRequest, String> {
    if depth > MAX_NESTED_TXNS {
        return Err(format!("it nests more than {MAX_NESTED_TXNS} transactions"));
    }
    let mut txn = pb::TxnRequest::default();
    rewrite(message, &mut |number, content| {
        match number {
            COMPARE => txn.compare.push(pb::Compare::decode(content).map_err(error_text)?),
            SUCCESS => txn.success.push(operation(content, depth)?),
            FAILURE => txn.failure.push(operation(content, depth)?),
            _ => {}
        }
        Ok(Bytes::new())
    })?;
    Ok(txn)
}

fn operation(message: Bytes, depth: usize) -> Result<pb::RequestOp, String> {
    let (rest, nested) = take_field(message, NESTED_TXN)?;
    match nested {
        Some(nested) => {
            Ok(pb::RequestOp { request: Some(Request::RequestTxn(decode_deep_txn(nested, depth + 1)?)) })
        }
        None => pb::RequestOp::decode(rest).map_err(error_text),
    }
}

/// The message in which this field is empty, and the content of the field.
///
/// # Errors
/// Why the message is invalid.
pub(super) fn take_field(message: Bytes, field: u32) -> Result<(Bytes, Option<Bytes>), String> {
    let mut taken = None;
    let rest = rewrite(message, &mut |number, content| {
        if number != field {
            return Ok(content);
        }
        taken = Some(content);
        Ok(Bytes::new())
    })?;
    Ok((rest, taken))
}

pub(super) fn error_text(error: DecodeError) -> String {
    error.to_string()
}
