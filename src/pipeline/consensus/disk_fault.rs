//! The disk faults that make a member avoid leadership, with their descriptions for log output, `/readyz` and metrics.
//! A failed write or fsync is not listed, because it terminates the process.

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum DiskFault {
    #[error("the disk holding the store has no space")]
    StoreFull,
    #[error("the disk holding the store is stalled")]
    StoreStalled,
    #[error("the disk holding the store is much slower than another member's")]
    StoreSlow,
    #[error("the disk holding the WAL has no space")]
    WalFull,
    #[error("the disk holding the WAL cannot create new files")]
    WalFailing,
    #[error("the disk holding the WAL is stalled")]
    WalStalled,
    #[error("the disk holding the WAL is much slower than another member's")]
    WalSlow,
}

impl DiskFault {
    pub const ALL: [Self; 7] = [
        Self::StoreFull,
        Self::StoreStalled,
        Self::StoreSlow,
        Self::WalFull,
        Self::WalFailing,
        Self::WalStalled,
        Self::WalSlow,
    ];

    /// Returns the metric labels: the affected disk, and the kind of fault.
    pub fn labels(self) -> [&'static str; 2] {
        match self {
            Self::StoreFull => ["store", "full"],
            Self::StoreStalled => ["store", "hanging"],
            Self::StoreSlow => ["store", "slow"],
            Self::WalFull => ["log", "full"],
            Self::WalFailing => ["log", "failing"],
            Self::WalStalled => ["log", "hanging"],
            Self::WalSlow => ["log", "slow"],
        }
    }

    /// Checks whether a leader with this fault would block its cluster's writes, rather than only slow them.
    pub fn stops_writes(self) -> bool {
        !matches!(self, Self::StoreSlow | Self::WalSlow)
    }
}
