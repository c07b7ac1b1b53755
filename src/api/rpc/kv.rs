//! The KV service: Range, Put, DeleteRange, Txn and Compact.

use std::pin::Pin;
use std::time::Instant;

use http::Extensions;
use tokio::sync::{mpsc, watch};
use tokio_stream::Stream;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::context::log_administration;
use super::guard::Guard;
use super::header::Headers;
use super::quota::Quota;
use super::validate;
use crate::base::ids::Revision;
use crate::client_error::{ClientError, read_error_status, wrong_outcome};
use crate::pipeline::consensus::Handle;
use crate::state::command::{Kind, Outcome};
use crate::state::mvcc::{self, LazyPairs, Operations, RangeCursor, RangeOutput, Reader, Snapshot, TxnPath};
use crate::telemetry::metrics::Metrics;
use crate::wire::etcdserverpb as pb;
use crate::wire::etcdserverpb::kv_server::Kv;
use crate::wire::etcdserverpb::range_request::{SortOrder, SortTarget};
use crate::wire::etcdserverpb::request_op::Request as Operation;
use crate::wire::{OutgoingMessage, Reply};

/// Larger ranges run on a blocking thread, so that they do not delay other connections. A page of 500 keys runs inline,
/// even if some more keys must be counted.
const MAX_INLINE_KEYS: u64 = 600;
/// Pairs in the first message of a range stream.
const FIRST_CHUNK_PAIRS: usize = 10;
/// Messages of a range stream that are queued for the client.
const MAX_QUEUED_CHUNKS: usize = 4;

/// The KV service. Cheap to clone.
#[derive(Clone)]
pub struct KvService {
    pub consensus: Handle,
    pub reader: Reader,
    pub headers: Headers,
    pub quota: Quota,
    /// The store has removed all data that was compacted up to this revision.
    pub removed_through: watch::Receiver<Revision>,
    pub max_txn_ops: usize,
    pub max_request_bytes: usize,
    pub metrics: Metrics,
    pub guard: Guard,
}

impl KvService {
    /// A learner serves only serializable reads.
    fn check_learner(&self, serializable: bool) -> Result<(), Status> {
        let is_refused = !serializable && self.consensus.status().is_learner;
        if is_refused { Err(ClientError::NotSupportedForLearner.into()) } else { Ok(()) }
    }

    pub(super) async fn barrier(&self, serializable: bool) -> Result<(), Status> {
        if serializable {
            return Ok(());
        }
        self.consensus.read_barrier().await.map_err(client)
    }

    async fn propose(&self, extensions: &Extensions, kind: Kind) -> Result<Outcome, Status> {
        let command = self.guard.command(extensions, kind).await?;
        self.consensus.propose(command).await.map_err(client)
    }

    async fn read_txn(&self, extensions: &Extensions, mut request: pb::TxnRequest) -> Result<Reply, Status> {
        self.barrier(is_serializable(&request)).await?;
        if self.guard.auth.is_enabled() {
            let kind = Kind::Txn(request);
            self.guard.check_kind(extensions, &kind).await?;
            let Kind::Txn(checked) = kind else { return Err(wrong_outcome("Txn")) };
            request = checked;
        }
        let began = Instant::now();
        let snapshot = self.reader.snapshot();
        let keys = snapshot.estimate_txn(&request);
        let compares = request.compare.len();
        let (reader, header) = (self.reader.clone(), self.headers.at(snapshot.revision()));
        let read_txn = move || {
            reader.read(snapshot, |snapshot| {
                let path = TxnPath::choose(snapshot, &request)?;
                Ok((snapshot.answer_txn(&path, &header)?, path.operations.len()))
            })
        };
        let result = read(keys, read_txn).await;
        let success = if result.is_ok() { "true" } else { "false" };
        let seconds = self.metrics.request_seconds.with_label_values(&["ReadonlyTxn", success]);
        seconds.observe(began.elapsed().as_secs_f64());
        let asked = compares + result.as_ref().map_or(0, |(_, ranges)| *ranges);
        let txns = u64::from(asked > 1);
        self.metrics.count_operations(&Operations { ranges: asked as u64, txns, ..Operations::default() });
        self.reply(result?.0).await
    }

    async fn reply(&self, output: RangeOutput) -> Result<Reply, Status> {
        match output {
            RangeOutput::Complete(reply) => Ok(reply),
            RangeOutput::Lazy(message, lazy) => Box::pin(self.begin_lazy(message, lazy)).await,
        }
    }

    /// Begins a response whose other pairs are read while it is sent. Most read errors appear here, before any byte is
    /// sent.
    async fn begin_lazy(
        &self,
        mut message: OutgoingMessage,
        mut lazy: Box<LazyPairs>,
    ) -> Result<Reply, Status> {
        if let Some(bytes) = lazy.needed_memory() {
            lazy.set_permit(self.reader.memory_permit(bytes).await);
        }
        let read_first_part = move || {
            let first = lazy.read()?;
            message.resume(first, Box::new(move || lazy.read().map_err(read_error_status)));
            Ok(Reply::Streamed(message))
        };
        read(u64::MAX, read_first_part).await
    }

    /// Serves Range and returns the encoded response. The pairs of a large response are read while it is sent.
    ///
    /// # Errors
    /// See Range.
    pub async fn answer_range(&self, request: Request<pb::RangeRequest>) -> Result<Reply, Status> {
        let (_, extensions, request) = request.into_parts();
        self.check_learner(request.serializable)?;
        validate::range(&request)?;
        let arrived = Instant::now();
        self.barrier(request.serializable).await?;
        self.guard.check_read(&extensions, &request.key, &request.range_end).await?;
        let began = Instant::now();
        let snapshot = self.reader.snapshot();
        let keys = snapshot.estimate(&request);
        let (reader, header) = (self.reader.clone(), self.headers.at(snapshot.revision()));
        let read_range = move || reader.read(snapshot, |snapshot| snapshot.answer(&request, &header));
        let result = match read(keys, read_range).await {
            Ok(RangeOutput::Complete(reply)) => Ok(reply),
            // Boxed, because it would enlarge the futures of all other calls.
            Ok(RangeOutput::Lazy(message, lazy)) => Box::pin(self.begin_lazy(message, lazy)).await,
            Err(status) => Err(status),
        };
        self.metrics.ranges.inc();
        self.metrics.range_ended(result.is_ok(), arrived.elapsed(), began.elapsed());
        result
    }

    /// Serves Txn and returns the encoded response.
    ///
    /// # Errors
    /// See Txn.
    pub async fn answer_txn(&self, request: Request<pb::TxnRequest>) -> Result<Reply, Status> {
        let (_, extensions, request) = request.into_parts();
        self.quota.check(validate::txn_cost(&request)).await?;
        validate::txn(&request, self.max_txn_ops)?;
        if is_read_only(&request) {
            return self.read_txn(&extensions, request).await;
        }
        let is_full = || self.quota.alarms.is_active(pb::AlarmType::Nospace);
        super::moving::check_txn(&self.consensus, &request, is_full)?;
        match self.propose(&extensions, Kind::Txn(request)).await? {
            Outcome::Txn(mut response) => {
                self.headers.fill(&mut response.header);
                Ok(Reply::txn(response)?)
            }
            Outcome::TxnWithUnreadRanges(unread) => {
                let (mut response, ranges) = *unread;
                self.headers.fill(&mut response.header);
                self.reply(read(u64::MAX, move || ranges.answer(response)).await?).await
            }
            _ => Err(wrong_outcome("Txn")),
        }
    }
}

#[tonic::async_trait]
impl Kv for KvService {
    async fn range(&self, request: Request<pb::RangeRequest>) -> Result<Response<pb::RangeResponse>, Status> {
        Ok(Response::new(self.answer_range(request).await?.into_message().await?))
    }

    type RangeStreamStream = Pin<Box<dyn Stream<Item = Result<pb::RangeStreamResponse, Status>> + Send>>;

    async fn range_stream(
        &self,
        request: Request<pb::RangeRequest>,
    ) -> Result<Response<Self::RangeStreamStream>, Status> {
        let (_, extensions, request) = request.into_parts();
        validate::range(&request)?;
        check_streamable(&request)?;
        self.barrier(request.serializable).await?;
        self.guard.check_read(&extensions, &request.key, &request.range_end).await?;
        self.metrics.ranges.inc();
        let snapshot = self.reader.snapshot();
        let (sender, receiver) = mpsc::channel(MAX_QUEUED_CHUNKS);
        let (headers, max_bytes) = (self.headers.clone(), self.max_request_bytes);
        tokio::spawn(async move {
            if let Err(status) = stream_range(snapshot, request, headers, max_bytes, &sender).await {
                // The send fails only if the client has disconnected.
                drop(sender.send(Err(status)).await);
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(receiver))))
    }

    async fn put(&self, request: Request<pb::PutRequest>) -> Result<Response<pb::PutResponse>, Status> {
        let (_, extensions, request) = request.into_parts();
        self.quota.check(validate::put_cost(&request)).await?;
        validate::put(&request)?;
        let Outcome::Put(mut response) = self.propose(&extensions, Kind::Put(request)).await? else {
            return Err(wrong_outcome("Put"));
        };
        self.headers.fill(&mut response.header);
        Ok(Response::new(response))
    }

    async fn delete_range(
        &self,
        request: Request<pb::DeleteRangeRequest>,
    ) -> Result<Response<pb::DeleteRangeResponse>, Status> {
        let (_, extensions, request) = request.into_parts();
        validate::delete_range(&request)?;
        let Outcome::DeleteRange(mut response) =
            self.propose(&extensions, Kind::DeleteRange(request)).await?
        else {
            return Err(wrong_outcome("DeleteRange"));
        };
        self.headers.fill(&mut response.header);
        Ok(Response::new(response))
    }

    async fn txn(&self, request: Request<pb::TxnRequest>) -> Result<Response<pb::TxnResponse>, Status> {
        Ok(Response::new(self.answer_txn(request).await?.into_message().await?))
    }

    async fn compact(
        &self,
        request: Request<pb::CompactionRequest>,
    ) -> Result<Response<pb::CompactionResponse>, Status> {
        log_administration(&request, "Compact");
        let (_, extensions, request) = request.into_parts();
        let (physical, revision) = (request.physical, Revision(request.revision));
        let Outcome::Compact(mut response) = self.propose(&extensions, Kind::Compact(request)).await? else {
            return Err(wrong_outcome("Compact"));
        };
        if physical {
            let mut removed = self.removed_through.clone();
            if removed.wait_for(|through| *through >= revision).await.is_err() {
                return Err(ClientError::Stopped.into());
            }
        }
        self.headers.fill(&mut response.header);
        Ok(Response::new(response))
    }
}

fn client(error: impl Into<ClientError>) -> Status {
    error.into().into()
}

/// Runs a short read inline and a long one on a blocking thread.
async fn read<T: Send + 'static>(
    keys: u64,
    read: impl FnOnce() -> Result<T, mvcc::Error> + Send + 'static,
) -> Result<T, Status> {
    if keys <= MAX_INLINE_KEYS {
        return read().map_err(read_error_status);
    }
    match tokio::task::spawn_blocking(read).await {
        Ok(result) => result.map_err(read_error_status),
        Err(ended) => Err(Status::internal(format!("decklog: a read ended early: {ended}"))),
    }
}

fn ranges(request: &pb::TxnRequest) -> impl Iterator<Item = &pb::RangeRequest> {
    request.success.iter().chain(&request.failure).filter_map(|operation| match &operation.request {
        Some(Operation::RequestRange(range)) => Some(range),
        _ => None,
    })
}

/// Whether both branches have only ranges. A nested transaction counts as a write.
fn is_read_only(request: &pb::TxnRequest) -> bool {
    ranges(request).count() == request.success.len() + request.failure.len()
}

/// Whether all ranges are serializable. As in etcd, this includes a transaction without operations.
fn is_serializable(request: &pb::TxnRequest) -> bool {
    ranges(request).all(|range| range.serializable)
}

fn check_streamable(request: &pb::RangeRequest) -> Result<(), Status> {
    // As in etcd, a sort target without a sort order is accepted.
    let has_default_order = match request.sort_order() {
        SortOrder::None => true,
        SortOrder::Ascend => request.sort_target() == SortTarget::Key,
        SortOrder::Descend => false,
    };
    if !has_default_order {
        return Err(Status::unimplemented("RangeStream does not support custom sort orders"));
    }
    let filtered = request.min_mod_revision != 0
        || request.max_mod_revision != 0
        || request.min_create_revision != 0
        || request.max_create_revision != 0;
    if filtered {
        return Err(Status::unimplemented("RangeStream does not support revision filters"));
    }
    Ok(())
}

/// Sends the pairs in several messages, whose size adapts to the limit `max_bytes`. The last message also has the
/// header, the count and `more`. All messages merged are the response of Range.
async fn stream_range(
    snapshot: Snapshot,
    request: pb::RangeRequest,
    headers: Headers,
    max_bytes: usize,
    sender: &mpsc::Sender<Result<pb::RangeStreamResponse, Status>>,
) -> Result<(), Status> {
    let (limit, count_only) = (request.limit, request.count_only);
    let keys = snapshot.estimate(&request);
    let mut cursor = read(keys, move || snapshot.cursor(request)).await?;
    let summary = cursor.summary(if count_only { 0 } else { limit });
    let mut pairs_per_chunk = FIRST_CHUNK_PAIRS;
    loop {
        let mut kvs = Vec::new();
        if !count_only {
            (cursor, kvs) = next_chunk(cursor, pairs_per_chunk, max_bytes).await?;
        }
        let last = count_only || cursor.is_done();
        let bytes: usize = kvs.iter().map(|pair| pair.as_bytes().len() + 8).sum();
        pairs_per_chunk = next_size(pairs_per_chunk, bytes, max_bytes);
        let mut response = pb::RangeResponse { kvs, ..pb::RangeResponse::default() };
        if last {
            response.header = Some(headers.at(summary.revision));
            response.more = summary.more;
            response.count = summary.count;
        }
        let message = pb::RangeStreamResponse { range_response: Some(response) };
        if sender.send(Ok(message)).await.is_err() || last {
            return Ok(());
        }
    }
}

async fn next_chunk(
    mut cursor: RangeCursor,
    pairs: usize,
    max_bytes: usize,
) -> Result<(RangeCursor, Vec<crate::wire::EncodedKeyValue>), Status> {
    read(pairs as u64, move || {
        let kvs = cursor.next(pairs, max_bytes)?;
        Ok((cursor, kvs))
    })
    .await
}

/// Doubles the number of pairs after a message below half the limit. Halves it after one at the limit or above.
fn next_size(pairs: usize, bytes: usize, max_bytes: usize) -> usize {
    if bytes.saturating_mul(2) < max_bytes {
        pairs.saturating_mul(2)
    } else if bytes >= max_bytes {
        (pairs / 2).max(1)
    } else {
        pairs
    }
}
