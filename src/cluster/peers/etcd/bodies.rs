//! Reads the bodies of requests and streams from etcd members. All incomplete requests share one memory budget, which
//! is as large as the largest message.

use bytes::{BufMut, Bytes, BytesMut};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use prost::Message;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::timeout;
use tonic::Status;

use super::super::MAX_MESSAGE_BYTES;
use super::client::SILENCE_LIMIT;

/// The first bytes of each request, up to this size, do not count against the shared memory budget for incomplete
/// requests. Votes, heartbeats and lease renewals therefore get through while large requests exhaust it.
const EXEMPT_BYTES: usize = 64 << 10;

/// The memory budget for requests that have not arrived completely. A request that exceeds it is rejected, and raft
/// resends the message.
pub(super) struct RequestBudget(Semaphore);

/// The part of the `RequestBudget` that one request holds. Dropping it returns that part.
pub(super) struct Reservation<'a> {
    budget: &'a Semaphore,
    permit: Option<SemaphorePermit<'a>>,
}

impl RequestBudget {
    pub fn new() -> Self {
        Self(Semaphore::new(MAX_MESSAGE_BYTES))
    }

    pub fn reservation(&self) -> Reservation<'_> {
        Reservation { budget: &self.0, permit: None }
    }

    /// Reads a whole body, and decodes it as one protobuf message.
    pub async fn decode<T: Message + Default>(&self, mut body: Incoming) -> Result<T, Status> {
        let (mut received, mut reservation) = (BytesMut::new(), self.reservation());
        while reservation.read(&mut body, &mut received).await? {}
        T::decode(received.freeze()).map_err(|error| Status::invalid_argument(error.to_string()))
    }
}

impl Reservation<'_> {
    /// Appends the next bytes of `body` to `received`, and reserves memory for them. Returns `false` at the end of the
    /// body. Only bytes that have arrived count against the budget, not a declared length.
    pub async fn read(&mut self, body: &mut Incoming, received: &mut BytesMut) -> Result<bool, Status> {
        let Some(bytes) = next_bytes(body).await? else { return Ok(false) };
        let covered = EXEMPT_BYTES + self.permit.as_ref().map_or(0, SemaphorePermit::num_permits);
        let missing = (received.len() + bytes.len()).saturating_sub(covered);
        let more = self.budget.try_acquire_many(u32::try_from(missing).unwrap_or(u32::MAX));
        let mut more =
            more.map_err(|_full| Status::resource_exhausted("decklog: pending peer requests are too large"))?;
        if let Some(permit) = self.permit.take() {
            more.merge(permit);
        }
        self.permit = Some(more);
        received.put(bytes);
        Ok(true)
    }
}

/// Returns the next bytes of `body`, or `None` at its end. Fails if nothing arrives within `SILENCE_LIMIT`.
pub(super) async fn next_bytes(body: &mut Incoming) -> Result<Option<Bytes>, Status> {
    let frame = timeout(SILENCE_LIMIT, body.frame())
        .await
        .map_err(|_elapsed| Status::unavailable("it does not respond"))?;
    let frame = frame.transpose().map_err(|error| Status::unavailable(error.to_string()))?;
    Ok(frame.map(|frame| frame.into_data().unwrap_or_default()))
}
