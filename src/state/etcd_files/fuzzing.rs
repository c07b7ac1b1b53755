//! Entry points for fuzzing the readers of etcd's WAL and v2 store. They are not part of the public API.

use std::path::Path;

use bytes::Bytes;

use super::v2_store::{V2Store, snapshot_metadata, v2_store};
use super::wal::{EtcdWal, write_wal};
use crate::base::ids::{ClusterId, LogPosition, MemberId};
use crate::state::members::Membership;
use crate::storage::wal::{HardState, Owner};
use crate::wire::etcd_raft::EtcdEntry;

/// Writes an etcd WAL with one snapshot and one entry into `dir`. Returns the snapshot's v2 store.
pub fn write(dir: &Path, position: LogPosition, members: &Membership) -> Bytes {
    let (index, term) = (position.index.0, position.term.0);
    let owner = Owner { member: MemberId(1), cluster: ClusterId(2) };
    let entry = EtcdEntry { index: index + 1, term, kind: 0, data: "data".into() };
    let state = (owner, HardState { term, vote: 1, commit: index });
    write_wal(dir, state, &snapshot_metadata(position, members), &[entry]).expect("the log is written");
    v2_store(members)
}

/// Returns whether the etcd WAL in `dir` and all its entries can be read.
pub fn read_log(dir: &Path) -> bool {
    EtcdWal::read(dir).is_ok_and(|wal| {
        assert!(wal.first() <= wal.snapshot.index.0 + 1 && wal.position(wal.last()).is_some());
        !wal.is_fresh_from_restore()
            && (wal.first()..=wal.last()).all(|index| wal.wrapped_entry(index).is_ok())
    })
}

/// Returns whether `json` is a v2 store with valid members and no client keys.
pub fn read_v2_store(json: &[u8]) -> bool {
    let store = serde_json::from_slice::<V2Store>(json);
    store.is_ok_and(|store| store.user_keys().is_empty() && store.members().is_some())
}
