//! Writes the data directory of the temporary copy that `decklog open` serves. Keys and revisions are those of the
//! source. Alarms, authentication and leases are adjusted by `adapt_rows`, so that nothing hides or removes a key.

use super::super::Error;
use super::super::snapshot_file::SnapshotFile;
use crate::backup::{Archive, Replay};
use crate::base::ids::Revision;
use crate::config::Config;
use crate::server::{self, OpenedStore};
use crate::state::auth::UserDirectory;
use crate::state::lease::{MISSING_TTL, StoredLease};
use crate::state::mvcc::meta_rows;
use crate::storage::{Table, TableWrite};
use crate::tools::terminal::ByteProgress;

const PROGRESS_LABEL: &str = "writing the copy";

pub(super) fn from_file(config: &Config, mut file: SnapshotFile) -> Result<OpenedStore, Error> {
    adapt_rows(&mut file.state.rows);
    let (mut progress, total) = (ByteProgress::new(PROGRESS_LABEL), file.state.pair_bytes());
    server::restore_temporary(config, |store, position, members| {
        Ok(file.state.fill(store, position, members, &mut |done| progress.set(done, total))?)
    })
}

/// Writes the temporary data directory of `decklog open` from a restore point in a continuous backup. Unlike a cluster
/// restore, this does not bump the revision. All earlier revisions count as compacted.
pub(super) fn from_replay(config: &Config, archive: &Archive, replay: &Replay) -> Result<OpenedStore, Error> {
    let revision = Revision(replay.point.revision);
    let mut rows = replay.rows().chain(meta_rows(revision, Some(revision), Some(revision))).collect();
    adapt_rows(&mut rows);
    let (mut progress, mut done, total) = (ByteProgress::new(PROGRESS_LABEL), 0, replay.pair_bytes());
    server::restore_temporary(config, |mut store, position, members| {
        rows.extend(members.rows());
        store.begin_local(position, (revision, revision), rows)?;
        archive.read_pairs(replay, &|_| true, &mut |change| {
            done += change.pair.len() as u64;
            progress.set(done, total);
            Ok(store.add(change)?)
        })?;
        Ok(store.finish_local()?)
    })
}

/// Drops the alarms, disables authentication, and makes all leases last for centuries. Users and roles remain readable.
fn adapt_rows(rows: &mut Vec<TableWrite>) {
    rows.retain(|row| row.table != Table::Alarm && !UserDirectory::is_status_row(row));
    for row in rows.iter_mut().filter(|row| row.table == Table::Lease) {
        if let Some(lease) = row.value.as_ref().and_then(|value| StoredLease::of_row(&row.key, value)) {
            *row = StoredLease { id: lease.id, ttl: MISSING_TTL, remaining: 0 }.row();
        }
    }
}
