//! Coordination between members: peer connections, discovery and startup, corruption checks, the backup writer,
//! background jobs, and the requests that only the leader can handle.

pub mod background;
pub(crate) mod backup_writer;
pub(crate) mod corruption;
pub mod discovery;
pub mod leader;
pub mod peers;
pub(crate) mod start;
