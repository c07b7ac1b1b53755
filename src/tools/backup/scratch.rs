//! Writes the state at a restore point into a data directory: either a new member's, or a temporary one from which the
//! state is read back.

use std::time::{Duration, Instant};

use super::Error;
use crate::backup::{Archive, Replay};
use crate::base::ids::LogPosition;
use crate::config::{self, Invocation};
use crate::server;
use crate::state::members::Membership;
use crate::state::snapshot::{IncomingSnapshot, SnapshotSource, SnapshotVerifier};
use crate::tools::temporary::TemporaryDir;
use crate::tools::{terminal, utl};

/// How long the restored state stays pinned for reading. This is effectively unlimited, because no compaction runs.
const PIN_DURATION: Duration = Duration::from_hours(365 * 24);

/// A backup, a replayed state in it, and the revision at which the restored store starts.
pub(super) type RestoreInput<'a> = (&'a Archive, &'a Replay, i64);

/// Fills a new store with the replayed state, showing a progress bar.
pub(super) fn fill<V: SnapshotVerifier>(
    state: RestoreInput<'_>,
    store: IncomingSnapshot<V>,
    position: LogPosition,
    members: &Membership,
) -> Result<V::Verified, Error> {
    let bar = terminal::progress(state.1.keys() as u64, "writing key {pos}/{len}");
    Ok(server::fill_from_backup(state, store, position, members, &|done| bar.set_position(done))?)
}

/// Restores a state into a temporary directory, and calls `read` with a snapshot of the result.
pub(super) fn with_state<T>(
    temp_dir: &TemporaryDir,
    state: RestoreInput<'_>,
    read: impl FnOnce(SnapshotSource) -> Result<T, Error>,
) -> Result<T, Error> {
    let directory = temp_dir.path().join("data");
    let args = vec!["--data-dir".into(), directory.into()];
    let Invocation::Serve(config) =
        config::load(args, &[], config::DataDirs::EMPTY).map_err(utl::Error::from)?
    else {
        unreachable!("this flag prints no text");
    };
    let mut result = None;
    server::restore_temporary(&config, |store, position, members| {
        let received = fill(state, store, position, members)?;
        let (keyspace, rows) = (&received.state.keyspace, received.state.tables.rows());
        let pinned = keyspace.pinned_snapshot(Instant::now() + PIN_DURATION);
        result = Some(read(SnapshotSource::new(position, pinned, members.clone(), rows, 0))?);
        Ok::<_, Error>(received)
    })?;
    Ok(result.expect("the state was read"))
}
