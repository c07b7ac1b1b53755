//! Background jobs of a running member. Some only make proposals, as a client would: they revoke expired leases,
//! compact, and promote a learner. The others monitor the leader, the quota and usage, and maintain authentication
//! tokens. No job owns any replicated state.

pub mod auto_compact;
pub mod leader;
pub mod leases;
pub mod promote;
pub(crate) mod quota;
pub(crate) mod stalled_loop;
pub mod tokens;
pub(crate) mod usage;
