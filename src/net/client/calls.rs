//! The RPCs that the command-line tools make, each with its path, its response type, and whether it is safe to retry.

use bytes::Bytes;
use prost::Message;

use crate::wire::{console, etcdserverpb as pb, moving, size, usage};

/// The request message of a unary RPC.
pub(crate) trait UnaryCall: Message {
    type Response: Message + Default;
    const PATH: &str;
    /// Whether the request may be sent again when the outcome of an earlier attempt is unknown.
    const IS_REPEATABLE: bool;
}

/// The first request of a streaming RPC. None of these RPCs changes data, so all are safe to retry.
pub(crate) trait StreamedCall: Message + 'static {
    type Response: Message + Default;
    const PATH: &str;
    /// Whether a member without a leader must reject the stream, which would otherwise stay open without delivering
    /// anything.
    const NEEDS_LEADER: bool = false;
}

/// A message whose protobuf descriptor can be looked up by name.
pub(crate) trait NamedMessage: Message {
    /// The message's Rust name, whose capitalization may differ from the name in `proto/`.
    const NAME: &str;
}

/// A `RangeStreamResponse` whose range response stays encoded, so that its pairs need not be copied.
#[derive(Message)]
pub(crate) struct RangeChunk {
    #[prost(bytes = "bytes", tag = "1")]
    pub(crate) range_response: Bytes,
}

const READ: bool = true;
const WRITE: bool = false;

macro_rules! calls {
    ($($kind:ident $path:literal $request:ident $response:ident;)*) => {$(
        impl UnaryCall for pb::$request {
            type Response = pb::$response;
            const PATH: &str = concat!("/etcdserverpb.", $path);
            const IS_REPEATABLE: bool = $kind;
        }

        impl NamedMessage for pb::$response {
            const NAME: &str = stringify!($response);
        }
    )*};
}

calls! {
    READ "KV/Range" RangeRequest RangeResponse;
    WRITE "KV/Put" PutRequest PutResponse;
    WRITE "KV/DeleteRange" DeleteRangeRequest DeleteRangeResponse;
    WRITE "KV/Txn" TxnRequest TxnResponse;
    WRITE "KV/Compact" CompactionRequest CompactionResponse;
    WRITE "Lease/LeaseGrant" LeaseGrantRequest LeaseGrantResponse;
    WRITE "Lease/LeaseRevoke" LeaseRevokeRequest LeaseRevokeResponse;
    // On the wire, a stream with a single renewal is the same as a unary call.
    READ "Lease/LeaseKeepAlive" LeaseKeepAliveRequest LeaseKeepAliveResponse;
    READ "Lease/LeaseTimeToLive" LeaseTimeToLiveRequest LeaseTimeToLiveResponse;
    READ "Lease/LeaseLeases" LeaseLeasesRequest LeaseLeasesResponse;
    WRITE "Cluster/MemberAdd" MemberAddRequest MemberAddResponse;
    WRITE "Cluster/MemberRemove" MemberRemoveRequest MemberRemoveResponse;
    WRITE "Cluster/MemberUpdate" MemberUpdateRequest MemberUpdateResponse;
    WRITE "Cluster/MemberPromote" MemberPromoteRequest MemberPromoteResponse;
    READ "Cluster/MemberList" MemberListRequest MemberListResponse;
    // Alarm requests are safe to retry, because setting or clearing an alarm twice does no harm.
    READ "Maintenance/Alarm" AlarmRequest AlarmResponse;
    READ "Maintenance/Status" StatusRequest StatusResponse;
    READ "Maintenance/HashKV" HashKvRequest HashKvResponse;
    WRITE "Maintenance/Defragment" DefragmentRequest DefragmentResponse;
    WRITE "Maintenance/MoveLeader" MoveLeaderRequest MoveLeaderResponse;
    WRITE "Maintenance/Downgrade" DowngradeRequest DowngradeResponse;
    WRITE "Auth/AuthEnable" AuthEnableRequest AuthEnableResponse;
    WRITE "Auth/AuthDisable" AuthDisableRequest AuthDisableResponse;
    READ "Auth/AuthStatus" AuthStatusRequest AuthStatusResponse;
    WRITE "Auth/UserAdd" AuthUserAddRequest AuthUserAddResponse;
    READ "Auth/UserGet" AuthUserGetRequest AuthUserGetResponse;
    READ "Auth/UserList" AuthUserListRequest AuthUserListResponse;
    WRITE "Auth/UserDelete" AuthUserDeleteRequest AuthUserDeleteResponse;
    WRITE "Auth/UserChangePassword" AuthUserChangePasswordRequest AuthUserChangePasswordResponse;
    WRITE "Auth/UserGrantRole" AuthUserGrantRoleRequest AuthUserGrantRoleResponse;
    WRITE "Auth/UserRevokeRole" AuthUserRevokeRoleRequest AuthUserRevokeRoleResponse;
    WRITE "Auth/RoleAdd" AuthRoleAddRequest AuthRoleAddResponse;
    READ "Auth/RoleGet" AuthRoleGetRequest AuthRoleGetResponse;
    READ "Auth/RoleList" AuthRoleListRequest AuthRoleListResponse;
    WRITE "Auth/RoleDelete" AuthRoleDeleteRequest AuthRoleDeleteResponse;
    WRITE "Auth/RoleGrantPermission" AuthRoleGrantPermissionRequest AuthRoleGrantPermissionResponse;
    WRITE "Auth/RoleRevokePermission" AuthRoleRevokePermissionRequest AuthRoleRevokePermissionResponse;
}

impl StreamedCall for pb::RangeRequest {
    type Response = RangeChunk;
    const PATH: &str = "/etcdserverpb.KV/RangeStream";
}

impl StreamedCall for pb::SnapshotRequest {
    type Response = pb::SnapshotResponse;
    const PATH: &str = "/etcdserverpb.Maintenance/Snapshot";
}

impl StreamedCall for pb::WatchRequest {
    type Response = pb::WatchResponse;
    const PATH: &str = "/etcdserverpb.Watch/Watch";
    const NEEDS_LEADER: bool = true;
}

impl NamedMessage for pb::WatchResponse {
    const NAME: &str = "WatchResponse";
}

impl NamedMessage for pb::ResponseHeader {
    const NAME: &str = "ResponseHeader";
}

impl UnaryCall for moving::MoveStatusRequest {
    type Response = moving::MoveStatusResponse;
    const PATH: &str = "/decklogmove.Move/MoveStatus";
    const IS_REPEATABLE: bool = READ;
}

impl UnaryCall for moving::SetMixedRequest {
    type Response = moving::SetMixedResponse;
    const PATH: &str = "/decklogmove.Move/SetMixed";
    // `SetMixed` is safe to retry, because setting the same mode twice does no harm.
    const IS_REPEATABLE: bool = true;
}

impl UnaryCall for size::GetSizeRequest {
    type Response = size::SizeResponse;
    const PATH: &str = "/decklogsize.Size/GetSize";
    const IS_REPEATABLE: bool = READ;
}

impl UnaryCall for size::SetSizeRequest {
    type Response = size::SizeResponse;
    const PATH: &str = "/decklogsize.Size/SetSize";
    // `decklog resize` retries `SetSize` itself, so that it can show why an attempt failed while it waits.
    const IS_REPEATABLE: bool = WRITE;
}

impl UnaryCall for console::MemberStatusesRequest {
    type Response = console::MemberStatusesResponse;
    const PATH: &str = "/decklogconsole.Overview/MemberStatuses";
    const IS_REPEATABLE: bool = READ;
}

impl UnaryCall for console::PrefixQuotasRequest {
    type Response = console::PrefixQuotasResponse;
    const PATH: &str = "/decklogconsole.Quotas/PrefixQuotas";
    const IS_REPEATABLE: bool = READ;
}

impl UnaryCall for console::SearchRequest {
    type Response = console::SearchResponse;
    const PATH: &str = "/decklogconsole.Names/Search";
    const IS_REPEATABLE: bool = READ;
}

impl UnaryCall for usage::SpaceRequest {
    type Response = usage::SpaceResponse;
    const PATH: &str = "/decklogusage.Usage/Space";
    const IS_REPEATABLE: bool = READ;
}

impl UnaryCall for usage::LoadRequest {
    type Response = usage::LoadResponse;
    const PATH: &str = "/decklogusage.Usage/Load";
    const IS_REPEATABLE: bool = READ;
}
