//! Counts the compares and operations in an encoded transaction, so that their memory can be charged before they are
//! decoded. A two-byte element can grow a hundredfold when it is decoded.

use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use tonic::Status;

use crate::api::rpc::MAX_NESTED_TXNS;
use crate::wire::etcdserverpb::RequestOp;

/// The memory charged per decoded operation, doubled to allow for a vector's spare capacity. A compare needs less.
const ELEMENT_BYTES: usize = 2 * size_of::<RequestOp>();
/// Protobuf field numbers. A `TxnRequest` has its compares, success operations and failure operations in fields 1 to 3,
/// and a `RequestOp` has its nested transaction in field 4.
const COMPARE: u32 = 1;
const FAILURE: u32 = 3;
const NESTED_TXN: u32 = 4;
/// The maximum nesting depth of transactions to count. prost rejects deeper messages.
const MAX_DEPTH: usize = 50;

#[derive(Debug, Default, PartialEq, Eq)]
pub struct TxnSize {
    /// The length of the outermost transaction's longest list: compares, success operations or failure operations.
    pub longest_list: usize,
    elements: usize,
    /// The number of levels of transactions within this one.
    depth: usize,
}

impl TxnSize {
    /// Counts the elements of an encoded `TxnRequest`. A malformed message is counted up to the first error, where
    /// decoding would also stop.
    pub fn of(message: &[u8]) -> Self {
        Self::with_max_depth(message, MAX_DEPTH)
    }

    pub fn decoded_bytes(&self) -> usize {
        self.elements * ELEMENT_BYTES
    }

    /// Checks the nesting before the transaction is decoded, because the decoder's error for too many levels is a long
    /// list of field names.
    ///
    /// # Errors
    /// If transactions are nested too deeply.
    pub fn check_depth(&self) -> Result<(), Status> {
        if self.depth > MAX_NESTED_TXNS { Err(nested_too_deeply()) } else { Ok(()) }
    }

    fn with_max_depth(txn: &[u8], max_depth: usize) -> Self {
        let (mut lists, mut nested, mut depth) = ([0; 3], 0, 0);
        for (number, element) in
            length_delimited_fields(txn).filter(|(number, _)| (COMPARE..=FAILURE).contains(number))
        {
            lists[(number - COMPARE) as usize] += 1;
            if number != COMPARE && max_depth > 0 {
                let txns = length_delimited_fields(element).filter(|(number, _)| *number == NESTED_TXN);
                for size in txns.map(|(_, txn)| Self::with_max_depth(txn, max_depth - 1)) {
                    nested += size.elements;
                    depth = depth.max(size.depth + 1);
                }
            }
        }
        Self {
            longest_list: lists.into_iter().max().unwrap_or(0),
            elements: nested + lists.iter().sum::<usize>(),
            depth,
        }
    }
}

pub fn nested_too_deeply() -> Status {
    Status::invalid_argument(format!(
        "decklog: transactions are nested more than {MAX_NESTED_TXNS} levels deep; flatten the request"
    ))
}

/// Iterates over the length-delimited fields of an encoded message, yielding each field's number and content.
fn length_delimited_fields(mut rest: &[u8]) -> impl Iterator<Item = (u32, &[u8])> {
    std::iter::from_fn(move || {
        while !rest.is_empty() {
            let (number, kind) = decode_key(&mut rest).ok()?;
            if kind != WireType::LengthDelimited {
                skip_field(kind, number, &mut rest, DecodeContext::default()).ok()?;
                continue;
            }
            let length = usize::try_from(decode_varint(&mut rest).ok()?).ok()?;
            // If the declared length exceeds the remaining bytes, use those that remain, because prost decodes them
            // before it fails.
            return Some((number, rest.split_off(..length.min(rest.len()))?));
        }
        None
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use prost::Message;

    use super::*;
    use crate::wire::etcdserverpb::request_op::Request;
    use crate::wire::etcdserverpb::{Compare, TxnRequest};

    #[test]
    fn nested_operations_are_counted() {
        let inner = TxnRequest { failure: vec![RequestOp::default(); 100], ..TxnRequest::default() };
        let success = vec![RequestOp { request: Some(Request::RequestTxn(inner)) }; 2];
        let txn = TxnRequest { compare: vec![Compare::default(); 3], success, failure: Vec::new() };
        assert_eq!(TxnSize::of(&txn.encode_to_vec()), TxnSize { longest_list: 3, elements: 205, depth: 1 });
    }

    proptest! {
        #![proptest_config(crate::tests::seeds::properties(256))]

        #[test]
        fn any_bytes_are_counted(bytes in proptest::collection::vec(prop_oneof![0u8..5, Just(0x12), Just(0x22), any::<u8>()], 0..60)) {
            let size = TxnSize::of(&bytes);
            if let Ok(txn) = TxnRequest::decode(bytes.as_slice()) {
                prop_assert_eq!(size.longest_list, txn.compare.len().max(txn.success.len()).max(txn.failure.len()));
            }
        }
    }
}
