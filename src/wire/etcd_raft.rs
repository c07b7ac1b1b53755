//! The protobuf messages in etcd's raft log and in its peer protocol. Only the fields that Decklog reads or writes are
//! declared. Fields marked `required` are always written, as in etcd 3.5.

use bytes::Bytes;

use super::{etcdserverpb as pb, log, membershippb};

/// etcd's `raftpb.Message`. `kind` uses the same numbers as Decklog's raft message types.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct EtcdMessage {
    #[prost(uint32, required, tag = "1")]
    pub kind: u32,
    #[prost(uint64, required, tag = "2")]
    pub to: u64,
    #[prost(uint64, required, tag = "3")]
    pub from: u64,
    #[prost(uint64, required, tag = "4")]
    pub term: u64,
    #[prost(uint64, required, tag = "5")]
    pub log_term: u64,
    #[prost(uint64, required, tag = "6")]
    pub index: u64,
    #[prost(message, repeated, tag = "7")]
    pub entries: Vec<EtcdEntry>,
    #[prost(uint64, required, tag = "8")]
    pub commit: u64,
    #[prost(message, optional, tag = "9")]
    pub snapshot: Option<EtcdSnapshot>,
    #[prost(bool, required, tag = "10")]
    pub reject: bool,
    #[prost(uint64, required, tag = "11")]
    pub reject_hint: u64,
    #[prost(bytes = "bytes", tag = "12")]
    pub context: Bytes,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct EtcdEntry {
    /// The entry type: 0 for an `InternalRaftRequest` or an empty entry, and 1 for a `ConfChange`.
    #[prost(uint32, required, tag = "1")]
    pub kind: u32,
    #[prost(uint64, required, tag = "2")]
    pub term: u64,
    #[prost(uint64, required, tag = "3")]
    pub index: u64,
    #[prost(bytes = "bytes", tag = "4")]
    pub data: Bytes,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct EtcdSnapshot {
    /// etcd's v2 store, as JSON.
    #[prost(bytes = "bytes", tag = "1")]
    pub data: Bytes,
    #[prost(message, required, tag = "2")]
    pub metadata: SnapshotMetadata,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct SnapshotMetadata {
    #[prost(message, required, tag = "1")]
    pub conf_state: ConfState,
    #[prost(uint64, required, tag = "2")]
    pub index: u64,
    #[prost(uint64, required, tag = "3")]
    pub term: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct ConfState {
    #[prost(uint64, repeated, packed = "false", tag = "1")]
    pub voters: Vec<u64>,
    #[prost(uint64, repeated, packed = "false", tag = "2")]
    pub learners: Vec<u64>,
    #[prost(uint64, repeated, packed = "false", tag = "3")]
    pub voters_outgoing: Vec<u64>,
    #[prost(bool, required, tag = "5")]
    pub auto_leave: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct EtcdHardState {
    #[prost(uint64, required, tag = "1")]
    pub term: u64,
    #[prost(uint64, required, tag = "2")]
    pub vote: u64,
    #[prost(uint64, required, tag = "3")]
    pub commit: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct ConfChange {
    /// The request ID, which the proposing member uses to find the waiting caller.
    #[prost(uint64, required, tag = "1")]
    pub id: u64,
    /// The change type: 0 adds or promotes a member, 1 removes one, 2 updates one, and 3 adds a learner.
    #[prost(uint32, required, tag = "2")]
    pub kind: u32,
    #[prost(uint64, required, tag = "3")]
    pub member: u64,
    /// The affected member, as JSON.
    #[prost(bytes = "bytes", tag = "4")]
    pub context: Bytes,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct RequestHeader {
    /// The request ID, which the proposing member uses to find the waiting caller.
    #[prost(uint64, tag = "1")]
    pub id: u64,
    #[prost(bytes = "bytes", tag = "2")]
    pub username: Bytes,
    #[prost(uint64, tag = "3")]
    pub auth_revision: u64,
    /// Whether a Decklog member proposed the entry. This field and `has_outer_txn` are Decklog extensions, which etcd
    /// ignores. Entries written by early Decklog versions lack both fields.
    #[prost(bool, tag = "20000")]
    pub is_of_decklog: bool,
    /// Whether Decklog has wrapped the client's transaction in an outer one, as the only operation of its success
    /// branch.
    #[prost(bool, tag = "20001")]
    pub has_outer_txn: bool,
}

/// Decodes only the header of an `InternalRaftRequest`, and skips its request.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct HeaderOnly {
    #[prost(message, optional, tag = "100")]
    pub header: Option<RequestHeader>,
}

/// Decodes an `InternalRaftRequest` only if it grants or revokes a lease. Other requests are skipped, which is cheap.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct LeaseChangeOnly {
    #[prost(message, optional, tag = "8")]
    pub grant: Option<pb::LeaseGrantRequest>,
    #[prost(message, optional, tag = "9")]
    pub revocation: Option<pb::LeaseRevokeRequest>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct InternalRaftRequest {
    #[prost(message, optional, tag = "100")]
    pub header: Option<RequestHeader>,
    #[prost(
        oneof = "LoggedRequest",
        tags = "2,3,4,5,6,7,8,9,10,11, 1000,1011,1012,1013, 1100,1101,1102,1103,1104,1105,1106,1107, \
                1200,1201,1202,1203,1204, 1300,1301,1302"
    )]
    pub request: Option<LoggedRequest>,
    /// A login, as a Decklog extension that etcd ignores. The entry's `request` is then one that has no effect.
    #[prost(message, optional, tag = "20000")]
    pub login: Option<log::Login>,
}

/// The request in an etcd raft log entry. Requests that change nothing are left encoded.
#[derive(Clone, PartialEq, prost::Oneof)]
pub(crate) enum LoggedRequest {
    #[prost(message, tag = "2")]
    V2(LoggedV2Request),
    #[prost(bytes = "bytes", tag = "3")]
    Range(Bytes),
    #[prost(message, tag = "4")]
    Put(pb::PutRequest),
    #[prost(message, tag = "5")]
    DeleteRange(pb::DeleteRangeRequest),
    #[prost(message, tag = "6")]
    Txn(pb::TxnRequest),
    #[prost(message, tag = "7")]
    Compact(pb::CompactionRequest),
    #[prost(message, tag = "8")]
    LeaseGrant(pb::LeaseGrantRequest),
    #[prost(message, tag = "9")]
    LeaseRevoke(pb::LeaseRevokeRequest),
    #[prost(message, tag = "10")]
    Alarm(pb::AlarmRequest),
    #[prost(message, tag = "11")]
    LeaseCheckpoint(pb::LeaseCheckpointRequest),
    #[prost(message, tag = "1000")]
    AuthEnable(pb::AuthEnableRequest),
    #[prost(message, tag = "1011")]
    AuthDisable(pb::AuthDisableRequest),
    #[prost(bytes = "bytes", tag = "1012")]
    Authenticate(Bytes),
    #[prost(bytes = "bytes", tag = "1013")]
    AuthStatus(Bytes),
    #[prost(message, tag = "1100")]
    UserAdd(pb::AuthUserAddRequest),
    #[prost(message, tag = "1101")]
    UserDelete(pb::AuthUserDeleteRequest),
    #[prost(bytes = "bytes", tag = "1102")]
    UserGet(Bytes),
    #[prost(message, tag = "1103")]
    ChangePassword(pb::AuthUserChangePasswordRequest),
    #[prost(message, tag = "1104")]
    GrantRole(pb::AuthUserGrantRoleRequest),
    #[prost(message, tag = "1105")]
    RevokeRole(pb::AuthUserRevokeRoleRequest),
    #[prost(bytes = "bytes", tag = "1106")]
    UserList(Bytes),
    #[prost(bytes = "bytes", tag = "1107")]
    RoleList(Bytes),
    #[prost(message, tag = "1200")]
    RoleAdd(pb::AuthRoleAddRequest),
    #[prost(message, tag = "1201")]
    RoleDelete(pb::AuthRoleDeleteRequest),
    #[prost(bytes = "bytes", tag = "1202")]
    RoleGet(Bytes),
    #[prost(message, tag = "1203")]
    GrantPermission(pb::AuthRoleGrantPermissionRequest),
    #[prost(message, tag = "1204")]
    RevokePermission(pb::AuthRoleRevokePermissionRequest),
    #[prost(message, tag = "1300")]
    ClusterVersion(membershippb::ClusterVersionSetRequest),
    #[prost(message, tag = "1301")]
    MemberAttributes(membershippb::ClusterMemberAttrSetRequest),
    #[prost(message, tag = "1302")]
    Downgrade(membershippb::DowngradeInfoSetRequest),
}

/// A request to etcd's v2 store. Up to 3.5, etcd also uses these to publish the cluster version and member names.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct LoggedV2Request {
    #[prost(string, tag = "2")]
    pub method: String,
    #[prost(bytes = "bytes", tag = "3")]
    pub path: Bytes,
    #[prost(bytes = "bytes", tag = "4")]
    pub value: Bytes,
    #[prost(bool, tag = "5")]
    pub is_dir: bool,
    #[prost(bytes = "bytes", tag = "6")]
    pub previous_value: Bytes,
    #[prost(uint64, tag = "7")]
    pub previous_index: u64,
    #[prost(bool, optional, tag = "8")]
    pub previous_exists: Option<bool>,
    /// The key's expiry time in nanoseconds since the Unix epoch, or 0 for a key without a TTL.
    #[prost(int64, tag = "9")]
    pub expiration: i64,
    #[prost(bool, tag = "12")]
    pub is_recursive: bool,
    /// The time of a `SYNC` request, which deletes all keys that have expired by then.
    #[prost(int64, tag = "15")]
    pub time: i64,
    #[prost(bool, tag = "17")]
    pub refresh: bool,
}
