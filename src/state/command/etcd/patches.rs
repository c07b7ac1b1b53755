//! The rules for applying an entry that etcd has changed within a minor version, by the history of its source.

/// A release of etcd 3.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct EtcdPatch {
    pub minor: u32,
    pub patch: u32,
}

const OLDEST_MINOR: u32 = 4;
const NEWEST_MINOR: u32 = 7;

impl EtcdPatch {
    /// The oldest and the newest release that a cluster of this version may run. Each rule has changed only once, so
    /// these two show whether any releases differ.
    pub fn bounds(cluster_version: &str) -> [Self; 2] {
        let minor = cluster_version.split('.').nth(1).and_then(|minor| minor.parse().ok());
        let minor = minor.filter(|minor| *minor >= OLDEST_MINOR);
        [
            Self { minor: minor.unwrap_or(OLDEST_MINOR), patch: 0 },
            Self { minor: minor.unwrap_or(NEWEST_MINOR), patch: u32::MAX },
        ]
    }

    /// A permission for an empty range is refused.
    pub fn refuses_empty_permissions(self) -> bool {
        self.is_at_least([25, 8, 0, 0])
    }

    /// An administrator may revoke any lease, also with an old token.
    pub fn lets_admins_revoke_any_lease(self) -> bool {
        self.is_at_least([27, 10, 0, 0])
    }

    /// The operations in a nested transaction need permissions.
    pub fn checks_nested_permissions(self) -> bool {
        self.is_at_least([42, 28, 9, 0])
    }

    /// In a transaction, a put needs permissions for its previous pair and for its lease.
    pub fn fully_checks_txn_puts(self) -> bool {
        self.is_at_least([44, 30, 11, 0])
    }

    /// NOSPACE also refuses a put in a nested transaction.
    pub fn counts_nested_puts(self) -> bool {
        self.is_at_least([u32::MAX, 33, 14, 1]) && self.minor > OLDEST_MINOR
    }

    /// The newest alarm replaces all other checks, even those of permissions. The end of an alarm restores only the
    /// permissions. Both last until the next start.
    pub fn enforces_one_alarm(self) -> bool {
        self.minor < 6
    }

    /// `--max-learners` exists.
    pub fn has_max_learners(self) -> bool {
        self.minor >= 6
    }

    /// `first` has the first patch with a rule, for each minor version.
    fn is_at_least(self, first_patches: [u32; 4]) -> bool {
        first_patches
            .get(self.minor.saturating_sub(OLDEST_MINOR) as usize)
            .is_none_or(|first_patches| self.patch >= *first_patches)
    }
}
