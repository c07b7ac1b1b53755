//! The lease service. Grants and revocations go through the raft log. Renewals do not: the leader handles them.

use std::pin::Pin;
use std::time::Instant;

use futures_util::{FutureExt, StreamExt, stream};
use http::Extensions;
use tokio_stream::Stream;
use tonic::{Request, Response, Status, Streaming};

use super::guard::Guard;
use super::header::Headers;
use super::leader_client::LeaderClient;
use super::quota::Quota;
use super::{count_stream_failure, reads, validate, writes};
use crate::base::budget::{Account, Lane, WritePermit};
use crate::base::ids::LeaseId;
use crate::client_error::{ClientError, wrong_outcome};
use crate::cluster::leader::MAX_RENEWALS;
use crate::pipeline::consensus::{ConsensusError, Handle};
use crate::state::auth::Access;
use crate::state::command::{Kind, Outcome, Rejection};
use crate::state::lease::{Leases, MAX_TTL};
use crate::telemetry::audit::{AuditLevel, AuditedCall, CallEnding};
use crate::telemetry::metrics::Metrics;
use crate::telemetry::phases::CallPhase;
use crate::telemetry::subject::CallSubject;
use crate::wire::etcdserverpb as pb;
use crate::wire::etcdserverpb::lease_server::Lease;

/// The memory that a LeaseTimeToLive call reserves for the attached keys, whose real size is not known in advance.
const ASSUMED_KEYS_BYTES: usize = 64 << 10;
/// The memory that a LeaseLeases response needs for each lease.
const LISTED_LEASE_BYTES: usize = 40;
/// Listing this many leases takes as long as reading one key.
const LEASES_PER_KEY: u64 = 16;

/// The lease service. Cheap to clone.
#[derive(Clone)]
pub struct LeaseService {
    pub consensus: Handle,
    pub headers: Headers,
    pub leases: Leases,
    pub leader: LeaderClient,
    pub quota: Quota,
    /// The minimum TTL in seconds: one and a half election timeouts, rounded up.
    pub min_ttl: i64,
    pub metrics: Metrics,
    pub guard: Guard,
}

impl LeaseService {
    async fn grant(&self, id: LeaseId, ttl: i64) -> Result<pb::LeaseGrantResponse, ConsensusError> {
        let ttl = ttl.max(self.min_ttl);
        let request = pb::LeaseGrantRequest { id: id.0, ttl };
        let _phase = CallPhase::Consensus.enter();
        match self.consensus.propose(Kind::LeaseGrant(request).into()).await? {
            Outcome::LeaseGrant(response) => Ok(response),
            _ => Err(ConsensusError::Rejected(Rejection::UnknownCommand)),
        }
    }

    /// Returns the responses of a keep-alive stream.
    pub(crate) fn renewals(
        self,
        extensions: Extensions,
        requests: Streaming<pb::LeaseKeepAliveRequest>,
    ) -> impl Stream<Item = Result<pb::LeaseKeepAliveResponse, Status>> {
        // The next requests are read only after the previous responses have been sent. Renewals run in the stream's own
        // task, which saves a wake-up.
        let state = Some(Box::new((self, extensions, requests)));
        let responses = stream::unfold(state, |state| async move {
            let mut state = state?;
            let (service, extensions, requests) = &mut *state;
            // Yield periodically, so that a client with many queued requests cannot starve the other tasks on this
            // thread.
            tokio::task::coop::consume_budget().await;
            let responses = service.renew_next_batch(extensions, requests).await?;
            let state = responses.last().is_some_and(Result::is_ok).then_some(state);
            Some((stream::iter(responses), state))
        });
        responses.flatten()
    }

    /// Waits for a keep-alive request, and renews its lease in one batch with those of the other requests that have
    /// already arrived. Batching keeps a stream's throughput independent of the latency between members.
    ///
    /// Returns the responses in request order, with any error last, or `None` once the client has closed the stream.
    async fn renew_next_batch(
        &self,
        extensions: &Extensions,
        requests: &mut Streaming<pb::LeaseKeepAliveRequest>,
    ) -> Option<Vec<Result<pb::LeaseKeepAliveResponse, Status>>> {
        let (mut ids, mut refusal) = (Vec::new(), None);
        let mut next = Some(requests.next().await?);
        while let Some(request) = next {
            match self.check_renewal(extensions, request).await {
                Ok(id) => ids.push(id),
                Err(status) => refusal = Some(status),
            }
            let takes_more = refusal.is_none() && ids.len() < MAX_RENEWALS;
            next = if takes_more { requests.next().now_or_never().flatten() } else { None };
        }
        // As in etcd, read the revision before renewing. In the opposite order, a response could report a lease as
        // alive at a revision at which it was already revoked.
        let header = Some(self.headers.now());
        let renewed = if ids.is_empty() { Ok(Vec::new()) } else { self.leader.renew_all(&ids).await };
        let ttls = match renewed {
            Ok(ttls) => ttls,
            Err(status) => return Some(vec![Err(status)]),
        };
        let responses =
            ids.iter().zip(ttls).map(|(id, ttl)| Ok(pb::LeaseKeepAliveResponse { header, id: id.0, ttl }));
        Some(responses.chain(refusal.map(Err)).collect())
    }

    /// Returns the lease ID of a keep-alive request, or an error if the request could not be read or the caller lacks
    /// permission.
    async fn check_renewal(
        &self,
        extensions: &Extensions,
        request: Result<pb::LeaseKeepAliveRequest, Status>,
    ) -> Result<LeaseId, Status> {
        let id =
            request.inspect_err(|status| count_stream_failure(&self.metrics, "lease-keepalive", status))?.id;
        let allowed = self.guard.check_leases(extensions, &[id], Access::Write).await;
        if let Err(status) = &allowed
            && let Some(audited) = AuditedCall::of(extensions)
        {
            let subject = || CallSubject::default().with_id("lease", id);
            audited.record(AuditLevel::Refusals, CallEnding::of_error(status), subject);
        }
        allowed.map(|()| LeaseId(id))
    }
}

async fn proposal_permit(extensions: &Extensions) -> Result<WritePermit, Status> {
    let _phase = CallPhase::Memory.enter();
    Account::of(extensions).take(Lane::Writes, writes::PROPOSAL_BYTES).await.map(WritePermit::new)
}

/// Returns a random positive lease ID.
fn random_id() -> LeaseId {
    LeaseId(rand::random_range(1..=i64::MAX))
}

#[tonic::async_trait]
impl Lease for LeaseService {
    async fn lease_grant(
        &self,
        request: Request<pb::LeaseGrantRequest>,
    ) -> Result<Response<pb::LeaseGrantResponse>, Status> {
        let (_, extensions, pb::LeaseGrantRequest { id, ttl }) = request.into_parts();
        self.quota.check(validate::GRANT_COST).await?;
        if ttl > MAX_TTL {
            return Err(ClientError::LeaseTTLTooLarge.into());
        }
        let permit = proposal_permit(&extensions).await?;
        let granted = loop {
            let chosen = if id == 0 { random_id() } else { LeaseId(id) };
            match self.grant(chosen, ttl).await {
                Err(ConsensusError::Rejected(Rejection::LeaseExists)) if id == 0 => {}
                granted => break granted,
            }
        };
        drop(permit.finish());
        let mut response = granted.map_err(|error| Status::from(ClientError::from(error)))?;
        let status = self.consensus.status();
        // On the leader, start the new lease's TTL now instead of at the next run of the background job that expires
        // leases.
        if status.is_leader && self.leader.own.lead(status.term) {
            self.leader.own.restart_lease(LeaseId(response.id)).await.map_err(ClientError::from)?;
        }
        self.metrics.lease_granted.inc();
        self.metrics.lease_ttl.observe(response.ttl as f64);
        self.headers.fill(&mut response.header);
        Ok(Response::new(response))
    }

    async fn lease_revoke(
        &self,
        request: Request<pb::LeaseRevokeRequest>,
    ) -> Result<Response<pb::LeaseRevokeResponse>, Status> {
        let (_, extensions, request) = request.into_parts();
        let command = self.guard.command(&extensions, Kind::LeaseRevoke(request)).await?;
        let permit = proposal_permit(&extensions).await?;
        let _phase = CallPhase::Consensus.enter();
        let outcome = self.consensus.propose(command).await;
        drop(permit.finish());
        let Outcome::LeaseRevoke(mut response) = outcome.map_err(ClientError::from)? else {
            return Err(wrong_outcome("LeaseRevoke"));
        };
        self.metrics.lease_revoked.inc();
        self.headers.fill(&mut response.header);
        Ok(Response::new(response))
    }

    type LeaseKeepAliveStream =
        Pin<Box<dyn Stream<Item = Result<pb::LeaseKeepAliveResponse, Status>> + Send>>;

    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<pb::LeaseKeepAliveRequest>>,
    ) -> Result<Response<Self::LeaseKeepAliveStream>, Status> {
        let (_, extensions, requests) = request.into_parts();
        Ok(Response::new(Box::pin(self.clone().renewals(extensions, requests))))
    }

    async fn lease_time_to_live(
        &self,
        request: Request<pb::LeaseTimeToLiveRequest>,
    ) -> Result<Response<pb::LeaseTimeToLiveResponse>, Status> {
        let (_, extensions, pb::LeaseTimeToLiveRequest { id, keys }) = request.into_parts();
        // The size of the response is not known yet, so reserve an estimated amount of memory. The real size is charged
        // to the memory budget when the response is sent, which makes later calls wait.
        let _permit =
            Account::of(&extensions).take(Lane::Responses, if keys { ASSUMED_KEYS_BYTES } else { 0 }).await?;
        let mut response = self.leader.time_left(LeaseId(id), keys).await?;
        // Check permissions against the lease's attached keys as the leader returned them, because this member may not
        // have applied all of them yet.
        self.guard.check_lease_keys(&extensions, &response.keys).await?;
        response.header = Some(self.headers.now());
        Ok(Response::new(response))
    }

    async fn lease_leases(
        &self,
        request: Request<pb::LeaseLeasesRequest>,
    ) -> Result<Response<pb::LeaseLeasesResponse>, Status> {
        let (account, count, leases) =
            (Account::of(request.extensions()), self.leases.counts().0, self.leases.clone());
        let _permit = account.take(Lane::Responses, count * LISTED_LEASE_BYTES).await?;
        let leases =
            reads::run(account, count as u64 / LEASES_PER_KEY, move || Ok(leases.list(Instant::now())))
                .await?;
        let ids: Vec<_> = leases.iter().map(|id| id.0).collect();
        self.guard.check_leases(request.extensions(), &ids, Access::Read).await?;
        let leases = leases.into_iter().map(|id| pb::LeaseStatus { id: id.0 }).collect();
        Ok(Response::new(pb::LeaseLeasesResponse { header: Some(self.headers.now()), leases }))
    }
}
