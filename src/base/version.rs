//! The versions that the server reports. Clients decide by etcd's version which features they may use.

/// The version of etcd whose behaviour this server has.
pub const ETCD_VERSION: &str = "3.7.1";
/// The version of the cluster, and of the stored data in etcd's sense.
pub const CLUSTER_VERSION: &str = "3.7.0";
/// The only one that a cluster can be downgraded to.
pub const DOWNGRADE_VERSION: &str = "3.6.0";
/// The version of Decklog.
pub const DECKLOG_VERSION: &str = env!("CARGO_PKG_VERSION");
/// Increased when the log or the store gets something that earlier releases do not know. Release 1 added downgrades.
/// Members exchange this number. The first releases send none, which counts as 0.
pub const RELEASE: u32 = 1;
