//! The columns of the table of calls: everything that the front decides about a call by its path.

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
    /// The memory from which the open call is paid.
    pub lane: Lane,
    pub is_long_lived: bool,
    pub is_for_learners: bool,
}

/// What a call does. The temporary copy of `decklog open` decides by this whether to answer it.
#[derive(Clone, Copy)]
pub(in crate::api::front) enum Effect {
    /// It changes nothing. A login counts as such, because it tells a client that a copy needs no password.
    Reads,
    /// It changes keys or leases.
    Writes,
    Administers,
    /// It hands out the whole state.
    Exports,
    /// It reads or writes, depending on its request.
    DependsOnTxn,
    /// It reads or administers, depending on its request.
    DependsOnAlarm,
}

#[derive(Clone, Copy)]
pub(in crate::api::front) enum RpcHandler {
    Unary(Handler<Services>),
    Stream(StreamHandler),
}

pub(in crate::api::front) type StreamHandler =
    for<'a> fn(&'a Services, Request<RequestBody>) -> BoxFuture<'a, Response<Body>>;

/// The row of a unary call.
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

    /// The call keeps leases or the cluster alive, or tells whether it is. It has memory of its own.
    pub(super) const fn essential(self) -> Self {
        Self { lane: Lane::Essentials, ..self }
    }

    /// The call waits for other clients, or lasts as long as its client wants. The server's stop does not wait for it.
    pub(super) const fn long_lived(self) -> Self {
        Self { is_long_lived: true, ..self }
    }

    /// A learner answers the call. As in etcd, these are its status, snapshots and ranges, of which the KV service
    /// refuses the linearizable ones. Unlike etcd, a learner also maintains its own store.
    pub(super) const fn served_by_learners(self) -> Self {
        Self { is_for_learners: true, ..self }
    }
}
