//! The commands in the raft log, and their outcomes. This module defines how entries are encoded, as protobuf messages.
//! `apply` determines their effect.

pub(crate) mod etcd;

use bytes::Bytes;
use prost::Message;

use crate::base::ids::LeaseId;
use crate::state::mvcc::UnreadRanges;
use crate::wire::etcdserverpb as pb;
use crate::wire::log;
pub use crate::wire::log::command::Kind;

/// The commands that were proposed together, which form the data of one raft log entry.
pub type Batch = log::EntryBatch;

/// One change to the replicated state.
pub type Command = log::Command;

/// A change to the cluster's membership.
pub type MemberChange = log::MemberChange;

/// A change to users or roles, a login, or enabling or disabling authentication.
pub type AuthChange = log::AuthChange;

impl From<Kind> for Command {
    fn from(kind: Kind) -> Self {
        Self { kind: Some(kind), ..Self::default() }
    }
}

/// A raft log entry that cannot be decoded, or whose effect in etcd is unknown. The member must stop, because it would
/// diverge if it skipped the entry.
#[derive(Debug, thiserror::Error)]
pub enum UndecodableEntry {
    #[error("cannot decode log entry {index}: {source}")]
    Malformed { index: u64, source: prost::DecodeError },
    /// `reason` also tells the operator what to do.
    #[error("cannot apply log entry {index}: etcd wrote it, and {reason}")]
    OfEtcd { index: u64, reason: String },
}

/// Decodes the data of a raft log entry, in either Decklog's or etcd's format. `index` is only used in the error.
///
/// # Errors
/// When the bytes are not a valid batch.
pub fn decode(index: u64, data: &Bytes) -> Result<Batch, UndecodableEntry> {
    match etcd::unwrap(data) {
        None => Batch::decode(data.clone()).map_err(|source| UndecodableEntry::Malformed { index, source }),
        Some((kind, data)) => match etcd::commands(kind, data) {
            Ok(commands) => Ok(Batch { commands, ..Batch::default() }),
            Err(reason) => Err(UndecodableEntry::OfEtcd {
                index,
                reason: format!(
                    "{reason}; use decklog export to roll the member back to etcd, which can apply the entry"
                ),
            }),
        },
    }
}

/// A command that adds or removes a lease, unless `apply` rejects it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LeaseChange {
    Grant(LeaseId),
    Revocation(LeaseId),
}

impl LeaseChange {
    fn from_requests(
        grant: Option<pb::LeaseGrantRequest>,
        revocation: Option<pb::LeaseRevokeRequest>,
    ) -> Option<Self> {
        let grant = grant.map(|request| Self::Grant(LeaseId(request.id)));
        grant.or(revocation.map(|request| Self::Revocation(LeaseId(request.id))))
    }
}

/// A partial view of `Batch` that decodes only lease grants and revocations. Skipping all other fields is cheap.
#[derive(Message)]
struct BatchLeaseChanges {
    #[prost(message, repeated, tag = "3")]
    commands: Vec<CommandLeaseChange>,
}

#[derive(Message)]
struct CommandLeaseChange {
    #[prost(message, optional, tag = "5")]
    lease_grant: Option<pb::LeaseGrantRequest>,
    #[prost(message, optional, tag = "6")]
    lease_revoke: Option<pb::LeaseRevokeRequest>,
}

/// Returns the lease grants and revocations in an entry's data, in either Decklog's or etcd's format.
pub(crate) fn lease_changes(data: &Bytes) -> impl Iterator<Item = LeaseChange> + use<> {
    // Treat an undecodable entry as empty. It changes nothing, because `apply` stops at it.
    let batch = BatchLeaseChanges::decode(&data[..]).unwrap_or_default();
    let native = batch
        .commands
        .into_iter()
        .filter_map(|command| LeaseChange::from_requests(command.lease_grant, command.lease_revoke));
    native.chain(etcd::lease_change(data))
}

/// The name of commands that raise or clear alarms.
pub const ALARM: &str = "Alarm";

/// Returns a command's name, as used in etcd's metrics.
pub fn name(command: &Command) -> &'static str {
    match &command.kind {
        Some(Kind::Put(_)) => "Put",
        Some(Kind::DeleteRange(_)) => "DeleteRange",
        Some(Kind::Txn(_)) => "Txn",
        Some(Kind::Compact(_)) => "Compaction",
        Some(Kind::LeaseGrant(_)) => "LeaseGrant",
        Some(Kind::LeaseRevoke(_)) => "LeaseRevoke",
        Some(Kind::LeaseCheckpoint(_)) => "LeaseCheckpoint",
        Some(Kind::Alarm(_)) => ALARM,
        Some(Kind::MemberAttributes(_)) => "ClusterMemberAttrSet",
        Some(Kind::ClusterVersion(_)) => "ClusterVersionSet",
        Some(Kind::MemberChange(_)) => "MemberChange",
        Some(Kind::Downgrade(_)) => "DowngradeInfoSet",
        Some(Kind::Auth(change)) => auth_command_name(change),
        None => "Unknown",
    }
}

fn auth_command_name(change: &AuthChange) -> &'static str {
    use log::auth_change::Kind;
    match change.kind {
        Some(Kind::Enable(_)) => "AuthEnable",
        Some(Kind::Disable(_)) => "AuthDisable",
        Some(Kind::UserAdd(_)) => "AuthUserAdd",
        Some(Kind::UserDelete(_)) => "AuthUserDelete",
        Some(Kind::ChangePassword(_)) => "AuthUserChangePassword",
        Some(Kind::GrantRole(_)) => "AuthUserGrantRole",
        Some(Kind::RevokeRole(_)) => "AuthUserRevokeRole",
        Some(Kind::RoleAdd(_)) => "AuthRoleAdd",
        Some(Kind::RoleDelete(_)) => "AuthRoleDelete",
        Some(Kind::GrantPermission(_)) => "AuthRoleGrantPermission",
        Some(Kind::RevokePermission(_)) => "AuthRoleRevokePermission",
        Some(Kind::Login(_)) => "Authenticate",
        None => "Unknown",
    }
}

/// Checks whether a command is accepted while the disk is full. Such a command must only free space, keep a lease
/// alive, or be needed by an operator who is freeing space.
pub fn allowed_when_full(command: &Command) -> bool {
    match &command.kind {
        Some(
            Kind::DeleteRange(_)
            | Kind::Compact(_)
            | Kind::LeaseRevoke(_)
            | Kind::Alarm(_)
            | Kind::MemberAttributes(_)
            | Kind::MemberChange(_)
            | Kind::Downgrade(_)
            | Kind::Auth(_),
        ) => true,
        Some(Kind::Txn(txn)) => txn_allowed_when_full(txn),
        // Allow clearing lease checkpoints (stored remaining TTLs), which lease renewals require. That happens only
        // once per lease, because new checkpoints are rejected while the disk is full.
        Some(Kind::LeaseCheckpoint(request)) => {
            request.checkpoints.iter().all(|checkpoint| checkpoint.remaining_ttl == 0)
        }
        Some(Kind::Put(_) | Kind::LeaseGrant(_) | Kind::ClusterVersion(_)) | None => false,
    }
}

/// Checks whether all commands of an entry are accepted while the disk is full.
pub fn batch_allowed_when_full(data: &Bytes) -> bool {
    decode(0, data).is_ok_and(|batch| batch.commands.iter().all(allowed_when_full))
}

fn txn_allowed_when_full(txn: &pb::TxnRequest) -> bool {
    use pb::request_op::Request;
    txn.success.iter().chain(&txn.failure).all(|op| match &op.request {
        Some(Request::RequestPut(_)) => false,
        Some(Request::RequestTxn(inner)) => txn_allowed_when_full(inner),
        Some(Request::RequestRange(_) | Request::RequestDeleteRange(_)) | None => true,
    })
}

/// The result of a successful command. Response headers contain only the revision, and `rpc` fills in the other fields.
#[derive(Clone, Debug, PartialEq)]
pub enum Outcome {
    Put(pb::PutResponse),
    DeleteRange(pb::DeleteRangeResponse),
    Txn(pb::TxnResponse),
    /// A transaction whose large range results are not in the response yet. The caller must still read them from the
    /// store.
    TxnWithUnreadRanges(Box<(pb::TxnResponse, UnreadRanges)>),
    Compact(pb::CompactionResponse),
    LeaseGrant(pb::LeaseGrantResponse),
    LeaseRevoke(pb::LeaseRevokeResponse),
    LeaseCheckpoint,
    Alarm(pb::AlarmResponse),
    Member,
    Auth,
    /// The members after a membership change.
    Members(Vec<pb::Member>),
}

/// Why `apply` rejected a command. Every member reaches the same result, and the state is unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Rejection {
    #[error("key not found")]
    KeyNotFound,
    #[error("required revision has been compacted")]
    Compacted,
    #[error("required revision is a future revision")]
    FutureRevision,
    #[error("requested lease not found")]
    LeaseNotFound,
    #[error("lease already exists")]
    LeaseExists,
    #[error("too large lease TTL")]
    LeaseTtlTooLarge,
    #[error("database space exceeded")]
    NoSpace,
    #[error("corrupt cluster")]
    Corrupt,
    #[error("unknown command")]
    UnknownCommand,
    #[error("member not found")]
    MemberNotFound,
    #[error("member ID already exist")]
    MemberExists,
    #[error("Peer URLs already exists")]
    PeerUrlsExist,
    #[error("can only promote a learner member")]
    MemberNotLearner,
    #[error("too many learner members in cluster")]
    TooManyLearners,
    #[error("the last voting member cannot be removed")]
    LastVoter,
    /// The command is valid only in the term in which the leader proposed it, but its entry has another term.
    #[error("the leader that proposed the command has lost its leadership")]
    OtherTerm,
    #[error(transparent)]
    Auth(#[from] AuthError),
}

/// The reply to the proposer of a command.
pub type CommandResult = Result<Outcome, Rejection>;

/// Why a call, or a change to users or roles, fails authentication or authorization.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AuthError {
    #[error("root user does not exist")]
    RootUserNotExist,
    #[error("root user does not have root role")]
    RootRoleNotExist,
    #[error("user name already exists")]
    UserAlreadyExist,
    #[error("user name is empty")]
    UserEmpty,
    #[error("user name not found")]
    UserNotFound,
    #[error("role name already exists")]
    RoleAlreadyExist,
    #[error("role name not found")]
    RoleNotFound,
    #[error("role name is empty")]
    RoleEmpty,
    #[error("permission not given")]
    PermissionNotGiven,
    #[error("permission denied")]
    PermissionDenied,
    #[error("role is not granted to the user")]
    RoleNotGranted,
    #[error("permission is not granted to the role")]
    PermissionNotGranted,
    #[error("authentication is not enabled")]
    NotEnabled,
    #[error("authentication failed, invalid user ID or password")]
    Failed,
    #[error("invalid auth token")]
    InvalidToken,
    #[error("invalid auth management")]
    InvalidManagement,
    #[error("revision of auth store is old")]
    OldRevision,
}
