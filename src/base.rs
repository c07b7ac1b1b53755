//! Small parts that every module may use.

pub mod ids;
pub mod inbox;
pub mod reply_queue;
pub mod version;
pub mod yielding;
