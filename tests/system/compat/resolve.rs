//! Translates between an operation sequence and one server. Requests get the server's real revisions and lease IDs.
//! Responses get the sequence's placeholder lease IDs back, and lose the cluster ID, member ID and raft term, which
//! differ between the two sides.

use decklog::internal::wire::etcdserverpb::compare::TargetUnion;
use decklog::internal::wire::etcdserverpb::request_op::Request;
use decklog::internal::wire::etcdserverpb::response_op::Response;
use decklog::internal::wire::etcdserverpb::{RangeRequest, ResponseHeader, TxnRequest, TxnResponse};
use decklog::internal::wire::{EncodedKeyValue, Event};

use crate::compat::response::StepResponse;
use crate::compat::sequences::{FIRST_LITERAL_REVISION, SERVER_CHOSEN, Step};

/// Maps the relative revisions and placeholder lease IDs of an operation sequence to those of one server.
#[derive(Clone, Debug, Default)]
pub struct Resolver {
    /// The store's revision when the operation sequence started.
    pub start_revision: i64,
    /// The lease ids that the server chose, in order.
    pub chosen_leases: Vec<i64>,
}

impl Resolver {
    /// Returns the step with this server's real revisions and lease IDs.
    pub fn resolve(&self, step: &Step) -> Step {
        let mut step = step.clone();
        match &mut step {
            Step::Range(request) => self.resolve_range(request),
            Step::Put(request) => self.resolve_lease(&mut request.lease),
            Step::Txn(request) => self.resolve_txn(request),
            Step::Compact(request) => self.resolve_revision(&mut request.revision),
            Step::HashKv(request) => self.resolve_revision(&mut request.revision),
            Step::LeaseRevoke(request) => self.resolve_lease(&mut request.id),
            Step::LeaseTimeToLive(request) => self.resolve_lease(&mut request.id),
            Step::LeaseKeepAlive(request) => self.resolve_lease(&mut request.id),
            Step::WatchCreate(request) => self.resolve_revision(&mut request.start_revision),
            Step::DeleteRange(_)
            | Step::LeaseGrant(_)
            | Step::LeaseLeases(_)
            | Step::WatchCancel { .. }
            | Step::WatchProgress { .. } => {}
        }
        step
    }

    /// Removes the values that differ between any two clusters from a response.
    pub fn normalize(&self, mut response: StepResponse) -> StepResponse {
        if let Some(header) = response.header() {
            normalize_header(header);
        }
        match &mut response {
            StepResponse::Range(response) => self.normalize_pairs(&mut response.kvs),
            StepResponse::Put(response) => self.normalize_pairs(response.prev_kv.as_mut_slice()),
            StepResponse::DeleteRange(response) => self.normalize_pairs(&mut response.prev_kvs),
            StepResponse::Txn(response) => self.normalize_txn(response),
            StepResponse::LeaseGrant(response) => self.normalize_lease(&mut response.id),
            StepResponse::LeaseTimeToLive(response) => {
                self.normalize_lease(&mut response.id);
                // etcd returns a lease's keys in the random order of a hash map.
                response.keys.sort();
            }
            StepResponse::LeaseKeepAlive(response) => self.normalize_lease(&mut response.id),
            StepResponse::LeaseLeases(response) => {
                response.leases.iter_mut().for_each(|lease| self.normalize_lease(&mut lease.id));
            }
            // The hash covers the lease ids of the stored pairs.
            StepResponse::HashKv(response) if !self.chosen_leases.is_empty() => response.hash = 0,
            StepResponse::Compact(_)
            | StepResponse::HashKv(_)
            | StepResponse::LeaseRevoke(_)
            | StepResponse::Failed { .. } => {}
        }
        response
    }

    /// Replaces the server-chosen lease IDs in an event with their placeholders.
    pub fn normalize_event(&self, mut event: Event) -> Event {
        self.normalize_pairs(event.kv.as_mut_slice());
        self.normalize_pairs(event.prev_kv.as_mut_slice());
        event
    }

    fn resolve_revision(&self, revision: &mut i64) {
        if (1..FIRST_LITERAL_REVISION).contains(revision) {
            *revision += self.start_revision;
        }
    }

    fn resolve_lease(&self, lease: &mut i64) {
        if *lease >= SERVER_CHOSEN
            && let Ok(chosen) = usize::try_from(*lease - SERVER_CHOSEN)
            && let Some(id) = self.chosen_leases.get(chosen)
        {
            *lease = *id;
        }
    }

    fn resolve_range(&self, request: &mut RangeRequest) {
        self.resolve_revision(&mut request.revision);
        self.resolve_revision(&mut request.min_mod_revision);
        self.resolve_revision(&mut request.max_mod_revision);
        self.resolve_revision(&mut request.min_create_revision);
        self.resolve_revision(&mut request.max_create_revision);
    }

    fn resolve_txn(&self, request: &mut TxnRequest) {
        for compare in &mut request.compare {
            match &mut compare.target_union {
                Some(TargetUnion::CreateRevision(revision) | TargetUnion::ModRevision(revision)) => {
                    self.resolve_revision(revision);
                }
                Some(TargetUnion::Lease(lease)) => self.resolve_lease(lease),
                Some(TargetUnion::Version(_) | TargetUnion::Value(_)) | None => {}
            }
        }
        for op in request.success.iter_mut().chain(&mut request.failure) {
            match &mut op.request {
                Some(Request::RequestRange(request)) => self.resolve_range(request),
                Some(Request::RequestPut(request)) => self.resolve_lease(&mut request.lease),
                Some(Request::RequestTxn(request)) => self.resolve_txn(request),
                Some(Request::RequestDeleteRange(_)) | None => {}
            }
        }
    }

    fn normalize_lease(&self, lease: &mut i64) {
        if let Some(chosen) = self.chosen_leases.iter().position(|id| id == lease) {
            *lease = SERVER_CHOSEN + i64::try_from(chosen).expect("few leases");
        }
    }

    /// Replaces server-chosen lease IDs with their placeholders, and re-encodes the pairs so that equal pairs have
    /// equal bytes.
    fn normalize_pairs(&self, pairs: &mut [EncodedKeyValue]) {
        for pair in pairs {
            let mut decoded = pair.decode().expect("a server sends pairs that can be decoded");
            self.normalize_lease(&mut decoded.lease);
            *pair = EncodedKeyValue::from(&decoded);
        }
    }

    fn normalize_txn(&self, response: &mut TxnResponse) {
        for op in &mut response.responses {
            match &mut op.response {
                Some(Response::ResponseRange(response)) => self.normalize_pairs(&mut response.kvs),
                Some(Response::ResponsePut(response)) => {
                    self.normalize_pairs(response.prev_kv.as_mut_slice())
                }
                Some(Response::ResponseDeleteRange(response)) => self.normalize_pairs(&mut response.prev_kvs),
                Some(Response::ResponseTxn(response)) => self.normalize_txn(response),
                None => {}
            }
        }
    }
}

/// Removes the ids and the term, but keeps whether they are set.
pub fn normalize_header(header: &mut ResponseHeader) {
    header.cluster_id = header.cluster_id.min(1);
    header.member_id = header.member_id.min(1);
    header.raft_term = header.raft_term.min(1);
}
