//! From Decklog to etcd. The committed entries are applied in memory, and the result becomes the database. Later
//! entries become the log, so etcd must be able to read them.

use std::time::{Duration, Instant};

use super::{Conversion, Converted, Error, MEBIBYTE};
use crate::base::ids::{LogIndex, LogPosition, Term};
use crate::pipeline::apply::Applier;
use crate::pipeline::consensus;
use crate::server::open::OpenedLog;
use crate::state::etcd_files::{self, minor_version};
use crate::state::members::Membership;
use crate::storage::datadir::{self, Exchange, Program};
use crate::storage::wal::{HardState, Owner, WalEntry};

/// etcd keeps a second segment ready.
const EMPTY_LOG_BYTES: u64 = 128 * MEBIBYTE;
/// No compaction runs during an export, so the time for reading the state is not limited.
const READING_TIME: Duration = Duration::from_secs(365 * 24 * 3600);

/// Converts a directory of Decklog, or finishes an interrupted conversion. `version` is the cluster version to store
/// for a lone member. Without one, etcd chooses its own.
///
/// # Errors
/// See `Error`.
pub(crate) fn export(conversion: &Conversion<'_>, version: Option<&str>) -> Result<Converted, Error> {
    // Holds the lock of the server until the old files have their final place.
    let mut opened = None;
    conversion.run(Program::Decklog, |exchange| {
        (conversion.report)("opening the log and the store");
        convert(conversion, exchange, opened.insert(OpenedLog::open(conversion.config, None)?), version)
    })
}

fn convert(
    conversion: &Conversion<'_>,
    exchange: &Exchange,
    log: &mut OpenedLog,
    version: Option<&str>,
) -> Result<(), Error> {
    let opened = log.open_store()?;
    let (applied, content) = (opened.store.applied(), &log.content);
    consensus::check_fit(content, applied)?;
    let owner = Owner { member: log.data_dir.member(), cluster: log.data_dir.cluster() };
    let (reader, members) = (opened.state.keyspace.reader(), opened.state.tables.members.clone());
    let mut applier = Applier::new(opened.state, applied);
    let committed = content.hard_state.commit.max(applied.index.0);
    let (before, mut tail) =
        content.entries.split_at(content.entries.partition_point(|entry| entry.index <= committed));
    apply(&mut applier, before)?;
    if !members.now().contains(owner.member) {
        return Err(Error::NotAMember);
    }
    let is_alone =
        members.list().len() == 1 && consensus::changes_after(content, LogIndex(committed))?.is_empty();
    if is_alone {
        apply(&mut applier, std::mem::take(&mut tail))?;
    }
    let tail: Vec<_> = tail.iter().map(etcd_files::unwrapped).collect::<Option<_>>().ok_or(Error::Native)?;
    let now = Membership::clone(&members.now());
    let version = match is_alone {
        true => version.or(now.mixed()),
        false => Some(version_of_cluster(&now, version)?),
    };
    if now.downgrade().is_some() {
        return Err(Error::Downgrade);
    }
    members.replace(now.clone().with_mixed(version.map(str::to_owned)));
    applier.publish();

    let (position, bytes) = (applier.position(), applier.bytes_in_use());
    let hard_state = HardState {
        term: content.hard_state.term.max(position.term.0),
        commit: position.index.0,
        ..content.hard_state
    };
    (conversion.report)(&format!("found {owner} in term {}; members: {}", hard_state.term, now.list().len()));
    (conversion.report)(&format!("entries: {} committed, {} more in the log", position.index, tail.len()));
    let tail_bytes: usize = tail.iter().map(|entry| entry.data.len()).sum();
    // A pair of just over half a page takes a whole one.
    exchange.check(2 * bytes + MEBIBYTE, tail_bytes as u64 + EMPTY_LOG_BYTES)?;
    if conversion.is_dry_run {
        return Ok(());
    }
    conversion.replace(exchange, |places| {
        let state = applier.capture(Instant::now() + READING_TIME);
        let (folders, mut copied) = ((&*places.home, &*places.log), conversion.copying(bytes));
        let database = etcd_files::write_member(folders, (owner, hard_state), (state, &tail), &mut copied)?;
        datadir::keep_incarnation(&places.home, owner, log.data_dir.incarnation())?;
        conversion.compare(reader.hash_kv(0)?, etcd_files::hash_kv(&database, 0)?)
    })
}

fn apply(applier: &mut Applier, entries: &[WalEntry]) -> Result<(), Error> {
    for WalEntry { index, term, data, .. } in entries {
        let position = LogPosition { index: LogIndex(*index), term: Term(*term) };
        applier.apply_without_caller(position, data, &mut |_, _| {})?;
    }
    Ok(())
}

/// All members of a cluster must store the same version.
fn version_of_cluster<'a>(members: &'a Membership, wanted: Option<&str>) -> Result<&'a str, Error> {
    let cluster = members.mixed().ok_or(Error::Native)?;
    if wanted.is_some_and(|wanted| minor_version(wanted) != minor_version(cluster)) {
        return Err(Error::OtherVersion { cluster: cluster.to_owned() });
    }
    Ok(cluster)
}
