//! The faults of a disk that make a member unfit to lead, with their names for the log, `/readyz` and the metrics.
//! A failed write or sync is not among them, because it ends the process.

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

    /// The disk and the cause.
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

    /// Whether a leader with this fault would stop the writes of its cluster.
    pub fn stops_writes(self) -> bool {
        !matches!(self, Self::StoreSlow | Self::WalSlow)
    }
}
