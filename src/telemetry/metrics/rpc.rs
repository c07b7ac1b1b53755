//! The metrics of each RPC. A call looks them up once, by the RPC's path.
//!
//! The counters are not in the registry, which would copy and sort the labels of their thousand series at each scrape.
//! Their order and the text of their labels are fixed at startup instead.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use prometheus::{Histogram, HistogramOpts, HistogramVec, IntCounter, Registry};
use tonic::Code;

use super::text;
use crate::wire::RPCS;

/// Whether an RPC streams neither direction, only its responses, or both directions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RpcKind {
    Unary,
    ServerStream,
    BidiStream,
}

/// The number of gRPC's status codes, from OK to Unauthenticated.
const CODES: usize = 17;

/// The families of the RPC counters, sorted by name.
pub(super) const FAMILIES: [Family; 4] = [
    Family { name: "grpc_server_handled_total", help: "RPCs completed, by status code", count: None },
    Family {
        name: "grpc_server_msg_received_total",
        help: "Messages received",
        count: Some(|rpc| rpc.received),
    },
    Family { name: "grpc_server_msg_sent_total", help: "Messages sent", count: Some(|rpc| rpc.sent) },
    Family { name: "grpc_server_started_total", help: "RPCs started", count: Some(|rpc| rpc.started) },
];

/// The counters of one RPC.
pub struct Rpc {
    pub kind: RpcKind,
    pub started: IntCounter,
    pub received: IntCounter,
    pub sent: IntCounter,
    /// The numbers of completed calls, indexed by status code.
    handled: [AtomicU64; CODES],
    /// The labels that identify this RPC, in the text format and without braces.
    labels: String,
    seconds: Option<Histogram>,
}

/// The counts of one RPC on all threads.
#[derive(Default)]
pub(super) struct RpcTotal<'a> {
    labels: &'a str,
    started: u64,
    received: u64,
    sent: u64,
    handled: [u64; CODES],
}

/// One metric name, with a counter for each RPC.
pub(super) struct Family {
    pub name: &'static str,
    help: &'static str,
    /// Selects the count of an RPC. `None` for the family that has a series for each status code.
    count: Option<fn(&RpcTotal<'_>) -> u64>,
}

/// The counters of all RPCs.
pub struct RpcMetrics {
    rpcs: HashMap<String, Arc<Rpc>>,
    /// The RPCs in the order of their series: by method, and then by service.
    sorted: Vec<Arc<Rpc>>,
}

impl Rpc {
    fn new(service: &str, method: &str, kind: RpcKind, seconds: Option<&HistogramVec>) -> Self {
        // These counters are never registered, so their name is not exported.
        let counter = || IntCounter::new("rpc", "RPC").expect("a constant name");
        let type_name = type_name(kind);
        Self {
            kind,
            started: counter(),
            received: counter(),
            sent: counter(),
            handled: Default::default(),
            labels: format!(r#"grpc_method="{method}",grpc_service="{service}",grpc_type="{type_name}""#),
            seconds: seconds.map(|seconds| seconds.with_label_values(&[type_name, service, method])),
        }
    }

    /// Counts a completed call.
    pub fn ended(&self, code: Code, took: Duration) {
        let index = usize::try_from(i32::from(code)).unwrap_or(CODES).min(CODES - 1);
        self.handled[index].fetch_add(1, Ordering::Relaxed);
        if let Some(seconds) = &self.seconds {
            seconds.observe(took.as_secs_f64());
        }
    }
}

impl Family {
    /// Appends this family in the text format. As in etcd, it includes the series that are still zero.
    pub(super) fn write(&self, totals: &[RpcTotal<'_>], out: &mut String) {
        let Self { name, help, count } = *self;
        text::append(out, format_args!("# HELP {name} {help}\n# TYPE {name} counter\n"));
        if let Some(count) = count {
            for rpc in totals {
                out.extend([name, "{", rpc.labels, "} "]);
                text::append_count(out, count(rpc));
            }
            return;
        }
        let mut codes: [_; CODES] =
            std::array::from_fn(|index| (code_name(Code::from_i32(index as i32)), index));
        codes.sort_unstable();
        for (code, index) in codes {
            let start = format!(r#"{name}{{grpc_code="{code}","#);
            for rpc in totals {
                out.extend([start.as_str(), rpc.labels, "} "]);
                text::append_count(out, rpc.handled[index]);
            }
        }
    }
}

impl RpcMetrics {
    pub(super) fn new(registry: &Registry, extensive: bool) -> Self {
        let seconds = extensive.then(|| {
            let options = HistogramOpts::new("grpc_server_handling_seconds", "RPC handling latency");
            let labels = ["grpc_type", "grpc_service", "grpc_method"];
            let vector = HistogramVec::new(options, &labels).expect("constant names");
            registry.register(Box::new(vector.clone())).expect("each name is registered once");
            vector
        });
        let mut methods: Vec<_> = methods().collect();
        methods.sort_unstable_by_key(|(service, method, _)| (*method, *service));
        let (mut rpcs, mut sorted) = (HashMap::new(), Vec::new());
        for (service, method, kind) in methods {
            let rpc = Arc::new(Rpc::new(service, method, kind, seconds.as_ref()));
            rpcs.insert(format!("/{service}/{method}"), rpc.clone());
            sorted.push(rpc);
        }
        Self { rpcs, sorted }
    }

    /// Returns the sum of these counters and those of other threads, for each RPC in the order of the series.
    pub(super) fn totals<'a>(&self, others: impl Iterator<Item = &'a Self>) -> Vec<RpcTotal<'_>> {
        let mut totals: Vec<_> =
            self.sorted.iter().map(|rpc| RpcTotal { labels: &rpc.labels, ..RpcTotal::default() }).collect();
        self.add_to(&mut totals);
        others.for_each(|other| other.add_to(&mut totals));
        totals
    }

    fn add_to(&self, totals: &mut [RpcTotal<'_>]) {
        for (total, rpc) in totals.iter_mut().zip(&self.sorted) {
            total.started += rpc.started.get();
            total.received += rpc.received.get();
            total.sent += rpc.sent.get();
            for (total, handled) in total.handled.iter_mut().zip(&rpc.handled) {
                *total += handled.load(Ordering::Relaxed);
            }
        }
    }

    /// Returns the counters of the RPC with this path, or `None` if there is no such RPC.
    pub fn find(&self, path: &str) -> Option<Arc<Rpc>> {
        self.rpcs.get(path).cloned()
    }

    /// Returns whether a service with this name exists.
    pub fn has_service(&self, service: &str) -> bool {
        methods().any(|(name, _, _)| name == service)
    }
}

/// Returns the service, method and kind of every RPC that is defined in `proto/`.
fn methods() -> impl Iterator<Item = (&'static str, &'static str, RpcKind)> {
    let kind = |client_streams, server_streams| match (client_streams, server_streams) {
        (true, _) => RpcKind::BidiStream,
        (false, true) => RpcKind::ServerStream,
        (false, false) => RpcKind::Unary,
    };
    RPCS.iter().map(move |(service, method, client, server)| (*service, *method, kind(*client, *server)))
}

fn type_name(kind: RpcKind) -> &'static str {
    match kind {
        RpcKind::Unary => "unary",
        RpcKind::ServerStream => "server_stream",
        RpcKind::BidiStream => "bidi_stream",
    }
}

/// Returns the name that Go's gRPC library uses for a status code.
fn code_name(code: Code) -> &'static str {
    match code {
        Code::Ok => "OK",
        Code::Cancelled => "Canceled",
        Code::Unknown => "Unknown",
        Code::InvalidArgument => "InvalidArgument",
        Code::DeadlineExceeded => "DeadlineExceeded",
        Code::NotFound => "NotFound",
        Code::AlreadyExists => "AlreadyExists",
        Code::PermissionDenied => "PermissionDenied",
        Code::ResourceExhausted => "ResourceExhausted",
        Code::FailedPrecondition => "FailedPrecondition",
        Code::Aborted => "Aborted",
        Code::OutOfRange => "OutOfRange",
        Code::Unimplemented => "Unimplemented",
        Code::Internal => "Internal",
        Code::Unavailable => "Unavailable",
        Code::DataLoss => "DataLoss",
        Code::Unauthenticated => "Unauthenticated",
    }
}
