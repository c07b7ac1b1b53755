//! The table of errors that are returned to clients, with etcd's gRPC codes and messages. etcd's clients compare the
//! messages exactly.
//!
//! # Add an error
//!
//! 1. `src/client_error.rs`: the name, code and message, exactly as in etcd's table,
//!    `tests/system/contract/tables/errors.json`.
//! 2. `src/state/command.rs`: a `Rejection`, if `apply` rejects the command. `client_error.rs` maps it to the error.
//! 3. `tests/system/compat/bad_requests`: a request that causes the error on both etcd and Decklog.
//!
//! An error that etcd does not have is a `Status` whose message starts with `decklog: `.
//!
//! Check: `cargo test --test system contract::errors`.

use tonic::{Code, Status};

use crate::pipeline::consensus::ConsensusError;
use crate::state::command::{AuthError, Rejection};
use crate::state::mvcc;

/// etcd's message for an unknown action. etcd's error table assigns it no gRPC code.
pub const UNKNOWN_METHOD: &str = "etcdserver: unknown method";

macro_rules! client_errors {
    ($($name:ident = $code:ident $text:literal;)*) => {
        /// An error that etcd's clients recognize. The variants are named as in etcd's error table.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum ClientError { $($name),* }

        impl ClientError {
            /// All errors in etcd's table, including those that Decklog never returns.
            pub const ALL: &[Self] = &[$(Self::$name),*];

            pub fn code(self) -> Code {
                match self { $(Self::$name => Code::$code),* }
            }

            pub fn text(self) -> &'static str {
                match self { $(Self::$name => $text),* }
            }

            pub fn name(self) -> &'static str {
                match self { $(Self::$name => stringify!($name)),* }
            }
        }
    };
}

client_errors! {
    EmptyKey = InvalidArgument "etcdserver: key is not provided";
    KeyNotFound = InvalidArgument "etcdserver: key not found";
    ValueProvided = InvalidArgument "etcdserver: value is provided";
    LeaseProvided = InvalidArgument "etcdserver: lease is provided";
    TooManyOps = InvalidArgument "etcdserver: too many operations in txn request";
    DuplicateKey = InvalidArgument "etcdserver: duplicate key given in txn request";
    InvalidClientAPIVersion = InvalidArgument "etcdserver: invalid client api version";
    InvalidSortOption = InvalidArgument "etcdserver: invalid sort option";
    Compacted = OutOfRange "etcdserver: mvcc: required revision has been compacted";
    FutureRev = OutOfRange "etcdserver: mvcc: required revision is a future revision";
    NoSpace = ResourceExhausted "etcdserver: mvcc: database space exceeded";
    LeaseNotFound = NotFound "etcdserver: requested lease not found";
    LeaseExist = FailedPrecondition "etcdserver: lease already exists";
    LeaseTTLTooLarge = OutOfRange "etcdserver: too large lease TTL";
    WatchCanceled = Cancelled "etcdserver: watch canceled";
    MemberExist = FailedPrecondition "etcdserver: member ID already exist";
    PeerURLExist = FailedPrecondition "etcdserver: Peer URLs already exists";
    // etcd sends this error with the code Unknown. Its clients recognize it by the text.
    MemberNotEnoughStarted = Unknown "etcdserver: re-configuration failed due to not enough started members";
    MemberBadURLs = InvalidArgument "etcdserver: given member URLs are invalid";
    MemberNotFound = NotFound "etcdserver: member not found";
    MemberNotLearner = FailedPrecondition "etcdserver: can only promote a learner member";
    LearnerNotReady = FailedPrecondition "etcdserver: can only promote a learner member which is in sync with leader";
    TooManyLearners = FailedPrecondition "etcdserver: too many learner members in cluster";
    ClusterIDMismatch = FailedPrecondition "etcdserver: cluster ID mismatch";
    RequestTooLarge = InvalidArgument "etcdserver: request is too large";
    // etcd sends this error with the code Unknown. Its clients recognize it by the text.
    RequestTooManyRequests = Unknown "etcdserver: too many requests";
    RootUserNotExist = FailedPrecondition "etcdserver: root user does not exist";
    RootRoleNotExist = FailedPrecondition "etcdserver: root user does not have root role";
    UserAlreadyExist = FailedPrecondition "etcdserver: user name already exists";
    UserEmpty = InvalidArgument "etcdserver: user name is empty";
    UserNotFound = FailedPrecondition "etcdserver: user name not found";
    RoleAlreadyExist = FailedPrecondition "etcdserver: role name already exists";
    RoleNotFound = FailedPrecondition "etcdserver: role name not found";
    RoleEmpty = InvalidArgument "etcdserver: role name is empty";
    AuthFailed = InvalidArgument "etcdserver: authentication failed, invalid user ID or password";
    PermissionNotGiven = InvalidArgument "etcdserver: permission not given";
    PermissionDenied = PermissionDenied "etcdserver: permission denied";
    RoleNotGranted = FailedPrecondition "etcdserver: role is not granted to the user";
    PermissionNotGranted = FailedPrecondition "etcdserver: permission is not granted to the role";
    AuthNotEnabled = FailedPrecondition "etcdserver: authentication is not enabled";
    InvalidAuthToken = Unauthenticated "etcdserver: invalid auth token";
    InvalidAuthMgmt = InvalidArgument "etcdserver: invalid auth management";
    AuthOldRevision = InvalidArgument "etcdserver: revision of auth store is old";
    NoLeader = Unavailable "etcdserver: no leader";
    NotLeader = FailedPrecondition "etcdserver: not leader";
    LeaderChanged = Unavailable "etcdserver: leader changed";
    NotCapable = FailedPrecondition "etcdserver: not capable";
    Stopped = Unavailable "etcdserver: server stopped";
    Timeout = Unavailable "etcdserver: request timed out";
    TimeoutDueToLeaderFail = Unavailable "etcdserver: request timed out, possibly due to previous leader failure";
    TimeoutDueToConnectionLost = Unavailable "etcdserver: request timed out, possibly due to connection lost";
    TimeoutWaitAppliedIndex = Unavailable "etcdserver: request timed out, waiting for the applied index took too long";
    Unhealthy = Unavailable "etcdserver: unhealthy cluster";
    Corrupt = DataLoss "etcdserver: corrupt cluster";
    NotSupportedForLearner = FailedPrecondition "etcdserver: rpc not supported for learner";
    BadLeaderTransferee = FailedPrecondition "etcdserver: bad leader transferee";
    WrongDowngradeVersionFormat = InvalidArgument "etcdserver: wrong downgrade target version format";
    InvalidDowngradeTargetVersion = InvalidArgument "etcdserver: invalid downgrade target version";
    ClusterVersionUnavailable = FailedPrecondition "etcdserver: cluster version not found during downgrade";
    DowngradeInProcess = FailedPrecondition "etcdserver: cluster has a downgrade job in progress";
    NoInflightDowngrade = FailedPrecondition "etcdserver: no inflight downgrade job";
    Canceled = Cancelled "etcdserver: request canceled";
    DeadlineExceeded = DeadlineExceeded "etcdserver: context deadline exceeded";
}

impl From<ClientError> for Status {
    fn from(error: ClientError) -> Self {
        let text = match error {
            // etcd's error table has a different message for this error, but etcd's clients actually receive gRPC's
            // standard message.
            ClientError::DeadlineExceeded => "context deadline exceeded",
            _ => error.text(),
        };
        Self::new(error.code(), text)
    }
}

impl From<Rejection> for ClientError {
    fn from(rejection: Rejection) -> Self {
        match rejection {
            // As in etcd, an empty operation or command is reported as "key not found".
            Rejection::KeyNotFound | Rejection::UnknownCommand => Self::KeyNotFound,
            Rejection::Compacted => Self::Compacted,
            Rejection::FutureRevision => Self::FutureRev,
            Rejection::LeaseNotFound => Self::LeaseNotFound,
            Rejection::LeaseExists => Self::LeaseExist,
            Rejection::LeaseTtlTooLarge => Self::LeaseTTLTooLarge,
            Rejection::NoSpace => Self::NoSpace,
            Rejection::Corrupt => Self::Corrupt,
            Rejection::MemberNotFound => Self::MemberNotFound,
            Rejection::MemberExists => Self::MemberExist,
            Rejection::PeerUrlsExist => Self::PeerURLExist,
            Rejection::MemberNotLearner => Self::MemberNotLearner,
            Rejection::TooManyLearners => Self::TooManyLearners,
            // The quorum check that runs before a membership change is proposed returns the same error for removing the
            // last voter, but it may miss a concurrent membership change.
            Rejection::LastVoter => Self::MemberNotEnoughStarted,
            Rejection::OtherTerm => Self::LeaderChanged,
            Rejection::Auth(error) => error.into(),
        }
    }
}

impl From<AuthError> for ClientError {
    fn from(error: AuthError) -> Self {
        match error {
            AuthError::RootUserNotExist => Self::RootUserNotExist,
            AuthError::RootRoleNotExist => Self::RootRoleNotExist,
            AuthError::UserAlreadyExist => Self::UserAlreadyExist,
            AuthError::UserEmpty => Self::UserEmpty,
            AuthError::UserNotFound => Self::UserNotFound,
            AuthError::RoleAlreadyExist => Self::RoleAlreadyExist,
            AuthError::RoleNotFound => Self::RoleNotFound,
            AuthError::RoleEmpty => Self::RoleEmpty,
            AuthError::PermissionNotGiven => Self::PermissionNotGiven,
            AuthError::PermissionDenied => Self::PermissionDenied,
            AuthError::RoleNotGranted => Self::RoleNotGranted,
            AuthError::PermissionNotGranted => Self::PermissionNotGranted,
            AuthError::NotEnabled => Self::AuthNotEnabled,
            AuthError::Failed => Self::AuthFailed,
            AuthError::InvalidToken => Self::InvalidAuthToken,
            AuthError::InvalidManagement => Self::InvalidAuthMgmt,
            AuthError::OldRevision => Self::AuthOldRevision,
        }
    }
}

impl From<ConsensusError> for ClientError {
    fn from(error: ConsensusError) -> Self {
        match error {
            ConsensusError::Rejected(rejection) => rejection.into(),
            ConsensusError::TooManyRequests => Self::RequestTooManyRequests,
            ConsensusError::TooLarge => Self::RequestTooLarge,
            ConsensusError::NoLeader => Self::NoLeader,
            ConsensusError::LeaderChanged => Self::LeaderChanged,
            ConsensusError::NotLeader => Self::NotLeader,
            ConsensusError::Timeout => Self::Timeout,
            // etcd waits for a leader until the deadline of the request.
            ConsensusError::TimeoutWithoutLeader => Self::DeadlineExceeded,
            ConsensusError::TimeoutLeaderFailed => Self::TimeoutDueToLeaderFail,
            ConsensusError::TimeoutConnectionLost => Self::TimeoutDueToConnectionLost,
            ConsensusError::Stopped => Self::Stopped,
            ConsensusError::NoSpace => Self::NoSpace,
        }
    }
}

/// The error with which a lagging standby (a permanent learner) refuses to give a joining member its member list, which
/// may be stale.
pub(crate) const STANDBY_IS_BEHIND: &str =
    "decklog: this standby is not in sync; ask a voter for the member list";

/// Returns the error with which a standby (a permanent learner) refuses to serve data that differs from the voters'
/// data.
pub(crate) fn standby_diverged() -> Status {
    Status::data_loss(
        "decklog: the data of this standby differs from the voters'; see docs/standby.md#if-its-data-diverges",
    )
}

/// Maps three errors back to the code Unavailable, which they had before etcd 3.6. A Go client skips a learner only if
/// the error has the code that the client's own version expects.
pub(crate) fn with_code_of_etcd_3_5(status: Status) -> Status {
    let changed = [
        ClientError::NotSupportedForLearner,
        ClientError::NotCapable,
        ClientError::ClusterVersionUnavailable,
    ];
    let has_changed = changed.iter().any(|error| error.text() == status.message());
    if has_changed { Status::unavailable(status.message()) } else { status }
}

/// Returns whether a status has one of etcd's error messages, which shows that it came from a member and is not a
/// connection error.
pub fn has_etcd_text(status: &Status) -> bool {
    status.message().starts_with("etcdserver: ")
}

/// Converts a read error into a status. As in etcd, an unexpected error is sent to the client with its cause.
pub fn read_error_status(error: mvcc::Error) -> Status {
    match error {
        mvcc::Error::Compacted => ClientError::Compacted.into(),
        mvcc::Error::FutureRevision => ClientError::FutureRev.into(),
        mvcc::Error::TooLong(error) => error.into(),
        fault => {
            tracing::error!(error = %fault, "read failed");
            Status::unknown(format!("decklog: {fault}"))
        }
    }
}

/// Returns the status for a proposal whose outcome does not match its command. That indicates a bug in the server, not
/// a client error.
pub fn wrong_outcome(method: &str) -> Status {
    Status::internal(format!("decklog: {method} received the result of another command"))
}
