//! The observability of a running server: metrics, log output, traces and the audit log.

pub(crate) mod audit;
pub(crate) mod load;
pub mod logging;
pub mod metrics;
pub(crate) mod phases;
pub(crate) mod slow_calls;
pub(crate) mod subject;
pub(crate) mod traces;
