//! The HTTP endpoints for health, version and metrics. Paths, bodies and status codes match etcd's.

mod accepts;
mod access;
mod paths;

use http::header::{ACCEPT, ALLOW, CONTENT_ENCODING, CONTENT_TYPE, HeaderName, HeaderValue};
use http::{HeaderMap, Method, Request, Response, StatusCode};
use http_body_util::Full;
use serde_json::json;

use super::body::gzip;
use crate::base::ids::MemberId;
use crate::base::long_work;
use crate::base::version::{CLUSTER_VERSION, reported_version};
use crate::client_error::{ClientError, standby_diverged};
use crate::pipeline::consensus::Handle;
use crate::state::alarm::Alarms;
use crate::state::mvcc::Reader;
use crate::telemetry::metrics::{self, GaugeSources, Metrics};
use crate::wire::etcdserverpb::{AlarmType, RangeRequest};

pub use access::HttpAccess;
pub(super) use access::allow_origin;
pub(super) use paths::path;

pub(super) type HttpResponse = Response<Full<bytes::Bytes>>;

const LIVE_CHECKS: &[Check] = &[Check::SerializableRead];
/// The checks of `/readyz`. The linearizable read comes last because it may block. If a probe times out on it, the
/// other checks have already been counted in the metrics.
const READY_CHECKS: &[Check] =
    &[Check::DataCorruption, Check::SerializableRead, Check::NonLearner, Check::LinearizableRead];

/// Specifies which HTTP endpoints a listener serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum HttpScope {
    None,
    /// Only the metrics and health endpoints, as for `--listen-metrics-urls`.
    Metrics,
    All,
}

/// Serves the HTTP endpoints for health, version and metrics. Cheap to clone.
#[derive(Clone)]
pub struct HttpEndpoints {
    pub consensus: Handle,
    pub reader: Reader,
    pub alarms: Alarms,
    pub metrics: Metrics,
    pub sample: GaugeSources,
    pub access: HttpAccess,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Check {
    DataCorruption,
    SerializableRead,
    LinearizableRead,
    NonLearner,
}

impl Check {
    fn name(self) -> &'static str {
        match self {
            Self::DataCorruption => "data_corruption",
            Self::SerializableRead => "serializable_read",
            Self::LinearizableRead => "linearizable_read",
            Self::NonLearner => "non_learner",
        }
    }
}

/// The parameters of a query string. Values are not percent-decoded, because the health endpoints use only plain
/// values.
struct Query<'a>(&'a str);

impl<'a> Query<'a> {
    fn values(&self, name: &'a str) -> impl Iterator<Item = &'a str> {
        let pairs = self.0.split('&').map(|pair| pair.split_once('=').unwrap_or((pair, "")));
        pairs.filter(move |(key, _)| *key == name).map(|(_, value)| value)
    }

    fn has(&self, name: &'a str) -> bool {
        self.values(name).next().is_some()
    }
}

impl HttpEndpoints {
    /// Returns the response to a request for one of the endpoints in `scope`.
    pub async fn respond<B>(&self, request: &Request<B>, scope: HttpScope) -> HttpResponse {
        let mut response = self.route(request, scope).await;
        // A malformed request is rejected before its origin is checked, so it gets no CORS headers.
        if scope == HttpScope::All && response.status() != StatusCode::BAD_REQUEST {
            allow_origin(self.access.origin(request.headers()), response.headers_mut());
        }
        response
    }

    async fn route<B>(&self, request: &Request<B>, scope: HttpScope) -> HttpResponse {
        if scope == HttpScope::None {
            return not_found();
        }
        if scope == HttpScope::All && request.method() == Method::OPTIONS {
            // A CORS preflight request. etcd allows it for every path.
            return Response::new(Full::default());
        }
        let path = match path(request) {
            Ok(path) => path,
            Err(response) => return *response,
        };
        let (path, query) = (path.as_str(), Query(request.uri().query().unwrap_or_default()));
        if path == "/metrics" {
            let (metrics, sample, request_headers) =
                (self.metrics.clone(), self.sample.clone(), request.headers().clone());
            let scrape = long_work::scrape(move || {
                metrics_response(metrics.text(|metrics| sample.take(metrics)), &request_headers)
            });
            return scrape
                .await
                .unwrap_or_else(|status| plain(StatusCode::INTERNAL_SERVER_ERROR, status.message()));
        }
        let is_known = matches!(path, "/health" | "/livez" | "/readyz")
            || (scope == HttpScope::All && path == "/version")
            || self.check_of_path(path).is_some();
        if !is_known {
            return if scope == HttpScope::All { unknown_page(request, path) } else { not_found() };
        }
        if request.method() != Method::GET {
            let mut response = plain(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed\n");
            response.headers_mut().insert(ALLOW, HeaderValue::from_static("GET"));
            return response;
        }
        match path {
            "/version" => version(self.consensus.progress().mixed().as_deref()),
            "/health" => self.health(&query).await,
            "/livez" => self.checks("livez", LIVE_CHECKS, &query).await,
            "/readyz" => self.checks("readyz", READY_CHECKS, &query).await,
            _ => match self.check_of_path(path) {
                Some((kind, check)) => {
                    self.checks(kind, &[check], &Query(if query.has("verbose") { "verbose" } else { "" }))
                        .await
                }
                None => not_found(),
            },
        }
    }

    /// Parses a path such as `/readyz/non_learner` into the endpoint's name and the single check to run.
    fn check_of_path(&self, path: &str) -> Option<(&'static str, Check)> {
        let (kind, checks, name) = match path.strip_prefix("/livez/") {
            Some(name) => ("livez", LIVE_CHECKS, name),
            None => ("readyz", READY_CHECKS, path.strip_prefix("/readyz/")?),
        };
        checks.iter().find(|check| check.name() == name).map(|check| (kind, *check))
    }

    /// Serves `/health`, the older endpoint, whose format differs from that of `/livez` and `/readyz`.
    async fn health(&self, query: &Query<'_>) -> HttpResponse {
        let excluded: Vec<&str> = query.values("exclude").collect();
        let serializable = is_liveness_query(Some(query.0));
        let count = |is_healthy| {
            if is_healthy { &self.metrics.health_successes } else { &self.metrics.health_failures }.inc();
        };
        let healthy = counted(self.healthy(&excluded, serializable), count).await;
        let reason = healthy.as_ref().err().map_or("", String::as_str);
        let body = json!({"health": healthy.is_ok().to_string(), "reason": reason});
        match healthy {
            Ok(()) => text(StatusCode::OK, &body.to_string()),
            Err(reason) => {
                tracing::warn!(%reason, "serving /health false");
                plain(StatusCode::SERVICE_UNAVAILABLE, &format!("{body}\n"))
            }
        }
    }

    async fn healthy(&self, excluded: &[&str], serializable: bool) -> Result<(), String> {
        for alarm in self.alarms.list(AlarmType::None) {
            let name = alarm.alarm().as_str_name();
            if !excluded.contains(&name) {
                return Err(format!("ALARM {name}"));
            }
        }
        // etcd has no `DISK FULL` reason, because it stops when its disk is full.
        if self.consensus.progress().is_out_of_space() && !excluded.contains(&"NOSPACE") {
            return Err("DISK FULL".to_owned());
        }
        if !serializable && self.consensus.status().leader == MemberId(0) {
            return Err("RAFT NO LEADER".to_owned());
        }
        let check = if serializable { Check::SerializableRead } else { Check::LinearizableRead };
        self.run(check).await.map_err(|error| format!("RANGE ERROR:{error}"))
    }

    async fn checks(&self, kind: &str, checks: &[Check], query: &Query<'_>) -> HttpResponse {
        let mut excluded: Vec<&str> = query.values("exclude").collect();
        if checks == READY_CHECKS && self.consensus.progress().is_standby() {
            excluded.push(Check::NonLearner.name());
        }
        let checks_disk = checks == READY_CHECKS && !excluded.contains(&"disk");
        let (disk, mut failed) = checks_disk.then(|| self.disk_check()).flatten().unwrap_or_default();
        if failed {
            // The disk check has failed, so skip the other readiness checks, which could block on the faulty disk.
            return failed_checks(kind, &disk);
        }
        let mut lines = disk.clone();
        for check in checks.iter().filter(|check| !excluded.contains(&check.name())) {
            let name = check.name();
            let count = |passed| {
                let status = if passed { "success" } else { "error" };
                self.metrics.health_checks.with_label_values(&[kind, name, status]).inc();
                self.metrics.health_check.with_label_values(&[kind, name]).set(i64::from(passed));
            };
            match counted(self.run(*check), count).await {
                Ok(()) => lines += &format!("[+]{name} ok\n"),
                Err(reason) => {
                    lines += &format!("[-]{name} failed: {reason}\n");
                    failed = true;
                }
            }
        }
        if failed {
            return failed_checks(kind, &lines);
        }
        let verbose = if query.has("verbose") { lines } else { disk };
        plain(StatusCode::OK, &format!("{verbose}ok\n"))
    }

    /// Returns the `/readyz` line for a disk fault, and whether the fault makes the member not ready. etcd has no such
    /// check.
    ///
    /// A member that is still the leader despite a disk fault has found no better member to transfer leadership to. It
    /// stays ready, so that clients can still read and delete.
    fn disk_check(&self) -> Option<(String, bool)> {
        let fault = self.consensus.progress().disk_fault()?;
        Some(match fault.stops_writes() && !self.consensus.status().is_leader {
            true => (format!("[-]disk failed: {fault}\n"), true),
            false => (format!("[!]disk warning: {fault}\n"), false),
        })
    }

    async fn run(&self, check: Check) -> Result<(), String> {
        match check {
            Check::DataCorruption if self.alarms.is_active(AlarmType::Corrupt) => {
                Err("alarm activated: CORRUPT".to_owned())
            }
            // A standby (a permanent learner) whose data differs from the voters' fails only the readiness checks. Its
            // liveness check passes, because a restart would not repair the data.
            Check::DataCorruption | Check::LinearizableRead
                if self.consensus.progress().standby.has_diverged() =>
            {
                Err(standby_diverged().message().to_owned())
            }
            Check::DataCorruption => Ok(()),
            Check::NonLearner if self.consensus.status().is_learner => {
                Err("the member is a learner".to_owned())
            }
            Check::NonLearner => Ok(()),
            Check::SerializableRead => self.read(),
            Check::LinearizableRead => {
                let barrier = self.consensus.read_barrier().await;
                barrier.map_err(|error| ClientError::from(error).text().to_owned())?;
                self.read()
            }
        }
    }

    fn read(&self) -> Result<(), String> {
        let request = RangeRequest { key: bytes::Bytes::from_static(b"a"), limit: 1, ..Default::default() };
        self.reader.snapshot().range(&request).map(drop).map_err(|error| error.to_string())
    }
}

/// Checks whether the query has `serializable=true`, which makes `/health` a liveness probe.
pub(super) fn is_liveness_query(query: Option<&str>) -> bool {
    Query(query.unwrap_or_default()).values("serializable").any(|value| value == "true")
}

fn failed_checks(kind: &str, lines: &str) -> HttpResponse {
    tracing::warn!(%kind, checks = %lines.trim_end(), "health check failed");
    // etcd's response ends with an empty line.
    plain(StatusCode::SERVICE_UNAVAILABLE, &format!("{lines}\n"))
}

/// Runs a health check, and calls `count` with whether it passed. If the future is dropped because the probe timed out,
/// the check counts as failed.
async fn counted(
    check: impl Future<Output = Result<(), String>>,
    count: impl Fn(bool),
) -> Result<(), String> {
    struct Counted<F: Fn(bool)>(F, bool);
    impl<F: Fn(bool)> Drop for Counted<F> {
        fn drop(&mut self) {
            (self.0)(self.1);
        }
    }
    let mut counted = Counted(count, false);
    let result = check.await;
    counted.1 = result.is_ok();
    result
}

/// Builds the `/metrics` response, compressed with gzip if the client prefers that.
pub(super) fn metrics_response(text: String, request_headers: &HeaderMap) -> HttpResponse {
    let is_compressed = accepts::gzip(request_headers);
    let body = if is_compressed { gzip(text.as_bytes(), Vec::new()) } else { text.into_bytes() };
    let mut response = Response::new(Full::new(body.into()));
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(metrics::CONTENT_TYPE));
    if is_compressed {
        headers.insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    }
    response
}

fn version(mixed: Option<&str>) -> HttpResponse {
    version_response(reported_version(mixed), mixed)
}

/// Builds the `/version` response with exactly etcd's fields, in etcd's order, because some clients reject unknown
/// fields.
pub(super) fn version_response(server: &str, mixed: Option<&str>) -> HttpResponse {
    let [server, cluster] = [server, mixed.unwrap_or(CLUSTER_VERSION)].map(serde_json::Value::from);
    let body = format!(r#"{{"etcdserver":{server},"etcdcluster":{cluster},"storage":{cluster}}}"#);
    let mut response = text(StatusCode::OK, &body);
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

/// Builds the 404 response for an unknown path. It matches etcd's exactly, except that browsers and requests for the
/// console also get a hint.
fn unknown_page<B>(request: &Request<B>, path: &str) -> HttpResponse {
    let is_browser =
        request.headers().get(ACCEPT).is_some_and(|types| types.as_bytes().starts_with(b"text/html"));
    if !is_browser && !matches!(path, "/ui" | "/ui/") {
        return not_found();
    }
    let text = "404 page not found\n\nThis port serves the etcd v3 API. The web console at /ui/ needs --enable-ui, and \
                /v2/keys needs --enable-v2.\n";
    plain(StatusCode::NOT_FOUND, text)
}

pub(super) fn not_found() -> HttpResponse {
    plain(StatusCode::NOT_FOUND, "404 page not found\n")
}

pub(super) fn plain(status: StatusCode, body: &str) -> HttpResponse {
    let mut response = text(status, body);
    let name = HeaderName::from_static("x-content-type-options");
    response.headers_mut().insert(name, HeaderValue::from_static("nosniff"));
    response
}

pub(super) fn text(status: StatusCode, body: &str) -> HttpResponse {
    let mut response = Response::new(Full::new(body.to_owned().into()));
    *response.status_mut() = status;
    let kind = HeaderValue::from_static("text/plain; charset=utf-8");
    response.headers_mut().insert(CONTENT_TYPE, kind);
    response
}
