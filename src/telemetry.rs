//! The metrics and log lines of a running server.

pub(crate) mod load;
pub mod logging;
pub mod metrics;
