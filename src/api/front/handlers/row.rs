//! Defines a row of the gRPC routing table: everything that the front end decides about a call from its path alone.

use futures_util::future::BoxFuture;
use http::{Request, Response};
use tonic::body::Body;

use super::Services;
use crate::api::front::body::RequestBody;
use crate::api::front::unary_calls::Handler;
use crate::api::rpc::Rule;
use crate::base::budget::Lane;

pub(in crate::api::front) struct RpcRow {
    pub path: &'static str,
    pub rule: Rule,
    pub effect: Effect,
    pub handler: RpcHandler,
    /// The part of the memory budget to which the open call is charged.
    pub lane: Lane,
    pub is_long_lived: bool,
    pub is_for_learners: bool,
}

/// Classifies what a call does. The temporary copy served by `decklog open` uses this to decide whether to allow the
/// call.
#[derive(Clone, Copy)]
pub(in crate::api::front) enum Effect {
    /// The call changes nothing. Authenticate counts as a read, because its response shows a client that the temporary
    /// copy of the data served by `decklog open` needs no password.
    Reads,
    /// The call changes keys or leases.
    Writes,
    Administers,
    /// The call exports the whole state, as Snapshot does.
    Exports,
    /// A Txn call, which reads or writes depending on its operations.
    DependsOnTxn,
    /// An Alarm call, which is a read or an administrative change depending on its action.
    DependsOnAlarm,
}

#[derive(Clone, Copy)]
pub(in crate::api::front) enum RpcHandler {
    Unary(Handler<Services>),
    Stream(StreamHandler),
}

pub(in crate::api::front) type StreamHandler =
    for<'a> fn(&'a Services, Request<RequestBody>) -> BoxFuture<'a, Response<Body>>;

/// Creates the routing table row for a unary method.
pub(super) const fn call(
    path: &'static str,
    rule: Rule,
    effect: Effect,
    handler: Handler<Services>,
) -> RpcRow {
    RpcRow::new(path, rule, effect, RpcHandler::Unary(handler))
}

pub(super) const fn stream(path: &'static str, rule: Rule, effect: Effect, handler: StreamHandler) -> RpcRow {
    RpcRow::new(path, rule, effect, RpcHandler::Stream(handler))
}

impl RpcRow {
    const fn new(path: &'static str, rule: Rule, effect: Effect, handler: RpcHandler) -> Self {
        Self { path, rule, effect, handler, lane: Lane::Calls, is_long_lived: false, is_for_learners: false }
    }

    /// Marks a method that keeps leases or the cluster alive, or reports the cluster's health. It has a separate share
    /// of the memory budget.
    pub(super) const fn essential(self) -> Self {
        Self { lane: Lane::Essentials, ..self }
    }

    /// Marks a method that waits for other clients, or that lasts as long as its client wants. A graceful shutdown does
    /// not wait for such calls.
    pub(super) const fn long_lived(self) -> Self {
        Self { is_long_lived: true, ..self }
    }

    /// Marks a method that a learner serves. As in etcd, these are status, snapshots and ranges, although the KV
    /// service rejects linearizable ranges. Unlike in etcd, a learner also serves the methods that maintain its local
    /// store.
    pub(super) const fn served_by_learners(self) -> Self {
        Self { is_for_learners: true, ..self }
    }
}
