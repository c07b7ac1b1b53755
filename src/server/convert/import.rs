//! Imports an etcd data directory into Decklog's format. etcd's database becomes the store, and the committed entries
//! after it are applied. Uncommitted entries are only checked and copied to the WAL, because the next election decides
//! whether they commit. The import fails at an ambiguous entry, whose effect only etcd knows.

use std::sync::Arc;

use bytes::Bytes;

use super::{Conversion, Converted, Error, MEBIBYTE};
use crate::base::ids::{LogIndex, LogPosition, Term};
use crate::pipeline::apply::{Applier, Unobserved};
use crate::server::bootstrap::{new_incarnation, to_initial_member};
use crate::server::open::importer_at;
use crate::server::restore::RESTORED;
use crate::state::Tables;
use crate::state::command::MemberChange;
use crate::state::etcd_files::{self, EtcdWal, StoppedEtcd, minor_version};
use crate::state::snapshot::{ReceivedSnapshot, StoreSwap};
use crate::storage::EtcdVersions;
use crate::storage::datadir::{self, DataDirPaths, Incarnation, MemberIdentity, ServerKind};
use crate::storage::disk::RealDisk;
use crate::storage::wal::{HardState, Wal, WalOptions};
use crate::wire::log::member_change::Kind as Change;

/// Limits on the already applied entries that are copied to the new WAL, so that a lagging member can catch up without
/// a snapshot.
const CATCH_UP_ENTRIES: u64 = 5000;
const CATCH_UP_BYTES: u64 = 32 * MEBIBYTE;
/// The bytes of entries after which a batch is written to the store or the WAL.
const BATCH_BYTES: usize = 1 << 20;
/// The disk space of an empty store, including its ballast (space reserved for a full disk).
const EMPTY_STORE_BYTES: u64 = 72 * MEBIBYTE;
/// The disk space of an empty WAL, including the spare segment files that it keeps ready for later writes.
const EMPTY_WAL_BYTES: u64 = 48 * MEBIBYTE;
/// The version of an etcd cluster before its members have agreed on one.
const INITIAL_CLUSTER_VERSION: &str = "3.0.0";
/// The notice about differences in authentication. etcd's files do not record its patch version, so every import with
/// authentication enabled shows it.
const AUTH_NOTICE: &str = "authentication is enabled, so clients must log in again. Unlike in etcd before \
     3.4.42, 3.5.28 and 3.6.9, member list, alarm list, status and all lease requests \
     require authentication, and compactions, alarm changes, leadership transfers and \
     downgrades require the root role. For Patroni before 4.1.1, see \
     docs/replacing-etcd.md";

/// Converts an etcd data directory to Decklog's format, or finishes an interrupted import. `version` is the etcd
/// release that wrote the WAL. It is recorded even if the directory has already been converted.
///
/// # Errors
/// See `Error`.
pub(crate) fn import(conversion: &Conversion<'_>, version: Option<&str>) -> Result<Converted, Error> {
    let converted = convert(conversion, version)?;
    if let Some(version) = version.filter(|_| !conversion.is_dry_run) {
        let paths = DataDirPaths::of(&conversion.config.data_dir, conversion.config.wal_dir.as_deref());
        EtcdVersions::next_to(&paths.store()).set(version)?;
    }
    Ok(converted)
}

fn convert(conversion: &Conversion<'_>, version: Option<&str>) -> Result<Converted, Error> {
    conversion.run(ServerKind::Etcd, |exchange| {
        exchange.lock_etcd()?;
        (conversion.report)("reading the etcd WAL and database");
        let (member, log) = exchange.dirs();
        let etcd = StoppedEtcd::read(member, EtcdWal::read(log)?)?;
        let import = Import::of(conversion, &etcd);
        if let Some(version) = version {
            check_version(version, &etcd)?;
        }
        import.describe(&etcd);
        let bytes_after =
            |after: LogIndex| (after.0 + 1..=etcd.wal.last()).map(|index| etcd.wal.entry_bytes(index));
        let pair_bytes = etcd.database.pair_bytes() + bytes_after(etcd.applied.index).sum::<u64>();
        let log_bytes: u64 = bytes_after(import.wal_after.index).sum();
        exchange.check(pair_bytes + pair_bytes / 4 + EMPTY_STORE_BYTES, log_bytes + EMPTY_WAL_BYTES)?;
        if conversion.is_dry_run {
            let found = etcd_files::hash_kv(&etcd.database_path, 0)?;
            (conversion.report)(&format!(
                "the data has HashKV {} at revision {}",
                found.hash, found.revision
            ));
            if etcd.applied.index.0 < etcd.wal.last() {
                (conversion.report)(
                    "only a real import verifies the WAL entries that are not yet applied to the database",
                );
            }
            return Ok(());
        }
        let incarnation = datadir::kept_incarnation(member, etcd.wal.owner).unwrap_or_else(new_incarnation);
        conversion.replace(exchange, |paths| {
            version.map(|version| EtcdVersions::next_to(&paths.store()).add(version)).transpose()?;
            import.write(etcd, incarnation, paths)
        })
    })
}

fn check_version(version: &str, etcd: &StoppedEtcd) -> Result<(), Error> {
    let cluster = etcd.committed_members.mixed().filter(|cluster| *cluster != INITIAL_CLUSTER_VERSION);
    match cluster.filter(|cluster| minor_version(cluster) != minor_version(version)) {
        Some(cluster) => Err(Error::OtherEtcd { cluster: cluster.to_owned() }),
        None => Ok(()),
    }
}

/// The plan for importing one member: whether other members may still run etcd, and where its new store ends and its
/// new WAL starts.
struct Import<'a> {
    conversion: &'a Conversion<'a>,
    /// etcd's cluster version, if other members may still run etcd.
    mixed: Option<String>,
    /// The last entry in the new store.
    state: LogPosition,
    /// The new WAL starts after this entry, unless `wal_start_position` has to choose a later one.
    wal_after: LogPosition,
}

impl<'a> Import<'a> {
    fn of(conversion: &'a Conversion<'a>, etcd: &StoppedEtcd) -> Self {
        let StoppedEtcd { wal: log, committed, committed_members, .. } = etcd;
        if etcd.is_alone || log.is_fresh_from_restore() {
            let state = LogPosition { index: committed.index.max(RESTORED.index), ..*committed };
            return Self { conversion, mixed: None, state, wal_after: state };
        }
        let mut bytes = 0;
        let earlier = (RESTORED.index.0..committed.index.0).rev().take(CATCH_UP_ENTRIES as usize);
        let earlier = earlier.map_while(|index| {
            bytes += log.entry_bytes(index + 1);
            log.position(index).filter(|_| bytes <= CATCH_UP_BYTES)
        });
        let mixed = Some(committed_members.mixed().unwrap_or(INITIAL_CLUSTER_VERSION).to_owned());
        Self { conversion, mixed, state: *committed, wal_after: earlier.last().unwrap_or(*committed) }
    }

    fn describe(&self, etcd: &StoppedEtcd) {
        let (report, log) = (self.conversion.report, &etcd.wal);
        let (members, term) = (etcd.committed_members.list().len(), log.hard_state.term);
        report(&format!("found {} in term {term}; members: {members}", log.owner));
        let (applied, committed, last) = (etcd.applied.index, etcd.committed.index, log.last());
        report(&format!("entries: {applied} in the database, {committed} committed, {last} in the WAL"));
        if log.is_torn {
            report("discarding an incomplete write at the end of the WAL");
        }
        if etcd.database.has_auth() {
            report(AUTH_NOTICE);
        }
        for lease in etcd.database.missing_leases() {
            report(&format!(
                "keys refer to the missing lease {:016x}; they stay until you delete them{}",
                lease.0,
                if self.mixed.is_some() {
                    ", or revoke it after finalizing the migration"
                } else {
                    " or revoke it"
                }
            ));
        }
    }

    fn write(&self, etcd: StoppedEtcd, incarnation: Incarnation, paths: &DataDirPaths) -> Result<(), Error> {
        let StoppedEtcd { wal: log, database, database_path, applied, members, committed, .. } = etcd;
        paths.keep_etcd_out()?;
        // Even in a single-member cluster, the entries must be applied by the rules of the etcd version that wrote
        // them.
        let version = self.mixed.as_deref().or(members.mixed()).unwrap_or(INITIAL_CLUSTER_VERSION).to_owned();
        let (incoming, members) = (importer_at(&paths.store())?.begin()?, members.with_mixed(Some(version)));
        let mut copied = self.conversion.report_copy(database.pair_bytes());
        let (received, old) = std::thread::scope(|threads| {
            let hashing = threads.spawn(|| etcd_files::hash_kv(&database_path, 0));
            let received = database.fill(incoming, applied, &members, &mut copied);
            (received, hashing.join().expect("hashing does not panic"))
        });
        let received = received?;
        self.conversion.check_hashes(old?, received.state.keyspace.reader().hash_kv(0)?)?;
        let (mut applier, tables) = self.apply_committed(received, (&log, committed.index), paths)?;
        self.write_wal(&log, self.wal_start_position(&applier, &log)?, paths)?;
        let release = tables.needed_release();
        let identity = MemberIdentity {
            member: log.owner.member,
            cluster: log.owner.cluster,
            members: tables.members.list().iter().map(to_initial_member).collect(),
            joins: false,
            has_log: true,
            incarnation,
        };
        // Apply the uncommitted entries in memory, only to check that Decklog can apply them. Their effects are not
        // written to the store.
        (committed.index.0 + 1..=log.last())
            .try_for_each(|index| apply(&mut applier, &log, index).map(drop))?;
        Ok(datadir::complete(&paths.member_dir, &identity, release)?)
    }

    /// Returns the entry after which the new WAL starts. The WAL excludes committed entries whose effect may be known
    /// only to etcd, because a lagging member could not apply them. Such a member gets a snapshot instead.
    fn wal_start_position(&self, applier: &Applier, log: &EtcdWal) -> Result<LogPosition, Error> {
        for index in (self.wal_after.index.0 + 1..=self.state.index.0).rev() {
            let entry = log.wrapped_entry(index)?;
            if applier.may_be_ambiguous(&entry.data) {
                return Ok(LogPosition { index: LogIndex(index), term: Term(entry.term) });
            }
        }
        Ok(self.wal_after)
    }

    /// Applies the committed entries that etcd's database lacks, and makes the store durable. If the entries include a
    /// compaction, the next startup finishes it.
    fn apply_committed(
        &self,
        received: ReceivedSnapshot,
        (log, last): (&EtcdWal, LogIndex),
        paths: &DataDirPaths,
    ) -> Result<(Applier, Tables), Error> {
        let ReceivedSnapshot { state, store_swap: StoreSwap { staged_store, write_buffer, position, .. } } =
            received;
        staged_store.activate()?;
        let tables = state.tables.clone();
        let write = |applier: &mut Applier| {
            let batch = applier.publish().store_batch;
            staged_store.store.write(&batch)?;
            staged_store.store.flush()?;
            batch.changes.last().inspect(|last| write_buffer.remove_written(last.at));
            Ok::<_, Error>(())
        };
        let settings = self.conversion.etcd_settings(&paths.store());
        let (mut applier, mut bytes) = (Applier::new(state, position).with_etcd(settings), 0);
        for index in position.index.0 + 1..=last.0 {
            bytes += apply(&mut applier, log, index)?;
            if bytes >= BATCH_BYTES {
                bytes = 0;
                write(&mut applier)?;
            }
        }
        applier.apply_without_caller(self.state, &Bytes::new(), &mut Unobserved)?;
        if self.mixed.is_none() {
            let native = MemberChange { kind: Some(Change::Mixed(String::new())), ..MemberChange::default() };
            tables.members.apply(&native).expect("the mode can always change");
        }
        write(&mut applier)?;
        Ok((applier, tables))
    }

    fn write_wal(&self, log: &EtcdWal, after: LogPosition, paths: &DataDirPaths) -> Result<(), Error> {
        let (mut wal, _) =
            Wal::open(Arc::new(RealDisk::new(&paths.wal_dir)?), log.owner, WalOptions::default())?;
        // A crash may have torn off the hard state with the term of the last entries. In that case, the member has not
        // voted in that term.
        let last_term = log.position(log.last()).map_or(0, |last| last.term.0);
        let HardState { term, vote, .. } = log.hard_state;
        let (term, vote) = if last_term > term { (last_term, 0) } else { (term, vote) };
        wal.begin_after(HardState { term, vote, commit: self.state.index.0 }, after)?;
        let (mut batch, mut bytes) = (Vec::new(), 0);
        for index in after.index.0 + 1..=log.last() {
            let entry = log.wrapped_entry(index)?;
            bytes += entry.data.len();
            batch.push(entry);
            if bytes >= BATCH_BYTES || index == log.last() {
                wal.append(None, &batch)?;
                (batch, bytes) = (Vec::new(), 0);
            }
        }
        Ok(wal.close()?)
    }
}

/// Applies the entry at `index` of etcd's WAL, and returns its size in bytes.
fn apply(applier: &mut Applier, log: &EtcdWal, index: u64) -> Result<usize, Error> {
    let entry = log.wrapped_entry(index)?;
    let position = LogPosition { index: LogIndex(index), term: Term(entry.term) };
    applier.apply_without_caller(position, &entry.data, &mut Unobserved)?;
    Ok(entry.data.len())
}
