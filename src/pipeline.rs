//! The four stages of a write: `consensus`, then `apply`, then `persist` and `watch`. The data that they operate on is
//! defined in `state`.

pub mod apply;
pub mod consensus;
pub mod persist;
pub mod watch;
