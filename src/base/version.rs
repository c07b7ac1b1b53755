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
pub const RELEASE: u32 = RELEASE_OF_SIZE;
/// The release that added users and downgrades.
pub(crate) const RELEASE_OF_USERS: u32 = 1;
/// The release that added mixed clusters, and entries in etcd's form.
pub(crate) const RELEASE_OF_MIXING: u32 = 2;
/// The release that added the wanted size of a cluster.
pub(crate) const RELEASE_OF_SIZE: u32 = 3;

/// The versions of etcd that mixed clusters were tested with: minor version, oldest patch that may mix, tested release.
/// The gate runs the oldest patch of 3.5, too. Earlier ones drop a deletion at the revision of a compaction.
const MIXABLE_VERSIONS: [(u64, u64, &str); 3] = [(5, 16, "3.5.30"), (6, 0, "3.6.14"), (7, 0, ETCD_VERSION)];

/// The minor version and the patch in "3.6" or "3.6.14".
pub(crate) fn minor_and_patch(version: &str) -> Option<(u64, u64)> {
    let rest = version.strip_prefix("3.")?;
    let (minor, patch) = rest.split_once('.').unwrap_or((rest, "0"));
    Some((minor.parse().ok()?, patch.parse().ok()?))
}

/// The cluster version of etcd 3.4 to 3.7: "3.6.0" for "3.6" or "3.6.14".
pub(crate) fn etcd_cluster_version(version: &str) -> Option<String> {
    minor_and_patch(version)
        .filter(|(minor, _)| (4..=7).contains(minor))
        .map(|(minor, _)| format!("3.{minor}.0"))
}

/// The server version that a member reports. In a mixed cluster it is that of the cluster, because etcd's leader derives
/// the cluster version from these reports.
pub(crate) fn reported_version(mixed: Option<&str>) -> &str {
    let Some(cluster) = mixed.filter(|cluster| etcd_cluster_version(cluster).is_some()) else {
        return ETCD_VERSION;
    };
    let tested = MIXABLE_VERSIONS.iter().find(|(minor, ..)| Some((*minor, 0)) == minor_and_patch(cluster));
    tested.map_or(cluster, |(.., tested)| tested)
}

/// Whether a range with `keys_only` returns the leases of its keys. etcd does so before 3.7, and all members of a mixed
/// cluster should answer alike.
pub(crate) fn keys_only_has_leases(mixed: Option<&str>) -> bool {
    minor_and_patch(reported_version(mixed)).is_some_and(|(minor, _)| minor < 7)
}

/// The oldest etcd that may be a member of a mixed cluster with this cluster version, such as "3.5.16".
pub(crate) fn oldest_mixing_etcd(cluster: &str) -> Option<String> {
    let (minor, _) = minor_and_patch(cluster)?;
    MIXABLE_VERSIONS
        .iter()
        .find(|(known, ..)| *known == minor)
        .map(|(_, oldest, _)| format!("3.{minor}.{oldest}"))
}

/// Why etcd of this version is not offered as a member of a mixed cluster with that cluster version.
pub(crate) fn etcd_cannot_mix(version: &str, cluster: Option<&str>) -> Option<String> {
    let is_tested = |(minor, patch)| {
        MIXABLE_VERSIONS.iter().any(|(known, oldest, _)| minor == *known && patch >= *oldest)
    };
    if !minor_and_patch(version).is_some_and(is_tested) {
        return Some("only etcd 3.5.16 to 3.7 is tested".to_owned());
    }
    let cluster = cluster.and_then(etcd_cluster_version)?;
    (etcd_cluster_version(version)? != cluster).then(|| format!("the cluster has version {cluster}"))
}
