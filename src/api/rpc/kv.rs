//! The KV service: Range, Put, DeleteRange, Txn and Compact.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use http::Extensions;
use prost::Message;
use tokio::sync::watch;
use tonic::{Request, Response, Status};

use super::context::log_administration;
use super::guard::Guard;
use super::header::Headers;
use super::quota::Quota;
use super::writes::{self, Admission};
use super::{migration, range_stream, reads, usage, validate};
use crate::base::budget::{Account, Lane, Permit, SMALL_BYTES, WritePermit};
use crate::base::ids::Revision;
use crate::base::prefix_quota::PrefixQuotas;
use crate::client_error::{ClientError, standby_diverged, wrong_outcome};
use crate::pipeline::consensus::Handle;
use crate::state::command::{Kind, Outcome};
use crate::state::mvcc::{MayLoad, Operations, ReadCost, Reader, Snapshot, TxnPath};
use crate::telemetry::audit::{AuditedCall, AuditedWrite};
use crate::telemetry::metrics::Metrics;
use crate::telemetry::phases::CallPhase;
use crate::telemetry::subject::CallSubject;
use crate::wire::Reply;
use crate::wire::etcdserverpb as pb;
use crate::wire::etcdserverpb::kv_server::Kv;
use crate::wire::etcdserverpb::request_op::Request as Operation;

/// The KV service. Cheap to clone.
#[derive(Clone)]
pub struct KvService {
    pub consensus: Handle,
    pub reader: Reader,
    pub headers: Headers,
    pub quota: Quota,
    pub prefix_quotas: Option<Arc<PrefixQuotas>>,
    /// The compaction revision up to which the store has physically removed the compacted data.
    pub removed_through: watch::Receiver<Revision>,
    pub max_txn_ops: usize,
    pub max_request_bytes: usize,
    pub serves_ui: bool,
    pub metrics: Metrics,
    pub guard: Guard,
}

impl KvService {
    /// Rejects a linearizable read on a learner, which serves only serializable reads.
    fn check_learner(&self, serializable: bool) -> Result<(), Status> {
        let is_refused = !serializable && self.consensus.status().is_learner;
        if is_refused { Err(ClientError::NotSupportedForLearner.into()) } else { Ok(()) }
    }

    /// Returns whether a write is checked against the storage quota before any other check, as in etcd. If quotas for
    /// key prefixes are configured, the storage quota is checked after those instead.
    fn checks_store_quota_first(&self) -> bool {
        self.prefix_quotas.is_none()
    }

    /// Waits until a read may proceed: a linearizable read waits for the read index. Any read fails on a standby (a
    /// permanent learner) whose data differs from the voters'.
    pub(super) async fn barrier(&self, serializable: bool) -> Result<(), Status> {
        if self.consensus.progress().standby.has_diverged() {
            return Err(standby_diverged());
        }
        if serializable {
            return Ok(());
        }
        let _phase = CallPhase::ReadIndex.enter();
        self.consensus.read_barrier().await.map_err(to_status)
    }

    /// Checks permissions and prefix quotas, waits for memory, and proposes a write. The returned permit accounts for
    /// the memory that the write's result occupies.
    async fn propose(&self, extensions: &Extensions, kind: Kind) -> Result<(Outcome, Permit), Status> {
        let command = self.guard.command(extensions, kind).await?;
        if let Some(kind) = &command.kind {
            self.count_write(extensions, kind).await;
            if let Some(quotas) = &self.prefix_quotas {
                Box::pin(self.check_all_quotas(quotas, kind)).await?;
            }
        }
        let account = Account::of(extensions);
        let bytes = match writes::admission(&command, &self.reader) {
            Admission::Narrow(bytes) => bytes,
            Admission::Wide(bytes) => {
                let (audited, _phase) =
                    (AuditedWrite::begin(extensions, &command), CallPhase::Consensus.enter());
                let result =
                    Box::pin(writes::propose_wide(self.consensus.clone(), account, command, bytes)).await;
                audited.end(&result);
                return result;
            }
        };
        let phase = CallPhase::Memory.enter();
        let permit = WritePermit::new(account.take(Lane::Writes, bytes).await?);
        drop(phase);
        let (audited, _phase) = (AuditedWrite::begin(extensions, &command), CallPhase::Consensus.enter());
        let result = match (self.consensus.propose(command).await, permit.finish()) {
            (Ok(outcome), permit) => Ok((outcome, permit)),
            (Err(error), _) => Err(to_status(error)),
        };
        audited.end(&result);
        result
    }

    async fn read_txn(&self, extensions: &Extensions, mut request: pb::TxnRequest) -> Result<Reply, Status> {
        self.barrier(is_serializable(&request)).await?;
        if self.guard.auth.is_enabled() {
            let kind = Kind::Txn(request);
            self.guard.check_kind(extensions, &kind).await?;
            let Kind::Txn(checked) = kind else { return Err(wrong_outcome("Txn")) };
            request = checked;
        }
        let started = Instant::now();
        let snapshot = self.reader.snapshot();
        let cost = ReadCost::for_txn(&snapshot, &request);
        let key = usage::first_key(&request).cloned().unwrap_or_default();
        let (compares, ranges) = (request.compare.len(), Arc::new(AtomicUsize::new(0)));
        let (header, read_ranges) = (self.headers.at(snapshot.revision()), ranges.clone());
        let is_keys_only = |operation: &pb::RequestOp| matches!(&operation.request, Some(Operation::RequestRange(range)) if range.keys_only);
        let includes_leases = request.success.iter().chain(&request.failure).any(is_keys_only)
            && migration::keys_only_includes_leases(&self.consensus);
        let cost = cost.with_leases(includes_leases);
        let needs_leases = move |range: &pb::RangeRequest| range.keys_only && includes_leases;
        let read_txn = move |reader: &Reader, snapshot, may_load: MayLoad<'_>| {
            reader.read(snapshot, |snapshot| {
                let path = TxnPath::choose(snapshot, &request)?;
                let output = snapshot.respond_to_txn(&path, &header, may_load, &needs_leases)?;
                read_ranges.store(path.operations.len(), Ordering::Relaxed);
                Ok(output)
            })
        };
        let result =
            reads::respond((&self.reader, Account::of(extensions)), (snapshot, cost), read_txn).await;
        let success = if result.is_ok() { "true" } else { "false" };
        let seconds = self.metrics.request_seconds.with_label_values(&["ReadonlyTxn", success]);
        seconds.observe(started.elapsed().as_secs_f64());
        let range_count = compares + ranges.load(Ordering::Relaxed);
        let txns = u64::from(range_count > 1);
        self.metrics.count_operations(&Operations {
            ranges: range_count as u64,
            txns,
            ..Operations::default()
        });
        self.count_read(extensions, &key, result.as_ref().map_or(0, Reply::bytes)).await;
        result
    }

    /// Serves Range and returns the encoded response. The key-value pairs of a large response are read from the store
    /// while it is being sent.
    ///
    /// # Errors
    /// See Range.
    pub async fn respond_to_range(&self, request: Request<pb::RangeRequest>) -> Result<Reply, Status> {
        let (_, extensions, request) = request.into_parts();
        self.check_learner(request.serializable)?;
        validate::range(&request)?;
        let arrived = Instant::now();
        self.barrier(request.serializable).await?;
        self.guard.check_read(&extensions, &request.key, &request.range_end).await?;
        let started = Instant::now();
        let snapshot = self.reader.snapshot();
        let (cost, header) = (ReadCost::for_range(&snapshot, &request), self.headers.at(snapshot.revision()));
        let key = request.key.clone();
        let needs_leases = request.keys_only && migration::keys_only_includes_leases(&self.consensus);
        let cost = cost.with_leases(needs_leases);
        let read_range = move |reader: &Reader, snapshot, may_load: MayLoad<'_>| {
            reader.read(snapshot, |snapshot| match needs_leases {
                true => snapshot.respond_with_leases(&request, &header),
                false => snapshot.respond(&request, &header, may_load),
            })
        };
        let result =
            reads::respond((&self.reader, Account::of(&extensions)), (snapshot, cost), read_range).await;
        self.metrics.ranges.inc();
        self.metrics.range_ended(result.is_ok(), arrived.elapsed(), started.elapsed());
        self.count_read(&extensions, &key, result.as_ref().map_or(0, Reply::bytes)).await;
        result
    }

    /// Serves Txn and returns the encoded response.
    ///
    /// # Errors
    /// See Txn.
    pub async fn respond_to_txn(&self, request: Request<pb::TxnRequest>) -> Result<Reply, Status> {
        let (_, extensions, request) = request.into_parts();
        if self.checks_store_quota_first() {
            self.quota.check(validate::txn_cost(&request)).await?;
        }
        validate::txn(&request, self.max_txn_ops)?;
        if is_read_only(&request) {
            return self.read_txn(&extensions, request).await;
        }
        migration::check_txn(&self.consensus, &request)?;
        let (outcome, mut write_permit) = self.propose(&extensions, Kind::Txn(request)).await?;
        let account = Account::of(&extensions);
        match outcome {
            Outcome::Txn(mut response) => {
                self.headers.fill(&mut response.header);
                let bytes = response.encoded_len();
                if bytes <= SMALL_BYTES {
                    return Ok(Reply::txn(response)?);
                }
                // The write has already been applied, so the response must not be rejected for its size, even if it
                // holds the previous values of a huge deletion. So request no more than the connection's share of the
                // memory budget for responses.
                let permit =
                    account.take(Lane::Responses, bytes.min(account.share_bytes(Lane::Responses))).await?;
                Ok(reads::with_permit(Reply::txn(response)?, permit))
            }
            Outcome::TxnWithUnreadRanges(unread) => {
                let (mut response, ranges) = *unread;
                self.headers.fill(&mut response.header);
                // Release the memory that was reserved for the write and is no longer needed, so that waiting for the
                // response's memory does not delay this connection's small writes.
                write_permit.try_resize(response.encoded_len());
                let cost = (self.reader.snapshot(), ranges.cost());
                let read =
                    move |_: &Reader, _: Snapshot, may_load: MayLoad<'_>| ranges.respond(response, may_load);
                Box::pin(reads::respond((&self.reader, account), cost, read)).await
            }
            _ => Err(wrong_outcome("Txn")),
        }
    }
}

#[tonic::async_trait]
impl Kv for KvService {
    async fn range(&self, request: Request<pb::RangeRequest>) -> Result<Response<pb::RangeResponse>, Status> {
        Ok(Response::new(self.respond_to_range(request).await?.into_message().await?))
    }

    type RangeStreamStream = range_stream::RangeChunks;

    async fn range_stream(
        &self,
        request: Request<pb::RangeRequest>,
    ) -> Result<Response<Self::RangeStreamStream>, Status> {
        let (_, extensions, request) = request.into_parts();
        if let Some(audited) = AuditedCall::of(&extensions) {
            audited.set_subject(CallSubject::of_range(&request));
        }
        validate::range(&request)?;
        range_stream::check_streamable(&request)?;
        self.barrier(request.serializable).await?;
        self.guard.check_read(&extensions, &request.key, &request.range_end).await?;
        self.metrics.ranges.inc();
        Ok(Response::new(range_stream::start(self.clone(), extensions, request)))
    }

    async fn put(&self, request: Request<pb::PutRequest>) -> Result<Response<pb::PutResponse>, Status> {
        let (_, extensions, request) = request.into_parts();
        if self.checks_store_quota_first() {
            self.quota.check(validate::put_cost(&request)).await?;
        }
        validate::put(&request)?;
        let (Outcome::Put(mut response), _) = self.propose(&extensions, Kind::Put(request)).await? else {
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
        let (Outcome::DeleteRange(mut response), _) =
            self.propose(&extensions, Kind::DeleteRange(request)).await?
        else {
            return Err(wrong_outcome("DeleteRange"));
        };
        self.headers.fill(&mut response.header);
        Ok(Response::new(response))
    }

    async fn txn(&self, request: Request<pb::TxnRequest>) -> Result<Response<pb::TxnResponse>, Status> {
        Ok(Response::new(self.respond_to_txn(request).await?.into_message().await?))
    }

    async fn compact(
        &self,
        request: Request<pb::CompactionRequest>,
    ) -> Result<Response<pb::CompactionResponse>, Status> {
        log_administration(&request, "Compact");
        let (_, extensions, request) = request.into_parts();
        let (physical, revision) = (request.physical, Revision(request.revision));
        // The cluster needs compactions to recover from overload, so they do not wait for a memory permit.
        let command = self.guard.command(&extensions, Kind::Compact(request)).await?;
        let phase = CallPhase::Consensus.enter();
        let Outcome::Compact(mut response) = self.consensus.propose(command).await.map_err(to_status)? else {
            return Err(wrong_outcome("Compact"));
        };
        drop(phase);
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

fn to_status(error: impl Into<ClientError>) -> Status {
    error.into().into()
}

fn ranges(request: &pb::TxnRequest) -> impl Iterator<Item = &pb::RangeRequest> {
    request.success.iter().chain(&request.failure).filter_map(|operation| match &operation.request {
        Some(Operation::RequestRange(range)) => Some(range),
        _ => None,
    })
}

/// Returns whether both branches of a transaction contain only range operations. A nested transaction counts as a
/// write.
fn is_read_only(request: &pb::TxnRequest) -> bool {
    ranges(request).count() == request.success.len() + request.failure.len()
}

/// Returns whether all ranges of a transaction are serializable. As in etcd, a transaction without operations counts as
/// serializable.
fn is_serializable(request: &pb::TxnRequest) -> bool {
    ranges(request).all(|range| range.serializable)
}
