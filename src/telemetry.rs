//! The metrics and log lines of a running server.

pub mod logging;
pub mod metrics;
