//! The versions that the server reports. Clients decide by etcd's version which features they may use.

/// The version of etcd whose behaviour this server has.
pub const ETCD_VERSION: &str = "3.7.1";
/// The version of the cluster, and of the stored data in etcd's sense.
pub const CLUSTER_VERSION: &str = "3.7.0";
/// The only one that a cluster can be downgraded to.
pub const DOWNGRADE_VERSION: &str = "3.6.0";
/// The version of Decklog.
pub const DECKLOG_VERSION: &str = env!("CARGO_PKG_VERSION");
/// Increased when the log or the store gets something that earlier releases do not know.
/// Members exchange this number. The first releases send none, which counts as 0.
pub const RELEASE: u32 = RELEASE_OF_MIXING;
/// The release that added users and downgrades.
pub(crate) const RELEASE_OF_USERS: u32 = 1;
/// The release that added mixed clusters, and entries in etcd's form.
pub(crate) const RELEASE_OF_MIXING: u32 = 2;
