//! Processes encoded protobuf messages field by field, for messages that etcd accepts but prost rejects.

use bytes::{Buf, BufMut, Bytes};
use prost::encoding::{
    DecodeContext, WireType, decode_key, decode_varint, encode_key, encode_varint, skip_field,
};
use prost::{DecodeError, Message};

use crate::wire::etcdserverpb as pb;
use crate::wire::etcdserverpb::request_op::Request;

/// The maximum nesting depth of transactions: twice what etcd accepts with its default `--max-txn-ops`. A limit is
/// needed because each level uses stack space in `apply`.
const MAX_NESTED_TXNS: usize = 256;
/// The protobuf field numbers in `TxnRequest`, followed by that of `request_txn` in `RequestOp`.
const COMPARE: u32 = 1;
const SUCCESS: u32 = 2;
const FAILURE: u32 = 3;
const NESTED_TXN: u32 = 4;

/// Copies an encoded message, passing each length-delimited field (string, bytes or nested message) through
/// `transform`. `transform` receives the field number and content, and returns the new content.
///
/// # Errors
/// Why the message is invalid, or an error from `transform`.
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

/// Decodes a transaction that is nested too deeply for prost. `depth` is the number of enclosing transactions.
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

/// Extracts a length-delimited field. Returns the message with that field emptied, and the field's content if it was
/// present.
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
