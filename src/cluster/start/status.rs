//! The last result of the decision, as probes, systemd and other members see it.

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
/// An unchanged reason is logged again after this time.
const REPEAT_AFTER: Duration = Duration::from_secs(60);

/// Cheap to clone. A lock, because the threads that answer differ from the one that decides.
#[derive(Clone)]
pub(crate) struct StartStatus(Arc<Mutex<Shared>>);

/// Why a standby of an etcd cluster cannot provide a complete backup.
#[derive(Clone, PartialEq)]
pub(crate) struct StandbyFault {
    /// The check of `/readyz` that fails.
    pub check: &'static str,
    pub reason: String,
}

#[derive(Default)]
struct Shared {
    is_auto: bool,
    report: MemberReport,
    reason: Option<String>,
    standby_faults: Vec<StandbyFault>,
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

/// Logs why a member waits, when the reason changes and each minute.
#[derive(Default)]
pub(crate) struct WaitLog {
    reason: String,
    /// When the reason changed, and when it was last logged.
    times: Option<(Instant, Instant)>,
}

impl StartStatus {
    /// Until the directory has been read, the member counts as one that opens its data.
    pub fn new(flags: &StartFlags) -> Self {
        let StartFlags { name, urls, service, fixed_state, .. } = flags.clone();
        let report = MemberReport { name, urls, service, ..MemberReport::default() };
        Self(Arc::new(Mutex::new(Shared { is_auto: fixed_state.is_none(), report, ..Shared::default() })))
    }

    /// From now on, `systemctl status` shows why the member is not ready. `socket` is the value of `NOTIFY_SOCKET`.
    pub fn report_to_systemd(&self, socket: Option<String>) {
        let mut shared = self.0.lock();
        shared.notify_socket = socket;
        shared.show_in_systemd();
    }

    pub fn is_auto(&self) -> bool {
        self.0.lock().is_auto
    }

    /// Answers a request with this query.
    pub fn report(&self, query: Option<&str>) -> MemberReport {
        self.record_caller(query.and_then(callback_url_in).into_iter().collect());
        self.0.lock().report.clone()
    }

    pub fn publish(&self, report: MemberReport) {
        self.0.lock().report = report;
    }

    /// Why the member is not ready, as far as the start and the other members tell.
    pub fn reason(&self) -> Option<String> {
        self.0.lock().reason().map(str::to_owned)
    }

    pub fn standby_faults(&self) -> Vec<StandbyFault> {
        self.0.lock().standby_faults.clone()
    }

    pub fn set_standby_faults(&self, faults: Vec<StandbyFault>) {
        self.0.lock().standby_faults = faults;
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
        (shared.serves_clients, shared.reason, shared.revision) = (true, None, revision);
        shared.show_in_systemd();
    }

    /// Takes the present revision, and returns when it last rose. The replay of the log at the start does not count.
    pub fn record_revision(&self, revision: i64) -> Option<u64> {
        let mut shared = self.0.lock();
        if shared.serves_clients && shared.revision < revision {
            (shared.revision, shared.written_at) = (revision, Some(unix_millis()));
        }
        shared.written_at
    }

    /// Notes the peer URLs of a member that has tried to reach a member at this address.
    pub fn record_caller(&self, urls: Vec<String>) {
        add_caller_urls(&mut self.0.lock().callers, urls);
    }

    pub fn take_callers(&self) -> BTreeSet<String> {
        std::mem::take(&mut self.0.lock().callers)
    }
}

impl WaitLog {
    /// Returns how long the reason has been the same.
    pub fn log(&mut self, reason: &str) -> Duration {
        let now = Instant::now();
        let since = match self.times.filter(|_| self.reason == reason) {
            Some((since, logged)) if now < logged + REPEAT_AFTER => return now - since,
            Some((since, _)) => since,
            None => now,
        };
        tracing::warn!(reason, "waiting");
        (self.reason, self.times) = (reason.to_owned(), Some((since, now)));
        now - since
    }
}

/// The clock of this host, in milliseconds since 1970.
pub(crate) fn unix_millis() -> u64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0, |time| time.as_millis().try_into().unwrap_or(u64::MAX))
}
