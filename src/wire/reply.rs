//! The response to a unary call, ready to be sent.

use bytes::{Bytes, BytesMut};
use prost::Message;
use tokio::task::spawn_blocking;
use tonic::Status;

use super::etcdserverpb::{RangeResponse, TxnResponse};
use super::{LONG_BYTES, MessageTooLong, OutgoingMessage, PREFIX_BYTES, checked_len, put_prefix};

/// The encoded response to a unary call.
pub enum Reply {
    /// The whole message with its gRPC prefix.
    Whole(Bytes),
    Streamed(OutgoingMessage),
}

impl Reply {
    /// Encodes a message into a single buffer. Use it only for messages that are short or have a bounded length.
    ///
    /// # Errors
    /// `ResourceExhausted` when the message is too long for gRPC.
    pub fn of(message: &impl Message) -> Result<Self, Status> {
        Ok(Self::whole(message, message.encoded_len())?)
    }

    /// Encodes a range response. A response above 256 KiB (`LONG_BYTES`) is streamed in chunks.
    ///
    /// # Errors
    /// The message is too long for gRPC.
    pub fn range(response: RangeResponse) -> Result<Self, MessageTooLong> {
        match response.encoded_len() {
            length @ ..=LONG_BYTES => Self::whole(&response, length),
            _ => OutgoingMessage::range(response, 0).map(Self::Streamed),
        }
    }

    /// Encodes a transaction response. A response above 256 KiB (`LONG_BYTES`) is streamed in chunks.
    ///
    /// # Errors
    /// The message is too long for gRPC.
    pub fn txn(response: TxnResponse) -> Result<Self, MessageTooLong> {
        match response.encoded_len() {
            length @ ..=LONG_BYTES => Self::whole(&response, length),
            _ => OutgoingMessage::txn(response, &[]).map(Self::Streamed),
        }
    }

    /// Creates a reply from a message whose key-value pairs have all been supplied. A long message is streamed, and the
    /// chunks of a short one are joined.
    pub fn of_chunks(mut message: OutgoingMessage) -> Self {
        if message.is_long() {
            return Self::Streamed(message);
        }
        let chunks: Vec<_> = std::iter::from_fn(|| message.next_chunk()).collect();
        Self::Whole(chunks.concat().into())
    }

    /// Returns the reply's length including the gRPC prefix. Valid only before any of it has been sent.
    pub(crate) fn bytes(&self) -> usize {
        match self {
            Self::Whole(framed) => framed.len(),
            Self::Streamed(message) => message.unsent_bytes(),
        }
    }

    fn whole(message: &impl Message, length: usize) -> Result<Self, MessageTooLong> {
        let prefix = checked_len(length)?;
        let mut bytes = BytesMut::with_capacity(PREFIX_BYTES + length);
        put_prefix(prefix, &mut bytes);
        message.encode_raw(&mut bytes);
        Ok(Self::Whole(bytes.freeze()))
    }

    /// Decodes the message, for callers inside the process.
    ///
    /// # Errors
    /// If the remaining key-value pairs cannot be read from the store, or the message cannot be decoded.
    pub async fn into_message<M: Message + Default>(self) -> Result<M, Status> {
        let framed = match self {
            Self::Whole(framed) => framed,
            Self::Streamed(mut message) => {
                let mut framed = BytesMut::new();
                loop {
                    while let Some(chunk) = message.next_chunk() {
                        framed.extend_from_slice(&chunk);
                    }
                    let Some(mut reader) = message.take_reader() else { break framed.freeze() };
                    let read = spawn_blocking(move || Ok::<_, Status>((reader()?, reader))).await;
                    let (pairs, reader) =
                        read.map_err(|join_error| Status::internal(format!("decklog: {join_error}")))??;
                    message.resume(pairs, reader);
                }
            }
        };
        M::decode(framed.slice(PREFIX_BYTES..)).map_err(|error| Status::internal(error.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use super::super::etcdserverpb::response_op::Response;
    use super::super::etcdserverpb::{ResponseHeader, ResponseOp};
    use super::super::{EncodedKeyValue, KeyValue, PairFields, field_len};
    use super::*;

    fn pair() -> EncodedKeyValue {
        (&KeyValue { value: vec![1; 100_000].into(), ..KeyValue::default() }).into()
    }

    #[tokio::test]
    async fn replies_are_read_completely() {
        let header = ResponseHeader { revision: 7, ..ResponseHeader::default() };
        let of =
            |pairs| RangeResponse { header: Some(header), kvs: vec![pair(); pairs], count: 9, more: true };
        let reply = Reply::of(&of(2)).expect("the message is short");
        assert_eq!(reply.into_message::<RangeResponse>().await.expect("the whole message"), of(2));
        let length = pair().as_bytes().len();
        let mut left = 5;
        let mut read = move || {
            if left == 0 {
                return Vec::new();
            }
            left -= 1;
            let mut fields = PairFields::new(std::iter::once(length));
            fields.gap(0).copy_from_slice(pair().as_bytes());
            fields.into_buffers().collect()
        };
        let mut message = OutgoingMessage::range(of(0), 5 * field_len(length)).expect("short enough");
        message.resume(read(), Box::new(move || Ok(read())));
        let reply = Reply::Streamed(message);
        assert_eq!(reply.into_message::<RangeResponse>().await.expect("the whole message"), of(5));
    }

    #[tokio::test]
    async fn only_a_long_transaction_is_streamed() {
        for (pairs, is_long) in [(2, false), (3, true)] {
            let kvs = vec![pair(); pairs];
            let range = Response::ResponseRange(RangeResponse { kvs, ..RangeResponse::default() });
            let responses = vec![ResponseOp { response: Some(range) }];
            let header = Some(ResponseHeader::default());
            let response = TxnResponse { header, succeeded: true, responses };
            let reply = Reply::txn(response.clone()).expect("short enough");
            assert_eq!(matches!(reply, Reply::Streamed(_)), is_long);
            assert_eq!(reply.into_message::<TxnResponse>().await.expect("the whole message"), response);
        }
    }
}
