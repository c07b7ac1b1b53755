//! Reads and writes the `member/` directory of a stopped etcd member. Reading finds the database that matches the WAL,
//! determines the members, and rejects any data that a conversion to Decklog's format would lose. Writing creates a
//! directory from which etcd can start.

use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

use super::v2_keys::V2Keys;
use super::v2_store::{V2Store, snap_path, snapshot_metadata, write_snap_file};
use super::wal::{EtcdWal, write_wal};
use super::{Error, Export, Restore, minor_version};
use crate::base::ids::{LogPosition, MemberId};
use crate::state::command::etcd::{self, EtcdEntryKind};
use crate::state::command::{self, Kind};
use crate::state::members::{Members, Membership};
use crate::state::snapshot::SnapshotSource;
use crate::storage::disk::{make_directory, private_file};
use crate::storage::wal::{HardState, Owner, WalEntry};
use crate::wire::etcd_raft::EtcdEntry;

/// The newest etcd version whose file formats are supported.
const NEWEST_VERSION: (u32, u32) = (3, 7);
/// From this version on, etcd takes the member list from its database instead of its v2 store.
const MEMBERS_IN_DATABASE: (u32, u32) = (3, 6);
const SNAP: &str = "snap";
const DATABASE: &str = "db";
/// The entry types in Decklog's WAL.
const NORMAL_ENTRY: u8 = 0;
const CONF_CHANGE_ENTRY: u8 = 2;
/// The maximum number of v2 keys that an error message lists.
const MAX_LISTED_KEYS: usize = 3;

/// Why an etcd data directory cannot be converted to Decklog's format.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DirectoryError {
    #[error(transparent)]
    File(#[from] Error),
    #[error("{path} is damaged: {detail}")]
    Damaged { path: PathBuf, detail: String },
    #[error(
        "{0} contains no etcd WAL; if etcd ran with --wal-dir, pass the same flag. Without a WAL, restore \
         member/snap/db as a snapshot, with --skip-hash-check"
    )]
    NoWal(PathBuf),
    #[error(
        "etcd's database ends with entry {applied}, but its WAL starts after entry {after} and ends with entry \
         {last}; they are from different times or members. Check --wal-dir, or replace this member"
    )]
    Mismatch { applied: u64, after: u64, last: u64 },
    #[error(
        "etcd holds {count} keys of the v2 API, such as {named}; they cannot be converted. Delete them, or restore \
         a snapshot to migrate without them. If they are already deleted, run etcd once with --snapshot-count=1, \
         and put a key"
    )]
    V2Keys { count: usize, named: String },
    #[error("{0}, and no earlier .snap file can replace it; replace this member, or restore a snapshot")]
    NoSnapFile(Box<DirectoryError>),
    #[error("{0}. To migrate without the entry, restore a snapshot")]
    Entry(#[from] command::UndecodableEntry),
    #[error("entry {index} of etcd's WAL has the unknown type {kind}")]
    EntryType { index: u64, kind: u32 },
    #[error("the data is from etcd {0:?}, which this version does not support; upgrade Decklog")]
    Version(String),
    #[error("etcd is in the middle of a downgrade; start it, and finish or cancel the downgrade")]
    Downgrade,
    #[error(
        "member {:x} is not in its own member list: it was removed, or has not received its data yet", .0.0
    )]
    NotAMember(MemberId),
}

/// The contents of a stopped etcd member's data directory.
pub(crate) struct StoppedEtcd {
    pub wal: EtcdWal,
    pub database_path: PathBuf,
    pub database: Restore,
    /// The last entry that was applied to the database. `members` is the membership at that entry.
    pub applied: LogPosition,
    pub members: Membership,
    /// The last entry that is known to be committed. For a cluster's only member, that is the last entry in the WAL.
    pub committed: LogPosition,
    /// The members and etcd's cluster version as of the last committed entry.
    pub committed_members: Membership,
    /// Whether this is the cluster's only member, and no uncommitted entry adds another. All entries in the WAL then
    /// count as committed.
    pub is_alone: bool,
}

impl DirectoryError {
    pub(super) fn damaged(path: &Path, detail: impl Into<String>) -> Self {
        Self::Damaged { path: path.to_owned(), detail: detail.into() }
    }
}

impl StoppedEtcd {
    /// Reads the `member` directory that belongs to `wal`, without modifying anything.
    ///
    /// # Errors
    /// See `DirectoryError`.
    pub fn read(member: &Path, wal: EtcdWal) -> Result<Self, DirectoryError> {
        let (snap_dir, snapshot) = (member.join(SNAP), wal.snapshot.index);
        let mut database_path = snap_dir.join(DATABASE);
        let mut database = Restore::open(&database_path, None)?;
        // etcd may have stopped after receiving a snapshot from the leader, but before replacing its database with it.
        let received = snap_dir.join(format!("{:016x}.snap.db", snapshot.0));
        if database.cluster()?.position.index < snapshot && received.exists() {
            (database, database_path) = (Restore::open(&received, None)?, received);
        }
        let stored = database.cluster()?;
        let mut versions = stored.members.mixed().into_iter().chain(stored.storage_version.as_deref());
        if let Some(new) =
            versions.find(|version| minor_version(version).is_none_or(|found| found > NEWEST_VERSION))
        {
            return Err(DirectoryError::Version(new.to_owned()));
        }
        let index = stored.position.index.0;
        let applied = wal.position(index).filter(|applied| applied.index >= snapshot);
        let mismatch = DirectoryError::Mismatch { applied: index, after: snapshot.0, last: wal.last() };
        let applied = applied.ok_or(mismatch)?;
        let (after, store) = newest_v2_store(&wal, &snap_dir, &stored.members)?;
        check_v2_keys(&wal, after, store.as_ref())?;
        let is_downgrading = stored.members.downgrade().is_some();
        let members = members_at(index, &wal, (&snap_dir, after, store), stored.members)?;

        let committed = index.max(wal.hard_state.commit);
        let committed_members = replay(&wal, index + 1..=committed, members.clone())?;
        let local_id = wal.owner.member;
        if !committed_members.contains(local_id) {
            return Err(DirectoryError::NotAMember(local_id));
        }
        let last_members = replay(&wal, committed + 1..=wal.last(), committed_members.clone())?;
        if is_downgrading || last_members.downgrade().is_some() {
            return Err(DirectoryError::Downgrade);
        }
        let is_alone = committed_members.list().len() == 1
            && last_members.list().len() == 1
            && last_members.removed().eq(committed_members.removed());
        let (committed, committed_members) =
            if is_alone { (wal.last(), last_members) } else { (committed, committed_members) };
        let committed = wal.position(committed).expect("the log has all entries after its snapshot");
        Ok(Self { wal, database_path, database, applied, members, committed, committed_members, is_alone })
    }
}

impl EtcdWal {
    /// Reads an entry of etcd's WAL, and converts it to an entry of Decklog's WAL that keeps the original bytes.
    ///
    /// # Errors
    /// `EntryType`, or an error from `entry`.
    pub fn wrapped_entry(&self, index: u64) -> Result<WalEntry, DirectoryError> {
        let EtcdEntry { term, kind, data, .. } = self.entry(index)?;
        let etcd_kind = EtcdEntryKind::from_number(kind).ok_or(DirectoryError::EntryType { index, kind })?;
        let kind = if etcd_kind == EtcdEntryKind::Normal { NORMAL_ENTRY } else { CONF_CHANGE_ENTRY };
        Ok(WalEntry { index, term, kind, data: etcd::wrap(etcd_kind, data) })
    }

    /// Checks whether `etcdutl snapshot restore` wrote this WAL, and no election has taken place since. Such a WAL has
    /// one entry per member, followed by a snapshot.
    pub fn is_fresh_from_restore(&self) -> bool {
        let adds_member =
            |index| self.entry(index).is_ok_and(|entry| entry.kind == EtcdEntryKind::ConfChange as u32);
        (self.hard_state.term, self.first(), self.snapshot.term.0) == (1, 1, 1)
            && self.snapshot.index.0 == self.last()
            && (1..=self.last()).all(adds_member)
    }
}

/// Converts an entry of Decklog's WAL to an etcd entry. Returns `None` if only Decklog can read the entry.
pub(crate) fn unwrap_entry(entry: &WalEntry) -> Option<EtcdEntry> {
    let (kind, data) = etcd::unwrap(&entry.data)?;
    Some(EtcdEntry { index: entry.index, term: entry.term, kind: kind as u32, data })
}

/// Writes an etcd member's database, `.snap` file and WAL into the existing directories `member` and `wal_dir`. `tail`
/// holds the entries that follow `state`. Returns the path and size of the database. All files are durable when this
/// returns.
///
/// # Errors
/// `Io`, `Snapshot`.
pub(crate) fn write_member(
    (member, wal_dir): (&Path, &Path),
    (owner, hard_state): (Owner, HardState),
    (state, tail): (SnapshotSource, &[EtcdEntry]),
    written: &mut dyn FnMut(u64),
) -> Result<(PathBuf, u64), Error> {
    let (snap_dir, position, members) = (member.join(SNAP), state.position(), state.members().clone());
    make_directory(&snap_dir).map_err(|source| Error::io(&snap_dir, source))?;
    let path = snap_dir.join(DATABASE);
    let file = private_file().create_new(true).open(&path).map_err(|source| Error::io(&path, source))?;
    let bytes = Export::for_member(state).save((&file, &path), written)?;
    write_snap_file(&snap_dir, position, &members)?;
    write_wal(wal_dir, (owner, hard_state), &snapshot_metadata(position, &members), tail)?;
    Ok((path, bytes))
}

/// Finds the newest raft snapshot with an intact `.snap` file, as etcd does, and returns its position and v2 store. The
/// WAL has all entries after that snapshot. `stored` is the membership in the database.
fn newest_v2_store(
    wal: &EtcdWal,
    snap_dir: &Path,
    stored: &Membership,
) -> Result<(LogPosition, Option<V2Store>), DirectoryError> {
    let version = stored.mixed().and_then(minor_version);
    let is_needed =
        version.is_some_and(|version| version < MEMBERS_IN_DATABASE) && !wal.is_fresh_from_restore();
    if !is_needed && !snap_path(snap_dir, wal.snapshot).exists() {
        return Ok((wal.snapshot, None));
    }
    let read = |snapshot: LogPosition| match snapshot.index.0 {
        0 => Ok((snapshot, None)),
        _ => V2Store::read(&snap_path(snap_dir, snapshot)).map(|store| (snapshot, store)),
    };
    read(wal.snapshot).or_else(|error| {
        let earlier = wal.earlier_snapshots.iter().find_map(|earlier| read(*earlier).ok());
        earlier.ok_or_else(|| DirectoryError::NoSnapFile(Box::new(error)))
    })
}

/// Fails if any v2 keys may still exist after the last entry of the WAL. `store` is the v2 store at the entry `after`.
fn check_v2_keys(wal: &EtcdWal, after: LogPosition, store: Option<&V2Store>) -> Result<(), DirectoryError> {
    let mut keys = V2Keys::new(store.into_iter().flat_map(V2Store::user_keys));
    for index in after.index.0 + 1..=wal.last() {
        if let Some(request) = etcd::v2_write(&wal.wrapped_entry(index)?.data) {
            keys.apply(&request);
        }
    }
    let keys = keys.names();
    if keys.is_empty() {
        return Ok(());
    }
    let named: Vec<_> = keys.iter().take(MAX_LISTED_KEYS).map(|key| format!("{key:?}")).collect();
    Err(DirectoryError::V2Keys { count: keys.len(), named: named.join(", ") })
}

/// Returns the membership after the entry at `index`, from the source that etcd itself would use: the database from 3.6
/// on, and otherwise the v2 store and the WAL. `stored` is the membership in the database.
fn members_at(
    index: u64,
    wal: &EtcdWal,
    (snap_dir, after, store): (&Path, LogPosition, Option<V2Store>),
    stored: Membership,
) -> Result<Membership, DirectoryError> {
    let invalid = || DirectoryError::damaged(&snap_path(snap_dir, after), "its members are invalid");
    let before = match store {
        _ if stored.mixed().and_then(minor_version) >= Some(MEMBERS_IN_DATABASE) => return Ok(stored),
        Some(store) => store.members().ok_or_else(invalid)?,
        None if after.index.0 == 0 => Membership::default(),
        None => return Ok(stored),
    };
    replay(wal, after.index.0 + 1..=index, before)
}

/// Applies a range of WAL entries to the membership and the cluster version. Fails on any entry that `apply` could not
/// decode.
fn replay(
    wal: &EtcdWal,
    entries: RangeInclusive<u64>,
    before: Membership,
) -> Result<Membership, DirectoryError> {
    let mut version = before.mixed().map(str::to_owned);
    let members = Members::new(before);
    for index in entries {
        for command in command::decode(index, &wal.wrapped_entry(index)?.data)?.commands {
            match command.kind {
                Some(Kind::MemberChange(change)) => {
                    if let Err(rejection) = members.apply(&change) {
                        tracing::debug!(%rejection, "refused a membership change in the log");
                    }
                }
                Some(Kind::MemberAttributes(request)) => members.set_attributes(&request),
                Some(Kind::ClusterVersion(request)) => version = Some(request.ver),
                Some(Kind::Downgrade(request)) => {
                    members.set_downgrade(request.enabled.then_some(request.ver))
                }
                _ => {}
            }
        }
    }
    Ok(Membership::clone(&members.now()).with_mixed(version))
}
