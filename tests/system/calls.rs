//! Tests the lifecycle of a gRPC call: compression, deadlines, cancellation by the client, and metrics.

mod compressed;
mod deadlines;
mod metrics;
pub mod raw_client;
