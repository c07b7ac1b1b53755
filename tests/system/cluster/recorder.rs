//! Records the history of a test run: the requests and responses of all clients, with timestamps from one clock.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use decklog::internal::wire::etcdserverpb as pb;
use parking_lot::Mutex;
use tonic::{Code, Status};

use crate::checker::history::{History, Operation, Outcome, Request, Response, Watcher};

/// The time limit of a request.
pub const TIMEOUT: Duration = Duration::from_secs(3);
/// The errors of requests that certainly had no effect.
const WITHOUT_EFFECT: [&str; 6] = [
    "tcp connect error",
    "there is no connection available",
    "etcdserver: too many requests",
    "etcdserver: mvcc: database space exceeded",
    "etcdserver: requested lease not found",
    "etcdserver: rpc not supported for learner",
];
/// The errors of requests that may have had an effect.
const EFFECT_UNKNOWN: [&str; 5] = [
    "etcdserver: leader changed",
    "etcdserver: server stopped",
    "etcdserver: request timed out",
    "etcdserver: request timed out, possibly due to previous leader failure",
    "etcdserver: request timed out, possibly due to connection lost",
];

pub struct Recorder {
    started: Instant,
    history: Mutex<History>,
    failures: Mutex<BTreeMap<String, u64>>,
    /// The number of acknowledged writes, by member.
    writes: Vec<AtomicU64>,
    /// The highest acknowledged revision.
    acknowledged: AtomicI64,
    is_stopped: AtomicBool,
    /// Whether any members run etcd, which passes many internal errors through to clients. Errors that do not come from
    /// Decklog are then tolerated.
    pub has_etcd: AtomicBool,
}

/// A client, and the member that it calls.
#[derive(Clone, Copy, Debug)]
pub struct Caller {
    pub client: u64,
    pub member: usize,
}

/// A gRPC response that can be recorded in a history.
pub trait RecordableResponse {
    fn header(&self) -> Option<&pb::ResponseHeader>;
    fn response(&self) -> Response;
}

macro_rules! impl_recordable {
    ($($answer:ident),*) => {
        $(impl RecordableResponse for pb::$answer {
            fn header(&self) -> Option<&pb::ResponseHeader> {
                self.header.as_ref()
            }

            fn response(&self) -> Response {
                self.into()
            }
        })*
    };
}

impl_recordable!(
    PutResponse,
    DeleteRangeResponse,
    RangeResponse,
    TxnResponse,
    LeaseGrantResponse,
    LeaseKeepAliveResponse
);

impl RecordableResponse for pb::LeaseRevokeResponse {
    fn header(&self) -> Option<&pb::ResponseHeader> {
        self.header.as_ref()
    }

    fn response(&self) -> Response {
        Response::LeaseRevoke
    }
}

impl Recorder {
    pub fn new(members: usize) -> Self {
        Self {
            started: Instant::now(),
            history: Mutex::default(),
            failures: Mutex::default(),
            writes: (0..members).map(|_| AtomicU64::new(0)).collect(),
            acknowledged: AtomicI64::new(1),
            is_stopped: AtomicBool::new(false),
            has_etcd: AtomicBool::new(false),
        }
    }

    pub fn now_ns(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_nanos()).expect("a run takes less than centuries")
    }

    /// Whether clients must stop.
    pub fn is_stopped(&self) -> bool {
        self.is_stopped.load(Ordering::Relaxed)
    }

    pub fn stop(&self) {
        self.is_stopped.store(true, Ordering::Relaxed);
    }

    pub fn members(&self) -> usize {
        self.writes.len()
    }

    /// The number of writes that a member has acknowledged.
    pub fn writes_at(&self, member: usize) -> u64 {
        self.writes[member].load(Ordering::Relaxed)
    }

    /// The number of writes that all members have acknowledged.
    pub fn writes(&self) -> u64 {
        self.writes.iter().map(|writes| writes.load(Ordering::Relaxed)).sum()
    }

    /// The highest acknowledged revision.
    pub fn acknowledged(&self) -> i64 {
        self.acknowledged.load(Ordering::Relaxed)
    }

    /// Records a request and its result. Panics on an error that no fault explains.
    pub async fn record<A: RecordableResponse>(
        &self,
        caller: Caller,
        request: Request,
        response: impl Future<Output = Result<tonic::Response<A>, Status>>,
    ) -> Result<A, Status> {
        let start_ns = self.now_ns();
        let result = match tokio::time::timeout(TIMEOUT, response).await {
            Ok(response) => response.map(tonic::Response::into_inner),
            Err(_elapsed) => Err(Status::cancelled("the client gave up")),
        };
        let end_ns = self.now_ns();
        let outcome = match &result {
            Ok(response) => self.record_response(caller, &request, response),
            Err(status) => self.record_failure(status),
        };
        let Caller { client, member } = caller;
        let operation = Operation { client, member: member as u64, start_ns, end_ns, request, outcome };
        self.history.lock().operations.push(operation);
        result
    }

    fn record_response(
        &self,
        caller: Caller,
        request: &Request,
        response: &impl RecordableResponse,
    ) -> Outcome {
        let revision = response.header().expect("the response has a header").revision;
        if !matches!(request, Request::Range(_)) {
            self.acknowledged.fetch_max(revision, Ordering::Relaxed);
            self.writes[caller.member].fetch_add(1, Ordering::Relaxed);
        }
        Outcome::Ok { revision, response: response.response() }
    }

    fn record_failure(&self, status: &Status) -> Outcome {
        let has_no_effect = WITHOUT_EFFECT.contains(&status.message());
        let may_be_etcd_error =
            self.has_etcd.load(Ordering::Relaxed) && !status.message().starts_with("decklog: ");
        assert!(has_no_effect || may_be_etcd_error || is_expected(status), "unexpected error: {status}");
        *self.failures.lock().entry(status.message().to_owned()).or_default() += 1;
        if has_no_effect { Outcome::Failed } else { Outcome::Unknown }
    }

    pub fn add_watcher(&self, watcher: Watcher) {
        self.history.lock().watchers.push(watcher);
    }

    pub fn take_history(&self) -> History {
        std::mem::take(&mut *self.history.lock())
    }
}

impl fmt::Display for Recorder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let history = self.history.lock();
        let succeeded = |operation: &&Operation| matches!(operation.outcome, Outcome::Ok { .. });
        let succeeded = history.operations.iter().filter(succeeded).count();
        write!(
            f,
            "{} operations, {succeeded} answered; revision {}; failed: {:?}",
            history.operations.len(),
            self.acknowledged(),
            self.failures.lock()
        )
    }
}

/// Whether a fault of the cluster can cause this error.
pub fn is_expected(status: &Status) -> bool {
    let text = status.message();
    if text.starts_with("etcdserver: ") {
        return EFFECT_UNKNOWN.contains(&text) || text == "etcdserver: rpc not supported for learner";
    }
    // Transport errors are expected. Decklog's own errors, which start with "decklog: ", are not.
    let is_connection_error = matches!(status.code(), Code::Unavailable | Code::Cancelled)
        || ["transport error", "h2 protocol error"].iter().any(|fault| text.contains(fault));
    is_connection_error && !text.starts_with("decklog: ")
}

#[test]
fn only_errors_caused_by_faults_are_expected() {
    let expected = [
        Status::unavailable("etcdserver: leader changed"),
        Status::unavailable("error trying to connect"),
        Status::unknown("h2 protocol error: error reading a body from connection"),
        Status::cancelled("the client gave up"),
    ];
    let unexpected = [
        Status::unavailable("etcdserver: unhealthy cluster"),
        Status::unavailable("etcdserver: request timed out, waiting for the applied index took too long"),
        Status::cancelled("etcdserver: watch canceled"),
        Status::deadline_exceeded("etcdserver: context deadline exceeded"),
        Status::unavailable("decklog: a fault of its own"),
        Status::unknown("decklog: a read failed"),
    ];
    assert!(expected.iter().all(is_expected) && !unexpected.iter().any(is_expected));
}

#[tokio::test]
async fn a_request_is_repeated_after_a_leader_change() {
    let mut attempts = 0;
    let response = crate::cluster::members::retry_until_ok(async || {
        attempts += 1;
        if attempts == 3 { Ok(attempts) } else { Err(Status::unavailable("etcdserver: leader changed")) }
    });
    assert_eq!(response.await, 3);
}
