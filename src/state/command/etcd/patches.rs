//! The differences between etcd's versions in how they apply an entry, many of them between patch versions. They are
//! taken from etcd's source history.

/// An exact etcd version, `3.minor.patch`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct EtcdPatch {
    pub minor: u32,
    pub patch: u32,
}

const OLDEST_MINOR: u32 = 4;
const NEWEST_MINOR: u32 = 7;

impl EtcdPatch {
    /// Returns the oldest and the newest etcd version that a cluster with this cluster version may run. Each of etcd's
    /// rules for applying entries has changed only once, so comparing these two shows whether any versions in between
    /// differ.
    pub fn bounds(cluster_version: &str) -> [Self; 2] {
        let minor = cluster_version.split('.').nth(1).and_then(|minor| minor.parse().ok());
        let minor = minor.filter(|minor| *minor >= OLDEST_MINOR);
        [
            Self { minor: minor.unwrap_or(OLDEST_MINOR), patch: 0 },
            Self { minor: minor.unwrap_or(NEWEST_MINOR), patch: u32::MAX },
        ]
    }

    /// Returns whether this etcd version refuses to grant a permission for an empty range.
    pub fn refuses_empty_permissions(self) -> bool {
        self.is_at_least([25, 8, 0, 0])
    }

    /// Returns whether this etcd version lets an administrator revoke any lease, even with an outdated token.
    pub fn lets_admins_revoke_any_lease(self) -> bool {
        self.is_at_least([27, 10, 0, 0])
    }

    /// Returns whether this etcd version checks permissions for the operations in nested transactions.
    pub fn checks_nested_permissions(self) -> bool {
        self.is_at_least([42, 28, 9, 0])
    }

    /// Returns whether this etcd version checks the permissions for `prev_kv` and for the lease of a put in a
    /// transaction.
    pub fn fully_checks_txn_puts(self) -> bool {
        self.is_at_least([44, 30, 11, 0])
    }

    /// Returns whether this etcd version's NOSPACE alarm also rejects a put in a nested transaction.
    pub fn counts_nested_puts(self) -> bool {
        self.is_at_least([u32::MAX, 33, 14, 1]) && self.minor > OLDEST_MINOR
    }

    /// Returns whether this etcd version enforces only the most recently raised alarm. Raising an alarm then disables
    /// the check for the other alarm, and even the permission checks. Clearing an alarm restores only the permission
    /// checks. Both effects last until etcd restarts.
    pub fn enforces_one_alarm(self) -> bool {
        self.minor < 6
    }

    /// Returns whether this etcd version has the `--max-learners` flag.
    pub fn has_max_learners(self) -> bool {
        self.minor >= 6
    }

    /// Checks whether this etcd version includes a change in behaviour. `first_patches` lists the first patch version
    /// with that change for etcd 3.4, 3.5, 3.6 and 3.7. Later minor versions always include it.
    fn is_at_least(self, first_patches: [u32; 4]) -> bool {
        first_patches
            .get(self.minor.saturating_sub(OLDEST_MINOR) as usize)
            .is_none_or(|first_patches| self.patch >= *first_patches)
    }
}
