//! The replicated state machine, which applies raft log entries and returns the outcomes of their commands. It is the
//! only writer of the key space, leases, alarms, users and members. It is synchronous and deterministic: the result
//! depends only on the state and the entry.
//!
//! Applied changes stay private until they are *published*, which makes them visible to readers and passes them on to
//! the store and the watchers.

mod effects;
mod etcd;
mod kv;
mod lease;
mod observer;
mod txn;

use std::time::Instant;

use bytes::Bytes;

use crate::base::ids::{LogIndex, LogPosition, MemberId, Revision};
use crate::state::auth::{self, Identity};
use crate::state::command::{self, Batch, Command, CommandResult, Kind, Outcome, Rejection};
use crate::state::mvcc::{self, Change, Keyspace, Operations};
use crate::state::snapshot::{ReceivedSnapshot, SnapshotSource, StoreSwap};
use crate::state::{ReplicatedState, Tables};
use crate::storage::{StoreBatch, TableWrite};
use crate::wire::etcdserverpb as pb;
use crate::wire::etcdserverpb::alarm_request::AlarmAction;
use crate::wire::log::auth_change;
pub(crate) use effects::{AppliedEffects, AppliedEntry};
use etcd::EtcdRules;
pub(crate) use etcd::EtcdSettings;
pub use observer::{CommandObserver, Unobserved};

/// The number of leaves of the key index that each `prune` call processes during a compaction.
const PRUNED_LEAVES_PER_BATCH: usize = 64;

/// An error that must stop the process, because a member that skipped the entry would diverge from its peers.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Store(#[from] mvcc::Error),
    #[error(transparent)]
    Entry(#[from] command::UndecodableEntry),
}

/// The reason why a command had no effect. A rejection is the same on every member, while a fatal error is local to
/// this member.
enum Failure {
    Rejected(Rejection),
    Fatal(mvcc::Error),
}

impl From<Rejection> for Failure {
    fn from(rejection: Rejection) -> Self {
        Self::Rejected(rejection)
    }
}

impl From<mvcc::Error> for Failure {
    fn from(error: mvcc::Error) -> Self {
        match error {
            mvcc::Error::Compacted => Self::Rejected(Rejection::Compacted),
            mvcc::Error::FutureRevision => Self::Rejected(Rejection::FutureRevision),
            fatal => Self::Fatal(fatal),
        }
    }
}

/// Whether a client of this member is waiting for the outcomes of an entry. If none is, responses are built without
/// reading key-value pairs.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Caller {
    Waiting,
    Absent,
}

/// The effects of the entries that were applied since the last `publish` call.
#[derive(Debug, Default)]
pub struct Published {
    pub revision: Revision,
    /// The changes and table rows to write to the store.
    pub store_batch: StoreBatch,
    /// The changes to deliver to watchers.
    pub changes: Vec<Change>,
    /// The compaction revision, if one of the entries was a compaction.
    pub compacted: Option<Revision>,
    /// Counts of the key-value operations in the commands, for the metrics.
    pub operations: Operations,
}

/// The state machine: applies committed raft log entries to the replicated state.
pub struct Applier {
    keyspace: Keyspace,
    tables: Tables,
    position: LogPosition,
    /// Changed table rows that the next `publish` passes to the store, and that the tables themselves do not track:
    /// rows of alarms, and rows already taken from a table.
    rows: Vec<TableWrite>,
    /// The earliest Decklog release that supports everything in the replicated state.
    needed_release: u32,
    compacted: Option<Revision>,
    /// Whether a client is waiting for the entry that is being applied.
    caller: Caller,
    /// The effects recorded for the continuous backup or the audit log. `None` until `start_recording_effects` is
    /// called.
    effects: Option<AppliedEffects>,
    etcd: EtcdRules,
}

impl Applier {
    /// Creates the state machine from recovered state. `position` is the last entry that the state includes.
    pub fn new(state: ReplicatedState, position: LogPosition) -> Self {
        let ReplicatedState { keyspace, tables } = state;
        tables.start_checksums(position.index);
        let needed_release = tables.needed_release();
        Self {
            keyspace,
            tables,
            position,
            rows: Vec::new(),
            needed_release,
            compacted: None,
            caller: Caller::Waiting,
            effects: None,
            etcd: EtcdRules::default(),
        }
    }

    /// Returns the position of the last applied entry.
    pub fn position(&self) -> LogPosition {
        self.position
    }

    /// Applies one entry, and returns the outcomes in the order of its commands. An entry at or below the current
    /// position is skipped. `observer` sees each command before it runs, and its result afterwards.
    ///
    /// # Errors
    /// The entry cannot be decoded or applied, or the store has failed. The process must then stop.
    pub fn apply(
        &mut self,
        position: LogPosition,
        data: &Bytes,
        observer: &mut impl CommandObserver,
    ) -> Result<Vec<CommandResult>, Error> {
        if position.index <= self.position.index {
            return Ok(Vec::new());
        }
        let batch = if data.is_empty() { Batch::default() } else { command::decode(position.index.0, data)? };
        let mut outcomes = Vec::with_capacity(batch.commands.len());
        if let Some(proposer) = command::etcd::proposer(data) {
            match batch.commands.into_iter().next() {
                Some(command) => {
                    observer.before(position.index, MemberId(batch.proposer), &command);
                    let name = command::name(&command);
                    let result = self.apply_etcd_command(position, proposer, command)?;
                    self.finish_command(name, result, &mut outcomes, observer)?;
                }
                None => self.report_v2_write(data),
            }
        } else {
            self.apply_commands(position, batch, &mut outcomes, observer)?;
        }
        self.position = position;
        self.record_entry();
        Ok(outcomes)
    }

    #[inline(always)]
    fn apply_commands(
        &mut self,
        position: LogPosition,
        batch: Batch,
        outcomes: &mut Vec<CommandResult>,
        observer: &mut impl CommandObserver,
    ) -> Result<(), mvcc::Error> {
        for command in batch.commands {
            observer.before(position.index, MemberId(batch.proposer), &command);
            let name = command::name(&command);
            let is_stale = command.only_in_term != 0 && command.only_in_term != position.term.0;
            let result = if is_stale { Err(Rejection::OtherTerm.into()) } else { self.command(command) };
            self.finish_command(name, result, outcomes, observer)?;
        }
        Ok(())
    }

    /// Records a command's effects if recording is on, and passes its result to `observer` and `outcomes`. Returns an
    /// error only if the failure is fatal.
    #[inline(always)]
    fn finish_command(
        &mut self,
        name: &'static str,
        result: Result<Outcome, Failure>,
        outcomes: &mut Vec<CommandResult>,
        observer: &mut impl CommandObserver,
    ) -> Result<(), mvcc::Error> {
        let outcome = match result {
            Ok(outcome) => Ok(outcome),
            Err(Failure::Rejected(rejection)) => Err(rejection),
            Err(Failure::Fatal(fatal)) => return Err(fatal),
        };
        self.record_command();
        observer.after(name, &outcome);
        outcomes.push(outcome);
        Ok(())
    }

    /// Applies an entry for which no client is waiting, such as one proposed by another member or before a restart. The
    /// checks and effects are those of `apply`, but no key-value pairs are read for the responses. Otherwise,
    /// a response too large for memory could crash every member, and again at every restart.
    pub(crate) fn apply_without_caller(
        &mut self,
        position: LogPosition,
        data: &Bytes,
        observer: &mut impl CommandObserver,
    ) -> Result<(), Error> {
        self.caller = Caller::Absent;
        let outcomes = self.apply(position, data, observer);
        self.caller = Caller::Waiting;
        outcomes.map(drop)
    }

    /// Prunes part of the key index, and then makes all applied changes visible to readers atomically. Returns the
    /// changes for the store and the watchers.
    pub fn publish(&mut self) -> Published {
        self.prune();
        self.publish_unpruned()
    }

    /// Removes compacted revisions from the next part of the key index, if a compaction is in progress.
    pub fn prune(&mut self) {
        self.keyspace.prune(PRUNED_LEAVES_PER_BATCH);
    }

    /// Makes all applied changes visible to readers and returns them, but leaves calling `prune` to the caller.
    pub fn publish_unpruned(&mut self) -> Published {
        let publication = self.keyspace.publish();
        self.record_changes(&publication.stored);
        let mut tables = publication.tables;
        tables.append(&mut self.rows);
        tables.append(&mut self.tables.take_rows());
        Published {
            revision: publication.revision,
            store_batch: StoreBatch { applied: self.position, changes: publication.stored, tables },
            changes: publication.changes,
            compacted: self.compacted.take(),
            operations: publication.operations,
        }
    }

    /// Returns a snapshot source with the complete state at the last applied entry. Compactions preserve the snapshot's
    /// data until the deadline `until`.
    ///
    /// # Panics
    /// When there are unpublished changes.
    pub fn capture(&self, until: Instant) -> SnapshotSource {
        let rows = self.tables.rows();
        let members = (*self.tables.members.now()).clone();
        let bytes = self.bytes_in_use();
        SnapshotSource::new(self.position, self.keyspace.pinned_snapshot(until), members, rows, bytes)
    }

    /// Returns the earliest Decklog release that supports everything in the replicated state.
    pub fn needed_release(&self) -> u32 {
        self.needed_release
    }

    /// Returns the size of all stored revisions, in bytes.
    pub fn bytes_in_use(&self) -> u64 {
        self.keyspace.reader().sizes().in_use
    }

    /// Replaces the complete state with a received snapshot. All existing handles to the key space, leases, alarms,
    /// users and members then see the new state. Returns what the store thread needs to switch to the snapshot's store.
    ///
    /// # Panics
    /// When there are unpublished changes, or the snapshot is not newer.
    pub fn install(&mut self, received: ReceivedSnapshot) -> StoreSwap {
        let position = received.position();
        assert!(position.index > self.position.index, "a received snapshot must be newer");
        assert!(self.rows.is_empty() && self.compacted.is_none(), "all changes must be published");
        received.keep_files();
        let ReceivedSnapshot { state, store_swap } = received;
        self.keyspace.replace(state.keyspace);
        self.tables.replace(&state.tables);
        self.tables.start_checksums(position.index);
        self.needed_release = self.tables.needed_release();
        self.position = position;
        store_swap
    }

    /// Returns the approximate number of table rows that the next `publish` passes to the store. Only lease rows can be
    /// numerous. With a backup or an audit log, rows move from their table to `self.rows` after each command, so both
    /// are counted.
    pub(crate) fn changed_row_count(&self) -> usize {
        self.rows.len() + self.tables.leases.changed_row_count()
    }

    /// Returns the revision that readers see.
    pub fn revision(&self) -> Revision {
        self.keyspace.revision()
    }

    /// Returns whether the key index is still being pruned. If so, `publish` has work to do even without new entries.
    pub fn is_pruning(&self) -> bool {
        self.keyspace.is_pruning()
    }

    /// Returns the index of the entry that is being applied.
    fn current_entry(&self) -> LogIndex {
        LogIndex(self.position.index.0 + 1)
    }

    fn command(&mut self, command: Command) -> Result<Outcome, Failure> {
        let Command { kind, only_in_term, requester } = command;
        let Some(kind) = kind else {
            return Err(Rejection::UnknownCommand.into());
        };
        self.check_alarms(&kind)?;
        // A command that is restricted to one raft term (`only_in_term`) comes from the leader itself, so it has no
        // user whose permissions could be checked.
        if self.tables.auth.is_enabled() && only_in_term == 0 {
            let identity = requester.map(|by| Identity { user: by.user, revision: by.auth_revision });
            let identity = identity.unwrap_or_default();
            auth::check(&self.tables.auth.now(), &self.tables.leases, &identity, &kind)
                .map_err(Rejection::Auth)?;
        }
        self.execute(kind)
    }

    /// Executes a command that has passed the alarm and permission checks.
    #[inline(always)]
    fn execute(&mut self, kind: Kind) -> Result<Outcome, Failure> {
        match kind {
            Kind::Put(request) => self.put(request).map(Outcome::Put),
            Kind::DeleteRange(request) => self.delete_range(&request).map(Outcome::DeleteRange),
            Kind::Txn(request) => self.txn(&request),
            Kind::Compact(request) => self.compact(&request).map(Outcome::Compact),
            Kind::LeaseGrant(request) => self.lease_grant(&request).map(Outcome::LeaseGrant),
            Kind::LeaseRevoke(request) => self.lease_revoke(&request).map(Outcome::LeaseRevoke),
            Kind::LeaseCheckpoint(request) => Ok(self.lease_checkpoint(&request)),
            Kind::Alarm(request) => Ok(Outcome::Alarm(self.alarm(&request))),
            Kind::MemberAttributes(request) => {
                self.tables.members.set_attributes(&request);
                Ok(Outcome::Member)
            }
            Kind::MemberChange(change) => {
                let members = self.tables.members.apply(&change)?;
                if self.tables.members.now().mixed().is_some() {
                    self.tables.leases.clear_checkpoints();
                }
                self.needed_release = self.tables.needed_release();
                Ok(Outcome::Members(members))
            }
            Kind::Downgrade(request) => {
                self.tables.members.set_downgrade(request.enabled.then_some(request.ver));
                self.needed_release = self.tables.needed_release();
                Ok(Outcome::Member)
            }
            Kind::Auth(change) => {
                let is_login = matches!(change.kind, Some(auth_change::Kind::Login(_)));
                self.tables.auth.apply(change).map_err(Rejection::Auth)?;
                if !is_login {
                    self.tables.auth.record_checksum(self.current_entry());
                }
                self.needed_release = self.tables.needed_release();
                Ok(Outcome::Auth)
            }
            Kind::ClusterVersion(request) => {
                self.tables.members.set_etcd_version(request.ver);
                Ok(Outcome::Member)
            }
        }
    }

    /// Rejects commands that an active alarm forbids. NOSPACE still allows reads, deletions, compactions and disarming.
    fn check_alarms(&self, kind: &Kind) -> Result<(), Rejection> {
        if changes_data(kind) && self.tables.alarms.is_active(pb::AlarmType::Corrupt) {
            return Err(Rejection::Corrupt);
        }
        let needs_space = match kind {
            Kind::Put(_) | Kind::LeaseGrant(_) => true,
            Kind::Txn(request) => txn::has_put(request),
            _ => false,
        };
        if needs_space && self.tables.alarms.is_active(pb::AlarmType::Nospace) {
            return Err(Rejection::NoSpace);
        }
        Ok(())
    }

    fn compact(&mut self, request: &pb::CompactionRequest) -> Result<pb::CompactionResponse, Failure> {
        self.keyspace.compact(request.revision)?;
        if request.physical {
            self.keyspace.mark_compaction_physical();
        }
        self.compacted = Some(Revision(request.revision));
        Ok(pb::CompactionResponse { header: Some(header(self.keyspace.revision())) })
    }

    fn alarm(&mut self, request: &pb::AlarmRequest) -> pb::AlarmResponse {
        let member = MemberId(request.member_id);
        let kind = request.alarm();
        let alarms = match request.action() {
            AlarmAction::Get => self.tables.alarms.list(kind),
            AlarmAction::Activate if kind == pb::AlarmType::None => Vec::new(),
            AlarmAction::Activate => {
                let (alarm, row) = self.tables.alarms.activate(member, kind);
                self.rows.extend(row);
                vec![alarm]
            }
            AlarmAction::Deactivate => match self.tables.alarms.deactivate(member, kind) {
                Some((alarm, row)) => {
                    self.rows.push(row);
                    vec![alarm]
                }
                None => Vec::new(),
            },
        };
        pb::AlarmResponse { header: None, alarms }
    }
}

fn changes_data(kind: &Kind) -> bool {
    matches!(
        kind,
        Kind::Put(_)
            | Kind::DeleteRange(_)
            | Kind::Txn(_)
            | Kind::Compact(_)
            | Kind::LeaseGrant(_)
            | Kind::LeaseRevoke(_)
    )
}

/// Returns a response header with only the revision set. `rpc` fills in the other fields.
fn header(revision: Revision) -> pb::ResponseHeader {
    pb::ResponseHeader { revision: revision.0, ..pb::ResponseHeader::default() }
}
