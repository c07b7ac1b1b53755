//! Dispatches each request to its handler, by path. gRPC calls on HTTP/2 go to the services. Other requests go to the
//! JSON gateway, the v2 API or the HTTP endpoints.

mod audited_http;
mod observation;
mod options;

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use futures_util::StreamExt;
use http::header::{AUTHORIZATION, CONTENT_TYPE};
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Version};
use http_body_util::Full;
use hyper::body::Incoming;
use tokio::sync::watch;
use tonic::Status;
use tower_service::Service;

use super::admission::{self, RequestKind, TINY_BYTES};
use super::body::{ENCODING, MessageStart, RequestBody, RequestMessages, RequestSource, ResponseBody};
use super::end_signal::EndSignal;
use super::gateway::{self, Gateway};
use super::handlers::{self, Services};
use super::hang_up::ClientInput;
use super::http::{HttpEndpoints, allow_origin, path, plain};
use super::in_flight::InFlight;
use super::peer_http::{self, PeerEndpoints};
use super::unary_calls::{self, Handler, Message};
use crate::api::rpc::{CallContext, Caller};
use crate::api::ui;
use crate::api::v2::{V2Api, V2Body};
use crate::base::budget::{Account, Budget, Lane};
use crate::base::ids::MemberId;
use crate::client_error::{ClientError, with_code_of_etcd_3_5};
use crate::cluster::peers::{PeerService, is_etcd_route};
use crate::pipeline::consensus::Handle;
use crate::telemetry::audit::CallEnding;
use crate::telemetry::metrics::{Metrics, RpcKind};
use crate::telemetry::phases::CallPhase;
use crate::wire::Reply;
use crate::wire::peer::peer_server::PeerServer;
use observation::{Observation, UnaryRequest};
use options::{CallOptions, CallRefusal};

pub use super::body::{Call, Cancellation, Compressed, Decompressed, gzip};
pub use super::http::HttpScope;
pub(crate) use observation::Observers;

/// A gRPC message may be this much longer than the request size that `--max-request-bytes` sets. The value is etcd's.
const MESSAGE_OVERHEAD_BYTES: usize = 512 << 10;
/// The answer to clients whose certificate names a user. A proxy in front of the gateway uses its own certificate, and
/// would act as that user. The text is etcd's.
const CERTIFICATE_REFUSED: &str =
    "CommonName of client sending a request against gateway will be ignored and not used as expected\n";
const TXN: &str = "/etcdserverpb.KV/Txn";
const PEER_SERVICE: &str = "/decklogpeer.Peer/";
/// Unary calls that wait for other clients, and streams that last as long as the client wants. The server's stop does
/// not wait for them.
const CALLS_WITHOUT_END: [&str; 4] = [
    "/grpc.health.v1.Health/Watch",
    "/v3lockpb.Lock/Lock",
    "/v3electionpb.Election/Campaign",
    "/v3electionpb.Election/Observe",
];

impl ListenerServices {
    /// Adds what is served for another URL of the same address.
    pub fn add(&mut self, other: Self) {
        self.grpc |= other.grpc;
        self.peer |= other.peer;
        self.http = self.http.max(other.http);
    }

    /// Whether only probes and scrapers use this listener: `--listen-metrics-urls`.
    pub fn is_for_probes(self) -> bool {
        !self.grpc && !self.peer && self.http == HttpScope::Metrics
    }
}

/// The services of a listener.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ListenerServices {
    /// The gRPC services for clients.
    pub grpc: bool,
    pub http: HttpScope,
    /// The services for other members.
    pub peer: bool,
}

/// The answer of a service to a call.
enum ServiceAnswer {
    Message(Reply),
    Stream(Response<tonic::body::Body>),
}

/// The future of a response.
pub type ResponseFuture = Pin<Box<dyn Future<Output = Response<ResponseBody>> + Send>>;

/// See the module. There is one for each front-end thread, and one for connections from members.
pub struct Dispatcher {
    pub services: Services,
    pub http: HttpEndpoints,
    /// Whether the JSON gateway is enabled.
    pub takes_json: bool,
    /// `None` without `--enable-v2`.
    pub(crate) v2: Option<Arc<V2Api>>,
    pub(crate) serves_ui: bool,
    pub peer_http: PeerEndpoints,
    pub(crate) budget: Arc<Budget>,
    pub metrics: Metrics,
    pub(crate) observers: Observers,
    pub consensus: Handle,
    /// Serves members: `peer` their gRPC calls, and `members` their streams of raft messages.
    pub peer: PeerServer<PeerService>,
    pub members: PeerService,
    pub in_flight: InFlight,
    pub max_request_bytes: usize,
    /// Becomes true when the server stops.
    pub stopping: watch::Receiver<bool>,
    /// True while there has been no leader for a long time.
    pub leaderless: watch::Receiver<bool>,
}

impl Dispatcher {
    /// Answers a request. The future is boxed because hyper moves it several times before it runs. A box is two words,
    /// and the future has kilobytes.
    pub fn call(
        self: Arc<Self>,
        request: Request<Incoming>,
        serves: ListenerServices,
        caller: &Arc<Caller>,
    ) -> ResponseFuture {
        let is_grpc = is_grpc(&request);
        if serves.peer && is_grpc && request.uri().path().starts_with(PEER_SERVICE) {
            Box::pin(self.peer(request, caller.clone()))
        } else if serves.peer && is_etcd_route(request.uri().path()) {
            Box::pin(self.etcd_peer(request, caller.clone()))
        } else if serves.grpc && is_grpc {
            Box::pin(self.grpc(request.map(RequestSource::client), caller.clone()))
        } else {
            if serves.http == HttpScope::All
                && !caller.is_secure
                && let Err(answer) = self.http.access.check_host(&request)
            {
                self.audit_refusal(&request, caller, "the host is not in --host-whitelist");
                return Box::pin(std::future::ready(ResponseBody::of_http(*answer)));
            }
            if serves.http == HttpScope::All
                && self.serves_ui
                && let Err(answer) = self.http.access.check_origin(&request)
            {
                self.audit_refusal(&request, caller, "the origin is not in --cors");
                return Box::pin(std::future::ready(ResponseBody::of_http(*answer)));
            }
            let is_call = serves.http == HttpScope::All && request.method() != Method::OPTIONS;
            let path = request.uri().path();
            if is_call && self.takes_json && gateway::path_of(path).is_some() {
                Box::pin(self.json(request, caller.clone()))
            } else if is_call
                && path.starts_with("/v2/")
                && let Some(api) = self.v2.clone()
            {
                Box::pin(self.v2(api, request, caller.clone()))
            } else {
                Box::pin(self.http(request, serves))
            }
        }
    }

    async fn peer(
        self: Arc<Self>,
        mut request: Request<Incoming>,
        caller: Arc<Caller>,
    ) -> Response<ResponseBody> {
        let mut audited = self.audit_peer(&mut request, &caller);
        if let Some(address) = caller.address {
            request.extensions_mut().insert(address);
        }
        let Ok(response) = self.peer.clone().call(request.map(tonic::body::Body::new)).await;
        // An error is in the headers, and a success in the trailers.
        let error = Status::from_header_map(response.headers());
        audited.end(error.as_ref().map_or(CallEnding::OK, CallEnding::of_error));
        response.map(ResponseBody::uncounted)
    }

    async fn etcd_peer(
        self: Arc<Self>,
        mut request: Request<Incoming>,
        caller: Arc<Caller>,
    ) -> Response<ResponseBody> {
        let mut audited = self.audit_peer(&mut request, &caller);
        let response = self.members.answer_etcd(request).await;
        audited.end(CallEnding::of_http(response.status()));
        response.map(ResponseBody::uncounted)
    }

    async fn http(
        self: Arc<Self>,
        request: Request<Incoming>,
        serves: ListenerServices,
    ) -> Response<ResponseBody> {
        if serves.peer && peer_http::asks_for_hash(&request) {
            return ResponseBody::of_http(peer_http::hash_kv(request, &self.services.maintenance).await);
        }
        if serves.peer
            && let Some(answer) = self.peer_http.answer(&request)
        {
            return ResponseBody::of_http(answer);
        }
        if self.serves_ui
            && serves.http == HttpScope::All
            && let Some(answer) = ui::answer(&request)
        {
            return ResponseBody::of_http(answer);
        }
        let _guard = self.in_flight.enter();
        ResponseBody::of_http(self.http.answer(&request, serves.http).await)
    }

    async fn json(
        self: Arc<Self>,
        request: Request<Incoming>,
        caller: Arc<Caller>,
    ) -> Response<ResponseBody> {
        if self.services.auth.guard.certificate_user(&caller).is_some() {
            self.audit_refusal(&request, &caller, CERTIFICATE_REFUSED.trim_end());
            return ResponseBody::of_http(plain(StatusCode::BAD_REQUEST, CERTIFICATE_REFUSED));
        }
        let origin = self.http.access.origin(request.headers());
        let max_message_bytes = self.max_message_bytes();
        let grpc =
            Box::new(move |call| -> ResponseFuture { Box::pin(self.clone().grpc(call, caller.clone())) });
        let mut response = Gateway { grpc, max_message_bytes }.answer(request).await;
        allow_origin(origin, response.headers_mut());
        response
    }

    async fn v2(
        self: Arc<Self>,
        api: Arc<V2Api>,
        mut request: Request<Incoming>,
        caller: Arc<Caller>,
    ) -> Response<ResponseBody> {
        let mut audited = self.audit_v2(&mut request, &caller);
        let _guard = self.in_flight.enter();
        let origin = self.http.access.origin(request.headers());
        let client = request.extensions().get::<ClientInput>().cloned();
        let length = admission::body_length(&request, api.max_body_bytes());
        let admitted = admission::admit_body(Account::of(request.extensions()), length).await;
        let mut response = match (path(&request), &admitted) {
            (Err(answer), _) => ResponseBody::of_http(*answer),
            (_, Err(status)) => ResponseBody::of_http(plain(
                StatusCode::SERVICE_UNAVAILABLE,
                &format!("{}\n", status.message()),
            )),
            (Ok(path), Ok(_)) => api.answer(&path, request, caller).await.map(|body| match body {
                V2Body::Whole(text) => ResponseBody::Http(Full::new(text)),
                V2Body::Events(events) => {
                    let mut stop = EndSignal::new(self.stopping.clone());
                    // Over HTTP/2, hyper drops the body of a client that has gone.
                    let end = poll_fn(move |context| match &client {
                        Some(client) if client.poll_hang_up(context).is_ready() => std::task::Poll::Ready(()),
                        _ => stop.poll(context),
                    });
                    ResponseBody::Stream(events.take_until(end).boxed())
                }
            }),
        };
        audited.end(CallEnding::of_http(response.status()));
        allow_origin(origin, response.headers_mut());
        response
    }

    /// Answers a gRPC call, from a client or from the gateway.
    async fn grpc(
        self: Arc<Self>,
        mut request: Request<RequestSource>,
        caller: Arc<Caller>,
    ) -> Response<ResponseBody> {
        let path = request.uri().path();
        let Some(rpc) = self.metrics.rpcs().find(path) else {
            return refuse(unknown(path, &self.metrics).into());
        };
        let has_no_end = rpc.kind == RpcKind::BidiStream || CALLS_WITHOUT_END.contains(&path);
        let guard = if has_no_end { InFlight::uncounted() } else { self.in_flight.enter() };
        let mut call = Call::begin(self.metrics.clone(), rpc, guard);
        let mut observation = Observation::new(&self, &caller, call.began);
        observation.begin(&mut request);
        if self.services.auth.guard.auth.is_enabled() {
            observation.token = token_header(request.headers()).cloned();
        }
        let CallOptions { timeout, is_compressed, wants_leader, version, .. } =
            match self.options(&request, &mut call) {
                Ok(options) => options,
                Err(refusal) => {
                    observation.end(Err(&refusal.status));
                    return fail(call, refusal, is_before_3_6(request.headers().get("client-api-version")));
                }
            };
        let is_old_client = is_before_3_6(version);
        let deadline = timeout.and_then(|timeout| call.began.checked_add(timeout));
        let stream_cancellation = || self.stream_cancellation(deadline, wants_leader);
        let mut cancellation = if has_no_end { stream_cancellation() } else { Cancellation::at(deadline) };
        let request_cancellation = has_no_end.then(stream_cancellation);
        let max_message_bytes = self.max_message_bytes();
        let mut request = request.map(|body| {
            let requests = RequestMessages::new(body, is_compressed, max_message_bytes);
            RequestBody::new(requests, &call, max_message_bytes, request_cancellation)
        });
        let token = observation.token.as_ref().and_then(token_text);
        request.extensions_mut().insert(CallContext { caller: caller.clone(), token, deadline });
        let answer = {
            let mut answer = pin!(self.answer(request, &mut observation.request));
            let measured = poll_fn(|context| observation.clock.measure(|| answer.as_mut().poll(context)));
            cancellation.before(pin!(measured)).await.and_then(|answer| answer)
        };
        observation.end(answer.as_ref());
        let response = match answer {
            Ok(ServiceAnswer::Message(reply)) => ResponseBody::of_reply(reply, call, cancellation),
            Ok(ServiceAnswer::Stream(response)) => {
                let (parts, body) = response.into_parts();
                let body = ResponseBody::grpc(body, &parts.headers, call, cancellation);
                Response::from_parts(parts, body)
            }
            Err(status) => return fail(call, status.into(), is_old_client),
        };
        if is_compressed { Compressed::answer(response) } else { response }
    }

    fn max_message_bytes(&self) -> usize {
        self.max_request_bytes.saturating_add(MESSAGE_OVERHEAD_BYTES)
    }

    fn stream_cancellation(&self, deadline: Option<Instant>, wants_leader: bool) -> Cancellation {
        let mut cancellation = Cancellation::at(deadline);
        cancellation.add(EndSignal::new(self.stopping.clone()), ClientError::Stopped);
        if wants_leader {
            cancellation.add(EndSignal::new(self.leaderless.clone()), ClientError::NoLeader);
        }
        cancellation
    }

    /// `observed` gets the parts of a unary request as they become known.
    async fn answer(
        &self,
        mut request: Request<RequestBody>,
        observed: &mut UnaryRequest,
    ) -> Result<ServiceAnswer, Status> {
        let guard = &self.services.auth.guard;
        match handlers::unary_row(request.uri().path()) {
            Some(&(path, rule, handler)) => {
                observed.path = Some(path);
                guard.allow(rule, request.extensions()).await?;
                let receiving = CallPhase::Receive.enter();
                let start = request.body_mut().start().await;
                let received = |message: &Bytes| {
                    drop(receiving);
                    observed.message = Some(message.clone());
                };
                let reply = if start.length <= TINY_BYTES && !request.body().is_compressed() {
                    unary_calls::call_observed(&self.services, handler, request, received).await
                } else {
                    Box::pin(self.answer_admitted(handler, (request, start), received)).await
                };
                reply.map(ServiceAnswer::Message)
            }
            None => {
                guard.allow(handlers::rule_of_stream(request.uri().path()), request.extensions()).await?;
                // The messages are decompressed already.
                request.headers_mut().remove(ENCODING);
                let permit = Account::of(request.extensions()).permit(Lane::Calls);
                request.body_mut().charge_to(permit);
                Ok(ServiceAnswer::Stream(self.services.stream(request).await))
            }
        }
    }

    /// Answers a unary call whose request needs memory of its own.
    async fn answer_admitted(
        &self,
        handler: Handler<Services>,
        (request, start): (Request<RequestBody>, MessageStart),
        received: impl FnOnce(&Bytes),
    ) -> Result<Reply, Status> {
        let path = request.uri().path();
        let max_txn_ops = (path == TXN).then_some(self.services.kv.max_txn_ops);
        let kind = RequestKind { max_txn_ops, has_no_end: CALLS_WITHOUT_END.contains(&path) };
        let (Parts { extensions, .. }, mut body) = request.into_parts();
        let (message, admitted) =
            admission::read_request(Account::of(&extensions), (&mut body, start), kind).await?;
        received(&message);
        let reply = handler(&self.services, Message::new(message, extensions)).await;
        admitted.finish();
        reply
    }

    /// Reads and checks the options in a call's headers, in etcd's order. Then it charges the call.
    fn options<'a>(
        &self,
        request: &'a Request<RequestSource>,
        call: &mut Call,
    ) -> Result<CallOptions<'a>, CallRefusal> {
        let options = CallOptions::of(request.headers())?;
        self.check_learner(request.uri().path())?;
        let version = options.version.map_or(Ok("unknown"), |value| std::str::from_utf8(value.as_bytes()));
        let version = version.map_err(|error| {
            tracing::debug!(%error, "client version is not UTF-8");
            Status::from(ClientError::InvalidClientAPIVersion)
        })?;
        self.metrics.count_client(call.rpc.kind, version);
        if options.wants_leader && self.consensus.status().leader == MemberId(0) {
            return Err(Status::from(ClientError::NoLeader).into());
        }
        let (account, is_unary) = (Account::of(request.extensions()), call.rpc.kind == RpcKind::Unary);
        call.keep(admission::open_call(account, request.uri().path(), is_unary, options.header_bytes)?);
        Ok(options)
    }

    /// Refuses the calls that a learner does not answer, of all services. As in etcd, it answers its status, snapshots
    /// and ranges. The KV service then refuses linearizable ranges. Unlike etcd, it also maintains its own store.
    fn check_learner(&self, path: &str) -> Result<(), Status> {
        const ANSWERED: [&str; 9] = [
            "/decklogmove.Move/MoveStatus",
            "/decklogusage.Usage/Load",
            "/decklogusage.Usage/Space",
            "/etcdserverpb.Maintenance/Defragment",
            "/etcdserverpb.Maintenance/Hash",
            "/etcdserverpb.Maintenance/HashKV",
            "/etcdserverpb.Maintenance/Status",
            "/etcdserverpb.Maintenance/Snapshot",
            "/etcdserverpb.KV/Range",
        ];
        let is_refused = !ANSWERED.contains(&path) && self.consensus.status().is_learner;
        if is_refused { Err(ClientError::NotSupportedForLearner.into()) } else { Ok(()) }
    }
}

/// The client's token. gRPC clients send it as `token`, and HTTP clients as `authorization`.
fn token_header(headers: &HeaderMap) -> Option<&HeaderValue> {
    headers.get("token").or_else(|| headers.get(AUTHORIZATION))
}

fn token_text(header: &HeaderValue) -> Option<String> {
    let token = header.to_str().ok()?;
    Some(token.strip_prefix("Bearer ").unwrap_or(token).to_owned())
}

/// Whether etcd's Go client has sent a version up to 3.5.
fn is_before_3_6(version: Option<&HeaderValue>) -> bool {
    version.is_some_and(|version| matches!(version.as_bytes(), [b'3', b'.', b'0'..=b'5']))
}

/// Ends a call with an error, under the code that its client knows.
fn fail(call: Call, mut refusal: CallRefusal, is_old_client: bool) -> Response<ResponseBody> {
    if is_old_client {
        refusal.status = with_code_of_etcd_3_5(refusal.status);
    }
    call.ended_with(refusal.status.code());
    refuse(refusal)
}

fn refuse(CallRefusal { status, http }: CallRefusal) -> Response<ResponseBody> {
    let mut response = status.into_http().map(|_: tonic::body::Body| ResponseBody::Http(Full::default()));
    *response.status_mut() = http;
    response
}

fn is_grpc(request: &Request<Incoming>) -> bool {
    let content_type = request.headers().get(CONTENT_TYPE);
    request.version() == Version::HTTP_2
        && request.method() == Method::POST
        && content_type.is_some_and(|value| value.as_bytes().starts_with(b"application/grpc"))
}

/// The error of Go's gRPC for an unknown path.
fn unknown(path: &str, metrics: &Metrics) -> Status {
    match path.strip_prefix('/').and_then(|path| path.rsplit_once('/')) {
        Some((service, method)) if metrics.rpcs().has_service(service) => {
            Status::unimplemented(format!("unknown method {method} for service {service}"))
        }
        Some((service, _)) => Status::unimplemented(format!("unknown service {service}")),
        None => Status::unimplemented(format!("malformed method name: {path:?}")),
    }
}
