//! Background jobs. Most of them only make proposals, as a client would: they revoke expired leases, compact, and
//! promote a learner. The others watch leader, quota and usage, and maintain tokens. No job owns any state of the cluster.

pub mod auto_compact;
pub mod leader;
pub mod leases;
pub mod promote;
pub(crate) mod quota;
pub(crate) mod stalled_loop;
pub mod tokens;
pub(crate) mod usage;
