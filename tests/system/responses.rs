//! Compares Decklog's responses to individual requests with those of etcd.

mod hashes;

use std::path::Path;

use decklog::internal::wire::etcdserverpb as pb;
use decklog::internal::wire::etcdserverpb::auth_client::AuthClient;
use decklog::internal::wire::etcdserverpb::cluster_client::ClusterClient;
use decklog::internal::wire::etcdserverpb::kv_client::KvClient;
use decklog::internal::wire::etcdserverpb::lease_client::LeaseClient;
use decklog::internal::wire::etcdserverpb::maintenance_client::MaintenanceClient;
use tonic::{Response, Status};

use crate::support::peers::peer_or_skip;
use crate::support::server::{Launch, Server, decklog_program};

/// Returns the launch settings for the members of a new cluster, without starting them.
fn new_cluster(binary: &Path, count: usize, flags: &[&str]) -> Vec<Launch> {
    let mut launches: Vec<_> = (0..count).map(|_| Launch::new(binary, flags)).collect();
    let urls = launches.iter().enumerate();
    let urls: Vec<_> =
        urls.map(|(index, launch)| format!("m{index}=http://127.0.0.1:{}", launch.peer_port)).collect();
    for (index, launch) in launches.iter_mut().enumerate() {
        launch
            .more_flags
            .extend([format!("--name=m{index}"), format!("--initial-cluster={}", urls.join(","))]);
    }
    launches
}

async fn start_all(launches: Vec<Launch>) -> Vec<Server> {
    let mut servers: Vec<_> = launches.into_iter().map(Server::spawn).collect();
    for server in &mut servers {
        server.wait_until_it_serves().await;
    }
    servers
}

/// Formats a response or error as text. `remove_header` clears the header, which differs between servers.
fn response_text<T: std::fmt::Debug>(
    response: Result<Response<T>, Status>,
    remove_header: impl FnOnce(&mut T),
) -> String {
    match response {
        Ok(response) => {
            let mut response = response.into_inner();
            remove_header(&mut response);
            format!("{response:?}")
        }
        Err(status) => format!("{:?}: {}", status.code(), status.message()),
    }
}

/// A negative quota means no limit. The `Status` RPC and the quota metric report the value as configured.
#[tokio::test]
async fn disabled_quota_is_reported_as_minus_one() {
    let server = Server::start(decklog_program(), &["--quota-backend-bytes=-1"]).await;
    let status = MaintenanceClient::new(server.channel.clone()).status(pb::StatusRequest {}).await;
    assert_eq!(status.expect("the server answers").into_inner().db_size_quota, -1);
    assert_eq!(server.metric("etcd_server_quota_backend_bytes"), -1.0);
}

#[tokio::test]
async fn client_urls_keep_their_order() {
    async fn url_order(binary: &Path) -> Vec<usize> {
        let mut launch = Launch::new(binary, &[]);
        let urls = ["http://b.example:1", "http://a.example:2", &launch.client_url(), "http://a.example:1"];
        let urls = urls.map(str::to_owned);
        launch.more_flags.push(format!("--advertise-client-urls={}", urls.join(",")));
        let server = Server::launch(launch).await;
        let mut cluster = ClusterClient::new(server.channel.clone());
        let mut listed = Vec::new();
        crate::support::until::until("the member has published its URLs", async || {
            let members = cluster.member_list(pb::MemberListRequest { linearizable: true }).await;
            listed = members.expect("a member list").into_inner().members.remove(0).client_ur_ls;
            !listed.is_empty()
        })
        .await;
        let position = |url: &String| urls.iter().position(|known| known == url).expect("a configured URL");
        listed.iter().map(position).collect()
    }
    let found = url_order(decklog_program()).await;
    assert_eq!(found, [2, 3, 1, 0]);
    if let Some(etcd) = peer_or_skip("client_urls_keep_their_order", "etcd") {
        assert_eq!(url_order(&etcd).await, found);
    }
}

/// Calls the auth service of a new server, which has no users or roles, and returns each response as text. No call
/// creates a user or role.
async fn auth_responses_without_users(server: &Server) -> Vec<String> {
    let mut auth = AuthClient::new(server.channel.clone());
    let (user, role, password) = ("u".to_owned(), "r".to_owned(), "p".to_owned());
    let perm = Some(decklog::internal::wire::authpb::Permission { key: "k".into(), ..Default::default() });
    macro_rules! call {
        ($call:ident, $request:expr) => {
            response_text(auth.$call($request).await, |response| response.header = None)
        };
    }
    vec![
        call!(auth_status, pb::AuthStatusRequest {}),
        call!(auth_disable, pb::AuthDisableRequest {}),
        call!(authenticate, pb::AuthenticateRequest { name: user.clone(), password: password.clone() }),
        call!(user_list, pb::AuthUserListRequest {}),
        call!(role_list, pb::AuthRoleListRequest {}),
        call!(user_get, pb::AuthUserGetRequest { name: user.clone() }),
        call!(user_delete, pb::AuthUserDeleteRequest { name: user.clone() }),
        call!(
            user_change_password,
            pb::AuthUserChangePasswordRequest { name: user.clone(), password, ..Default::default() }
        ),
        call!(user_grant_role, pb::AuthUserGrantRoleRequest { user: user.clone(), role: role.clone() }),
        call!(user_revoke_role, pb::AuthUserRevokeRoleRequest { name: user, role: role.clone() }),
        call!(role_get, pb::AuthRoleGetRequest { role: role.clone() }),
        call!(role_delete, pb::AuthRoleDeleteRequest { role: role.clone() }),
        call!(role_grant_permission, pb::AuthRoleGrantPermissionRequest { name: role.clone(), perm }),
        call!(
            role_revoke_permission,
            pb::AuthRoleRevokePermissionRequest { role, key: "k".into(), ..Default::default() }
        ),
    ]
}

#[tokio::test]
async fn auth_errors_without_users_match_etcd() {
    let decklog = Server::start(decklog_program(), &[]).await;
    let found = auth_responses_without_users(&decklog).await;
    assert_eq!(found[2], "FailedPrecondition: etcdserver: authentication is not enabled");
    if let Some(etcd) = peer_or_skip("auth_errors_without_users_match_etcd", "etcd") {
        assert_eq!(found, auth_responses_without_users(&Server::start(&etcd, &[]).await).await);
    }
}

/// Starts two members and kills one. Returns the survivor's responses to calls that time out because there is no
/// leader.
async fn responses_without_leader(binary: &Path) -> Vec<String> {
    let mut servers = start_all(new_cluster(binary, 2, &[])).await;
    let server = servers.remove(0);
    let (mut kv, mut lease) =
        (KvClient::new(server.channel.clone()), LeaseClient::new(server.channel.clone()));
    let grant = pb::LeaseGrantRequest { ttl: 600, id: 7 };
    lease.lease_grant(grant).await.expect("the lease is granted");
    drop(servers);
    let mut maintenance = MaintenanceClient::new(server.channel.clone());
    crate::support::until::until("the member has lost its leader", async || {
        let status = maintenance.status(pb::StatusRequest {}).await;
        status.is_ok_and(|status| status.into_inner().leader == 0)
    })
    .await;
    let put = pb::PutRequest { key: "key".into(), ..Default::default() };
    let range = pb::RangeRequest { key: "key".into(), ..Default::default() };
    let delete = pb::DeleteRangeRequest { key: "key".into(), ..Default::default() };
    let mut clones = (kv.clone(), kv.clone(), lease.clone());
    let (put, range, delete, grant, ttl) = tokio::join!(
        kv.put(put),
        clones.0.range(range),
        clones.1.delete_range(delete),
        lease.lease_grant(pb::LeaseGrantRequest { ttl: 600, id: 8 }),
        clones.2.lease_time_to_live(pb::LeaseTimeToLiveRequest { id: 7, keys: false }),
    );
    vec![
        response_text(put, |_| ()),
        response_text(range, |_| ()),
        response_text(delete, |_| ()),
        response_text(grant, |_| ()),
        response_text(ttl, |_| ()),
    ]
}

#[tokio::test]
async fn errors_without_leader_match_etcd() {
    let found = responses_without_leader(decklog_program()).await;
    let deadline = "DeadlineExceeded: context deadline exceeded";
    let timeout = "Unavailable: etcdserver: request timed out";
    assert_eq!(found, [deadline, timeout, deadline, deadline, "Unavailable: etcdserver: no leader"]);
    if let Some(etcd) = peer_or_skip("errors_without_leader_match_etcd", "etcd") {
        assert_eq!(found, responses_without_leader(&etcd).await);
    }
}
