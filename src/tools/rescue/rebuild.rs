//! Rebuilds a member's state in a temporary store: first from the changes recovered from the corrupt store, then by
//! replaying the WAL.
//!
//! A change whose value is lost is copied without the value, so that later entries see the correct keys and revisions.
//! No such change reaches the snapshot: its key is deleted unless it has a newer value, and all history is compacted.
//!
//! Entries that the store had already applied are replayed only if the WAL is complete. An entry records neither its
//! revisions nor whether its transactions succeeded, so a partial WAL could supply a value from a transaction that
//! failed. The puts in a partial WAL can still repair a stored value that has one corrupt byte: see `LoggedValues`.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use prost::Message;

use super::Error;
use super::ledger::{KeyLedger, requests};
use super::recovered::{Recovered, RecoveredChanges};
use super::report::RescueReport;
use crate::base::ids::{FullRevision, LeaseId, LogIndex, LogPosition, Revision, Term};
use crate::pipeline::apply::{Applier, EtcdSettings, Unobserved};
use crate::pipeline::consensus::BEGINNING;
use crate::server::membership_of;
use crate::state::ReplicatedState;
use crate::state::auth::{ROOT, UserDirectory};
use crate::state::command::{self, Kind};
use crate::state::lease::{MISSING_TTL, StoredLease};
use crate::state::members::Membership;
use crate::state::mvcc::{Keyspace, meta_rows};
use crate::state::snapshot::SnapshotSource;
use crate::storage::datadir::{self, DataDirPaths, MemberIdentity};
use crate::storage::salvage::{LoggedValues, RowProof, SalvagedLog, SalvagedRows, list_names};
use crate::storage::wal::{Owner, WalEntry};
use crate::storage::{
    DiskStore, DiskStoreOptions, EtcdVersions, Store, StoreBatch, StoredChange, Table, TableWrite,
};
use crate::wire::KeyValue;
use crate::wire::etcdserverpb::request_op::Request;

const BATCH_BYTES: usize = 8 << 20;
/// How long the snapshot may take to read the state. It is effectively unlimited, because no compaction waits for the
/// reader.
const READ_TIMEOUT: Duration = Duration::from_hours(365 * 24);

/// The temporary store that holds the rescued state, and a record of what was lost.
pub(super) struct RebuiltState {
    store: Arc<DiskStore>,
    applied: LogPosition,
    revision: Revision,
    ledger: KeyLedger,
    losses: Vec<String>,
}

impl RebuiltState {
    /// Rebuilds the state from a corrupt data directory, and returns it with a report of the losses. Temporary files
    /// are created in `scratch`.
    pub fn build(paths: &DataDirPaths, scratch: &Path) -> Result<(Self, RescueReport), Error> {
        let mut report = RescueReport::default();
        let identity = match datadir::identity(&paths.root) {
            Err(unknown @ datadir::Error::Format { .. }) => return Err(unknown.into()),
            read => read.inspect_err(|error| report.damage.push(error.to_string())).ok(),
        };
        let owner = identity.as_ref().map(|ids| Owner { member: ids.member, cluster: ids.cluster });
        let wal = SalvagedLog::read(&paths.wal_dir, owner)?;
        let rows = SalvagedRows::read(&paths.store(), wal.begins_after, scratch)?;
        report.damage.extend(wal.damage.iter().chain(&rows.damage).cloned());
        let mut state = Self::new(&scratch.join("store"), rows.applied, rows.tables())?;
        let logged = logged_values(&wal);
        let recovered = state.recover_changes(&rows, &logged, &wal)?;
        report.damage.extend(state.copy_changes(&recovered)?);
        let mut caveat = (rows.proof == RowProof::NoChecksum && rows.applied.index.0 > 0).then_some(
            "an earlier version wrote this store, so there is no checksum to verify that it is complete",
        );
        let mut from_wal: Option<Self> = None;
        if let Some(initial_members) = initial_members_if_wal_complete(identity, &wal, rows.applied)
            && (!state.losses.is_empty() || rows.proof != RowProof::Checksummed)
        {
            let empty = Self::new(&scratch.join("store-of-log"), BEGINNING, initial_members.rows())?;
            from_wal.insert(empty).replay_wal(&wal, paths)?;
        }
        // An outdated copy of the WAL can have every entry since bootstrap and still lack the latest ones. So use the
        // state that was built from the WAL alone only if the store has no newer revision.
        match from_wal.filter(|from_wal| from_wal.revision >= state.revision) {
            Some(from_wal) => {
                state = from_wal;
                caveat = (rows.proof == RowProof::Unproven).then_some(
                    "all data comes from the WAL, and the store cannot confirm that the WAL is not an older copy",
                );
            }
            None => state.replay_wal(&wal, paths)?,
        }
        report.warnings.extend(caveat);
        if !state.losses.is_empty()
            && [&paths.member_dir, &paths.store()]
                .into_iter()
                .flat_map(|dir| list_names(dir))
                .any(|name| name.starts_with("store.lost-"))
        {
            report.warnings.push(
                "a store.lost-N directory may contain more data; rename it to store in a copy of the \
                       data directory",
            );
        }
        if wal.has_torn_end {
            report
                .warnings
                .push("the last WAL record is invalid, and is treated as a write interrupted by a crash");
        }
        if Membership::of_store(&*state.store)?.list().len() > 1 {
            report.warnings.push("the cluster had other members, which may have newer writes");
        }
        state.ledger.classify_keys(&mut report);
        report.losses.append(&mut state.losses);
        report.has_authentication = state.resolve_authentication(&report)?;
        Ok((state, report))
    }

    /// Returns the rescued state as the source for a snapshot. If anything was lost, it first deletes the keys that
    /// `report` lists as left out of the snapshot, and marks all history as compacted.
    pub fn into_snapshot(self, report: &RescueReport) -> Result<SnapshotSource, Error> {
        if !report.is_complete() {
            let revision = Revision(self.revision.0 + 1);
            let omitted = report.omitted_keys().filter(|key| self.ledger.has_key(key));
            let deletions = omitted.zip(0..).map(|(key, sub)| StoredChange {
                at: FullRevision { main: revision, sub },
                tombstone: true,
                pair: KeyValue { key: key.clone(), ..KeyValue::default() }.encode_to_vec().into(),
            });
            self.write(deletions.collect(), meta_rows(revision, Some(revision), None))?;
        }
        Ok(self.applier()?.capture(Instant::now() + READ_TIMEOUT))
    }

    fn new(directory: &Path, applied: LogPosition, tables: Vec<TableWrite>) -> Result<Self, Error> {
        let store = Arc::new(DiskStore::open(directory, &DiskStoreOptions::default())?);
        store.write(&StoreBatch { applied, changes: Vec::new(), tables })?;
        let revision = Keyspace::recover(store.clone())?.keyspace.revision();
        Ok(Self { store, applied, revision, ledger: KeyLedger::default(), losses: Vec::new() })
    }

    fn recover_changes<'a>(
        &mut self,
        rows: &'a SalvagedRows,
        logged: &'a LoggedValues,
        wal: &SalvagedLog,
    ) -> Result<RecoveredChanges<'a>, Error> {
        let mut recovered = RecoveredChanges::new(rows, logged, self.revision)?;
        let reaches_wal =
            self.applied.index.0 >= last_index(wal) || wal.entries.contains_key(&(self.applied.index.0 + 1));
        if rows.proof == RowProof::Unproven || !reaches_wal {
            self.lose_unknown_writes("an unknown number of store rows or subsequent WAL entries".to_owned());
            recovered.scans_all_files = true;
        }
        Ok(recovered)
    }

    /// Copies the recovered changes to the temporary store, and records them in the ledger, which tracks whether each
    /// key is up to date. Returns descriptions of the corruption found in the store's blocks.
    fn copy_changes(&mut self, recovered: &RecoveredChanges<'_>) -> Result<Vec<String>, Error> {
        let (mut batch, mut bytes, mut last, mut lost_values) = (Vec::new(), 0, FullRevision::default(), 0);
        let damage = recovered.visit(|item| {
            let (change, has_value) = match item {
                Recovered::Change { change, .. } if change.at <= last => return Ok(()),
                Recovered::Change { change, has_value } => (change, has_value),
                Recovered::Gap(gap) => {
                    self.losses
                        .push(format!("changes to unknown keys, starting at revision {}", gap.start.main));
                    self.ledger.add_unknown(gap.end);
                    return Ok(());
                }
            };
            self.ledger.add(&change, has_value)?;
            (last, bytes) = (change.at, bytes + change.pair.len());
            lost_values += u64::from(!has_value);
            batch.push(change);
            if bytes >= BATCH_BYTES {
                self.write(std::mem::take(&mut batch), Vec::new())?;
                bytes = 0;
            }
            Ok(())
        })?;
        self.losses.extend((lost_values > 0).then(|| format!("current or earlier values: {lost_values}")));
        if last.main > self.revision {
            // The block files hold changes beyond the store's recorded revision. Their raft index is unknown, so no WAL
            // entry is known to follow them.
            self.lose_unknown_writes(format!("the leases and users as of revision {}", last.main));
            (self.revision, self.applied) = (last.main, LogPosition::default());
        }
        self.write(batch, meta_rows(self.revision, None, None))?;
        self.add_missing_leases()?;
        Ok(damage)
    }

    /// Adds a placeholder for each lost lease that a key is attached to, because the state cannot be loaded while such
    /// a lease is missing.
    fn add_missing_leases(&mut self) -> Result<(), Error> {
        let mut missing = self.ledger.leases();
        for lease in
            self.store.table(Table::Lease)?.iter().filter_map(|(key, row)| StoredLease::of_row(key, row))
        {
            missing.remove(&lease.id.0);
        }
        if !missing.is_empty() && !self.ledger.has_unknown_changes() {
            self.ledger.mark_all_unproven();
        }
        self.losses
            .extend(missing.iter().map(|id| format!("the lease {id:016x}; its keys no longer expire")));
        let row = |id| StoredLease { id: LeaseId(id), ttl: MISSING_TTL, remaining: 0 }.row();
        self.write(Vec::new(), missing.into_iter().map(row).collect())
    }

    /// Replays WAL entries until one is missing, or its result depends on lost data. Entries beyond the commit index
    /// are included, because the commit index on disk lags behind acknowledged writes.
    fn replay_wal(&mut self, wal: &SalvagedLog, paths: &DataDirPaths) -> Result<(), Error> {
        let LogPosition { index: LogIndex(stored), term: Term(term) } = self.applied;
        if wal.entries.get(&stored).is_some_and(|entry| entry.term != term) {
            self.lose_unknown_writes(format!(
                "the WAL after entry {stored}, because it is inconsistent with the store"
            ));
            return Ok(());
        }
        let versions = Some(EtcdVersions::next_to(&paths.store()));
        let settings = EtcdSettings { versions, max_learners: None, ..EtcdSettings::default() };
        let mut applier = self.applier()?.with_etcd(settings);
        let (mut changes, mut tables) = (Vec::new(), Vec::new());
        while let Some(entry) = wal.entries.get(&(self.applied.index.0 + 1))
            && commands(entry).is_some_and(|all| all.iter().all(|command| self.ledger.is_certain(command)))
        {
            self.applied = LogPosition { index: LogIndex(entry.index), term: Term(entry.term) };
            applier.apply_without_caller(self.applied, &entry.data, &mut Unobserved)?;
            let batch = applier.publish().store_batch;
            batch.changes.iter().try_for_each(|change| self.ledger.add(change, true))?;
            changes.extend(batch.changes);
            tables.extend(batch.tables);
        }
        self.revision = applier.revision();
        drop(applier);
        self.skip_remaining_entries(wal);
        self.write(changes, tables)
    }

    fn skip_remaining_entries(&mut self, wal: &SalvagedLog) {
        let (applied, last) = (self.applied.index.0, last_index(wal));
        let skipped: Vec<_> =
            wal.entries.range(applied + 1..).filter_map(|(_, entry)| commands(entry)).collect();
        skipped.iter().flatten().for_each(|command| self.ledger.skip(command));
        if !skipped.is_empty() {
            self.losses.push(format!("WAL entries whose outcome depends on lost data: {}", skipped.len()));
        }
        if applied + (skipped.len() as u64) < last {
            self.lose_unknown_writes(format!("WAL entries between {applied} and {}", last + 1));
        }
        if wal.may_lack_tail || last < applied {
            self.lose_unknown_writes(format!("any writes after WAL entry {}", last.max(applied)));
        }
    }

    /// Returns whether authentication is enabled in the rescued state. If the root user or its role was lost,
    /// authentication is disabled first, because no client could otherwise repair the users.
    fn resolve_authentication(&self, report: &RescueReport) -> Result<bool, Error> {
        let users = UserDirectory::of_store(&*self.store)?;
        if !report.has_unproven_users || !users.is_enabled() || users.has_role(ROOT, ROOT) {
            return Ok(users.is_enabled());
        }
        let (all, roles) = (users.users().cloned().collect(), users.roles().cloned().collect());
        self.write(Vec::new(), UserDirectory::new(false, users.revision(), all, roles).rows())?;
        Ok(false)
    }

    fn lose_unknown_writes(&mut self, loss: String) {
        self.losses.push(loss);
        self.ledger.mark_all_unproven();
    }

    fn write(&self, changes: Vec<StoredChange>, tables: Vec<TableWrite>) -> Result<(), Error> {
        Ok(self.store.write(&StoreBatch { applied: self.applied, changes, tables })?)
    }

    fn applier(&self) -> Result<Applier, Error> {
        Ok(Applier::new(ReplicatedState::recover(self.store.clone())?.0, self.applied))
    }
}

/// Returns the cluster's initial members if the WAL has every entry since they bootstrapped the cluster. The state can
/// then be rebuilt without the store.
fn initial_members_if_wal_complete(
    identity: Option<MemberIdentity>,
    wal: &SalvagedLog,
    stored: LogPosition,
) -> Option<Membership> {
    let all = BEGINNING.index.0 + 1..=last_index(wal).max(stored.index.0);
    let is_complete = wal.damage.is_empty()
        && wal.begins_after == 0
        && !all.is_empty()
        && wal.entries.keys().copied().eq(all);
    identity.filter(|member| is_complete && !member.joins).map(|member| membership_of(&member.members))
}

/// Collects the values of all puts in the WAL, whether or not they took effect.
fn logged_values(wal: &SalvagedLog) -> LoggedValues {
    fn add(request: &Request, logged: &mut LoggedValues) {
        match request {
            Request::RequestPut(put) => logged.add(put.key.clone(), put.value.clone()),
            Request::RequestTxn(txn) => requests(txn).for_each(|inner| add(inner, logged)),
            Request::RequestRange(_) | Request::RequestDeleteRange(_) => {}
        }
    }
    let mut logged = LoggedValues::default();
    for command in wal.entries.values().filter_map(commands).flatten() {
        match command {
            Kind::Put(put) => logged.add(put.key, put.value),
            Kind::Txn(txn) => requests(&txn).for_each(|request| add(request, &mut logged)),
            _ => {}
        }
    }
    logged
}

fn last_index(wal: &SalvagedLog) -> u64 {
    wal.entries.last_key_value().map_or(wal.begins_after.max(BEGINNING.index.0), |(index, _)| *index)
}

/// Decodes the commands in a WAL entry. Returns `None` if this release cannot decode the entry.
fn commands(entry: &WalEntry) -> Option<Vec<Kind>> {
    let batch = command::decode(entry.index, &entry.data).ok()?;
    Some(batch.commands.into_iter().filter_map(|command| command.kind).collect())
}
