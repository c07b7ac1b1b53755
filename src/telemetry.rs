//! What operators see of a running server.

pub mod logging;
pub mod metrics;
