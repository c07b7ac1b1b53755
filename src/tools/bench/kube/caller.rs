//! A client that writes Kubernetes objects and reports a latency sample for every request.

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
/// The maximum number of concurrent requests per connection, because an API server also limits its concurrency. Time
/// spent waiting for a permit counts as latency.
const MAX_IN_FLIGHT: usize = 500;

#[derive(Clone)]
pub struct KubeCaller {
    pub client: Client,
    pub samples: Sender<LatencySample>,
    /// The start of the run. Each written value includes the time at which it was sent, relative to this instant.
    clock: Instant,
    /// Limits the concurrent requests of this caller and all its clones.
    in_flight: Arc<Semaphore>,
}

/// A stored object: its key, and the modification revision that its writer last saw.
pub struct Object {
    pub key: Bytes,
    pub revision: i64,
}

impl KubeCaller {
    pub fn new(client: Client, samples: Sender<LatencySample>, clock: Instant) -> Self {
        Self { client, samples, clock, in_flight: Arc::new(Semaphore::new(MAX_IN_FLIGHT)) }
    }

    /// Sends a request and reports its latency sample. An error is counted in the sample, but not returned.
    pub async fn call(
        &mut self,
        request: &'static str,
        message: (&'static str, Bytes),
        read: impl FnOnce(Bytes) -> Result<u64, Status>,
    ) {
        drop(self.try_call(request, message, read).await);
    }

    /// Sends a request and reports its latency sample. `read` decodes the response and returns the number of objects in
    /// it.
    ///
    /// # Errors
    /// If the request or `read` fails. The error is also counted in the sample.
    pub async fn try_call(
        &mut self,
        request: &'static str,
        (path, message): (&'static str, Bytes),
        read: impl FnOnce(Bytes) -> Result<u64, Status>,
    ) -> Result<(), Status> {
        let sent = Instant::now();
        let permit = self.in_flight.acquire().await;
        // Box the future, or each of the many thousand node tasks would permanently reserve memory for it.
        let response = Box::pin(self.client.unary(path, message)).await;
        drop(permit);
        let took = sent.elapsed();
        let items = response.and_then(read);
        let count = *items.as_ref().unwrap_or(&0);
        let outcome = items.map(|_| took);
        self.report(LatencySample { request, items: count, outcome: outcome.clone() }).await;
        outcome.map(drop)
    }

    /// Queues a latency sample for counting. The sample is discarded if the benchmark phase has ended.
    pub async fn report(&self, sample: LatencySample) {
        drop(self.samples.send(sample).await);
    }

    /// Creates an object. If the key already exists, leaves it unchanged and returns its current revision.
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

    /// Updates an object. No other client is expected to change it, so a revision conflict counts as an error.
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

    /// Grants a lease and returns its ID, or 0 if the request fails.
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

    /// Returns the server's status, or `None` if the request fails.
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
