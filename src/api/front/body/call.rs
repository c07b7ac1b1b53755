//! Records the metrics of one gRPC call. Each call is counted exactly once, whether it completes, is rejected, times
//! out, or is cancelled by its client.

use std::sync::Arc;
use std::time::Instant;

use tonic::Code;

use crate::api::front::in_flight::InFlightGuard;
use crate::base::budget::Permit;
use crate::telemetry::metrics::{Metrics, Rpc, RpcKind};

/// An open gRPC call. Dropping it records the call's status code and duration in the metrics.
pub struct Call {
    pub metrics: Metrics,
    pub rpc: Arc<Rpc>,
    pub began: Instant,
    /// The gRPC status code under which the call is counted in the metrics.
    code: Code,
    /// Counts the call as in flight, so that a graceful shutdown waits for it. Long-lived calls such as Watch are not
    /// counted.
    _guard: InFlightGuard,
    permit: Option<Permit>,
}

impl Call {
    pub fn begin(metrics: Metrics, rpc: Arc<Rpc>, guard: InFlightGuard) -> Self {
        rpc.started.inc();
        // Choose the code to count if the client cancels the call. Cancelling a stream is normal, but a cancelled unary
        // call has failed. etcd counts the latter as `Unknown`, which the usual alerts include.
        let code = if rpc.kind == RpcKind::Unary { Code::Unknown } else { Code::Cancelled };
        Self { metrics, rpc, began: Instant::now(), code, _guard: guard, permit: None }
    }

    /// Holds the call's memory permit until the call ends.
    pub(crate) fn hold_permit(&mut self, permit: Permit) {
        self.permit = Some(permit);
    }

    /// Records that the response has started. If the client disconnects from now on, the call counts as cancelled.
    pub fn response_started(&mut self) {
        self.code = Code::Cancelled;
    }

    pub fn ended_with(mut self, code: Code) {
        self.code = code;
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        self.rpc.ended(self.code, self.began.elapsed());
    }
}
