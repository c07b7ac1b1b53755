//! Writes the state of a moment into a data directory. That is a member's, or a temporary one to read the state from.

use std::time::{Duration, Instant};

use super::Error;
use crate::backup::{Archive, Replay};
use crate::base::ids::LogPosition;
use crate::config::{self, Invocation};
use crate::server;
use crate::state::members::Membership;
use crate::state::snapshot::{IncomingSnapshot, ReceivedSnapshot, SnapshotSource};
use crate::tools::temporary::TemporaryDir;
use crate::tools::{terminal, utl};

/// No compaction runs, so the time for reading the state is not limited.
const PIN_DURATION: Duration = Duration::from_secs(365 * 24 * 3600);

/// A state in a backup, and the revision that it gets.
pub(super) type RestoreInput<'a> = (&'a Archive, &'a Replay, i64);

/// Fills a store, and shows the progress.
pub(super) fn fill(
    state: RestoreInput<'_>,
    store: IncomingSnapshot,
    position: LogPosition,
    members: &Membership,
) -> Result<ReceivedSnapshot, Error> {
    let bar = terminal::progress(state.1.keys() as u64, "writing key {pos}/{len}");
    Ok(server::fill_from_backup(state, store, position, members, &|done| bar.set_position(done))?)
}

/// Restores a state into a temporary folder, and lets `read` have it.
pub(super) fn with_state<T>(
    temp_dir: &TemporaryDir,
    state: RestoreInput<'_>,
    read: impl FnOnce(SnapshotSource) -> Result<T, Error>,
) -> Result<T, Error> {
    let directory = temp_dir.path().join("data");
    let args = vec!["--data-dir".into(), directory.into()];
    let Invocation::Serve(config) = config::load(args, &[], &|_| false).map_err(utl::Error::from)? else {
        unreachable!("this flag prints no text");
    };
    let mut result = None;
    server::restore(&config, |store, position, members| {
        let received = fill(state, store, position, members)?;
        let (keyspace, rows) = (&received.state.keyspace, received.state.tables.rows());
        let pinned = keyspace.pinned_snapshot(Instant::now() + PIN_DURATION);
        result = Some(read(SnapshotSource::new(position, pinned, members.clone(), rows, 0))?);
        Ok::<_, Error>(received)
    })?;
    Ok(result.expect("the state was read"))
}
