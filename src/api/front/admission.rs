//! Admits calls to the memory budget. Every open call is charged a fixed amount. A large request is not read until its
//! memory is available; meanwhile, flow control stops the client from sending the remainder.

use std::sync::Arc;

use bytes::Bytes;
use http::{Request, Version};
use http_body::Body;
use hyper::body::Incoming;
use tonic::Status;

use super::body::{MessageStart, RequestBody};
use super::txn_size::TxnSize;
use super::unary_calls::take_message;
use crate::base::budget::{Account, Lane, Permit, SMALL_BYTES, STREAM_BYTES, WritePermit};
use crate::base::memory;
use crate::client_error::ClientError;

/// The memory charged for an open unary call. It includes a request of up to `TINY_BYTES`.
const CALL_BYTES: usize = 4 << 10;
/// An uncompressed request of at most this size is read without acquiring further memory.
pub const TINY_BYTES: usize = 512;
/// The approximate number of copies of a large request that are in memory while it passes through the raft log.
pub const REQUEST_COPIES: usize = 3;
/// The memory that a parsed header uses in addition to its name and value.
const HEADER_ENTRY_BYTES: usize = 128;
/// The size of a parsed HTTP/1 request head that the fixed memory of a connection covers.
const FREE_HEAD_BYTES: usize = 8 << 10;
/// A transaction with more than this many compares, or operations in one branch, is checked against `--max-txn-ops`
/// before it is decoded.
const LONG_TXN_LIST: usize = 1024;
pub(super) const MAX_STREAM_WINDOW_BYTES: usize = 1 << 20;

/// Returns the HTTP/2 stream window: how many unread bytes a client may send on one stream.
///
/// The window is 1 MiB, and shrinks with the memory limit below 16 GiB. This lets about 3000 large requests wait for
/// memory at once, but each request needs more round trips.
pub fn stream_window_bytes() -> usize {
    memory::part(16 << 10, MAX_STREAM_WINDOW_BYTES).max(32 << 10)
}

/// Charges the fixed cost of a new call to the connection's account. `is_short` is false for streams, and for unary
/// calls such as Lock that wait for other clients, because those hold a watch stream internally.
///
/// # Errors
/// If the memory pool for open calls is full.
pub fn open_call(
    account: &Account,
    lane: Lane,
    is_short: bool,
    header_bytes: usize,
) -> Result<Permit, Status> {
    account.take_now(lane, header_bytes + if is_short { CALL_BYTES } else { STREAM_BYTES })
}

/// Charges the head of a request other than a gRPC call, until the head is dropped. An HTTP/1 connection has one
/// request at a time, so only a large head counts, whereas an HTTP/2 connection may have any number.
///
/// # Errors
/// If the memory pool for open calls is full.
pub fn charge_head(request: &mut Request<Incoming>) -> Result<(), Status> {
    let target = request.uri().path_and_query().map_or(0, |target| target.as_str().len());
    let headers = request.headers().iter().map(|(name, value)| name.as_str().len() + value.len());
    let bytes = target + headers.map(|bytes| HEADER_ENTRY_BYTES + bytes).sum::<usize>();
    if request.version() == Version::HTTP_2 || bytes > FREE_HEAD_BYTES {
        let permit = Account::of(request.extensions()).take_now(Lane::Calls, CALL_BYTES + bytes)?;
        request.extensions_mut().insert(Arc::new(permit));
    }
    Ok(())
}

/// Holds the memory permits for a request until its call has a response.
pub struct AdmittedRequest {
    _calls_permit: Permit,
    /// The memory permit from the pool for large requests. `None` for a small request, and for a call that waits for
    /// other clients, such as Lock.
    large: Option<WritePermit>,
}

impl AdmittedRequest {
    /// Releases the request's memory permits immediately, because its call has completed. A plain drop releases a large
    /// request's permit only after a delay, because a cancelled write stays in the proposal queue.
    pub fn finish(self) {
        drop(self.large.map(WritePermit::finish));
    }
}

/// The limits and the kind of a unary call.
#[derive(Clone, Copy)]
pub struct RequestKind {
    /// The value of `--max-txn-ops` if the call is a transaction, and `None` for other calls.
    pub max_txn_ops: Option<usize>,
    /// Whether the call waits for other clients, as Lock does. It must then not keep a permit for large requests, which
    /// those clients may need in order to proceed.
    pub is_long_lived: bool,
}

/// Waits until memory is available for a unary request, and then reads its message.
///
/// # Errors
/// If the body cannot be read, the memory cannot be acquired, or a transaction has too many operations.
pub async fn read_request(
    account: &Account,
    (body, start): (&mut RequestBody, MessageStart),
    kind: RequestKind,
) -> Result<(Bytes, AdmittedRequest), Status> {
    let (mut calls_permit, mut large) = (account.permit(Lane::Calls), body.source().take_permit());
    if large.is_none() {
        calls_permit.grow_now(start.length.min(start.received + stream_window_bytes()))?;
        large = take_if_large(account, start.length).await?;
    }
    if body.is_compressed() && start.length > TINY_BYTES {
        // Let the thread's other connections run first, because even a short message may decompress to megabytes.
        drop(account.yield_to_others().await);
    }
    let message = take_message(&mut account.track_request_body(body)).await?;
    if message.len() > start.length.max(SMALL_BYTES) {
        // The message grew during decompression, so acquire memory for its real size.
        drop(large);
        calls_permit.grow_now(message.len())?;
        large = take_if_large(account, message.len()).await?;
    }
    let mut calls_bytes = 0;
    if let Some(max_ops) = kind.max_txn_ops {
        let size = TxnSize::of(&message);
        if size.longest_list > max_ops.max(LONG_TXN_LIST) {
            return Err(ClientError::TooManyOps.into());
        }
        size.check_depth()?;
        calls_bytes += size.decoded_bytes();
    }
    let large = large.filter(|_| !kind.is_long_lived).map(WritePermit::new);
    calls_bytes += if large.is_none() { message.len() } else { 0 };
    if !calls_permit.try_resize(calls_bytes) {
        calls_permit.grow_now(calls_bytes)?;
    }
    Ok((message, AdmittedRequest { _calls_permit: calls_permit, large }))
}

async fn take_if_large(account: &Account, bytes: usize) -> Result<Option<Permit>, Status> {
    if bytes <= SMALL_BYTES {
        return Ok(None);
    }
    account.take(Lane::Requests, REQUEST_COPIES * bytes).await.map(Some)
}

/// Waits for the memory needed to read and convert the body of a JSON gateway or v2 request.
///
/// # Errors
/// If the request cannot get its memory.
pub async fn admit_body(account: &Account, length: usize) -> Result<(Permit, Option<Permit>), Status> {
    let call = account.take_now(Lane::Calls, CALL_BYTES + length.min(stream_window_bytes()))?;
    Ok((call, take_if_large(account, length).await?))
}

/// Returns the length of a request's body, capped at `max_bytes`. An unknown length counts as 1 MiB, a typical large
/// request.
pub fn body_length(body: &impl Body, max_bytes: usize) -> usize {
    const UNKNOWN_BYTES: usize = 1 << 20;
    let exact = body.size_hint().exact().and_then(|bytes| usize::try_from(bytes).ok());
    exact.unwrap_or(UNKNOWN_BYTES).min(max_bytes)
}
