//! Runs a gRPC call, from its request headers to its response.
//!
//! The headers are parsed and dropped before the call's future is created, to keep that future small. This saves CPU
//! time, because the future is copied when it is boxed, and is loaded again after each wait.

use std::future::ready;
use std::pin::pin;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use http::header::AUTHORIZATION;
use http::{Extensions, HeaderMap, HeaderValue, Request, Response, StatusCode};
use http_body_util::Full;
use tonic::Status;

use super::observation::{Observation, UnaryRequest};
use super::options::{CallOptions, CallRefusal};
use super::{Dispatcher, ResponseFuture, copy};
use crate::api::front::admission::{self, AdmittedRequest, RequestKind, TINY_BYTES};
use crate::api::front::body::{
    Call, Cancellation, Compressed, ENCODING, MessageStart, RequestBody, RequestMessages, RequestSource,
    ResponseBody,
};
use crate::api::front::end_signal::EndSignal;
use crate::api::front::handlers::{self, Effect, RpcHandler, RpcRow, Services, StreamHandler};
use crate::api::front::in_flight::InFlight;
use crate::api::front::txn_size::TxnSize;
use crate::api::front::unary_calls::{Handler, Message, take_message};
use crate::api::rpc::{CallContext, Caller};
use crate::base::budget::{Account, Lane};
use crate::base::ids::MemberId;
use crate::client_error::{ClientError, with_code_of_etcd_3_5};
use crate::telemetry::metrics::{Metrics, RpcKind};
use crate::telemetry::phases::CallPhase;
use crate::wire::Reply;

/// A service's successful response to a call.
pub(super) enum ServiceResponse {
    Message(Reply),
    Stream(Response<tonic::body::Body>),
}

/// A gRPC call whose headers have passed validation.
struct OpenCall {
    observation: Observation,
    call: Call,
    cancellation: Cancellation,
    is_compressed: bool,
    is_old_client: bool,
}

impl OpenCall {
    fn run_unary(
        mut self,
        row: (&'static RpcRow, Handler<Services>),
        extensions: Extensions,
        mut body: RequestBody,
    ) -> ResponseFuture {
        Box::pin(async move {
            let Observation { dispatcher, clock, request, .. } = &mut self.observation;
            let result = {
                let result = pin!(dispatcher.handle_unary(row, (extensions, &mut body), request));
                self.cancellation.before(pin!(clock.measured(result))).await
            };
            self.respond(result.flatten().map(ServiceResponse::Message))
        })
    }

    fn run_stream(
        mut self,
        row: (&'static RpcRow, StreamHandler),
        request: Request<RequestBody>,
    ) -> ResponseFuture {
        Box::pin(async move {
            let Observation { dispatcher, clock, .. } = &mut self.observation;
            let result = {
                let result = pin!(dispatcher.handle_stream(row, request));
                self.cancellation.before(pin!(clock.measured(result))).await
            };
            self.respond(result.flatten().map(ServiceResponse::Stream))
        })
    }

    #[inline]
    fn respond(mut self, result: Result<ServiceResponse, Status>) -> Response<ResponseBody> {
        self.observation.end(result.as_ref());
        let Self { call, cancellation, .. } = self;
        let response = match result {
            Ok(ServiceResponse::Message(reply)) => ResponseBody::of_reply(reply, call, cancellation),
            Ok(ServiceResponse::Stream(response)) => {
                let (parts, body) = response.into_parts();
                let body = ResponseBody::grpc(body, &parts.headers, call, cancellation);
                Response::from_parts(parts, body)
            }
            Err(status) => return fail(call, status.into(), self.is_old_client),
        };
        if self.is_compressed { Compressed::wrap(response) } else { response }
    }
}

impl Dispatcher {
    /// Handles a gRPC call from a client or from the JSON gateway.
    pub(super) fn grpc(
        self: Arc<Self>,
        mut request: Request<RequestSource>,
        caller: Arc<Caller>,
    ) -> ResponseFuture {
        let path = request.uri().path();
        let (Some(rpc), Some(row)) = (self.metrics.rpcs().find(path), handlers::row_of(path)) else {
            return Box::pin(ready(refuse(unknown_method_error(path, &self.metrics).into())));
        };
        let is_long_lived = row.is_long_lived;
        let guard = if is_long_lived { InFlight::uncounted() } else { self.in_flight.enter() };
        let mut call = Call::begin(self.metrics.clone(), rpc, guard);
        let mut observation = Observation::new(self, caller.clone(), call.began);
        observation.begin(&mut request);
        // Keep the token even if authentication is disabled: a lagging member may discover at the read barrier that it
        // has been enabled.
        observation.token = token_header(request.headers()).cloned();
        let this = &*observation.dispatcher;
        let CallOptions { timeout, is_compressed, requires_leader, version, .. } =
            match this.options(row, &request, &mut call) {
                Ok(options) => options,
                Err(refusal) => {
                    observation.end(Err(&refusal.status));
                    let is_old_client = is_before_3_6(request.headers().get("client-api-version"));
                    return Box::pin(ready(fail(call, refusal, is_old_client)));
                }
            };
        let is_old_client = is_before_3_6(version);
        let deadline = timeout.and_then(|timeout| call.began.checked_add(timeout));
        let stream_cancellation = || this.stream_cancellation(deadline, requires_leader);
        let cancellation = if is_long_lived { stream_cancellation() } else { Cancellation::at(deadline) };
        let token = observation.token.as_ref().and_then(token_text);
        request.extensions_mut().insert(CallContext { caller, token });
        let ((head, source), max_bytes) = (request.into_parts(), this.max_message_bytes());
        let messages = RequestMessages::new(source, is_compressed, max_bytes);
        let body = RequestBody::new(messages, &call, max_bytes, is_long_lived.then(stream_cancellation));
        let open = OpenCall { observation, call, cancellation, is_compressed, is_old_client };
        match row.handler {
            RpcHandler::Unary(handler) => open.run_unary((row, handler), head.extensions, body),
            RpcHandler::Stream(handler) => open.run_stream((row, handler), Request::from_parts(head, body)),
        }
    }

    fn stream_cancellation(&self, deadline: Option<Instant>, requires_leader: bool) -> Cancellation {
        let mut cancellation = Cancellation::at(deadline);
        cancellation.add(EndSignal::new(self.stopping.clone()), ClientError::Stopped);
        if requires_leader {
            cancellation.add(EndSignal::new(self.leaderless.clone()), ClientError::NoLeader);
        }
        cancellation
    }

    /// Authorizes a unary call, reads its request and runs its handler. Stores the path and the message in `observed`
    /// as they become known, for logging, auditing and tracing.
    async fn handle_unary(
        &self,
        (row, handler): (&'static RpcRow, Handler<Services>),
        (extensions, body): (Extensions, &mut RequestBody),
        observed: &mut UnaryRequest,
    ) -> Result<Reply, Status> {
        observed.path = (!row.is_long_lived).then_some(row.path);
        self.services.auth.guard.allow(row.rule, &extensions).await?;
        let receiving = CallPhase::Receive.enter();
        let start = body.start().await;
        let (message, admitted) = if start.length <= TINY_BYTES && !body.is_compressed() {
            let message = take_message(body).await?;
            if matches!(row.effect, Effect::DependsOnTxn) {
                TxnSize::of(&message).check_depth()?;
            }
            (message, None)
        } else {
            let (message, admitted) = Box::pin(self.admit(row, &extensions, (body, start))).await?;
            (message, Some(admitted))
        };
        drop(receiving);
        observed.message = Some(message.clone());
        if let Some(access) = self.copy {
            copy::check(access, row.effect, message.clone())?;
        }
        let reply = handler(&self.services, Message::new(message, extensions)).await;
        admitted.into_iter().for_each(AdmittedRequest::finish);
        reply
    }

    /// Acquires memory for a request that is compressed or too large for the fixed memory charge of an open call, and
    /// then reads it.
    async fn admit(
        &self,
        row: &RpcRow,
        extensions: &Extensions,
        body: (&mut RequestBody, MessageStart),
    ) -> Result<(Bytes, AdmittedRequest), Status> {
        let max_txn_ops = matches!(row.effect, Effect::DependsOnTxn).then_some(self.services.kv.max_txn_ops);
        let kind = RequestKind { max_txn_ops, is_long_lived: row.is_long_lived };
        admission::read_request(Account::of(extensions), body, kind).await
    }

    async fn handle_stream(
        &self,
        (row, handler): (&'static RpcRow, StreamHandler),
        mut request: Request<RequestBody>,
    ) -> Result<Response<tonic::body::Body>, Status> {
        if let Some(access) = self.copy {
            copy::check(access, row.effect, Bytes::new())?;
        }
        self.services.auth.guard.allow(row.rule, request.extensions()).await?;
        // Hide the encoding from tonic, because the request body has already decompressed the messages.
        request.headers_mut().remove(ENCODING);
        let permit = Account::of(request.extensions()).permit(Lane::Calls);
        request.body_mut().charge_to(permit);
        Ok(handler(&self.services, request).await)
    }

    /// Parses and validates the options in a call's headers, in the same order as etcd. Then charges the open call to
    /// the connection's memory account.
    fn options<'a>(
        &self,
        row: &RpcRow,
        request: &'a Request<RequestSource>,
        call: &mut Call,
    ) -> Result<CallOptions<'a>, CallRefusal> {
        let options = CallOptions::of(request.headers())?;
        if !row.is_for_learners && self.consensus.status().is_learner {
            return Err(Status::from(ClientError::NotSupportedForLearner).into());
        }
        let version = options.version.map_or(Ok("unknown"), |value| std::str::from_utf8(value.as_bytes()));
        let version = version.map_err(|error| {
            tracing::debug!(%error, "client version is not UTF-8");
            Status::from(ClientError::InvalidClientAPIVersion)
        })?;
        self.metrics.count_client(call.rpc.kind, version);
        if options.requires_leader && self.consensus.last_known_leader() == MemberId(0) {
            return Err(Status::from(ClientError::NoLeader).into());
        }
        let account = Account::of(request.extensions());
        let is_short = call.rpc.kind == RpcKind::Unary && !row.is_long_lived;
        call.hold_permit(admission::open_call(account, row.lane, is_short, options.header_bytes)?);
        Ok(options)
    }
}

/// Returns the header with the client's auth token: `token` for gRPC clients, or `authorization` for HTTP clients.
fn token_header(headers: &HeaderMap) -> Option<&HeaderValue> {
    headers.get("token").or_else(|| headers.get(AUTHORIZATION))
}

pub(super) fn token_text(header: &HeaderValue) -> Option<String> {
    let token = header.to_str().ok()?;
    Some(token.strip_prefix("Bearer ").unwrap_or(token).to_owned())
}

/// Checks whether the `client-api-version` header, which etcd's Go client sends, is 3.5 or older.
fn is_before_3_6(version: Option<&HeaderValue>) -> bool {
    version.is_some_and(|version| matches!(version.as_bytes(), [b'3', b'.', b'0'..=b'5']))
}

/// Records a call as failed, and returns its error response. Clients older than 3.6 get the status code that etcd 3.5
/// uses.
fn fail(call: Call, mut refusal: CallRefusal, is_old_client: bool) -> Response<ResponseBody> {
    if is_old_client {
        refusal.status = with_code_of_etcd_3_5(refusal.status);
    }
    call.ended_with(refusal.status.code());
    refuse(refusal)
}

/// Returns the same error as grpc-go for a content type that only resembles gRPC's, such as that of gRPC-Web.
pub(super) fn refuse_content_type(content_type: &[u8]) -> Response<ResponseBody> {
    let text = format!("invalid gRPC request content-type {:?}", String::from_utf8_lossy(content_type));
    refuse(CallRefusal { status: Status::invalid_argument(text), http: StatusCode::UNSUPPORTED_MEDIA_TYPE })
}

fn refuse(CallRefusal { status, http }: CallRefusal) -> Response<ResponseBody> {
    let mut response = status.into_http().map(|_: tonic::body::Body| ResponseBody::Http(Full::default()));
    *response.status_mut() = http;
    response
}

/// Returns the same error as grpc-go for an unknown service or method.
fn unknown_method_error(path: &str, metrics: &Metrics) -> Status {
    match path.strip_prefix('/').and_then(|path| path.rsplit_once('/')) {
        Some((service, method)) if metrics.rpcs().has_service(service) => {
            Status::unimplemented(format!("unknown method {method} for service {service}"))
        }
        Some((service, _)) => Status::unimplemented(format!("unknown service {service}")),
        None => Status::unimplemented(format!("malformed method name: {path:?}")),
    }
}
