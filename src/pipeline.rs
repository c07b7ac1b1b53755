//! The four stages of a write: `consensus`, `apply`, then `persist` and `watch`. `state` has their data.

pub mod apply;
pub mod consensus;
pub mod persist;
pub mod watch;
