//! The gRPC services for clients, and the routing table with one row for each of their methods.

mod row;
mod tonic_streams;

use std::future::ready;
use std::sync::Arc;

use http::{Request, Response};
use tonic::body::Body;
use tonic::codec::Streaming;

use super::body::RequestBody;
use super::streamed_body;
use super::unary_calls::respond;
use crate::api::rpc;
use crate::api::rpc::Rule::{self, Admin, ByRequest, Public, User};
use crate::api::v2::{AcceptedPasswords, V2Api};
use crate::wire::MessageDecoder;
use crate::wire::console::names_server::Names;
use crate::wire::console::objects_server::Objects;
use crate::wire::console::overview_server::Overview;
use crate::wire::console::quotas_server::Quotas;
use crate::wire::etcdserverpb::auth_server::Auth;
use crate::wire::etcdserverpb::cluster_server::Cluster;
use crate::wire::etcdserverpb::kv_server::Kv;
use crate::wire::etcdserverpb::lease_server::Lease;
use crate::wire::etcdserverpb::maintenance_server::Maintenance;
use crate::wire::health::health_server::Health;
use crate::wire::moving::move_server::Move;
use crate::wire::size::size_server::Size;
use crate::wire::usage::usage_server::Usage;
use crate::wire::v3electionpb::election_server::Election;
use crate::wire::v3lockpb::lock_server::Lock;
use Effect::{Administers, DependsOnAlarm, DependsOnTxn, Exports, Reads, Writes};
pub(super) use row::{Effect, RpcHandler, RpcRow, StreamHandler};
use row::{call, stream};

/// All gRPC services for clients. Cheap to clone.
#[derive(Clone)]
pub struct Services {
    pub kv: rpc::KvService,
    pub watch: rpc::WatchService,
    pub lease: rpc::LeaseService,
    pub cluster: rpc::ClusterService,
    pub maintenance: rpc::MaintenanceService,
    pub auth: rpc::AuthService,
    pub lock: rpc::LockService,
    pub election: rpc::ElectionService,
    pub health: rpc::HealthService,
}

/// Creates a unary handler that calls a method of a service.
macro_rules! by_service {
    ($service:ident.$method:ident) => {
        |services, message| respond(message, |request| services.$service.$method(request))
    };
}

/// Creates a unary handler for a write whose permissions are not checked when its raft entry is applied. Once the whole
/// request has arrived, the method's access rule is checked again after a read barrier, because a lagging member may
/// still accept a revoked token.
macro_rules! confirmed {
    ($rule:ident, $service:ident.$method:ident) => {
        |services, message| {
            respond(message, |request| {
                Box::pin(async move {
                    services.auth.guard.check_linearizable(Rule::$rule, request.extensions()).await?;
                    services.$service.$method(request).await
                })
            })
        }
    };
}

/// Creates a handler that serves a server-streaming method with tonic.
macro_rules! by_tonic {
    ($service:ident.$method:ident) => {
        |services, request| {
            tonic_streams::from_server(request, services.$service.clone(), |service, request| {
                Box::pin(async move { service.$method(request).await })
            })
        }
    };
}

/// The routing table for all gRPC methods. It is searched linearly, so the most frequent methods come first.
#[rustfmt::skip]
const CALLS: &[RpcRow] = &[
    call("/etcdserverpb.KV/Put", ByRequest, Writes, by_service!(kv.put)),
    call("/etcdserverpb.KV/Range", ByRequest, Reads, |services, message| Box::pin(async move { services.kv.respond_to_range(message.decode()?).await })).served_by_learners(),
    call("/etcdserverpb.KV/Txn", ByRequest, DependsOnTxn, |services, message| Box::pin(async move { services.kv.respond_to_txn(message.decode()?).await })),
    call("/etcdserverpb.KV/DeleteRange", ByRequest, Writes, by_service!(kv.delete_range)),
    stream("/etcdserverpb.Watch/Watch", ByRequest, Reads, |services, request| Box::pin(services.watch(request))).long_lived(),
    stream("/etcdserverpb.Lease/LeaseKeepAlive", ByRequest, Writes, |services, request| Box::pin(ready(services.keep_alive(request)))).essential().long_lived(),
    stream("/etcdserverpb.KV/RangeStream", ByRequest, Reads, by_tonic!(kv.range_stream)),
    call("/etcdserverpb.KV/Compact", Admin, Writes, confirmed!(Admin, kv.compact)).essential(),
    call("/etcdserverpb.Lease/LeaseGrant", User, Writes, confirmed!(User, lease.lease_grant)),
    call("/etcdserverpb.Lease/LeaseRevoke", ByRequest, Writes, by_service!(lease.lease_revoke)),
    call("/etcdserverpb.Lease/LeaseTimeToLive", User, Reads, by_service!(lease.lease_time_to_live)),
    call("/etcdserverpb.Lease/LeaseLeases", ByRequest, Reads, by_service!(lease.lease_leases)),
    call("/etcdserverpb.Cluster/MemberAdd", Admin, Administers, confirmed!(Admin, cluster.member_add)),
    call("/etcdserverpb.Cluster/MemberRemove", Admin, Administers, confirmed!(Admin, cluster.member_remove)),
    call("/etcdserverpb.Cluster/MemberUpdate", Admin, Administers, confirmed!(Admin, cluster.member_update)),
    call("/etcdserverpb.Cluster/MemberList", User, Reads, by_service!(cluster.member_list)),
    call("/etcdserverpb.Cluster/MemberPromote", Admin, Administers, confirmed!(Admin, cluster.member_promote)),
    call("/etcdserverpb.Maintenance/Alarm", ByRequest, DependsOnAlarm, by_service!(maintenance.alarm)).essential(),
    call("/etcdserverpb.Maintenance/Status", User, Reads, by_service!(maintenance.status)).served_by_learners().essential(),
    call("/etcdserverpb.Maintenance/Defragment", Admin, Administers, by_service!(maintenance.defragment)).served_by_learners(),
    call("/etcdserverpb.Maintenance/Hash", Admin, Reads, by_service!(maintenance.hash)).served_by_learners(),
    call("/etcdserverpb.Maintenance/HashKV", Admin, Reads, by_service!(maintenance.hash_kv)).served_by_learners(),
    stream("/etcdserverpb.Maintenance/Snapshot", Admin, Exports, by_tonic!(maintenance.snapshot)).served_by_learners(),
    call("/etcdserverpb.Maintenance/MoveLeader", Admin, Administers, by_service!(maintenance.move_leader)),
    call("/etcdserverpb.Maintenance/Downgrade", Admin, Administers, confirmed!(Admin, maintenance.downgrade)),
    call("/etcdserverpb.Auth/AuthEnable", Admin, Administers, by_service!(auth.auth_enable)),
    call("/etcdserverpb.Auth/AuthDisable", Admin, Administers, by_service!(auth.auth_disable)),
    call("/etcdserverpb.Auth/AuthStatus", Public, Reads, by_service!(auth.auth_status)),
    call("/etcdserverpb.Auth/Authenticate", Public, Reads, by_service!(auth.authenticate)),
    call("/etcdserverpb.Auth/UserAdd", Admin, Administers, by_service!(auth.user_add)),
    call("/etcdserverpb.Auth/UserGet", ByRequest, Reads, by_service!(auth.user_get)),
    call("/etcdserverpb.Auth/UserList", Admin, Reads, by_service!(auth.user_list)),
    call("/etcdserverpb.Auth/UserDelete", Admin, Administers, by_service!(auth.user_delete)),
    call("/etcdserverpb.Auth/UserChangePassword", Admin, Administers, by_service!(auth.user_change_password)),
    call("/etcdserverpb.Auth/UserGrantRole", Admin, Administers, by_service!(auth.user_grant_role)),
    call("/etcdserverpb.Auth/UserRevokeRole", Admin, Administers, by_service!(auth.user_revoke_role)),
    call("/etcdserverpb.Auth/RoleAdd", Admin, Administers, by_service!(auth.role_add)),
    call("/etcdserverpb.Auth/RoleGet", ByRequest, Reads, by_service!(auth.role_get)),
    call("/etcdserverpb.Auth/RoleList", Admin, Reads, by_service!(auth.role_list)),
    call("/etcdserverpb.Auth/RoleDelete", Admin, Administers, by_service!(auth.role_delete)),
    call("/etcdserverpb.Auth/RoleGrantPermission", Admin, Administers, by_service!(auth.role_grant_permission)),
    call("/etcdserverpb.Auth/RoleRevokePermission", Admin, Administers, by_service!(auth.role_revoke_permission)),
    call("/v3lockpb.Lock/Lock", ByRequest, Writes, by_service!(lock.lock)).long_lived(),
    call("/v3lockpb.Lock/Unlock", ByRequest, Writes, by_service!(lock.unlock)),
    call("/v3electionpb.Election/Campaign", ByRequest, Writes, by_service!(election.campaign)).long_lived(),
    call("/v3electionpb.Election/Proclaim", ByRequest, Writes, by_service!(election.proclaim)),
    call("/v3electionpb.Election/Leader", ByRequest, Reads, by_service!(election.leader)),
    stream("/v3electionpb.Election/Observe", ByRequest, Reads, by_tonic!(election.observe)).long_lived(),
    call("/v3electionpb.Election/Resign", ByRequest, Writes, by_service!(election.resign)),
    call("/decklogmove.Move/MoveStatus", User, Reads, by_service!(cluster.move_status)).served_by_learners(),
    call("/decklogmove.Move/SetMixed", Admin, Administers, confirmed!(Admin, cluster.set_mixed)),
    call("/decklogsize.Size/GetSize", User, Reads, by_service!(cluster.get_size)),
    call("/decklogsize.Size/SetSize", Admin, Administers, confirmed!(Admin, cluster.set_size)),
    call("/decklogusage.Usage/Space", User, Reads, by_service!(kv.space)).served_by_learners(),
    call("/decklogusage.Usage/Load", User, Reads, by_service!(kv.load)).served_by_learners(),
    call("/decklogconsole.Names/Search", User, Reads, by_service!(kv.search)).served_by_learners(),
    call("/decklogconsole.Objects/Decode", User, Reads, by_service!(kv.decode)).served_by_learners(),
    call("/decklogconsole.Quotas/PrefixQuotas", User, Reads, by_service!(kv.prefix_quotas)).served_by_learners(),
    call("/decklogconsole.Overview/MemberStatuses", User, Reads, by_service!(maintenance.member_statuses)),
    call("/grpc.health.v1.Health/Check", Public, Reads, by_service!(health.check)).essential(),
    call("/grpc.health.v1.Health/List", Public, Reads, by_service!(health.list)),
    stream("/grpc.health.v1.Health/Watch", Public, Reads, by_tonic!(health.watch)).long_lived(),
];

pub(super) fn row_of(path: &str) -> Option<&'static RpcRow> {
    CALLS.iter().find(|row| row.path == path)
}

impl Services {
    /// Creates the v2 API on top of the gRPC services.
    pub(crate) fn v2_api(&self, passwords: Arc<AcceptedPasswords>) -> V2Api {
        let Self { kv, lease, cluster, auth, watch, .. } = self.clone();
        V2Api { kv, lease, cluster, auth, hub: watch.hub, retries: tokio::sync::Mutex::default(), passwords }
    }

    /// Clients may open a stream for each renewal, as etcd's `KeepAliveOnce` does, so this bypasses tonic's server.
    fn keep_alive(&self, request: Request<RequestBody>) -> Response<Body> {
        let (parts, body) = request.into_parts();
        streamed_body::message_response(self.lease.clone().renewals(parts.extensions, requests(body)))
    }

    async fn watch(&self, request: Request<RequestBody>) -> Response<Body> {
        let (parts, body) = request.into_parts();
        match self.watch.open(parts.extensions, requests(body)).await {
            Ok(responses) => streamed_body::watch_response(responses),
            Err(status) => status.into_http(),
        }
    }
}

/// Decodes a stream of requests without tonic's size limit, because the body enforces the configured one.
fn requests<M: prost::Message + Default + 'static>(body: RequestBody) -> Streaming<M> {
    Streaming::new_request(MessageDecoder::default(), body, None, Some(usize::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::telemetry::audit::AuditLevel;
    use crate::wire::RPCS;

    #[test]
    fn every_call_has_a_row() {
        for (service, method, client_streams, server_streams) in RPCS {
            let path = format!("/{service}/{method}");
            let row = row_of(&path).unwrap_or_else(|| panic!("{path} has no row"));
            assert!(row.is_long_lived || !client_streams, "{path} lasts as long as its client wants");
            assert_eq!(
                matches!(row.handler, RpcHandler::Unary(_)),
                !client_streams && !server_streams,
                "{path}"
            );
            if matches!(row.effect, Reads) && !path.ends_with("/Authenticate") {
                assert!(AuditLevel::of(method, None) != AuditLevel::Always, "{path} is audited as a change");
            }
        }
    }
}
