//! A client that reports every request, and the objects that it writes.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use prost::{DecodeError, Message};
use tokio::sync::Semaphore;
use tokio::sync::mpsc::Sender;
use tonic::Status;

use super::phase::LatencySample;
use super::requests::{self, TxnOutcome};
use super::values;
use crate::tools::bench::cases::{LEASE_GRANT, TXN};
use crate::tools::bench::client::Client;
use crate::wire::etcdserverpb as pb;

const STATUS: &str = "/etcdserverpb.Maintenance/Status";
/// An API server limits its requests in flight, too. The wait for a place counts as latency.
const MAX_IN_FLIGHT: usize = 500;

#[derive(Clone)]
pub struct KubeCaller {
    pub client: Client,
    pub samples: Sender<LatencySample>,
    clock: Instant,
    /// Shared by all clones.
    in_flight: Arc<Semaphore>,
}

/// A stored object, as its last writer knows it.
pub struct Object {
    pub key: Bytes,
    pub revision: i64,
}

impl KubeCaller {
    pub fn new(client: Client, samples: Sender<LatencySample>, clock: Instant) -> Self {
        Self { client, samples, clock, in_flight: Arc::new(Semaphore::new(MAX_IN_FLIGHT)) }
    }

    /// Like `try_call`, for requests whose failures only count.
    pub async fn call(
        &mut self,
        request: &'static str,
        message: (&'static str, Bytes),
        read: impl FnOnce(Bytes) -> Result<u64, Status>,
    ) {
        drop(self.try_call(request, message, read).await);
    }

    /// Sends a request and reports it. `read` takes the answer and returns its number of objects.
    ///
    /// # Errors
    /// Those of the request and of `read`, which are reported, too.
    pub async fn try_call(
        &mut self,
        request: &'static str,
        (path, message): (&'static str, Bytes),
        read: impl FnOnce(Bytes) -> Result<u64, Status>,
    ) -> Result<(), Status> {
        let sent = Instant::now();
        let permit = self.in_flight.acquire().await;
        // Boxed, because each of many thousand nodes would keep the room for this future.
        let response = Box::pin(self.client.unary(path, message)).await;
        drop(permit);
        let took = sent.elapsed();
        let items = response.and_then(read);
        let count = *items.as_ref().unwrap_or(&0);
        let outcome = items.map(|_| took);
        self.report(LatencySample { request, items: count, outcome: outcome.clone() }).await;
        outcome.map(drop)
    }

    /// Reports a sample. It is dropped if the phase is over.
    pub async fn report(&self, sample: LatencySample) {
        drop(self.samples.send(sample).await);
    }

    /// Creates an object. An existing one stays as it is.
    pub async fn create(&mut self, request: &'static str, key: String, bytes: usize, lease: i64) -> Object {
        let mut object = Object { key: key.into(), revision: 0 };
        let message = requests::put(&object.key, 0, self.value(bytes), lease);
        let read = |response| {
            let (TxnOutcome::Done(revision) | TxnOutcome::Conflict(revision)) = txn_outcome(response)?;
            object.revision = revision;
            Ok(1)
        };
        self.call(request, (TXN, message), read).await;
        object
    }

    /// Changes an object that no other client changes.
    pub async fn update(&mut self, request: &'static str, object: &mut Object, bytes: usize, lease: i64) {
        let message = requests::put(&object.key, object.revision, self.value(bytes), lease);
        self.write(request, object, message).await;
    }

    pub async fn delete(&mut self, request: &'static str, mut object: Object) {
        let message = requests::delete(&object.key, object.revision);
        self.write(request, &mut object, message).await;
    }

    async fn write(&mut self, request: &'static str, object: &mut Object, message: Bytes) {
        let read = |response| match txn_outcome(response)? {
            TxnOutcome::Done(revision) => {
                object.revision = revision;
                Ok(1)
            }
            TxnOutcome::Conflict(revision) => {
                object.revision = revision;
                Err(Status::aborted("the object has a different revision"))
            }
        };
        self.call(request, (TXN, message), read).await;
    }

    /// Grants a lease and returns its id, or 0 after an error.
    pub async fn grant(&mut self, ttl: Duration) -> i64 {
        let grant = pb::LeaseGrantRequest { ttl: i64::try_from(ttl.as_secs()).unwrap_or(i64::MAX), id: 0 };
        let mut id = 0;
        let read = |response| {
            id = pb::LeaseGrantResponse::decode(response).map_err(undecodable)?.id;
            Ok(1)
        };
        self.call("grant", (LEASE_GRANT, grant.encode_to_vec().into()), read).await;
        id
    }

    /// `None` after an error.
    pub async fn status(&mut self) -> Option<pb::StatusResponse> {
        let mut status = None;
        let read = |response| {
            status = Some(pb::StatusResponse::decode(response).map_err(undecodable)?);
            Ok(1)
        };
        self.call("status", (STATUS, pb::StatusRequest::default().encode_to_vec().into()), read).await;
        status
    }

    pub fn value(&self, bytes: usize) -> Bytes {
        values::new(self.clock.elapsed(), bytes)
    }
}

fn txn_outcome(response: Bytes) -> Result<TxnOutcome, Status> {
    requests::written(response).map_err(undecodable)
}

pub fn undecodable(error: DecodeError) -> Status {
    Status::internal(error.to_string())
}
