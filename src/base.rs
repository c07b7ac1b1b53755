//! The lowest layer: small utilities that every other module may use.

pub(crate) mod budget;
pub(crate) mod capacity;
pub(crate) mod clock;
pub(crate) mod descriptors;
pub(crate) mod etcd_url;
pub(crate) mod go_syntax;
pub mod ids;
pub(crate) mod inbox;
pub(crate) mod long_work;
pub(crate) mod memory;
pub(crate) mod prefix;
pub(crate) mod prefix_quota;
pub(crate) mod recent_checksums;
pub(crate) mod recent_warnings;
pub mod reply_queue;
pub(crate) mod system;
pub(crate) mod systemd;
pub(crate) mod ticks;
pub mod version;
pub(crate) mod whole_file;
pub mod yielding;
