//! Answers on the metrics URLs while the server opens its data: it is alive, but not ready. That may take long if
//! another member has to send a snapshot. etcd does not answer in that time.
//! With `--initial-cluster-state=auto`, it also answers probes on the client URLs, and members on the peer URLs.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use http::{Request, StatusCode};
use hyper::body::Incoming;
use hyper::server::conn::http1::Builder;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use prost::Message;
use serde_json::json;
use tokio::io::AsyncReadExt;
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;

use super::dispatch::ListenerServices;
use super::http::{HttpResponse, metrics_answer, path, plain, text};
use super::listener::{Security, ServiceListener};
use super::protocol_detection::{self, DetectedProtocol};
use crate::cluster::start::{MemberReport, REPORT_PATH, StartStatus};
use crate::net::{Acceptor, Socket, Stream};
use crate::telemetry::metrics::Metrics;
use crate::wire::peer::Hello;

/// The maximum of connections at once. Further ones wait to be accepted. Each one is closed after `MAX_TIME`.
const MAX_CONNECTIONS: u32 = 64;
const MAX_TIME: Duration = Duration::from_secs(5);
/// The pause after an error of `accept`, such as too many open files.
const BACK_OFF: Duration = Duration::from_millis(100);
const MAX_HELLO_BYTES: u32 = 4 << 10;
type BoxError = Box<dyn std::error::Error + Send + Sync>;

const REASON: &str = "this member is still opening its data";

/// Answers until it is dropped.
pub struct StartupProbes {
    _until: watch::Sender<()>,
}

/// The source of the answers on one socket.
#[derive(Clone)]
struct Responder {
    serves: ListenerServices,
    metrics: Metrics,
    auto: Option<StartStatus>,
}

impl StartupProbes {
    /// Starts to answer on the listeners that are only for probes. The full server accepts on the same sockets later.
    ///
    /// # Errors
    /// If the system refuses a thread or a file descriptor.
    pub fn begin(listeners: &[ServiceListener], metrics: &Metrics) -> io::Result<Self> {
        Self::begin_on(listeners.iter().filter(|listener| listener.serves.is_for_probes()), metrics, None)
    }

    /// The same for any listeners.
    pub(crate) fn begin_on<'a>(
        listeners: impl Iterator<Item = &'a ServiceListener>,
        metrics: &Metrics,
        auto: Option<StartStatus>,
    ) -> io::Result<Self> {
        let (until, over) = watch::channel(());
        let listeners = listeners.map(|ServiceListener { socket, serves, security }| {
            Ok(ServiceListener { socket: socket.try_clone()?, serves: *serves, security: security.clone() })
        });
        let listeners: Vec<_> = listeners.collect::<io::Result<_>>()?;
        if !listeners.is_empty() {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            let serving = serve(listeners, metrics.clone(), auto, over);
            std::thread::Builder::new().name("early".to_owned()).spawn(move || runtime.block_on(serving))?;
        }
        Ok(Self { _until: until })
    }
}

/// The answer of `/readyz` with `auto`.
pub(super) fn not_ready(reason: &str) -> HttpResponse {
    plain(StatusCode::SERVICE_UNAVAILABLE, &format!("[-]membership failed: {reason}\n\n"))
}

pub(super) fn report_answer(report: &MemberReport) -> HttpResponse {
    text(StatusCode::OK, &serde_json::to_string(report).expect("a report has only texts and numbers"))
}

async fn serve(
    listeners: Vec<ServiceListener>,
    metrics: Metrics,
    auto: Option<StartStatus>,
    over: watch::Receiver<()>,
) {
    let permits = Arc::new(Semaphore::new(MAX_CONNECTIONS as usize));
    let mut accepting = JoinSet::new();
    for ServiceListener { socket, security, serves } in listeners {
        match socket.attach() {
            Ok(socket) => {
                let socket = (socket, security);
                let responder = Responder { serves, metrics: metrics.clone(), auto: auto.clone() };
                drop(accepting.spawn(accept(socket, responder, permits.clone(), over.clone())))
            }
            Err(error) => tracing::warn!(%error, "cannot answer probes before the start is complete"),
        }
    }
    accepting.join_all().await;
    // Wait until the open connections have their answers.
    drop(permits.acquire_many(MAX_CONNECTIONS).await);
}

async fn accept(
    (socket, security): (Acceptor, Security),
    responder: Responder,
    permits: Arc<Semaphore>,
    mut over: watch::Receiver<()>,
) {
    loop {
        let next = async {
            let permit = permits.clone().acquire_owned().await.map_err(io::Error::other)?;
            let stream = socket.accept().await?.attach()?;
            Ok::<_, io::Error>((stream, permit))
        };
        let accepted = tokio::select! {
            biased;
            _ = over.changed() => return,
            accepted = next => accepted,
        };
        match accepted {
            Ok((stream, permit)) => {
                let answering =
                    tokio::time::timeout(MAX_TIME, connection(stream, security.clone(), responder.clone()));
                tokio::spawn(async move { drop((answering.await, permit)) });
            }
            Err(error) => {
                tracing::debug!(%error, "cannot accept a probe");
                tokio::time::sleep(BACK_OFF).await;
            }
        }
    }
}

/// Answers one request, and closes the connection. The next request then reaches the full server.
async fn connection(socket: Socket, security: Security, responder: Responder) -> Result<(), BoxError> {
    let stream = match &security.tls {
        Some(tls) => tls.accept(socket, security.takes_plain).await?,
        None => Stream::Plain(socket),
    };
    let (protocol, stream) = protocol_detection::detect(stream).await?;
    match (protocol, &responder.auto) {
        (DetectedProtocol::Http1, _) => {}
        (DetectedProtocol::Member, Some(auto)) if responder.serves.peer => {
            auto.note_caller(read_hello(stream.into_inner()).await?.urls);
            return Ok(());
        }
        // A gRPC client must choose another member.
        _ => return Ok(()),
    }
    let service = service_fn(|request| {
        let answer = answer(&request, &responder);
        async { Ok::<_, Infallible>(answer) }
    });
    let mut builder = Builder::new();
    Ok(builder.keep_alive(false).half_close(true).serve_connection(TokioIo::new(stream), service).await?)
}

async fn read_hello(mut stream: Stream) -> Result<Hello, BoxError> {
    let length = Some(stream.read_u32().await?).filter(|length| *length <= MAX_HELLO_BYTES);
    let mut hello = vec![0; length.ok_or("the first message is too long")? as usize];
    stream.read_exact(&mut hello).await?;
    Ok(Hello::decode(hello.as_slice())?)
}

fn answer(request: &Request<Incoming>, Responder { serves, metrics, auto }: &Responder) -> HttpResponse {
    let path = match path(request) {
        Ok(path) => path,
        Err(answer) => return *answer,
    };
    let reason = auto.as_ref().and_then(StartStatus::reason).unwrap_or_else(|| REASON.to_owned());
    let unavailable = || plain(StatusCode::SERVICE_UNAVAILABLE, &format!("{reason}\n"));
    if serves.peer {
        let report =
            auto.as_ref().filter(|_| path == REPORT_PATH).map(|auto| auto.report(request.uri().query()));
        return report.as_ref().map_or_else(unavailable, report_answer);
    }
    match path.as_str() {
        // A restart would not help: the server would open its data again.
        "/livez" => plain(StatusCode::OK, "ok\n"),
        "/health" => {
            let body = json!({"health": "false", "reason": reason});
            plain(StatusCode::SERVICE_UNAVAILABLE, &format!("{body}\n"))
        }
        "/metrics" => metrics_answer(metrics.text(|_| {}), request.headers()),
        "/readyz" if auto.is_some() => not_ready(&reason),
        path if path == "/readyz" || path.starts_with("/readyz/") || path.starts_with("/livez/") => {
            let failed = format!("[-]serializable_read failed: {REASON}\n\n");
            plain(StatusCode::SERVICE_UNAVAILABLE, &failed)
        }
        _ if serves.is_for_probes() => plain(StatusCode::NOT_FOUND, "404 page not found\n"),
        _ => unavailable(),
    }
}
