//! A member is *absent* while it starts, while it is sick, and after its removal. It then looks dead to clients, because
//! every client of etcd leaves a dead member, but few leave one that answers with an error. Probes and operators still
//! get answers, over HTTP/1.

use std::sync::Arc;
use std::time::Duration;

use http::{Request, StatusCode};
use hyper::body::Incoming;
use hyper::server::conn::http1::Builder;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use prost::Message;
use serde_json::json;
use tokio::io::AsyncReadExt;
use tokio::sync::watch;

use super::dispatch::{HttpScope, ListenerServices};
use super::end_signal::EndSignal;
use super::http::{self as pages, HttpEndpoints, HttpResponse, metrics_response, path, plain, text};
use super::listener::Security;
use super::protocol_detection::{self, DetectedProtocol};
use crate::cluster::start::{MemberReport, REPORT_PATH, StartStatus};
use crate::net::{DetachedSocket, Stream};
use crate::telemetry::metrics::Metrics;
use crate::wire::peer::Hello;

/// The time limit of a connection to an absent member.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_HELLO_BYTES: u32 = 4 << 10;

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// Why a member is absent, with the source of its answers.
#[derive(Clone)]
pub(crate) enum NotServing {
    /// Without a status, the member only says that it opens its data.
    Starting(Metrics, Option<StartStatus>),
    Unhealthy(Arc<HttpEndpoints>),
    Removed(Arc<HttpEndpoints>),
}

/// Whether a member that has started is absent. Cheap to clone. The lock is taken once for each connection or probe.
#[derive(Clone, Default)]
pub(crate) struct ServingState(Arc<Mutex<Option<NotServing>>>, watch::Sender<bool>);

impl ServingState {
    pub fn set(&self, not_serving: Option<NotServing>) {
        let is_not_serving = not_serving.is_some();
        *self.0.lock() = not_serving;
        self.1.send_replace(is_not_serving);
    }

    pub(super) fn not_serving(&self) -> Option<NotServing> {
        self.0.lock().clone()
    }

    pub(super) fn not_serving_signal(&self) -> EndSignal {
        EndSignal::new(self.1.subscribe())
    }
}

impl NotServing {
    /// Answers at most one request, and closes the connection. The next request may then reach a member that serves.
    pub(super) async fn serve(self, socket: DetachedSocket, security: Security, serves: ListenerServices) {
        if let Ok(Err(error)) =
            tokio::time::timeout(CONNECTION_TIMEOUT, self.serve_connection(socket, security, serves)).await
        {
            tracing::debug!(%error, "connection closed without a response");
        }
    }

    /// The answer to a health check. It reads no disk. The member is alive, because a restart would not help it.
    pub(super) fn probe_response(&self, path: &str, query: Option<&str>) -> Option<HttpResponse> {
        let (check, reason) = self.failed_check();
        match path.split('/').nth(1)? {
            "livez" => Some(plain(StatusCode::OK, "ok\n")),
            "readyz" => Some(not_ready(check, &reason)),
            _ if path != "/health" => None,
            _ if pages::is_liveness_query(query) => {
                Some(text(StatusCode::OK, &json!({"health": "true", "reason": ""}).to_string()))
            }
            _ => {
                let body = json!({"health": "false", "reason": reason});
                Some(plain(StatusCode::SERVICE_UNAVAILABLE, &format!("{body}\n")))
            }
        }
    }

    /// The check of `/readyz` that fails, and why.
    fn failed_check(&self) -> (&'static str, String) {
        if let Self::Starting(_, Some(status)) = self
            && let Some(fault) = status.standby_faults().into_iter().next()
        {
            return (fault.check, fault.reason);
        }
        match self {
            Self::Starting(_, status) => match status.as_ref().and_then(StartStatus::reason) {
                Some(reason) => ("membership", reason),
                None => ("serializable_read", "this member is still opening its data".to_owned()),
            },
            Self::Unhealthy(endpoints) => {
                let progress = endpoints.consensus.progress();
                let check = if progress.disk_fault().is_some() { "disk" } else { "linearizable_read" };
                (check, progress.health.unhealthy_reason())
            }
            Self::Removed(_) => ("membership", "this member was removed".to_owned()),
        }
    }

    async fn serve_connection(
        &self,
        socket: DetachedSocket,
        security: Security,
        serves: ListenerServices,
    ) -> Result<(), BoxError> {
        let stream = match &security.tls {
            Some(tls) => tls.accept_probe(socket.attach()?, security.takes_plain).await?,
            None => Stream::Plain(socket.attach()?),
        };
        let checks_host = serves.http == HttpScope::All && matches!(stream, Stream::Plain(_));
        let (protocol, stream) = protocol_detection::detect(stream).await?;
        match (protocol, self) {
            (DetectedProtocol::Http1, _) => {}
            (DetectedProtocol::Member, Self::Starting(_, Some(status))) if serves.peer => {
                status.record_caller(read_hello(stream.into_inner()).await?.urls);
                return Ok(());
            }
            // A gRPC client uses a connection only after the server's greeting, so none of its calls fails here.
            _ => return Ok(()),
        }
        // After an error of the service, hyper closes the connection without an answer.
        let service = service_fn(|request| async move {
            self.respond(&request, serves, checks_host).await.ok_or("the member is not serving")
        });
        let mut builder = Builder::new();
        Ok(builder.keep_alive(false).half_close(true).serve_connection(TokioIo::new(stream), service).await?)
    }

    async fn respond(
        &self,
        request: &Request<Incoming>,
        serves: ListenerServices,
        checks_host: bool,
    ) -> Option<HttpResponse> {
        let (path, query) = (path(request).unwrap_or_default(), request.uri().query());
        match self {
            Self::Starting(_, Some(status)) if serves.peer && path == REPORT_PATH => {
                Some(report_response(&status.report(query)))
            }
            _ if serves.peer => {
                Some(plain(StatusCode::SERVICE_UNAVAILABLE, &format!("{}\n", self.failed_check().1)))
            }
            _ if serves.http == HttpScope::None => None,
            Self::Unhealthy(endpoints) | Self::Removed(endpoints)
                if checks_host && endpoints.access.check_host(request).is_err() =>
            {
                None
            }
            _ if path != "/metrics" => {
                self.probe_response(&path, query).or_else(|| serves.is_for_probes().then(pages::not_found))
            }
            Self::Starting(metrics, _) => Some(metrics_response(metrics.text(|_| {}), request.headers())),
            Self::Unhealthy(endpoints) | Self::Removed(endpoints) => {
                Some(endpoints.answer(request, HttpScope::Metrics).await)
            }
        }
    }
}

/// The answer of `/readyz` with one failed check.
pub(super) fn not_ready(check: &str, reason: &str) -> HttpResponse {
    plain(StatusCode::SERVICE_UNAVAILABLE, &format!("[-]{check} failed: {reason}\n\n"))
}

pub(super) fn report_response(report: &MemberReport) -> HttpResponse {
    text(StatusCode::OK, &serde_json::to_string(report).expect("a report has only texts and numbers"))
}

async fn read_hello(mut stream: Stream) -> Result<Hello, BoxError> {
    let length = Some(stream.read_u32().await?).filter(|length| *length <= MAX_HELLO_BYTES);
    let mut hello = vec![0; length.ok_or("the first message is too long")? as usize];
    stream.read_exact(&mut hello).await?;
    Ok(Hello::decode(hello.as_slice())?)
}
