//! The data directory. Only its owner has access, and a lock keeps a second process out. This module owns the layout
//! and the format number. `storage` owns the files of log and store.

mod directory_lock;
mod diverged;
mod exchange;
mod exported;
mod known;
mod layout;
mod location;
mod lost_stores;
mod nearby;
mod ownership;
mod restoring;
mod unopened;
mod v2_data;
mod votes;

use std::fs;
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

use crate::base::ids::{ClusterId, MemberId};
use crate::base::version::{RELEASE, RELEASE_OF_USERS};
use crate::base::whole_file;
use crate::config::{Config, InitialMember};
use crate::storage::checksum;
use crate::storage::disk::{explain_denied_path, private_file};

use directory_lock::DirectoryLock;
pub(crate) use diverged::DivergedMark;
pub(crate) use exchange::{Exchange, ServerKind};
pub(crate) use exported::{keep_incarnation, kept_incarnation};
pub use known::KnownMembers;
pub(crate) use layout::DataDirPaths;
pub(crate) use location::{
    PathUse, default_directory, former_working_directory, full_path, is_named_like_etcd,
};
pub(crate) use nearby::find_nearby;
pub(crate) use ownership::ServiceUser;
pub(crate) use restoring::RestoreMark;
pub(crate) use unopened::{
    UnopenedDir, lacks_wal, read_startup_state, set_aside_dirs, space_for_member, write_startup_state,
};
pub(crate) use v2_data::V2DataMark;
pub(crate) use votes::VoteFile;

/// The format of a new directory. Data that needs release N (`src/base/version.rs`) raises it by N.
const FORMAT: u32 = 5;
const NEWEST_FORMAT: u32 = FORMAT + RELEASE;
/// The oldest format that this version reads. Format 3 has no salts in the log. Formats below 5 have no outlines of
/// blocks.
const OLDEST_FORMAT: u32 = 3;
const IDENTITY: &str = "decklog.json";
pub(crate) const LOCK: &str = "lock";
/// The raft log, unless `--wal-dir` names another directory.
pub const LOG: &str = "wal";
pub const STORE: &str = "store";
/// The file that becomes the identity file once it is complete.
const IDENTITY_NEW: &str = "lock.new";

/// Why the directory cannot be used. Nothing in it was changed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot use the data directory {path}: {source}")]
    Io { path: String, source: io::Error },
    #[error(
        "the data directory {path} is in use by another process; stop that process or choose another --data-dir"
    )]
    Locked { path: String },
    #[error(
        "the data directory {path} holds data of etcd; start with --take-over to convert it, or choose another --data-dir"
    )]
    Etcd { path: String },
    #[error(
        "{path} contains Decklog data, but its {IDENTITY} is missing; put that file back, or delete the data to \
         start a new member"
    )]
    Foreign { path: String },
    #[error("{path} is damaged: {detail}")]
    Damaged { path: String, detail: String },
    #[error(
        "{path} has format {found}, but this version reads only formats {OLDEST_FORMAT} to {NEWEST_FORMAT}: use the \
         version of Decklog that wrote it"
    )]
    Format { path: String, found: u64 },
    #[error(
        "user {user} cannot write to {path}, which belongs to user {owner}: {source}. The user that runs the \
         server must own the whole directory: chown -R, chmod -R u+rwX"
    )]
    NotWritable { path: String, owner: u32, user: u32, source: io::Error },
    #[error(
        "the raft log in {path} is gone, and with it this member's votes and latest acknowledged writes. Check \
         that its disk is mounted and --wal-dir is correct. If the WAL is lost, replace the member. A \
         single-member cluster can recover from its store: start it once with --force-new-cluster"
    )]
    LogGone { path: String },
    #[error("the data directory {path} was wiped while being opened; start again")]
    Vanished { path: String },
    #[error(
        "the WAL directory {path} contains a WAL, but the data directory is new. Check that its disk is mounted \
         and --data-dir is correct. To reset this member, also wipe the WAL directory"
    )]
    ForeignLog { path: String },
    #[error(
        "the data directory {path} holds two members, one at the top level and one in member/; move the files of \
         one elsewhere"
    )]
    TwoMembers { path: String },
}

/// The incarnation of a member: a random number, drawn when the member starts with an empty directory. The same
/// member id with another number means that the member has lost its votes. Directories without this number have 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Incarnation(pub u64);

/// The identity of a member at its first start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberIdentity {
    pub member: MemberId,
    pub cluster: ClusterId,
    /// The first members of the cluster. A joining member stores the members that it found, to reach them until it
    /// knows more.
    pub members: Vec<InitialMember>,
    pub joins: bool,
    /// The log was created and may contain a vote. If it is missing later, that vote is lost.
    pub has_log: bool,
    pub incarnation: Incarnation,
}

/// An open data directory. It stays locked until this value is dropped.
#[derive(Debug)]
pub struct DataDir {
    paths: DataDirPaths,
    /// The log was created but is missing now.
    log_is_missing: bool,
    identity: MemberIdentity,
    known: Arc<KnownMembers>,
    format: Format,
    /// Holds the lock.
    _lock: DirectoryLock,
}

/// The format number of a directory. Clones are cheap and share the number.
#[derive(Clone, Debug)]
pub struct Format {
    root: PathBuf,
    /// Locked while the identity is written, because two threads may raise the format.
    current: Arc<Mutex<u32>>,
}

impl Format {
    /// Raises the format, so that releases without users refuse the directory.
    ///
    /// # Errors
    /// `Io`, `Damaged`.
    pub fn raise(&self) -> Result<(), Error> {
        self.raise_for(RELEASE_OF_USERS)
    }

    /// Raises the format, so that releases before this one refuse the directory. Callers do this before the store gets
    /// data that those releases do not know.
    pub(crate) fn raise_for(&self, release: u32) -> Result<(), Error> {
        let current = &mut *self.current.lock();
        if *current < FORMAT + release {
            let (identity, _) = read_identity(&self.root.join(IDENTITY))?;
            self.write_as(FORMAT + release, &identity)?;
            *current = FORMAT + release;
        }
        Ok(())
    }

    fn write(&self, identity: &MemberIdentity) -> Result<(), Error> {
        self.write_as(*self.current.lock(), identity)
    }

    fn write_as(&self, format: u32, identity: &MemberIdentity) -> Result<(), Error> {
        let written = write_identity(&self.root, identity, format);
        written.map_err(|source| Error::Io { path: self.root.display().to_string(), source })
    }
}

impl DataDir {
    /// Creates or opens the data directory of a configuration. Only a new directory uses `first`. Later starts read
    /// the identity from the directory.
    ///
    /// # Errors
    /// See `Error`.
    pub fn open(config: &Config, initial: Option<MemberIdentity>) -> Result<Self, Error> {
        let paths = DataDirPaths::of(&config.data_dir, config.wal_dir.as_deref());
        let (member_dir, identity) = (&paths.member_dir, paths.identity());
        RestoreMark::check(&paths.root)?;
        paths.check()?;
        if !identity.exists() {
            paths.create_with_wal()?;
        }
        let lock = lock(&paths)?;
        paths.keep_etcd_out()?;
        let (initial, format) = if identity.exists() {
            read_identity(&identity)?
        } else {
            let initial = initial.ok_or(Error::Vanished { path: paths.root.display().to_string() })?;
            write_identity(member_dir, &initial, FORMAT).map_err(|source| io_error(member_dir, source))?;
            (initial, FORMAT)
        };
        warn_about_access(&paths.root);
        paths.warn_about_unused_wal();
        paths.make_private();
        let log_is_missing = initial.has_log && !paths.has_segments();
        if log_is_missing && !config.member.force_new_cluster {
            return Err(Error::LogGone { path: paths.wal_dir.display().to_string() });
        }
        let current = Arc::new(Mutex::new(format.max(FORMAT)));
        let known_format = Format { root: member_dir.clone(), current };
        if format < FORMAT {
            // Raised before new data is written, so that earlier versions refuse the directory.
            known_format.write(&initial)?;
        }
        let known = Arc::new(KnownMembers::of(member_dir)?);
        Ok(Self { paths, log_is_missing, identity: initial, known, format: known_format, _lock: lock })
    }

    /// Records that the log was created. From now on, it must exist.
    ///
    /// # Errors
    /// `Io`.
    pub fn mark_log_created(&mut self) -> Result<(), Error> {
        if self.identity.has_log {
            return Ok(());
        }
        self.identity.has_log = true;
        self.write_identity()
    }

    /// Whether the log is missing. The directory opens without it only with `--force-new-cluster`.
    pub fn log_is_missing(&self) -> bool {
        self.log_is_missing
    }

    /// Stores a new incarnation, because this member has lost its votes. Other members then recognise the loss.
    ///
    /// # Errors
    /// `Io`.
    pub fn set_incarnation(&mut self, incarnation: Incarnation) -> Result<(), Error> {
        self.identity.incarnation = incarnation;
        self.write_identity()
    }

    fn write_identity(&self) -> Result<(), Error> {
        self.format.write(&self.identity)
    }

    pub(crate) fn identity(&self) -> &MemberIdentity {
        &self.identity
    }

    pub fn member(&self) -> MemberId {
        self.identity.member
    }

    pub fn cluster(&self) -> ClusterId {
        self.identity.cluster
    }

    /// The first members of the cluster, or `None` for a member that joined later.
    pub fn initial(&self) -> Option<&[InitialMember]> {
        (!self.identity.joins).then_some(&*self.identity.members)
    }

    /// The members that a joining member found. Empty for a first member.
    pub fn found(&self) -> &[InitialMember] {
        if self.identity.joins { &self.identity.members } else { &[] }
    }

    /// Stored information about the other members.
    pub fn known(&self) -> &Arc<KnownMembers> {
        &self.known
    }

    /// The last stored members of the cluster.
    pub fn remembered(&self) -> Vec<InitialMember> {
        self.known.members().unwrap_or_else(|| self.identity.members.clone())
    }

    pub fn format(&self) -> &Format {
        &self.format
    }

    pub fn incarnation(&self) -> Incarnation {
        self.identity.incarnation
    }

    pub fn root(&self) -> &Path {
        &self.paths.root
    }

    /// The directory of the raft log.
    pub fn log(&self) -> &Path {
        &self.paths.wal_dir
    }

    /// The directory of the store.
    pub fn store(&self) -> PathBuf {
        self.paths.store()
    }
}

/// Completes a data directory whose log and store exist. `root` is the folder that holds the store. With `is_newest`,
/// they contain users or a downgrade.
///
/// # Errors
/// `Io`.
pub fn complete(root: &Path, identity: &MemberIdentity, is_newest: bool) -> Result<(), Error> {
    complete_for(root, identity, if is_newest { RELEASE_OF_USERS } else { 0 })
}

/// The same for a log and a store that need this release.
pub(crate) fn complete_for(root: &Path, identity: &MemberIdentity, release: u32) -> Result<(), Error> {
    write_identity(root, identity, FORMAT + release)
        .map_err(|source| Error::Io { path: root.display().to_string(), source })
}

/// Makes the checks of a first start, and creates the empty folders. A caller does this before a step that cannot be
/// undone.
pub(crate) fn prepare_first_start(config: &Config) -> Result<(), Error> {
    let paths = DataDirPaths::of(&config.data_dir, config.wal_dir.as_deref());
    RestoreMark::check(&paths.root)?;
    paths.check()?;
    paths.create_with_wal()
}

/// Whether a directory already belongs to a member, of Decklog or of etcd. Changes nothing.
pub fn is_initialised(root: &Path) -> bool {
    DataDirPaths::of(root, None).identity().exists() || matches!(ServerKind::of(root), Ok(Some(_)))
}

/// The user who owns the files of the member in a directory.
pub(crate) fn owner(root: &Path) -> Option<u32> {
    fs::metadata(DataDirPaths::of(root, None).member_dir).ok().map(|metadata| metadata.uid())
}

/// Reads the identity from a directory without opening it.
///
/// # Errors
/// `Io`, `Damaged`, `Format`.
pub fn identity(root: &Path) -> Result<MemberIdentity, Error> {
    Ok(read_identity(&DataDirPaths::of(root, None).identity())?.0)
}

fn io_error(path: &Path, source: io::Error) -> Error {
    Error::Io { path: path.display().to_string(), source: explain_denied_path(path, source) }
}

pub(crate) fn lock(DataDirPaths { root, member_dir, .. }: &DataDirPaths) -> Result<DirectoryLock, Error> {
    let path = member_dir.join(LOCK);
    let fault = |source| Error::Io { path: path.display().to_string(), source };
    let file = private_file().open(&path).map_err(fault)?;
    match file.try_lock() {
        Ok(()) => Ok(DirectoryLock(file)),
        Err(fs::TryLockError::WouldBlock) => Err(Error::Locked { path: root.display().to_string() }),
        Err(fs::TryLockError::Error(source)) => Err(fault(source)),
    }
}

/// Returns the identity and the format of the directory.
fn read_identity(path: &Path) -> Result<(MemberIdentity, u32), Error> {
    let name = path.display().to_string();
    let text = fs::read(path).map_err(|source| Error::Io { path: name.clone(), source })?;
    let damaged = |detail: String| Error::Damaged { path: name.clone(), detail };
    let value: serde_json::Value =
        serde_json::from_slice(&text).map_err(|error| damaged(error.to_string()))?;
    let found = value["format"].as_u64().ok_or_else(|| damaged("it specifies no format".to_owned()))?;
    let Some(format) = (OLDEST_FORMAT..=NEWEST_FORMAT).find(|known| u64::from(*known) == found) else {
        return Err(Error::Format { path: name, found });
    };
    let id = |field: &str| {
        let text = value[field].as_str();
        text.and_then(|text| u64::from_str_radix(text, 16).ok())
            .ok_or_else(|| damaged(format!("its {field} is not an ID")))
    };
    let (member, cluster) = (MemberId(id("member")?), ClusterId(id("cluster")?));
    let (members, joined, log) = (&value["members"], &value["joined"], &value["log"]);
    let incarnation =
        if value["birth"].is_null() { Incarnation::default() } else { Incarnation(id("birth")?) };
    if id("checksum")? != u64::from(checksum((member, cluster), members, joined, log, incarnation)) {
        return Err(damaged("its checksum is wrong".to_owned()));
    }
    let fields = (initial_members(members), joined.as_bool(), log.as_bool());
    let (Some(members), Some(joins), Some(has_log)) = fields else {
        return Err(damaged("its members are invalid".to_owned()));
    };
    Ok((MemberIdentity { member, cluster, members, joins, has_log, incarnation }, format))
}

/// Covers all fields. Otherwise, a changed id could be that of another member.
fn checksum(
    (member, cluster): (MemberId, ClusterId),
    members: &serde_json::Value,
    joined: &serde_json::Value,
    log: &serde_json::Value,
    incarnation: Incarnation,
) -> u32 {
    let (member, cluster) = (member.0.to_be_bytes(), cluster.0.to_be_bytes());
    let fields = format!("{members}{joined}{log}");
    let number = if incarnation == Incarnation::default() { &[][..] } else { &incarnation.0.to_be_bytes() };
    checksum::of(&[&member, &cluster, fields.as_bytes(), number])
}

fn initial_members(value: &serde_json::Value) -> Option<Vec<InitialMember>> {
    let member = |value: &serde_json::Value| {
        let urls = value["peer_urls"].as_array()?.iter().map(|url| Some(url.as_str()?.to_owned()));
        Some(InitialMember {
            id: MemberId(u64::from_str_radix(value["id"].as_str()?, 16).ok()?),
            name: value["name"].as_str()?.to_owned(),
            peer_urls: urls.collect::<Option<_>>()?,
        })
    };
    value.as_array()?.iter().map(member).collect()
}

fn initial_json(members: &[InitialMember]) -> serde_json::Value {
    let member = |member: &InitialMember| {
        let InitialMember { id, name, peer_urls } = member;
        serde_json::json!({ "id": format!("{:016x}", id.0), "name": name, "peer_urls": peer_urls })
    };
    members.iter().map(member).collect()
}

fn write_identity(root: &Path, identity: &MemberIdentity, format: u32) -> io::Result<()> {
    let MemberIdentity { member, cluster, members, joins, has_log, incarnation } = identity;
    let (members, joined, log) = (initial_json(members), (*joins).into(), (*has_log).into());
    let mut text = serde_json::json!({
        "format": format,
        "member": format!("{:016x}", member.0),
        "cluster": format!("{:016x}", cluster.0),
        "checksum": format!("{:08x}", checksum((*member, *cluster), &members, &joined, &log, *incarnation)),
        "members": members,
        "joined": joined,
        "log": log,
    });
    if *incarnation != Incarnation::default() {
        text["birth"] = format!("{:016x}", incarnation.0).into();
    }
    replace_file(root, IDENTITY_NEW, IDENTITY, &text.to_string())
}

/// Replaces a file by one line of text. See `whole_file::replace`.
fn replace_file(root: &Path, new: &str, name: &str, text: &str) -> io::Result<()> {
    whole_file::replace(&root.join(name), &root.join(new), format!("{text}\n").as_bytes())
}

/// Warns if other users can access or own the directory. The mode and the owner may be intended, so they stay.
fn warn_about_access(root: &Path) {
    let Ok(metadata) = fs::metadata(root) else { return };
    let (path, owner) = (root.display(), metadata.uid());
    let mode = metadata.permissions().mode() & 0o777;
    if mode & 0o077 != 0 {
        let mode = format!("{mode:o}");
        tracing::warn!(%path, mode, "other users can access the data directory; set its mode to 0700");
    }
    if rustix::process::geteuid().as_raw() != owner {
        tracing::warn!(
            %path,
            owner,
            "the data directory belongs to another user, who cannot start the server after this run; restore the owner \
             with chown -R"
        );
    }
}
