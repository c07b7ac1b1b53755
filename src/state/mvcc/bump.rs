//! The mark of a restore with `--bump-revision`. etcd stores an empty pair at the raised revision. No client sees it,
//! but HashKV and snapshots contain it. The store gets a valid pair with an empty key instead, which every release can
//! read. Compactions treat it as etcd treats its own.

use bytes::Bytes;
use prost::Message;

use crate::base::ids::FullRevision;
use crate::storage::StoredChange;
use crate::wire::KeyValue;

/// The first byte of a pair without a key: the tag of its second field, the create revision.
const NO_KEY: u8 = 2 << 3;
static EMPTY: Bytes = Bytes::new();

/// The mark at this revision.
pub(crate) fn bump_marker(at: FullRevision) -> StoredChange {
    let revision = at.main.0;
    let pair =
        KeyValue { create_revision: revision, mod_revision: revision, version: 1, ..KeyValue::default() };
    StoredChange { at, tombstone: false, pair: pair.encode_to_vec().into() }
}

/// The bytes that etcd stores for a change.
pub(crate) fn etcd_pair(stored: &StoredChange) -> &Bytes {
    if stored.pair.first() == Some(&NO_KEY) { &EMPTY } else { &stored.pair }
}
