//! Converts a call's JSON requests to gRPC messages. The input is a sequence of JSON objects that arrives in chunks of
//! any size.
//!
//! Only the start of a message is read without memory from the budget. A longer message then waits once, for enough
//! memory to finish, because requests that waited repeatedly could block each other forever.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures_util::future::BoxFuture;
use http_body::Body;
use http_body_util::combinators::UnsyncBoxBody;
use prost_reflect::MessageDescriptor;
use tokio::task::{JoinHandle, spawn_blocking};
use tonic::Status;

use super::encoding::encode;
use super::responses::SHORT_BYTES;
use crate::api::front::admission::{REQUEST_COPIES, admit_body, body_length};
use crate::api::front::body::ConvertedMessage;
use crate::api::front::txn_size::nested_too_deeply;
use crate::base::budget::{Account, ClientTransfer, Lane, Permit, SMALL_BYTES};
use crate::wire::put_prefix;

/// The part of a message that the fixed memory of a call covers. Lease renewals fit, so they never depend on the pools.
const FREE_BYTES: usize = 4 << 10;

/// The JSON bytes from the client, sent in an HTTP request body or over a websocket.
pub type Input = UnsyncBoxBody<Bytes, Box<dyn std::error::Error + Send + Sync>>;

pub struct JsonRequests {
    input: Input,
    buffer: BytesMut,
    scan: Scan,
    has_ended: bool,
    account: Account,
    memory: MessageMemory,
    /// The conversion of a long message that is running on a blocking thread.
    converting: Option<JoinHandle<Result<ConvertedMessage, Status>>>,
    descriptor: MessageDescriptor,
    max_bytes: usize,
}

/// The memory for the message that is being read.
enum MessageMemory {
    /// The message has at most `FREE_BYTES` so far.
    None,
    Waiting(BoxFuture<'static, Result<Reservation, Status>>),
    Reserved(Reservation),
}

struct Reservation {
    call: Permit,
    /// The permit from the pool for large requests, or `None` for a small message.
    large: Option<Permit>,
    /// Whether the client has announced the message's length.
    is_exact: bool,
    /// Lets the client be disconnected if it stalls within the message.
    transfer: ClientTransfer,
}

impl Reservation {
    /// Covers a message that has grown to `length` bytes.
    fn grow(&mut self, length: usize) -> Result<(), Status> {
        match &mut self.large {
            None => self.call.grow_now(length),
            Some(large) if self.is_exact => large.grow_now(REQUEST_COPIES * length),
            // Only a few estimates fit into the pool, so exceeding them is safe. Later requests then wait longer.
            Some(large) => {
                large.overdraw(large.bytes().max(REQUEST_COPIES * length));
                Ok(())
            }
        }
    }
}

impl JsonRequests {
    /// Creates a reader for messages of the type `descriptor`. No JSON object may be longer than `max_bytes`.
    pub fn new(input: Input, descriptor: MessageDescriptor, max_bytes: usize, account: &Account) -> Self {
        Self {
            input,
            buffer: BytesMut::new(),
            scan: Scan::default(),
            has_ended: false,
            account: account.clone(),
            memory: MessageMemory::None,
            converting: None,
            descriptor,
            max_bytes,
        }
    }

    /// Reads the only request of a call. An empty input is an empty message.
    pub async fn into_single(mut self) -> Result<ConvertedMessage, Status> {
        // If the request is known to be large, wait before reading any of it.
        if self.input.size_hint().lower() > SMALL_BYTES as u64 {
            self.start_waiting();
        }
        let first = poll_fn(|context| self.poll_next(context)).await;
        first.unwrap_or_else(|| Ok(ConvertedMessage { framed: framed(&[]), permit: None }))
    }

    /// Returns the next request, or `None` at the end of the input.
    pub fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<ConvertedMessage, Status>>> {
        if let Some(converting) = &mut self.converting {
            let message = ready!(Pin::new(converting).poll(context));
            self.converting = None;
            return Poll::Ready(Some(
                message.unwrap_or_else(|join_error| Err(Status::internal(join_error.to_string()))),
            ));
        }
        loop {
            if self.scan.at == 0 {
                let blank = self.buffer.iter().take_while(|byte| byte.is_ascii_whitespace()).count();
                self.buffer.advance(blank);
            }
            let is_object = self.buffer.first().is_none_or(|byte| *byte == b'{');
            if let Some(end) = self.scan.end(&self.buffer) {
                self.scan = Scan::default();
                return self.poll_message(end, context);
            }
            if self.has_ended || !is_object {
                let end = self.buffer.len();
                return if end > 0 { self.poll_message(end, context) } else { Poll::Ready(None) };
            }
            if self.buffer.len() > self.max_bytes {
                let text = format!("the JSON message is larger than {} bytes", self.max_bytes);
                return Poll::Ready(Some(Err(Status::invalid_argument(text))));
            }
            ready!(self.poll_memory(context))?;
            let frame = ready!(Pin::new(&mut self.input).poll_frame(context)).transpose();
            match frame.map_err(|error| Status::invalid_argument(error.to_string()))? {
                Some(frame) => self.append(&frame.into_data().unwrap_or_default())?,
                None => self.has_ended = true,
            }
        }
    }

    /// Acquires the memory for the unfinished message in the buffer, before more of it is read.
    fn poll_memory(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Status>> {
        if self.buffer.is_empty() {
            // Free the buffer. A stream may last for months, and would otherwise keep the memory of its largest request.
            self.buffer = BytesMut::new();
        }
        if matches!(self.memory, MessageMemory::None) && self.buffer.len() > FREE_BYTES {
            self.start_waiting();
        }
        if let MessageMemory::Waiting(waiting) = &mut self.memory {
            let reservation = ready!(waiting.as_mut().poll(context));
            // Drop the finished future even after an error, because it must not be polled again.
            self.memory = MessageMemory::None;
            self.memory = MessageMemory::Reserved(reservation?);
        }
        Poll::Ready(Ok(()))
    }

    fn start_waiting(&mut self) {
        let (account, is_exact) = (self.account.clone(), self.input.size_hint().exact().is_some());
        let length = self.buffer.len() + body_length(&self.input, self.max_bytes);
        self.memory = MessageMemory::Waiting(Box::pin(async move {
            let (call, large) = admit_body(&account, length).await?;
            Ok(Reservation { call, large, is_exact, transfer: account.start_transfer(Lane::Requests) })
        }));
    }

    fn append(&mut self, data: &[u8]) -> Result<(), Status> {
        self.buffer.extend_from_slice(data);
        let MessageMemory::Reserved(reservation) = &mut self.memory else { return Ok(()) };
        reservation.transfer.record_received(data.len());
        reservation.grow(self.buffer.len().min(self.max_bytes))
    }

    /// Converts the first `end` bytes of the buffer from JSON to a gRPC message.
    fn poll_message(
        &mut self,
        end: usize,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<ConvertedMessage, Status>>> {
        let (text, descriptor) = (self.buffer.split_to(end), self.descriptor.clone());
        let permit = match std::mem::replace(&mut self.memory, MessageMemory::None) {
            MessageMemory::Reserved(reservation) => reservation.large,
            MessageMemory::None | MessageMemory::Waiting(_) => None,
        };
        if permit.is_some() {
            // Copy the start of the next message, which would otherwise keep the large buffer allocated.
            self.buffer = BytesMut::from(&self.buffer[..]);
        }
        if end <= SHORT_BYTES {
            return Poll::Ready(Some(convert(&descriptor, text, permit)));
        }
        self.converting = Some(spawn_blocking(move || convert(&descriptor, text, permit)));
        self.poll_next(context)
    }
}

/// Converts one JSON object, and adjusts its permit to the size of the result.
fn convert(
    descriptor: &MessageDescriptor,
    text: BytesMut,
    mut permit: Option<Permit>,
) -> Result<ConvertedMessage, Status> {
    let message = encode(descriptor, &text).map_err(|error| match error.to_string() {
        // Only transactions can be nested without end. serde identifies this error only in its text.
        text if text.contains("recursion limit exceeded") => nested_too_deeply(),
        text => Status::invalid_argument(text),
    })?;
    drop(text);
    if let Some(permit) = &mut permit {
        permit.overdraw(REQUEST_COPIES * message.len());
    }
    Ok(ConvertedMessage { framed: framed(&message), permit })
}

fn framed(message: &[u8]) -> Bytes {
    let mut framed = BytesMut::with_capacity(message.len() + 5);
    put_prefix(u32::try_from(message.len()).unwrap_or(u32::MAX), &mut framed);
    framed.put_slice(message);
    framed.freeze()
}

/// Finds the end of the first JSON object in a growing buffer, reading each byte only once.
#[derive(Default)]
struct Scan {
    at: usize,
    depth: usize,
    is_in_string: bool,
    is_escaped: bool,
}

impl Scan {
    fn end(&mut self, bytes: &[u8]) -> Option<usize> {
        for byte in &bytes[self.at..] {
            self.at += 1;
            match byte {
                _ if self.is_escaped => self.is_escaped = false,
                b'\\' => self.is_escaped = self.is_in_string,
                b'"' => self.is_in_string = !self.is_in_string,
                _ if self.is_in_string => {}
                b'{' => self.depth += 1,
                b'}' => {
                    self.depth = self.depth.saturating_sub(1);
                    if self.depth == 0 {
                        return Some(self.at);
                    }
                }
                _ => {}
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {

    use http_body::Frame;
    use http_body_util::{BodyExt, StreamBody};
    use proptest::prelude::*;
    use prost_reflect::DescriptorPool;

    use super::*;
    use crate::wire::DESCRIPTORS;

    fn parse_all(text: &str, chunk: usize) -> Vec<Result<Bytes, String>> {
        let chunks: Vec<_> = text
            .as_bytes()
            .chunks(chunk)
            .map(|chunk| Ok::<_, !>(Frame::data(Bytes::copy_from_slice(chunk))))
            .collect();
        let input = StreamBody::new(futures_util::stream::iter(chunks)).map_err(|never| never).boxed_unsync();
        let pool = DescriptorPool::decode(DESCRIPTORS).expect("descriptors come from the build");
        let descriptor = pool.get_message_by_name("etcdserverpb.PutRequest").expect("message type exists");
        let mut requests = JsonRequests::new(input, descriptor, 1000, Account::internal());
        let mut context = Context::from_waker(std::task::Waker::noop());
        let mut found = Vec::new();
        while let Poll::Ready(Some(next)) = requests.poll_next(&mut context) {
            let failed = next.is_err();
            found.push(next.map(|message| message.framed).map_err(|status| status.message().to_owned()));
            if failed {
                break;
            }
        }
        found
    }

    proptest! {
        #![proptest_config(crate::tests::seeds::properties(256))]

        #[test]
        fn objects_are_found_in_any_chunks(chunk in 1usize..40) {
            let text = " {\"key\":\"Zm9v\"}\n{\"value\":null,\"new\":{\"a\":[\"}\\\"}\"]}} {}\n";
            let found = parse_all(text, chunk);
            prop_assert_eq!(found, vec![Ok(Bytes::from_static(b"\0\0\0\0\x05\x0a\x03foo")), Ok(Bytes::from_static(&[0; 5])), Ok(Bytes::from_static(&[0; 5]))]);
        }

        #[test]
        fn invalid_messages_are_refused(chunk in 1usize..40) {
            for text in ["{\"key\":5}", "{\"key\":\"Zm9v\"", "[]", "7", "nonsense", "}", "\"{}\""] {
                let found = parse_all(text, chunk);
                prop_assert!(matches!(found.as_slice(), [Err(_)]), "{text}: {found:?}");
            }
        }
    }

    #[test]
    fn oversized_incomplete_object_is_refused() {
        let found = parse_all(&format!("{{\"key\":\"{}", "a".repeat(5000)), 100);
        assert_eq!(found, [Err("the JSON message is larger than 1000 bytes".to_owned())]);
    }
}
