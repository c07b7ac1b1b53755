//! Writes audit records for the v2 API, for requests on the peer port, and for rejected HTTP requests.

use http::{Method, Request, StatusCode};
use tonic::Status;

use super::Dispatcher;
use super::observation::{address, method_of};
use crate::api::front::http::path;
use crate::api::rpc::Caller;
use crate::cluster::peers::PeerService;
use crate::telemetry::audit::{AuditLevel, AuditedCall, CallEnding, CallOrigin};
use crate::telemetry::subject::{CallSubject, shortened};

/// The peer requests that are always audited, because they change the membership or transfer all data.
const PEER_CHANGES: [&str; 5] = [
    "/decklogpeer.Peer/ChangeMembers",
    "/decklogpeer.Peer/Snapshot",
    "/decklogpeer.Peer/State",
    "/members/promote/",
    "/raft/snapshot",
];

/// A request whose audit record is pending. If it is dropped before `end`, the client has disconnected and the request
/// is recorded as cancelled.
pub(super) struct AuditedRequest(Option<(AuditedCall, AuditLevel)>);

impl Dispatcher {
    pub(super) fn audit_v2<B>(&self, request: &mut Request<B>, caller: &Caller) -> AuditedRequest {
        let Some(call) = self.begin_http("v2", request, caller) else { return AuditedRequest(None) };
        let is_read = matches!(*request.method(), Method::GET | Method::HEAD);
        request.extensions_mut().insert(call.clone());
        AuditedRequest(Some((call, if is_read { AuditLevel::WithReads } else { AuditLevel::Always })))
    }

    pub(super) fn audit_peer<B>(&self, request: &mut Request<B>, caller: &Caller) -> AuditedRequest {
        let Some(log) = &self.observers.audit else { return AuditedRequest(None) };
        let path = request.uri().path();
        let is_change = PEER_CHANGES.iter().any(|change| path.starts_with(change));
        let name = if path.starts_with(super::PEER_SERVICE) { method_of(path) } else { path };
        let call = AuditedCall::begin(
            log,
            CallOrigin { needs_login: false, ..self.call_origin("peer", name, caller) },
        );
        request.extensions_mut().insert(call.clone());
        AuditedRequest(Some((call, if is_change { AuditLevel::Always } else { AuditLevel::Refusals })))
    }

    /// Writes an audit record for an HTTP request that was rejected before it reached a service.
    pub(super) fn audit_refusal<B>(&self, request: &Request<B>, caller: &Caller, reason: &str) {
        if let Some(call) = self.begin_http("http", request, caller) {
            call.write_line(CallEnding::denied(reason), CallSubject::default());
        }
    }

    pub(super) fn call_origin(&self, api: &'static str, call: &str, caller: &Caller) -> CallOrigin {
        let certificate = caller.certificate.as_ref().map(|certificate| certificate.common_name.clone());
        let needs_login = self.services.auth.guard.auth.is_enabled();
        CallOrigin {
            api,
            call: shortened(call).to_owned(),
            address: address(caller),
            certificate,
            needs_login,
        }
    }

    /// Starts auditing an HTTP request, or returns `None` if there is no audit log. The query string is omitted,
    /// because it may contain the values of keys.
    fn begin_http<B>(&self, api: &'static str, request: &Request<B>, caller: &Caller) -> Option<AuditedCall> {
        let log = self.observers.audit.as_ref()?;
        let path = path(request).unwrap_or_else(|_redirect| request.uri().path().to_owned());
        Some(AuditedCall::begin(log, self.call_origin(api, &format!("{} {path}", request.method()), caller)))
    }
}

impl AuditedRequest {
    /// Records the result of a gRPC call on the peer port.
    pub fn end_peer_call(&mut self, error: Option<&Status>) {
        self.end(match error {
            None => CallEnding::OK,
            Some(status) if PeerService::is_refusal(status) => CallEnding::denied(status.message()),
            Some(status) => CallEnding::of_error(status),
        });
    }

    /// Records the result of a request in etcd's peer protocol.
    pub fn end_etcd_request(&mut self, status: StatusCode) {
        self.end(match status {
            StatusCode::FORBIDDEN | StatusCode::GONE => CallEnding::denied("removed member"),
            status => CallEnding::of_http(status),
        });
    }

    pub fn end(&mut self, ending: CallEnding<'_>) {
        if let Some((call, level)) = self.0.take() {
            call.record(level, ending, CallSubject::default);
        }
    }
}

impl Drop for AuditedRequest {
    fn drop(&mut self) {
        self.end(CallEnding::CANCELLED);
    }
}
