//! The metrics of each RPC. A call looks them up once, by the RPC's path.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use prometheus::{Histogram, HistogramOpts, HistogramVec, IntCounter, IntCounterVec, Opts, Registry};
use tonic::Code;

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

/// The counters of one RPC.
pub struct Rpc {
    pub kind: RpcKind,
    pub started: IntCounter,
    pub received: IntCounter,
    pub sent: IntCounter,
    /// The counters of completed calls, indexed by status code. Each is created on first use, because most codes never
    /// occur.
    handled: [OnceLock<IntCounter>; CODES],
    all_handled: IntCounterVec,
    labels: [&'static str; 3],
    seconds: Option<Histogram>,
}

impl Rpc {
    /// Counts a completed call.
    pub fn ended(&self, code: Code, took: Duration) {
        let index = usize::try_from(i32::from(code)).unwrap_or(CODES).min(CODES - 1);
        self.handled(index).inc();
        if let Some(seconds) = &self.seconds {
            seconds.observe(took.as_secs_f64());
        }
    }

    fn handled(&self, index: usize) -> &IntCounter {
        self.handled[index].get_or_init(|| {
            let code = Code::from_i32(i32::try_from(index).unwrap_or_default());
            let [kind, service, method] = self.labels;
            self.all_handled.with_label_values(&[kind, service, method, code_name(code)])
        })
    }
}

/// The counters of all RPCs, by path.
pub struct RpcMetrics {
    rpcs: HashMap<String, Arc<Rpc>>,
}

impl RpcMetrics {
    pub(super) fn new(registry: &Registry, extensive: bool) -> Self {
        let vectors = Vectors::new(registry, extensive);
        let mut rpcs = HashMap::new();
        for (service, method, kind) in methods() {
            rpcs.insert(format!("/{service}/{method}"), Arc::new(vectors.rpc(service, method, kind)));
        }
        Self { rpcs }
    }

    /// Creates the counters for all status codes, so that they are exported even while they are zero, as in etcd.
    pub(super) fn show_all(&self) {
        for rpc in self.rpcs.values() {
            for index in 0..CODES {
                rpc.handled(index);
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

struct Vectors {
    started: IntCounterVec,
    handled: IntCounterVec,
    received: IntCounterVec,
    sent: IntCounterVec,
    seconds: Option<HistogramVec>,
}

impl Vectors {
    fn new(registry: &Registry, extensive: bool) -> Self {
        let labels = ["grpc_type", "grpc_service", "grpc_method"];
        let counter = |name: &str, help: &str, labels: &[&str]| {
            let vector = IntCounterVec::new(Opts::new(name, help), labels).expect("constant names");
            registry.register(Box::new(vector.clone())).expect("each name is registered once");
            vector
        };
        let with_code = ["grpc_type", "grpc_service", "grpc_method", "grpc_code"];
        let seconds = extensive.then(|| {
            let options = HistogramOpts::new("grpc_server_handling_seconds", "RPC handling latency");
            let vector = HistogramVec::new(options, &labels).expect("constant names");
            registry.register(Box::new(vector.clone())).expect("each name is registered once");
            vector
        });
        Self {
            started: counter("grpc_server_started_total", "RPCs started", &labels),
            handled: counter("grpc_server_handled_total", "RPCs completed, by status code", &with_code),
            received: counter("grpc_server_msg_received_total", "Messages received", &labels),
            sent: counter("grpc_server_msg_sent_total", "Messages sent", &labels),
            seconds,
        }
    }

    fn rpc(&self, service: &'static str, method: &'static str, kind: RpcKind) -> Rpc {
        let labels = [type_name(kind), service, method];
        Rpc {
            kind,
            started: self.started.with_label_values(&labels),
            received: self.received.with_label_values(&labels),
            sent: self.sent.with_label_values(&labels),
            handled: std::array::from_fn(|_| OnceLock::new()),
            all_handled: self.handled.clone(),
            labels,
            seconds: self.seconds.as_ref().map(|seconds| seconds.with_label_values(&labels)),
        }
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
