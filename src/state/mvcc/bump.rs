//! The *bump marker*, which a restore with `--bump-revision` writes at the raised revision. etcd stores an empty pair
//! there, which clients never see but HashKV and snapshots include. Decklog instead stores a valid pair with an empty
//! key, which every release can read. Compactions treat the marker as etcd treats its own.

use bytes::Bytes;
use prost::Message;

use crate::base::ids::FullRevision;
use crate::storage::StoredChange;
use crate::wire::KeyValue;

/// The first byte of an encoded `KeyValue` whose key is empty: the protobuf tag of field 2, the create revision.
const NO_KEY: u8 = 2 << 3;
static EMPTY: Bytes = Bytes::new();

/// Returns the change that a restore with `--bump-revision` stores at the raised revision `at`.
pub(crate) fn bump_marker(at: FullRevision) -> StoredChange {
    let revision = at.main.0;
    let pair =
        KeyValue { create_revision: revision, mod_revision: revision, version: 1, ..KeyValue::default() };
    StoredChange { at, tombstone: false, pair: pair.encode_to_vec().into() }
}

/// Returns the bytes that etcd would store for a change: its pair, or nothing for the marker of `--bump-revision`.
pub(crate) fn etcd_pair(stored: &StoredChange) -> &Bytes {
    if stored.pair.first() == Some(&NO_KEY) { &EMPTY } else { &stored.pair }
}
