//! The versions that the server reports. Clients use the reported etcd version to decide which features are available.

/// The etcd version whose behaviour this server implements.
pub const ETCD_VERSION: &str = "3.7.1";
/// The reported cluster version, which is also etcd's "storage version".
pub const CLUSTER_VERSION: &str = "3.7.0";
/// The only cluster version that a downgrade may target.
pub const DOWNGRADE_VERSION: &str = "3.6.0";
/// The version of Decklog.
pub const DECKLOG_VERSION: &str = env!("CARGO_PKG_VERSION");
/// The compatibility level of this release. It is increased whenever the WAL or the store can contain something that
/// earlier releases do not understand. Members exchange this number.
pub const RELEASE: u32 = RELEASE_OF_SIZE;
/// The lowest compatibility level of a peer. It equals `RELEASE`, so every peer can apply every entry. A release that
/// raises `RELEASE` must not propose its new kind of entry until all members have sent the new level.
pub(crate) const OLDEST_PEER_RELEASE: u32 = RELEASE_OF_SIZE;
/// The compatibility level of the release that added users and downgrades.
pub(crate) const RELEASE_OF_USERS: u32 = 1;
/// The compatibility level of the release that added clusters of both etcd and Decklog members, and raft entries in
/// etcd's format.
pub(crate) const RELEASE_OF_MIXING: u32 = 2;
/// The compatibility level of the release that added the desired cluster size, which `decklog resize` sets.
pub(crate) const RELEASE_OF_SIZE: u32 = 3;

/// The etcd versions that were tested in one cluster with Decklog members, as (minor version, oldest allowed patch,
/// tested release). CI also tests the oldest allowed patch of 3.5. Earlier patches drop a deletion that happened
/// exactly at the compaction revision.
const MIXABLE_VERSIONS: [(u64, u64, &str); 3] = [(5, 16, "3.5.30"), (6, 0, "3.6.14"), (7, 0, ETCD_VERSION)];

/// Parses the minor and patch numbers of a version such as "3.6" or "3.6.14". A missing patch counts as 0.
pub(crate) fn minor_and_patch(version: &str) -> Option<(u64, u64)> {
    let rest = version.strip_prefix("3.")?;
    let (minor, patch) = rest.split_once('.').unwrap_or((rest, "0"));
    Some((minor.parse().ok()?, patch.parse().ok()?))
}

/// Returns the cluster version for etcd 3.4 to 3.7, such as "3.6.0" for "3.6" or "3.6.14".
pub(crate) fn etcd_cluster_version(version: &str) -> Option<String> {
    minor_and_patch(version)
        .filter(|(minor, _)| (4..=7).contains(minor))
        .map(|(minor, _)| format!("3.{minor}.0"))
}

/// Returns the server version that this member reports. `mixed` is the cluster version if the cluster has both etcd and
/// Decklog members. The result then matches that version, because an etcd leader derives the cluster version from the
/// members' reports.
pub(crate) fn reported_version(mixed: Option<&str>) -> &str {
    let Some(cluster) = mixed.filter(|cluster| etcd_cluster_version(cluster).is_some()) else {
        return ETCD_VERSION;
    };
    let tested = MIXABLE_VERSIONS.iter().find(|(minor, ..)| Some((*minor, 0)) == minor_and_patch(cluster));
    tested.map_or(cluster, |(.., tested)| tested)
}

/// Returns whether a range with `keys_only` includes the leases of its keys. etcd includes them before 3.7, and all
/// members should respond alike. `mixed` is the cluster version if the cluster has both etcd and Decklog members.
pub(crate) fn keys_only_has_leases(mixed: Option<&str>) -> bool {
    minor_and_patch(reported_version(mixed)).is_some_and(|(minor, _)| minor < 7)
}

/// Returns the oldest etcd release, such as "3.5.16", that may share a cluster with Decklog members at this cluster
/// version.
pub(crate) fn oldest_mixing_etcd(cluster: &str) -> Option<String> {
    let (minor, _) = minor_and_patch(cluster)?;
    MIXABLE_VERSIONS
        .iter()
        .find(|(known, ..)| *known == minor)
        .map(|(_, oldest, _)| format!("3.{minor}.{oldest}"))
}

/// Returns why etcd `version` cannot share a cluster with Decklog members at the cluster version `cluster`, or `None`
/// if it can.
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
