//! Exports a Decklog data directory to etcd's format. The committed entries are applied in memory, and the result
//! becomes etcd's database. Later entries become etcd's WAL, so they must be in a format that etcd can read. If Decklog
//! cannot apply an entry that etcd wrote, the database ends before that entry.

use std::time::{Duration, Instant};

use super::{Conversion, Converted, Error, MEBIBYTE};
use crate::base::etcd_url::etcd_can_parse;
use crate::base::ids::{LogIndex, LogPosition, Term};
use crate::config::Config;
use crate::pipeline::apply::{self, Applier, Unobserved};
use crate::pipeline::consensus;
use crate::server::open::OpenedLog;
use crate::state::etcd_files::{self, EtcdWal, Export, StoppedEtcd, minor_version};
use crate::state::members::Membership;
use crate::state::mvcc::Reader;
use crate::storage::datadir::{self, Exchange, ServerKind};
use crate::storage::wal::{HardState, Owner, WalEntry};
use crate::wire::etcdserverpb::RangeRequest;

/// The disk space of an empty etcd WAL: its first segment, and a second one that etcd preallocates.
const EMPTY_WAL_BYTES: u64 = 128 * MEBIBYTE;
/// The start and end of the key range in which Decklog's v2 API stores its data.
const V2_KEYS: [&str; 2] = ["/v2/", "/v20"];
/// The deadline for reading the captured state. It is effectively unlimited, because no compaction runs during an
/// export.
const READING_TIME: Duration = Duration::from_hours(365 * 24);

/// Converts a Decklog data directory to etcd's format, or finishes an interrupted export. `version` is the cluster
/// version to store for a single-member cluster. Without a stored version, etcd chooses its own.
///
/// # Errors
/// See `Error`.
pub(crate) fn export(conversion: &Conversion<'_>, version: Option<&str>) -> Result<Converted, Error> {
    if let Some(version) = version {
        check_earlier_export(conversion.config, version)?;
    }
    // Declared outside the closure, so that the data directory stays locked against servers until the old files have
    // been moved to their final location.
    let mut opened = None;
    conversion.run(ServerKind::Decklog, |exchange| {
        (conversion.report)("opening the WAL and the store");
        convert(conversion, exchange, opened.insert(OpenedLog::open(conversion.config, None)?), version)
    })
}

/// Rejects a `version` that is older than the one in an already exported directory. A repeated export only finishes the
/// first one, so it cannot change the version.
fn check_earlier_export(config: &Config, version: &str) -> Result<(), Error> {
    if ServerKind::of(&config.data_dir)? != Some(ServerKind::Etcd) {
        return Ok(());
    }
    let mut exchange = Exchange::lock(&config.data_dir, config.wal_dir.as_deref(), ServerKind::Etcd)?;
    exchange.lock_etcd()?;
    let (member, log) = exchange.dirs();
    let etcd = StoppedEtcd::read(member, EtcdWal::read(log)?)?;
    match etcd.committed_members.mixed().filter(|cluster| minor_version(cluster) > minor_version(version)) {
        Some(cluster) => Err(Error::AlreadyExported { cluster: cluster.to_owned() }),
        None => Ok(()),
    }
}

fn convert(
    conversion: &Conversion<'_>,
    exchange: &Exchange,
    log: &mut OpenedLog,
    version: Option<&str>,
) -> Result<(), Error> {
    let opened = log.open_store()?;
    let (applied, content) = (opened.store.applied(), &log.content);
    consensus::check_wal_matches_store(content, applied)?;
    let owner = Owner { member: log.data_dir.member(), cluster: log.data_dir.cluster() };
    let (reader, members) = (opened.state.keyspace.reader(), opened.state.tables.members.clone());
    let settings = conversion.etcd_settings(&log.data_dir.store());
    let mut applier = Applier::new(opened.state, applied).with_etcd(settings);
    let committed = content.hard_state.commit.max(applied.index.0);
    let after = |index: u64| content.entries.partition_point(|entry| entry.index <= index);
    let is_complete = apply(conversion, &mut applier, &content.entries[..after(committed)])?;
    if !members.now().contains(owner.member) {
        return Err(Error::NotAMember);
    }
    let is_single_member = is_complete
        && members.list().len() == 1
        && consensus::changes_after(content, LogIndex(committed))?.is_empty();
    if is_single_member {
        apply(conversion, &mut applier, &content.entries[after(committed)..])?;
    }
    let tail = content.entries[after(applier.position().index.0)..].iter().map(etcd_files::unwrap_entry);
    let tail: Vec<_> = tail.collect::<Option<_>>().ok_or(Error::Native)?;
    let membership = Membership::clone(&members.now());
    let version = match is_single_member {
        true => version.or(membership.mixed()),
        false => Some(cluster_version(&membership, version)?),
    };
    check_members(&membership)?;
    members.replace(membership.clone().with_mixed(version.map(str::to_owned)));
    applier.publish();

    let (position, bytes) = (applier.position(), applier.bytes_in_use());
    let hard_state = HardState {
        term: content.hard_state.term.max(position.term.0),
        commit: committed.max(position.index.0),
        ..content.hard_state
    };
    (conversion.report)(&format!(
        "found {owner} in term {}; members: {}",
        hard_state.term,
        membership.list().len()
    ));
    (conversion.report)(&format!(
        "entries: {} in the database, {} more in the WAL",
        position.index,
        tail.len()
    ));
    report_v2_keys(conversion, &reader)?;
    let tail_bytes: usize = tail.iter().map(|entry| entry.data.len()).sum();
    // In etcd's database, each key-value pair also needs its revision and a slot in a page, which can double the size
    // of small pairs.
    exchange.check(2 * bytes + MEBIBYTE, tail_bytes as u64 + EMPTY_WAL_BYTES)?;
    let state = applier.capture(Instant::now() + READING_TIME);
    if conversion.is_dry_run {
        report_size(conversion, Export::for_member(state).layout()?.bytes());
        return Ok(());
    }
    conversion.replace(exchange, |paths| {
        let (dirs, mut copied) = ((&*paths.member_dir, &*paths.wal_dir), conversion.report_copy(bytes));
        let (database, size) =
            etcd_files::write_member(dirs, (owner, hard_state), (state, &tail), &mut copied)?;
        report_size(conversion, size);
        datadir::keep_incarnation(&paths.member_dir, owner, log.data_dir.incarnation())?;
        conversion.check_hashes(reader.hash_kv(0)?, etcd_files::hash_kv(&database, 0)?)
    })
}

/// Applies `entries` in memory. Returns `false` if it stopped early, at an etcd entry that Decklog cannot apply.
fn apply(conversion: &Conversion<'_>, applier: &mut Applier, entries: &[WalEntry]) -> Result<bool, Error> {
    for entry in entries {
        let position = LogPosition { index: LogIndex(entry.index), term: Term(entry.term) };
        match applier.apply_without_caller(position, &entry.data, &mut Unobserved) {
            Err(apply::Error::Entry(_)) if etcd_files::unwrap_entry(entry).is_some() => {
                (conversion.report)(&format!(
                    "entry {} and later entries are left for etcd to apply",
                    entry.index
                ));
                return Ok(false);
            }
            applied => applied?,
        }
    }
    Ok(true)
}

fn check_members(members: &Membership) -> Result<(), Error> {
    if members.downgrade().is_some() {
        return Err(Error::Downgrade);
    }
    let mut urls = members.list().into_iter().flat_map(|member| member.peer_ur_ls);
    urls.find(|url| !etcd_can_parse(url)).map_or(Ok(()), |url| Err(Error::PeerUrl(url)))
}

fn report_v2_keys(conversion: &Conversion<'_>, reader: &Reader) -> Result<(), Error> {
    let [key, range_end] = V2_KEYS.map(Into::into);
    let request = RangeRequest { key, range_end, count_only: true, ..RangeRequest::default() };
    let count = reader.snapshot().range(&request)?.count;
    if count > 0 {
        (conversion.report)(&format!(
            "warning: {count} keys under /v2/ hold Decklog's v2 API data; etcd serves them only as v3 keys, \
             so v2 clients must write their data again"
        ));
    }
    Ok(())
}

/// Reports the database size, and recommends a quota of twice that. etcd's quota applies to the file size, and the file
/// grows because etcd splits the export's full pages when it modifies them.
fn report_size(conversion: &Conversion<'_>, bytes: u64) {
    (conversion.report)(&format!(
        "the etcd database is {bytes} bytes; etcd rejects writes unless its --quota-backend-bytes is above \
         that, and {} leaves headroom (the default is 2147483648)",
        (2 * bytes).next_multiple_of(MEBIBYTE)
    ));
}

/// Returns the cluster version to store for a member of a mixed etcd/Decklog cluster. Rejects a different `wanted`
/// version, because all members must store the same one.
fn cluster_version<'a>(members: &'a Membership, wanted: Option<&str>) -> Result<&'a str, Error> {
    let cluster = members.mixed().ok_or(Error::Native)?;
    if wanted.is_some_and(|wanted| minor_version(wanted) != minor_version(cluster)) {
        return Err(Error::OtherVersion { cluster: cluster.to_owned() });
    }
    Ok(cluster)
}
