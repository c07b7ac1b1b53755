//! Publishes the latest result of the startup decision to health probes, systemd and other members.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;

use super::inputs::StartFlags;
use super::poll::callback_url_in;
use super::report::MemberReport;
use crate::base::systemd;
use crate::cluster::peers::add_caller_urls;

const STARTING: &str = "this member is opening its data, or waiting to sync with a leader";
/// While a member keeps waiting for the same reason, that reason is logged again after this time.
const REPEAT_AFTER: Duration = Duration::from_secs(60);

/// The shared startup status of this process. Clones are cheap and share it. It needs a lock, because probes and polls
/// are served on other threads than the one that decides.
#[derive(Clone)]
pub(crate) struct StartStatus(Arc<Mutex<Shared>>);

#[derive(Default)]
struct Shared {
    is_auto: bool,
    report: MemberReport,
    reason: Option<String>,
    serves_clients: bool,
    callers: BTreeSet<String>,
    revision: i64,
    written_at: Option<u64>,
    notify_socket: Option<String>,
}

impl Shared {
    fn reason(&self) -> Option<&str> {
        self.reason.as_deref().or((!self.serves_clients).then_some(STARTING))
    }

    fn show_in_systemd(&self) {
        if let Some(socket) = &self.notify_socket {
            systemd::show_status(socket, self.reason().unwrap_or_default());
        }
    }

    fn set_reason(&mut self, reason: Option<&str>) {
        if self.reason.as_deref() != reason {
            self.reason = reason.map(str::to_owned);
            self.show_in_systemd();
        }
    }
}

/// Logs why a member is waiting, whenever the reason changes and once a minute while it does not.
#[derive(Default)]
pub(crate) struct WaitLog {
    reason: String,
    times: Option<WaitTimes>,
}

#[derive(Clone, Copy)]
struct WaitTimes {
    changed_at: Instant,
    logged_at: Instant,
}

impl StartStatus {
    /// Creates the status. Until the data directory has been read, the process reports itself as a member that is
    /// opening its data.
    pub fn new(flags: &StartFlags) -> Self {
        let StartFlags { name, urls, service, fixed_state, .. } = flags.clone();
        let report = MemberReport { name, urls, service, ..MemberReport::default() };
        Self(Arc::new(Mutex::new(Shared { is_auto: fixed_state.is_none(), report, ..Shared::default() })))
    }

    /// Makes `systemctl status` show why the member is not ready. `socket` is the value of `NOTIFY_SOCKET`.
    pub fn report_to_systemd(&self, socket: Option<String>) {
        let mut shared = self.0.lock();
        shared.notify_socket = socket;
        shared.show_in_systemd();
    }

    pub fn is_auto(&self) -> bool {
        self.0.lock().is_auto
    }

    /// Returns this process's last published status report, for a peer's HTTP request. If `query` has a URL at which
    /// that peer wants to be polled in return, records it.
    pub fn report(&self, query: Option<&str>) -> MemberReport {
        self.record_caller(query.and_then(callback_url_in).into_iter().collect());
        self.0.lock().report.clone()
    }

    pub fn publish(&self, report: MemberReport) {
        self.0.lock().report = report;
    }

    /// Returns why the member is not ready, as far as startup and the peers' reports show.
    pub fn reason(&self) -> Option<String> {
        self.0.lock().reason().map(str::to_owned)
    }

    pub fn is_waiting(&self) -> bool {
        self.0.lock().reason.is_some()
    }

    pub fn wait_because(&self, reason: &str) {
        self.0.lock().set_reason(Some(reason));
    }

    pub fn end_wait(&self) {
        self.0.lock().set_reason(None);
    }

    pub fn mark_serving(&self, revision: i64) {
        let mut shared = self.0.lock();
        shared.serves_clients = true;
        shared.reason = None;
        shared.revision = revision;
        shared.show_in_systemd();
    }

    /// Records the current revision, and returns when the revision last increased. Replaying the WAL at startup does
    /// not count as an increase.
    pub fn record_revision(&self, revision: i64) -> Option<u64> {
        let mut shared = self.0.lock();
        if shared.serves_clients && shared.revision < revision {
            shared.revision = revision;
            shared.written_at = Some(unix_millis());
        }
        shared.written_at
    }

    /// Records the peer URLs of a process that has tried to reach a member at this address, so that the next round
    /// polls it.
    pub fn record_caller(&self, urls: Vec<String>) {
        add_caller_urls(&mut self.0.lock().callers, urls);
    }

    pub fn take_callers(&self) -> BTreeSet<String> {
        std::mem::take(&mut self.0.lock().callers)
    }
}

impl WaitLog {
    /// Logs why the member is waiting, if `reason` has changed or is due to be repeated. Returns how long the reason
    /// has been unchanged.
    pub fn log(&mut self, reason: &str) -> Duration {
        let now = Instant::now();
        let since = match self.times.filter(|_| self.reason == reason) {
            Some(times) if now < times.logged_at + REPEAT_AFTER => return now - times.changed_at,
            Some(times) => times.changed_at,
            None => now,
        };
        tracing::warn!(reason, "waiting");
        self.reason = reason.to_owned();
        self.times = Some(WaitTimes { changed_at: since, logged_at: now });
        now - since
    }
}

/// Returns this host's clock, in milliseconds since 1970.
pub(crate) fn unix_millis() -> u64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0, |time| time.as_millis().try_into().unwrap_or(u64::MAX))
}
