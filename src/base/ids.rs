//! IDs, revisions and log positions. Each has its own type, so that they cannot be mixed up.

use std::fmt;

macro_rules! number {
    ($(#[$doc:meta])* $name:ident($inner:ty)) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub $inner);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

number!(
    /// A revision of the key-value store. Each command that changes keys increments it. An empty store is at revision
    /// 1.
    Revision(i64)
);
number!(
    /// The index of an entry in the raft log, starting at 1.
    LogIndex(u64)
);
number!(
    /// A raft term.
    Term(u64)
);
number!(
    /// A lease ID. On the wire, 0 means "no lease".
    LeaseId(i64)
);
number!(
    /// A member ID, computed as in etcd.
    MemberId(u64)
);
number!(
    /// A cluster ID, computed as in etcd.
    ClusterId(u64)
);

/// Identifies one change to a key, like etcd's `{main, sub}` revision: the revision of its command, and its position
/// among the changes of that command.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FullRevision {
    pub main: Revision,
    pub sub: u32,
}

impl FullRevision {
    pub const fn new(main: i64, sub: u32) -> Self {
        Self { main: Revision(main), sub }
    }

    /// Returns the next possible revision after this one.
    pub fn successor(&self) -> Self {
        match self.sub.checked_add(1) {
            Some(sub) => Self { main: self.main, sub },
            None => Self::new(self.main.0 + 1, 0),
        }
    }

    /// Returns the lowest possible full revision within `main`, for use as the lower bound of a scan.
    pub const fn start_of(main: Revision) -> Self {
        Self { main, sub: 0 }
    }
}

/// The index and term of a raft log entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct LogPosition {
    pub index: LogIndex,
    pub term: Term,
}
