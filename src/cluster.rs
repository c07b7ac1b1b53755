//! The work among members: their links, their first meeting, and the duties of the leader.

pub mod background;
pub(crate) mod backup_writer;
pub(crate) mod corruption;
pub mod discovery;
pub mod leader;
pub mod peers;
pub(crate) mod start;
