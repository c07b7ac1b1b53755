//! Dispatches each request to its handler, by path. gRPC calls on HTTP/2 go to the services. Other requests go to the
//! JSON gateway, the v2 API or the HTTP endpoints.

mod audited_http;
mod copy;
mod grpc;
mod observation;
mod options;

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;

use futures_util::StreamExt;
use http::header::CONTENT_TYPE;
use http::{Method, Request, Response, StatusCode, Version};
use http_body_util::Full;
use hyper::body::Incoming;
use prost::Message;
use tokio::sync::watch;
use tonic::Status;
use tower_service::Service;

use super::admission;
use super::blocked_thread::ThreadConnections;
use super::body::{RequestSource, ResponseBody};
use super::end_signal::EndSignal;
use super::gateway::{self, Gateway};
use super::handlers::Services;
use super::hang_up::ClientInput;
use super::http::{HttpEndpoints, allow_origin, path, plain};
use super::in_flight::InFlight;
use super::not_serving::{ServingState, not_ready, report_response};
use super::peer_http::{self, PeerEndpoints};
use crate::api::rpc::Caller;
use crate::api::ui;
use crate::api::v2::{V2Api, V2Body};
use crate::base::budget::{Account, Budget};
use crate::cluster::peers::{PeerService, STATUS_PATH, is_etcd_route};
use crate::cluster::start::{REPORT_PATH, Reporter};
use crate::config::CopyAccess;
use crate::pipeline::consensus::Handle;
use crate::telemetry::audit::CallEnding;
use crate::telemetry::metrics::Metrics;
use crate::wire::peer::peer_server::PeerServer;

pub use super::http::HttpScope;
pub(crate) use observation::Observers;

/// A gRPC message may exceed `--max-request-bytes` by this many bytes, as in etcd.
const MESSAGE_OVERHEAD_BYTES: usize = 512 << 10;
/// The JSON gateway's response, with etcd's text, to a client whose certificate identifies a user. Such clients are
/// rejected because a proxy in front of the gateway presents its own certificate, so all its requests would run as that
/// user.
const CERTIFICATE_REFUSED: &str =
    "CommonName of client sending a request against gateway will be ignored and not used as expected\n";
/// The error for gRPC calls on a port that does not serve them. Clients may try the peer port, where etcd 3.5 also
/// serves them. It is sent as a gRPC status, because a gRPC client cannot show the text of an HTTP error.
const NO_CLIENT_PORT: &str =
    "decklog: this port does not serve gRPC clients; use a URL from --listen-client-urls";
const GRPC: &[u8] = b"application/grpc";
const PEER_SERVICE: &str = "/decklogpeer.Peer/";

impl ListenerServices {
    /// Adds the services of another listen URL that has the same address.
    pub fn add(&mut self, other: Self) {
        self.grpc |= other.grpc;
        self.peer |= other.peer;
        self.http = self.http.max(other.http);
    }

    /// Checks whether the listener serves only health probes and metrics, as for `--listen-metrics-urls`.
    pub fn is_for_probes(self) -> bool {
        !self.grpc && !self.peer && self.http == HttpScope::Metrics
    }

    /// Checks whether the listener serves clients and does not serve other members.
    pub(crate) fn is_for_clients(self) -> bool {
        !self.peer && !self.is_for_probes()
    }
}

/// Specifies which services a listener offers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ListenerServices {
    /// Whether the listener offers the gRPC services for clients.
    pub grpc: bool,
    pub http: HttpScope,
    /// Whether the listener offers the services for other members.
    pub peer: bool,
}

pub type ResponseFuture = Pin<Box<dyn Future<Output = Response<ResponseBody>> + Send>>;

/// Routes requests to their handlers. There is one dispatcher for each front-end thread, and one for connections from
/// other members.
pub struct Dispatcher {
    pub services: Services,
    pub http: HttpEndpoints,
    /// Whether the JSON gateway is enabled.
    pub takes_json: bool,
    /// The v2 API, or `None` without `--enable-v2`.
    pub(crate) v2: Option<Arc<V2Api>>,
    pub(crate) serves_ui: bool,
    /// Restricts the allowed calls if this process was started by `decklog open` to serve a temporary copy of the data.
    pub(crate) copy: Option<CopyAccess>,
    pub peer_http: PeerEndpoints,
    pub(crate) reporter: Reporter,
    pub(crate) budget: Arc<Budget>,
    pub metrics: Metrics,
    pub(crate) observers: Observers,
    pub consensus: Handle,
    /// Serves gRPC calls from other members.
    pub peer: PeerServer<PeerService>,
    /// Serves other members' streams of raft messages, and requests in etcd's peer protocol.
    pub members: PeerService,
    pub(crate) connections: Arc<ThreadConnections>,
    pub(crate) serving_state: ServingState,
    pub in_flight: InFlight,
    pub max_request_bytes: usize,
    /// Becomes true when the server starts to shut down.
    pub stopping: watch::Receiver<bool>,
    /// True while there has been no leader for about three election timeouts. Streams that require a leader are then
    /// cancelled.
    pub leaderless: watch::Receiver<bool>,
}

impl Dispatcher {
    /// Routes a request to its handler, and returns the future response. The future is boxed because hyper moves it
    /// several times before polling it, and it has kilobytes, whereas a box has two words.
    pub fn call(
        self: Arc<Self>,
        request: Request<Incoming>,
        serves: ListenerServices,
        caller: &Arc<Caller>,
    ) -> ResponseFuture {
        let grpc_type = grpc_content_type(&request);
        if let Some(other) =
            grpc_type.filter(|kind| !matches!(kind.get(GRPC.len()), None | Some(b'+' | b';')))
        {
            return Box::pin(std::future::ready(grpc::refuse_content_type(other)));
        }
        let is_grpc = grpc_type.is_some();
        if serves.peer && is_grpc && request.uri().path().starts_with(PEER_SERVICE) {
            Box::pin(self.peer(request, caller.clone()))
        } else if serves.peer && is_etcd_route(request.uri().path()) {
            Box::pin(self.etcd_peer(request, caller.clone()))
        } else if serves.peer && request.uri().path() == STATUS_PATH {
            Box::pin(self.status_for_peer(request, caller.clone()))
        } else if serves.grpc && is_grpc {
            self.grpc(request.map(RequestSource::client), caller.clone())
        } else if is_grpc {
            let refusal = Status::failed_precondition(NO_CLIENT_PORT).into_http::<tonic::body::Body>();
            Box::pin(std::future::ready(refusal.map(ResponseBody::uncounted)))
        } else {
            self.call_http(request, serves, caller)
        }
    }

    /// Routes a request that is neither a gRPC call nor part of the protocols between members.
    fn call_http(
        self: Arc<Self>,
        mut request: Request<Incoming>,
        serves: ListenerServices,
        caller: &Arc<Caller>,
    ) -> ResponseFuture {
        if serves.http == HttpScope::All
            && let Err(refusal) = self.http.access.check(&request, caller)
        {
            self.audit_refusal(&request, caller, refusal.reason());
            return Box::pin(std::future::ready(ResponseBody::of_http(refusal.response())));
        }
        if let Err(status) = admission::charge_head(&mut request) {
            return Box::pin(std::future::ready(gateway::error_response(&status)));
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
        // A failed call has its status in the headers. A successful call has it in the trailers, so this is `None`.
        let error = Status::from_header_map(response.headers());
        audited.end_peer_call(error.as_ref());
        response.map(ResponseBody::uncounted)
    }

    async fn etcd_peer(
        self: Arc<Self>,
        mut request: Request<Incoming>,
        caller: Arc<Caller>,
    ) -> Response<ResponseBody> {
        let mut audited = self.audit_peer(&mut request, &caller);
        let response = self.members.handle_etcd_request(request).await;
        audited.end_etcd_request(response.status());
        response.map(ResponseBody::uncounted)
    }

    async fn status_for_peer(
        self: Arc<Self>,
        mut request: Request<Incoming>,
        caller: Arc<Caller>,
    ) -> Response<ResponseBody> {
        let mut audited = self.audit_peer(&mut request, &caller);
        let refusal = self.members.check_status_request(request.headers().clone()).await.err();
        audited.end_peer_call(refusal.as_ref());
        ResponseBody::of_http(match refusal {
            Some(refusal) => plain(StatusCode::FORBIDDEN, &format!("{}\n", refusal.message())),
            None => Response::new(self.services.maintenance.local_status().await.encode_to_vec().into()),
        })
    }

    async fn http(
        self: Arc<Self>,
        request: Request<Incoming>,
        serves: ListenerServices,
    ) -> Response<ResponseBody> {
        if serves.peer && peer_http::is_hash_request(&request) {
            return ResponseBody::of_http(peer_http::hash_kv(request, &self.services.maintenance).await);
        }
        let is_get = request.method() == Method::GET;
        if serves.peer && is_get && request.uri().path() == REPORT_PATH {
            return ResponseBody::of_http(report_response(
                &self.reporter.report(request.uri().query()).await,
            ));
        }
        let is_readyz = serves.http != HttpScope::None && is_get && request.uri().path() == "/readyz";
        if serves.http != HttpScope::None
            && let Some(not_serving) = self.serving_state.not_serving()
            && let Some(response) = not_serving.probe_response(request.uri().path(), request.uri().query())
        {
            return ResponseBody::of_http(response);
        }
        if is_readyz
            && !request.uri().query().unwrap_or_default().split('&').any(|pair| pair == "exclude=membership")
            && let Some(reason) = self.reporter.why_not_ready()
        {
            return ResponseBody::of_http(not_ready("membership", &reason));
        }
        if serves.peer
            && let Some(response) = self.peer_http.respond(&request)
        {
            return ResponseBody::of_http(response);
        }
        if self.serves_ui
            && serves.http == HttpScope::All
            && let Some(response) = ui::respond(&request)
        {
            return ResponseBody::of_http(response);
        }
        let _guard = self.in_flight.enter();
        ResponseBody::of_http(self.http.respond(&request, serves.http).await)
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
        let grpc = Box::new(move |call| self.clone().grpc(call, caller.clone()));
        let mut response = Gateway { grpc, max_message_bytes }.handle(request).await;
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
        let length = admission::body_length(request.body(), api.max_body_bytes());
        let admitted = admission::admit_body(Account::of(request.extensions()), length).await;
        let mut response = match (path(&request), &admitted) {
            (Err(error_response), _) => ResponseBody::of_http(*error_response),
            (_, Err(status)) => ResponseBody::of_http(plain(
                StatusCode::SERVICE_UNAVAILABLE,
                &format!("{}\n", status.message()),
            )),
            (Ok(path), Ok(_)) => api.respond(&path, request, caller).await.map(|body| match body {
                V2Body::Whole(text) => ResponseBody::Http(Full::new(text)),
                V2Body::Events(events) => {
                    let mut stop = EndSignal::new(self.stopping.clone());
                    // Only HTTP/1 needs a check for a disconnected client. Over HTTP/2, hyper drops the response body
                    // itself.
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

    fn max_message_bytes(&self) -> usize {
        self.max_request_bytes.saturating_add(MESSAGE_OVERHEAD_BYTES)
    }
}

/// Returns the content type of an HTTP/2 POST request, if it starts with that of gRPC.
fn grpc_content_type(request: &Request<Incoming>) -> Option<&[u8]> {
    let content_type = request.headers().get(CONTENT_TYPE)?.as_bytes();
    let is_post = request.version() == Version::HTTP_2 && request.method() == Method::POST;
    (is_post && content_type.starts_with(GRPC)).then_some(content_type)
}
