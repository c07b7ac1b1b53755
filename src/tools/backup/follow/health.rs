//! Reports whether the backup is current, through the log, `/readyz` and metrics. An open watch or a new segment does
//! not prove that, because a partitioned member keeps the watch open without sending events. The backup therefore
//! counts as current only up to the start of the newest barrier whose revision can be restored.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use http::header::CONTENT_TYPE;
use http::{HeaderValue, Request, Response, StatusCode};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use parking_lot::Mutex;
use prometheus::core::Collector;
use prometheus::{IntCounter, IntGauge, TextEncoder};
use tokio::time::sleep;

use super::connection::Barrier;
use crate::backup::{FullBackup, records};
use crate::cluster::backup_writer::uptime;
use crate::telemetry::metrics::{self, Metrics};
use crate::tools::listener::Listener;

/// The recovery point objective: the backup is stale unless it is known to include every write older than this.
const MAX_AGE: Duration = Duration::from_secs(10);
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const WARNING_INTERVAL: Duration = Duration::from_secs(30);
/// How many barriers may wait for their revision to be saved. Beyond that, the oldest are dropped.
const MAX_UNSAVED_BARRIERS: usize = 600;

pub(super) struct Health {
    /// The metrics that the shared backup writer updates. Only those about the backup are exported.
    pub writer_metrics: Metrics,
    pub writing: IntGauge,
    pub mismatch: IntGauge,
    pub old_users: IntGauge,
    pub downloads: IntCounter,
    last_full_backup: IntGauge,
    /// Shared by the watch, the writer and the HTTP handlers. The lock is never held during I/O.
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    unsaved: VecDeque<Barrier>,
    /// The newest revision that can be restored, if it is known.
    restorable: Option<i64>,
    /// The uptime at the start of the newest barrier whose revision can be restored.
    current_at: Option<Duration>,
}

impl Health {
    pub fn new() -> Self {
        const VALID: &str = "the names are constants";
        let gauge = |name, help| IntGauge::new(name, help).expect(VALID);
        let writer_metrics = Metrics::new(false);
        writer_metrics.process_start.set((records::now() / 1_000_000) as f64);
        Self {
            writer_metrics,
            writing: gauge("decklog_backup_follower_writing", "1 while this process writes the backup"),
            mismatch: gauge(
                "decklog_backup_mismatch",
                "1 if the last full backup differed from the change log",
            ),
            old_users: gauge(
                "decklog_backup_users_outdated",
                "1 while a change of users or roles is not saved",
            ),
            downloads: IntCounter::new("decklog_backup_downloads_total", "Snapshot downloads started")
                .expect(VALID),
            last_full_backup: gauge(
                "decklog_backup_last_full_timestamp_seconds",
                "Time of the latest full backup",
            ),
            state: Mutex::default(),
        }
    }

    pub fn add_barrier(&self, barrier: Barrier) {
        let state = &mut *self.state.lock();
        if state.unsaved.len() == MAX_UNSAVED_BARRIERS {
            state.unsaved.pop_front();
        }
        state.unsaved.push_back(barrier);
        self.advance(state);
    }

    /// Sets the newest revision that can be restored. `None` means that the latest writes have no full backup.
    pub fn set_restorable(&self, revision: Option<i64>) {
        let state = &mut *self.state.lock();
        state.restorable = revision;
        state.current_at = revision.and(state.current_at);
        self.advance(state);
    }

    pub fn set_full_backup(&self, full_backup: &FullBackup) {
        self.last_full_backup.set(full_backup.header.end.time / 1_000_000);
    }

    /// Forgets all revisions after a reconnect. The cluster may have been restored to a lower revision meanwhile, and
    /// its new writes would then appear to be saved already.
    pub fn forget_revisions(&self) {
        let state = &mut *self.state.lock();
        state.restorable = None;
        state.unsaved.clear();
    }

    pub async fn warn_while_stale(self: Arc<Self>) -> ! {
        let mut warned_at = None;
        sleep(MAX_AGE).await;
        loop {
            match self.staleness() {
                None if warned_at.take().is_some() => tracing::info!("the backup has caught up"),
                Some(reason) if warned_at.is_none_or(|at| uptime() >= at + WARNING_INTERVAL) => {
                    tracing::warn!(reason, "the backup is behind");
                    warned_at = Some(uptime());
                }
                _ => {}
            }
            sleep(CHECK_INTERVAL).await;
        }
    }

    pub async fn serve(self: Arc<Self>, listener: Listener) -> ! {
        let serve = move |socket| {
            let health = self.clone();
            let service = service_fn(move |request: Request<_>| {
                std::future::ready(Ok::<_, !>(health.page(request.uri().path())))
            });
            // With a timer, hyper closes connections that send no request.
            let served = http1::Builder::new()
                .timer(TokioTimer::new())
                .serve_connection(TokioIo::new(socket), service);
            async { served.await.map_err(io::Error::other) }
        };
        listener.serve(serve).await
    }

    fn advance(&self, state: &mut State) {
        let saved =
            state.unsaved.iter().take_while(|barrier| Some(barrier.revision) <= state.restorable).count();
        if let Some(newest) = state.unsaved.drain(..saved).next_back() {
            state.current_at = Some(newest.started);
            // Only the writer updates the time of the last save. A waiting process has not verified every saved write,
            // so its metric could silence the alert for a stale backup.
            if self.writing.get() == 1 {
                self.writer_metrics.backup_last_save.set(newest.time / 1_000_000);
            }
        }
    }

    /// Returns why the backup is not current, or `None` if it is.
    fn staleness(&self) -> Option<String> {
        let Some(current_at) = self.state.lock().current_at else {
            return Some("the latest writes have no restore point yet".to_owned());
        };
        let age = uptime().saturating_sub(current_at);
        (age > MAX_AGE).then(|| format!("the writes of the last {} s may not be saved", age.as_secs()))
    }

    fn page(&self, path: &str) -> Response<String> {
        const TEXT: &str = "text/plain; charset=utf-8";
        let (status, kind, body) = match (path, self.staleness()) {
            ("/readyz", Some(reason)) => {
                (StatusCode::SERVICE_UNAVAILABLE, TEXT, format!("{reason}; see the log\n"))
            }
            ("/readyz" | "/livez", _) => (StatusCode::OK, TEXT, "ok\n".to_owned()),
            ("/metrics", _) => (StatusCode::OK, metrics::CONTENT_TYPE, self.metrics_text()),
            _ => (StatusCode::NOT_FOUND, TEXT, "404 page not found\n".to_owned()),
        };
        let mut response = Response::new(body);
        *response.status_mut() = status;
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(kind));
        response
    }

    fn metrics_text(&self) -> String {
        let shared = &self.writer_metrics;
        let exported: [&dyn Collector; 9] = [
            &self.last_full_backup,
            &self.downloads,
            &self.mismatch,
            &self.old_users,
            &self.writing,
            &shared.backup_failures,
            &shared.backup_gaps,
            &shared.backup_last_save,
            &shared.process_start,
        ];
        let families: Vec<_> = exported.iter().flat_map(|metric| metric.collect()).collect();
        TextEncoder::new().encode_to_string(&families).expect("each metric has a name and a value")
    }
}
