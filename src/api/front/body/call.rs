//! The metrics of one call. Each call is counted once, however it ends: answered, refused, timed out, or cancelled by
//! its client.

use std::sync::Arc;
use std::time::Instant;

use tonic::Code;

use crate::api::front::in_flight::InFlightGuard;
use crate::base::budget::Permit;
use crate::telemetry::metrics::{Metrics, Rpc, RpcKind};

/// An open call. It is counted when this is dropped.
pub struct Call {
    pub metrics: Metrics,
    pub rpc: Arc<Rpc>,
    pub began: Instant,
    /// The gRPC code under which the call is counted.
    code: Code,
    /// Held while the call is open.
    _guard: InFlightGuard,
    permit: Option<Permit>,
}

impl Call {
    pub fn begin(metrics: Metrics, rpc: Arc<Rpc>, guard: InFlightGuard) -> Self {
        rpc.started.inc();
        // A client may cancel a stream at any time. A unary call that its client cancels has failed. etcd counts it
        // under this code, which the usual alerts include.
        let code = if rpc.kind == RpcKind::Unary { Code::Unknown } else { Code::Cancelled };
        Self { metrics, rpc, began: Instant::now(), code, _guard: guard, permit: None }
    }

    /// Keeps the memory of the call while it is open.
    pub(crate) fn hold_permit(&mut self, permit: Permit) {
        self.permit = Some(permit);
    }

    /// Notes that the answer begins. If the client leaves from now on, the call counts as cancelled.
    pub fn is_answered(&mut self) {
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
