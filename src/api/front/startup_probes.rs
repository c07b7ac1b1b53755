//! Answers on the metrics URLs while the server opens its data: it is alive, but not ready. That may take long if
//! another member has to send a snapshot. etcd does not answer in that time.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use http::{Request, StatusCode};
use hyper::body::Incoming;
use hyper::server::conn::http1::Builder;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use serde_json::json;
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;

use super::http::{HttpResponse, metrics_answer, path, plain};
use super::listener::{Security, ServiceListener};
use crate::net::{Acceptor, Socket, Stream};
use crate::telemetry::metrics::Metrics;

/// The maximum of connections at once. Further ones wait to be accepted. Each one is closed after `MAX_TIME`.
const MAX_CONNECTIONS: u32 = 64;
const MAX_TIME: Duration = Duration::from_secs(5);
/// The pause after an error of `accept`, such as too many open files.
const BACK_OFF: Duration = Duration::from_millis(100);
type BoxError = Box<dyn std::error::Error + Send + Sync>;

const REASON: &str = "this member is still opening its data";

/// Answers until it is dropped.
pub struct StartupProbes {
    _until: watch::Sender<()>,
}

impl StartupProbes {
    /// Starts to answer on the listeners that are only for probes. The full server accepts on the same sockets later.
    ///
    /// # Errors
    /// If the system refuses a thread or a file descriptor.
    pub fn begin(listeners: &[ServiceListener], metrics: &Metrics) -> io::Result<Self> {
        let (until, over) = watch::channel(());
        let for_probes = listeners.iter().filter(|listener| listener.serves.is_for_probes());
        let listeners = for_probes.map(|ServiceListener { socket, serves, security }| {
            Ok(ServiceListener { socket: socket.try_clone()?, serves: *serves, security: security.clone() })
        });
        let listeners: Vec<_> = listeners.collect::<io::Result<_>>()?;
        if !listeners.is_empty() {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            let serving = serve(listeners, metrics.clone(), over);
            std::thread::Builder::new().name("early".to_owned()).spawn(move || runtime.block_on(serving))?;
        }
        Ok(Self { _until: until })
    }
}

async fn serve(listeners: Vec<ServiceListener>, metrics: Metrics, over: watch::Receiver<()>) {
    let permits = Arc::new(Semaphore::new(MAX_CONNECTIONS as usize));
    let mut accepting = JoinSet::new();
    for ServiceListener { socket, security, .. } in listeners {
        match socket.attach() {
            Ok(socket) => {
                let socket = (socket, security);
                drop(accepting.spawn(accept(socket, metrics.clone(), permits.clone(), over.clone())))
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
    metrics: Metrics,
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
            accepted = next => accepted,
            _ = over.changed() => return,
        };
        match accepted {
            Ok((stream, permit)) => {
                let answering =
                    tokio::time::timeout(MAX_TIME, connection(stream, security.clone(), metrics.clone()));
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
async fn connection(socket: Socket, security: Security, metrics: Metrics) -> Result<(), BoxError> {
    let stream = match &security.tls {
        Some(tls) => tls.accept(socket, security.takes_plain).await?,
        None => Stream::Plain(socket),
    };
    let service = service_fn(|request| {
        let answer = answer(&request, &metrics);
        async { Ok::<_, Infallible>(answer) }
    });
    let mut builder = Builder::new();
    Ok(builder.keep_alive(false).half_close(true).serve_connection(TokioIo::new(stream), service).await?)
}

fn answer(request: &Request<Incoming>, metrics: &Metrics) -> HttpResponse {
    let path = match path(request) {
        Ok(path) => path,
        Err(answer) => return *answer,
    };
    match path.as_str() {
        // A restart would not help: the server would open its data again.
        "/livez" => plain(StatusCode::OK, "ok\n"),
        "/health" => {
            let body = json!({"health": "false", "reason": REASON});
            plain(StatusCode::SERVICE_UNAVAILABLE, &format!("{body}\n"))
        }
        "/metrics" => metrics_answer(metrics.text(|_| {}), request.headers()),
        path if path == "/readyz" || path.starts_with("/readyz/") || path.starts_with("/livez/") => {
            let failed = format!("[-]serializable_read failed: {REASON}\n\n");
            plain(StatusCode::SERVICE_UNAVAILABLE, &failed)
        }
        _ => plain(StatusCode::NOT_FOUND, "404 page not found\n"),
    }
}
