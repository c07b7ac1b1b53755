//! Records a checksum of the data that a member was restored with. As in etcd, the IDs of a restored cluster depend only
//! on its flags, and its logs start alike. Raft therefore cannot notice that the members were restored from different
//! snapshots, and they would serve different data. They compare this checksum when they connect.

use super::Startup;
use crate::server::Error;
use crate::server::open::{OpenedLog, OpenedStore};
use crate::server::restore::RESTORED;
use crate::storage::checksum::mix_bits;

impl Startup {
    /// Saves the checksum in `auto.json` at the first startup of restored data, before any peer can change the data.
    ///
    /// # Errors
    /// `Keyspace`, `DataDir`.
    pub(super) async fn record_restored_checksum(
        &mut self,
        wal: &OpenedLog,
        store: &OpenedStore,
    ) -> Result<(), Error> {
        // Every leader has a later term than a restore, so such a store has applied no client's write. The index is
        // higher than `RESTORED` if etcd's tool has restored the directory.
        let applied = store.store.applied();
        let is_as_restored = applied.term == RESTORED.term && applied.index >= RESTORED.index;
        let has_peers = wal.data_dir.initial().is_some_and(|members| members.len() > 1);
        // Members that restore at startup have agreed on their data, and their cluster ID depends on it.
        let persisted = &mut self.decider.persisted;
        let is_settled = persisted.has_started_restore() || persisted.member.restored_checksum.is_some();
        if !is_as_restored || !has_peers || is_settled {
            return Ok(());
        }
        persisted.member.restored_checksum = Some(checksum(store)?);
        self.save_state().await
    }
}

/// Combines the revision with the checksums that the corruption checks compare. Unlike a hash of the file, these are
/// equal for snapshots that healthy members have saved at one revision. The algorithm must not change, because members
/// of different releases compare the result.
fn checksum(OpenedStore { store, state, .. }: &OpenedStore) -> Result<u64, Error> {
    let (index, tables) = (store.applied().index, &state.tables);
    tables.start_checksums(index);
    let keys = state.keyspace.reader().hash_kv(0)?;
    let of_tables = [tables.leases.checksum_after(index), tables.auth.checksum_after(index)];
    let parts = [keys.revision.0.cast_unsigned(), keys.hash.into()]
        .into_iter()
        .chain(of_tables.into_iter().flatten());
    Ok(parts.fold(0, |before, part| mix_bits(before ^ part)))
}
