//! Serves the proxy's HTTP pages for health and metrics. No other plain HTTP request reaches a member.

use std::future::poll_fn;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use h2::RecvStream;
use h2::server::SendResponse;
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Method, Request, Response, StatusCode};
use http_body_util::Full;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;
use tokio::time::timeout;

use super::{Proxy, failover};
use crate::net::HttpConnection;
use crate::telemetry::metrics;

const TEXT: &str = "text/plain; charset=utf-8";
const JSON: &str = "application/json";
const UNHEALTHY: &str = r#"{"health":"false","reason":"GET ERROR:no member answers a read"}"#;
/// The server metrics that the proxy also counts, and exposes at `/proxy/metrics`.
const PROXY_METRICS: [&str; 2] = ["grpc_server_started_total", "grpc_server_handled_total"];
const MAX_METRICS_BYTES: usize = 16 << 20;
/// The timeout for fetching the metrics of one member. Prometheus waits 10 s for the whole scrape.
const METRICS_TIMEOUT: Duration = Duration::from_secs(4);

pub(super) async fn serve_http1(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    proxy: &Proxy,
) -> io::Result<()> {
    let service = service_fn(|request: Request<_>| async move {
        Ok::<_, !>(handle_request(proxy, &request.map(drop)).await.map(Full::new))
    });
    // With a timer, hyper closes connections that send no request.
    let served =
        http1::Builder::new().timer(TokioTimer::new()).serve_connection(TokioIo::new(stream), service);
    served.await.map_err(io::Error::other)
}

pub(super) async fn serve_http2(
    proxy: Arc<Proxy>,
    request: Request<RecvStream>,
    mut respond: SendResponse<Bytes>,
) {
    let request = request.map(drop);
    let (head, body) = tokio::select! {
        biased;
        _cancelled = poll_fn(|context| respond.poll_reset(context)) => return,
        response = handle_request(&proxy, &request) => response.into_parts(),
    };
    let body = if request.method() == Method::HEAD { Bytes::new() } else { body };
    // Sending the response fails only if the client has gone away, so the error is ignored.
    drop(
        respond
            .send_response(Response::from_parts(head, ()), false)
            .and_then(|mut to| to.send_data(body, true)),
    );
}

async fn handle_request(proxy: &Proxy, request: &Request<()>) -> Response<Bytes> {
    let (status, kind, body) = match request.uri().path() {
        "/health" | "/proxy/health" => {
            let (_open_until_dropped, alive) = watch::channel(());
            match failover::first_serving(proxy, proxy.endpoints.ranked(), alive).await {
                Some(_) => (StatusCode::OK, JSON, r#"{"health":"true","reason":""}"#.into()),
                None => {
                    tracing::warn!("health check failed: no member responded to a linearizable read");
                    (StatusCode::SERVICE_UNAVAILABLE, JSON, UNHEALTHY.into())
                }
            }
        }
        "/metrics" => match metrics_of_member(proxy).await {
            Some(text) => (StatusCode::OK, metrics::CONTENT_TYPE, text),
            None => (StatusCode::BAD_GATEWAY, TEXT, "no member returned metrics\n".into()),
        },
        "/proxy/metrics" => {
            let all = proxy.metrics.text(|_| ());
            let proxy_metrics =
                all.split_inclusive('\n').filter(|line| PROXY_METRICS.iter().any(|name| line.contains(name)));
            (StatusCode::OK, metrics::CONTENT_TYPE, proxy_metrics.collect::<String>().into())
        }
        _ => (StatusCode::NOT_FOUND, TEXT, "404 page not found\n".into()),
    };
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    response
}

/// Returns the metrics of the first member that responds. Members are tried in a fixed order, because counters would
/// jump if successive scrapes came from different members.
async fn metrics_of_member(proxy: &Proxy) -> Option<Bytes> {
    let options = proxy.options.load_full();
    for endpoint in &proxy.endpoints.0 {
        let get = async {
            HttpConnection::open(&endpoint.target, options.tls())
                .await?
                .get("/metrics", MAX_METRICS_BYTES)
                .await
        };
        match timeout(METRICS_TIMEOUT, get).await {
            Ok(Ok(response)) if response.status().is_success() => return Some(response.into_body()),
            failed => tracing::debug!(address = endpoint.name, ?failed, "cannot fetch metrics from a member"),
        }
    }
    None
}
