//! Observes a gRPC call for the slow-call log, the audit log and tracing. If auditing and tracing are off, the only
//! cost for a fast call is keeping its encoded request and reading the clock.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::FutureExt;
use http::{Extensions, HeaderValue, Request};
use prost::Message;
use tonic::{Code, Status};

use super::Dispatcher;
use super::grpc::{ServiceResponse, token_text};
use crate::api::front::body::RequestSource;
use crate::api::rpc::{CallContext, Caller};
use crate::telemetry::audit::{AuditLevel, AuditLog, AuditedCall, CallEnding};
use crate::telemetry::phases::PhaseClock;
use crate::telemetry::slow_calls::{SlowCall, SlowCalls};
use crate::telemetry::subject::CallSubject;
use crate::telemetry::traces::{CallSpan, Traces};
use crate::wire::etcdserverpb as pb;
use crate::wire::{PREFIX_BYTES, Reply};

/// The slow-call log, audit log and trace exporter that record a member's calls. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Observers {
    pub slow_calls: SlowCalls,
    pub audit: Option<AuditLog>,
    pub traces: Option<Traces>,
}

/// Collects the data to log, audit and trace for one open call. If it is dropped before `end`, the client has
/// disconnected and the call is recorded as cancelled.
pub(super) struct Observation {
    pub dispatcher: Arc<Dispatcher>,
    caller: Arc<Caller>,
    /// The header with the auth token.
    pub token: Option<HeaderValue>,
    pub clock: PhaseClock,
    pub request: UnaryRequest,
    details: Option<Box<Details>>,
    has_ended: bool,
}

/// The method path and the message of a unary request, as far as they are known yet.
#[derive(Default)]
pub(super) struct UnaryRequest {
    /// The method's path. `None` for streams and for long-lived calls such as Lock, which are never logged as slow.
    pub path: Option<&'static str>,
    pub message: Option<Bytes>,
}

/// Additional state for a call that is audited or sampled for tracing.
struct Details {
    method: String,
    audited: Option<AuditedCall>,
    span: Option<CallSpan>,
}

/// Decodes the header of a Range or Txn response, and the count of a Range response, while skipping the key-value
/// pairs.
#[derive(Message)]
struct ResponseSummary {
    #[prost(message, optional, tag = "1")]
    header: Option<pb::ResponseHeader>,
    #[prost(int64, tag = "4")]
    count: i64,
}

impl Observation {
    #[inline]
    pub fn new(dispatcher: Arc<Dispatcher>, caller: Arc<Caller>, began: Instant) -> Self {
        let (clock, request) = (PhaseClock::new(began), UnaryRequest::default());
        Self { dispatcher, caller, token: None, clock, request, details: None, has_ended: false }
    }

    /// Starts the call's audit record and trace span, if auditing or tracing is enabled.
    #[inline]
    pub fn begin(&mut self, request: &mut Request<RequestSource>) {
        let Observers { audit, traces, .. } = &self.dispatcher.observers;
        if audit.is_some() || traces.is_some() {
            self.begin_details(request);
        }
    }

    #[inline]
    pub fn end(&mut self, result: Result<&ServiceResponse, &Status>) {
        self.has_ended = true;
        self.clock.end_wait();
        let took = self.clock.started.elapsed();
        if took > self.dispatcher.observers.slow_calls.threshold || self.details.is_some() {
            self.record(result, took);
        }
    }

    #[cold]
    fn begin_details(&mut self, request: &mut Request<RequestSource>) {
        let Observers { audit, traces, .. } = &self.dispatcher.observers;
        let path = request.uri().path();
        let span = traces.as_ref().and_then(|traces| traces.begin(path, request.headers()));
        if span.is_some() {
            self.clock.keep_intervals();
        } else if audit.is_none() {
            return;
        }
        let method = method_of(path).to_owned();
        let api = if matches!(request.body(), RequestSource::Client(..)) { "grpc" } else { "json" };
        let origin = || self.dispatcher.call_origin(api, &method, &self.caller);
        let audited = audit.as_ref().map(|log| AuditedCall::begin(log, origin()));
        if let Some(audited) = &audited {
            request.extensions_mut().insert(audited.clone());
        }
        self.details = Some(Box::new(Details { method, audited, span }));
    }

    #[cold]
    fn record(&mut self, result: Result<&ServiceResponse, &Status>, took: Duration) {
        // A stream that fails immediately has its error in the response headers.
        let stream_status = match result {
            Ok(ServiceResponse::Stream(response)) => Status::from_header_map(response.headers()),
            _ => None,
        };
        let error = result.err().or(stream_status.as_ref()).filter(|status| status.code() != Code::Ok);
        let reply = if let Ok(ServiceResponse::Message(reply)) = result { Some(reply) } else { None };
        let slow_calls = &self.dispatcher.observers.slow_calls;
        if let Some(path) = self.request.path
            && took > slow_calls.threshold
        {
            slow_calls.log(|| self.slow_call(path, took, (reply, error)));
        }
        let Some(details) = self.details.take() else { return };
        let Details { method, audited, span } = *details;
        if let Some(audited) = audited {
            self.audit(&audited, &method, (reply, error));
        }
        if let Some(mut span) = span {
            span.set("client.address", address(&self.caller));
            if let Some((key, range_end)) = self.subject(&method).first_range() {
                span.set("key", key.into_owned());
                span.set("range_end", range_end.into_owned());
            }
            span.end(&self.clock, error);
        }
    }

    fn slow_call<'b>(
        &self,
        path: &'b str,
        took: Duration,
        (reply, error): (Option<&Reply>, Option<&'b Status>),
    ) -> SlowCall<'b> {
        let method = method_of(path);
        let summary = reply.filter(|_| method == "Range").and_then(decoded::<ResponseSummary>);
        SlowCall {
            path,
            took,
            phases: self.clock.describe(took),
            remote: address(&self.caller),
            user: self.user(),
            content: self.subject(method).summary(),
            request_bytes: self.request.message.as_ref().map_or(0, Bytes::len),
            response_bytes: reply.map_or(0, Reply::bytes).saturating_sub(PREFIX_BYTES),
            response_count: summary.map(|summary| summary.count),
            error: error.map(Status::message),
        }
    }

    fn audit(&self, audited: &AuditedCall, method: &str, (reply, error): (Option<&Reply>, Option<&Status>)) {
        let (ending, message) = (error.map_or(CallEnding::OK, CallEnding::of_error), &self.request.message);
        if !audited.needs_line(ending, || AuditLevel::of(method, message.as_ref())) {
            return;
        }
        if method == "Authenticate" {
            let login = message.clone().and_then(|message| pb::AuthenticateRequest::decode(message).ok());
            let name = login.unwrap_or_default().name;
            if error.is_none() { audited.set_user(&name) } else { audited.claim_user(&name) }
        } else if !audited.has_user() {
            audited.set_user(&self.user().unwrap_or_default());
        }
        let subject = self.subject(method);
        audited.write_line(
            ending,
            if let Some(reply) = reply { with_reply(subject, method, reply) } else { subject },
        );
    }

    fn subject(&self, method: &str) -> CallSubject {
        self.request
            .message
            .as_ref()
            .map(|message| CallSubject::of_request(method, message))
            .unwrap_or_default()
    }

    /// Returns the caller's user name by checking its credentials again. Returns `None` if the check would have to
    /// wait, which happens only for an unknown token.
    fn user(&self) -> Option<String> {
        let (caller, token) = (self.caller.clone(), self.token.as_ref().and_then(token_text));
        let mut extensions = Extensions::new();
        extensions.insert(CallContext { caller, token });
        // Checking credentials needs the tokio runtime, which no longer exists when a server drops its calls at
        // shutdown.
        tokio::runtime::Handle::try_current().ok()?;
        let identity = self.dispatcher.services.auth.guard.identify(&extensions).now_or_never()?;
        identity.ok().map(|identity| identity.user).filter(|user| !user.is_empty())
    }
}

impl Drop for Observation {
    #[inline]
    fn drop(&mut self) {
        if !self.has_ended {
            self.end(Err(&Status::cancelled("context canceled")));
        }
    }
}

/// Formats a client's address for logs and traces.
pub(super) fn address(caller: &Caller) -> String {
    caller.address.map_or_else(|| "unix socket".to_owned(), |address| address.to_string())
}

pub(super) fn method_of(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}

/// Adds the audit details that are only in the response: the revision that was read, or the ID of a new lease or
/// member.
fn with_reply(subject: CallSubject, method: &str, reply: &Reply) -> CallSubject {
    match method {
        "Range" | "Txn" => match decoded::<ResponseSummary>(reply).and_then(|summary| summary.header) {
            Some(header) => subject.with("read_revision", header.revision),
            None => subject,
        },
        "LeaseGrant" => {
            subject.with_id("lease", decoded::<pb::LeaseGrantResponse>(reply).unwrap_or_default().id)
        }
        "MemberAdd" => {
            let member = decoded::<pb::MemberAddResponse>(reply).and_then(|added| added.member);
            subject.with_id("member", member.unwrap_or_default().id)
        }
        _ => subject,
    }
}

/// Decodes a reply. Returns `None` for a streamed reply, which is not encoded until it is sent.
fn decoded<M: Message + Default>(reply: &Reply) -> Option<M> {
    let Reply::Whole(framed) = reply else { return None };
    M::decode(framed.get(PREFIX_BYTES..)?).ok()
}
