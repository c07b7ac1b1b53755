//! Admits calls to the memory budget. Every open call pays a fixed charge. A large request waits for its memory before
//! it is read; meanwhile, flow control keeps its rest at the client.

use bytes::Bytes;
use http::Request;
use http_body::Body;
use hyper::body::Incoming;
use tonic::Status;

use super::body::{MessageStart, RequestBody};
use super::txn_size::TxnSize;
use super::unary_calls::take_message;
use crate::base::budget::{Account, Lane, Permit, SMALL_BYTES, STREAM_BYTES, WritePermit};
use crate::base::memory;
use crate::client_error::ClientError;

/// The memory of a unary call, with a request of up to `TINY_BYTES`.
const CALL_BYTES: usize = 4 << 10;
pub const TINY_BYTES: usize = 512;
/// A large request exists about this many times on its way through the log.
const REQUEST_COPIES: usize = 3;
/// A transaction with a longer list is checked against `--max-txn-ops` before it is decoded.
const LONG_TXN_LIST: usize = 1024;
pub(super) const MAX_STREAM_WINDOW_BYTES: usize = 1 << 20;

/// The bytes that a client may send ahead on a stream. With less than 16 GiB of memory, it is smaller than 1 MiB. About
/// 3000 large requests can then wait, and each needs more round trips.
pub fn stream_window_bytes() -> usize {
    memory::part(16 << 10, MAX_STREAM_WINDOW_BYTES).max(32 << 10)
}

/// Charges a call that begins. A unary call that waits for other clients, such as Lock, holds a stream of the watch hub,
/// so it does not count as short.
///
/// # Errors
/// If open calls fill their pool.
pub fn open_call(
    account: &Account,
    lane: Lane,
    is_short: bool,
    header_bytes: usize,
) -> Result<Permit, Status> {
    account.take_now(lane, header_bytes + if is_short { CALL_BYTES } else { STREAM_BYTES })
}

/// The memory of a request, until its call has an answer.
pub struct AdmittedRequest {
    _calls_permit: Permit,
    /// Only for a large request.
    large: Option<WritePermit>,
}

impl AdmittedRequest {
    /// The call has its outcome.
    pub fn finish(self) {
        drop(self.large.map(WritePermit::finish));
    }
}

/// The limits and the kind of a unary call.
#[derive(Clone, Copy)]
pub struct RequestKind {
    /// `--max-txn-ops`, for a transaction.
    pub max_txn_ops: Option<usize>,
    /// The call waits for other clients, so it must not hold memory for which they wait.
    pub is_long_lived: bool,
}

/// Waits for the memory of a request, and reads it.
///
/// # Errors
/// Those of the body; and if the request cannot get its memory.
pub async fn read_request(
    account: &Account,
    (body, start): (&mut RequestBody, MessageStart),
    kind: RequestKind,
) -> Result<(Bytes, AdmittedRequest), Status> {
    let mut calls_permit =
        account.take_now(Lane::Calls, start.length.min(start.received + stream_window_bytes()))?;
    let mut large = take_if_large(account, start.length).await?;
    if body.is_compressed() && start.length > TINY_BYTES {
        // These bytes may become megabytes.
        drop(account.yield_to_others().await);
    }
    let message = take_message(&mut account.track_request_body(body)).await?;
    if message.len() > start.length.max(SMALL_BYTES) {
        // The message was compressed.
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

/// Waits for the memory to read and convert a body that is not gRPC.
///
/// # Errors
/// If the request cannot get its memory.
pub async fn admit_body(account: &Account, length: usize) -> Result<(Permit, Option<Permit>), Status> {
    let call = account.take_now(Lane::Calls, CALL_BYTES + length.min(stream_window_bytes()))?;
    Ok((call, take_if_large(account, length).await?))
}

/// The length of a request's body, up to `max_bytes`. An unknown length counts as that of a usual large request.
pub fn body_length(request: &Request<Incoming>, max_bytes: usize) -> usize {
    const UNKNOWN_BYTES: usize = 1 << 20;
    let exact = request.body().size_hint().exact().and_then(|bytes| usize::try_from(bytes).ok());
    exact.unwrap_or(UNKNOWN_BYTES).min(max_bytes)
}
