//! Background jobs. Most of them only make proposals, as a client would: they revoke expired leases, compact, and
//! promote a learner. The others watch for a missing leader and maintain tokens. No job owns any state of the cluster.

pub mod auto_compact;
pub mod leader;
pub mod leases;
pub mod promote;
pub mod tokens;
