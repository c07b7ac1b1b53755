//! The gRPC services for clients, and the table of their unary calls.

use http::{Request, Response};
use tonic::Status;
use tonic::body::Body;
use tonic::codec::Streaming;
use tower_service::Service;

use super::body::RequestBody;
use super::streamed_body;
use super::unary_calls::{Handler, answer};
use crate::api::rpc::{self, Rule};
use crate::api::v2::V2Api;
use crate::wire::MessageDecoder;
use crate::wire::console::names_server::Names;
use crate::wire::console::overview_server::Overview;
use crate::wire::console::quotas_server::Quotas;
use crate::wire::etcdserverpb::auth_server::Auth;
use crate::wire::etcdserverpb::cluster_server::Cluster;
use crate::wire::etcdserverpb::kv_server::{Kv, KvServer};
use crate::wire::etcdserverpb::lease_server::{Lease, LeaseServer};
use crate::wire::etcdserverpb::maintenance_server::{Maintenance, MaintenanceServer};
use crate::wire::health::health_server::{Health, HealthServer};
use crate::wire::moving::move_server::Move;
use crate::wire::size::size_server::Size;
use crate::wire::usage::usage_server::Usage;
use crate::wire::v3electionpb::election_server::{Election, ElectionServer};
use crate::wire::v3lockpb::lock_server::Lock;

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

/// A handler that calls a method of a service.
macro_rules! by_service {
    ($service:ident.$method:ident) => {
        |services, message| answer(message, |request| services.$service.$method(request))
    };
}

/// A handler for a write whose user `apply` does not check. The rule is confirmed when the whole request has arrived.
macro_rules! confirmed {
    ($rule:ident, $service:ident.$method:ident) => {
        |services, message| {
            answer(message, |request| {
                Box::pin(async move {
                    services.auth.guard.confirm(Rule::$rule, request.extensions()).await?;
                    services.$service.$method(request).await
                })
            })
        }
    };
}

/// The path of a unary call, its access rule and its handler.
pub(super) type UnaryRow = (&'static str, Rule, Handler<Services>);

/// All unary calls. The search is linear, so the most frequent calls come first.
#[rustfmt::skip]
const UNARY: &[UnaryRow] = &[
    ("/etcdserverpb.KV/Put", Rule::ByRequest, by_service!(kv.put)),
    ("/etcdserverpb.KV/Range", Rule::ByRequest, |services, message| Box::pin(async move { services.kv.answer_range(message.decode()?).await })),
    ("/etcdserverpb.KV/Txn", Rule::ByRequest, |services, message| Box::pin(async move { services.kv.answer_txn(message.decode()?).await })),
    ("/etcdserverpb.KV/DeleteRange", Rule::ByRequest, by_service!(kv.delete_range)),
    ("/etcdserverpb.KV/Compact", Rule::Admin, confirmed!(Admin, kv.compact)),
    ("/etcdserverpb.Lease/LeaseGrant", Rule::User, confirmed!(User, lease.lease_grant)),
    ("/etcdserverpb.Lease/LeaseRevoke", Rule::ByRequest, by_service!(lease.lease_revoke)),
    ("/etcdserverpb.Lease/LeaseTimeToLive", Rule::User, by_service!(lease.lease_time_to_live)),
    ("/etcdserverpb.Lease/LeaseLeases", Rule::ByRequest, by_service!(lease.lease_leases)),
    ("/etcdserverpb.Cluster/MemberAdd", Rule::Admin, confirmed!(Admin, cluster.member_add)),
    ("/etcdserverpb.Cluster/MemberRemove", Rule::Admin, confirmed!(Admin, cluster.member_remove)),
    ("/etcdserverpb.Cluster/MemberUpdate", Rule::Admin, confirmed!(Admin, cluster.member_update)),
    ("/etcdserverpb.Cluster/MemberList", Rule::User, by_service!(cluster.member_list)),
    ("/etcdserverpb.Cluster/MemberPromote", Rule::Admin, confirmed!(Admin, cluster.member_promote)),
    ("/etcdserverpb.Maintenance/Alarm", Rule::ByRequest, by_service!(maintenance.alarm)),
    ("/etcdserverpb.Maintenance/Status", Rule::User, by_service!(maintenance.status)),
    ("/etcdserverpb.Maintenance/Defragment", Rule::Admin, by_service!(maintenance.defragment)),
    ("/etcdserverpb.Maintenance/Hash", Rule::Admin, by_service!(maintenance.hash)),
    ("/etcdserverpb.Maintenance/HashKV", Rule::Admin, by_service!(maintenance.hash_kv)),
    ("/etcdserverpb.Maintenance/MoveLeader", Rule::Admin, by_service!(maintenance.move_leader)),
    ("/etcdserverpb.Maintenance/Downgrade", Rule::Admin, confirmed!(Admin, maintenance.downgrade)),
    ("/etcdserverpb.Auth/AuthEnable", Rule::Admin, by_service!(auth.auth_enable)),
    ("/etcdserverpb.Auth/AuthDisable", Rule::Admin, by_service!(auth.auth_disable)),
    ("/etcdserverpb.Auth/AuthStatus", Rule::Public, by_service!(auth.auth_status)),
    ("/etcdserverpb.Auth/Authenticate", Rule::Public, by_service!(auth.authenticate)),
    ("/etcdserverpb.Auth/UserAdd", Rule::Admin, by_service!(auth.user_add)),
    ("/etcdserverpb.Auth/UserGet", Rule::ByRequest, by_service!(auth.user_get)),
    ("/etcdserverpb.Auth/UserList", Rule::Admin, by_service!(auth.user_list)),
    ("/etcdserverpb.Auth/UserDelete", Rule::Admin, by_service!(auth.user_delete)),
    ("/etcdserverpb.Auth/UserChangePassword", Rule::Admin, by_service!(auth.user_change_password)),
    ("/etcdserverpb.Auth/UserGrantRole", Rule::Admin, by_service!(auth.user_grant_role)),
    ("/etcdserverpb.Auth/UserRevokeRole", Rule::Admin, by_service!(auth.user_revoke_role)),
    ("/etcdserverpb.Auth/RoleAdd", Rule::Admin, by_service!(auth.role_add)),
    ("/etcdserverpb.Auth/RoleGet", Rule::ByRequest, by_service!(auth.role_get)),
    ("/etcdserverpb.Auth/RoleList", Rule::Admin, by_service!(auth.role_list)),
    ("/etcdserverpb.Auth/RoleDelete", Rule::Admin, by_service!(auth.role_delete)),
    ("/etcdserverpb.Auth/RoleGrantPermission", Rule::Admin, by_service!(auth.role_grant_permission)),
    ("/etcdserverpb.Auth/RoleRevokePermission", Rule::Admin, by_service!(auth.role_revoke_permission)),
    ("/v3lockpb.Lock/Lock", Rule::ByRequest, by_service!(lock.lock)),
    ("/v3lockpb.Lock/Unlock", Rule::ByRequest, by_service!(lock.unlock)),
    ("/v3electionpb.Election/Campaign", Rule::ByRequest, by_service!(election.campaign)),
    ("/v3electionpb.Election/Proclaim", Rule::ByRequest, by_service!(election.proclaim)),
    ("/v3electionpb.Election/Leader", Rule::ByRequest, by_service!(election.leader)),
    ("/v3electionpb.Election/Resign", Rule::ByRequest, by_service!(election.resign)),
    ("/decklogmove.Move/MoveStatus", Rule::User, by_service!(cluster.move_status)),
    ("/decklogmove.Move/SetMixed", Rule::Admin, confirmed!(Admin, cluster.set_mixed)),
    ("/decklogsize.Size/GetSize", Rule::User, by_service!(cluster.get_size)),
    ("/decklogsize.Size/SetSize", Rule::Admin, confirmed!(Admin, cluster.set_size)),
    ("/decklogusage.Usage/Space", Rule::User, by_service!(kv.space)),
    ("/decklogusage.Usage/Load", Rule::User, by_service!(kv.load)),
    ("/decklogconsole.Names/Search", Rule::User, by_service!(kv.search)),
    ("/decklogconsole.Quotas/PrefixQuotas", Rule::User, by_service!(kv.prefix_quotas)),
    ("/decklogconsole.Overview/MemberStatuses", Rule::User, by_service!(maintenance.member_statuses)),
    ("/grpc.health.v1.Health/Check", Rule::Public, by_service!(health.check)),
    ("/grpc.health.v1.Health/List", Rule::Public, by_service!(health.list)),
];

/// The access rule and the handler of a unary call. `None` for a stream.
pub fn unary(path: &str) -> Option<(Rule, Handler<Services>)> {
    unary_row(path).map(|(_, rule, handler)| (*rule, *handler))
}

pub(super) fn unary_row(path: &str) -> Option<&'static UnaryRow> {
    UNARY.iter().find(|(known, ..)| *known == path)
}

/// The access rule of a stream.
pub fn rule_of_stream(path: &str) -> Rule {
    match path {
        "/grpc.health.v1.Health/Watch" => Rule::Public,
        "/etcdserverpb.Watch/Watch"
        | "/etcdserverpb.KV/RangeStream"
        | "/etcdserverpb.Lease/LeaseKeepAlive"
        | "/v3electionpb.Election/Observe" => Rule::ByRequest,
        _ => Rule::Admin,
    }
}

impl Services {
    /// The v2 API over these services.
    pub(crate) fn v2_api(&self) -> V2Api {
        let Self { kv, lease, cluster, auth, watch, .. } = self.clone();
        V2Api { kv, lease, cluster, auth, hub: watch.hub, retries: tokio::sync::Mutex::default() }
    }

    /// Answers a streaming call.
    pub async fn stream(&self, request: Request<RequestBody>) -> Response<Body> {
        macro_rules! by_tonic {
            ($server:ident, $service:ident) => {{
                // `RequestBody` already limits the size of messages, with the error of Go's gRPC.
                let server = $server::new(self.$service.clone()).max_decoding_message_size(usize::MAX);
                let Ok(response) = { server }.call(request.map(Body::new)).await;
                response
            }};
        }
        match request.uri().path() {
            "/etcdserverpb.Watch/Watch" => {
                let (parts, body) = request.into_parts();
                let requests = Streaming::new_request(MessageDecoder::default(), body, None, None);
                match self.watch.open(parts.extensions, requests).await {
                    Ok(responses) => streamed_body::watch_response(responses),
                    Err(status) => status.into_http(),
                }
            }
            "/etcdserverpb.KV/RangeStream" => by_tonic!(KvServer, kv),
            "/etcdserverpb.Lease/LeaseKeepAlive" => by_tonic!(LeaseServer, lease),
            "/etcdserverpb.Maintenance/Snapshot" => by_tonic!(MaintenanceServer, maintenance),
            "/v3electionpb.Election/Observe" => by_tonic!(ElectionServer, election),
            "/grpc.health.v1.Health/Watch" => by_tonic!(HealthServer, health),
            path => Status::unimplemented(format!("unknown method {path}")).into_http(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::RPCS;

    #[test]
    fn every_unary_call_has_a_handler() {
        for (service, method, client_streams, server_streams) in RPCS {
            let path = format!("/{service}/{method}");
            assert_eq!(unary(&path).is_some(), !client_streams && !server_streams, "{path}");
        }
    }
}
